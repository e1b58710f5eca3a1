//! What containers need from this host's kernel and its tools.

pub mod ext4;
pub mod freezer;
pub mod idmap;
pub mod loop_device;
pub mod mount;
pub mod overlay;
pub mod process;
