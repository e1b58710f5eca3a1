//! The cluster's configuration: its state, the commands that change it, and the map that clients hold.

pub mod address;
pub mod admin;
pub mod adoption;
pub mod backup;
pub mod ca_rotation;
pub mod client_paths;
pub mod command;
pub mod elastic;
pub mod fleet_rights;
pub mod heal_report;
pub mod host_facts;
pub mod internal;
pub mod leads;
pub mod map;
pub mod report;
pub mod resize_plan;
pub mod resize_report;
pub mod restore;
pub mod secret_text;
pub mod set_care;
pub mod set_report;
pub mod state;
pub mod stop_report;
pub mod stored;
pub mod token;
mod volume_report;
pub mod voters;
