//! The volume options that requests consult, parsed once for each map.

use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::volume_spec::{self, Atime, ReadCheck};

/// The options in force.
#[derive(Clone, Copy)]
pub struct Options {
    /// `read-only`
    pub is_read_only: bool,
    /// `atime`
    pub atime: Atime,
    /// `read-check`
    pub read_check: ReadCheck,
}

impl Options {
    /// The options of a map.
    pub fn of(map: &VolumeMap) -> Options {
        Options {
            is_read_only: volume_spec::is_read_only(&map.options),
            atime: volume_spec::atime_of(&map.options),
            read_check: volume_spec::read_check_of(&map.options),
        }
    }
}
