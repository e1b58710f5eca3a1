//! The control plane's decisions: the cluster state, the commands that change it, and what `brickctl` is told about it.
//! Like `brickfs-common`, this crate does no I/O and reads no clock. Mounts do not depend on it.
//!
//! Start with `state`, then `command`. `stored` and `released` have the forms that earlier releases know.

pub mod admin;
pub mod backup;
pub mod ca_rotation;
pub mod client_paths;
pub mod coding;
pub mod command;
pub mod heal_report;
pub mod health;
pub mod leads;
pub mod mirror;
pub mod released;
pub mod report;
pub mod resize_plan;
pub mod resize_report;
pub mod restore;
pub mod scrub;
pub mod secret_text;
pub mod set_care;
pub mod set_report;
pub mod snapshot;
pub mod spares;
pub mod state;
pub mod stop_report;
pub mod stored;
pub mod summary;
mod volume_report;
pub mod voters;
