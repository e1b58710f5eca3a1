//! The limits on a mount's open files. A session handshake names them all, and a failover can bring them all to any node.
//! So a mount uses the higher limit only when every node reads a handshake of several messages.

use crate::cluster::map::VolumeMap;

/// A key among the options of the map that clients get: all nodes read a handshake in pages.
pub const HAS_PAGED_HANDSHAKES: &str = "has-paged-handshakes";
/// Most open files of a mount.
pub const MOUNT_MAX: usize = 250_000;
/// The same without pages: so many fit into one message beside the mount's locks.
pub const UNPAGED_MAX: usize = 24_000;
/// Most that a shard opens for a remote client. It still counts the files whose releases are on their way.
pub const SERVER_MAX: usize = 290_000;
/// Most objects in a handshake, which also names closed files that have moved.
pub const HANDSHAKE_MAX: usize = 300_000;

/// How many files a mount of this volume may have open now.
pub fn limit_of(map: &VolumeMap) -> usize {
    if map.options.contains_key(HAS_PAGED_HANDSHAKES) { MOUNT_MAX } else { UNPAGED_MAX }
}
