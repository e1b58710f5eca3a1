//! What a primary knows about the disks of its replicas (PROTOCOL 22). It refuses a change that any replica could not
//! store before it applies the change, so a full or more limited disk never costs the set a replica.

use super::position::Position;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Space of a member, as it reports it with its answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FreeSpace {
    /// Free bytes.
    pub bytes: u64,
    /// Free inodes; all where the file system has no fixed number.
    pub inodes: u64,
    /// What new data must leave free.
    pub reserve_bytes: u64,
    /// What new objects must leave free.
    pub reserve_inodes: u64,
}

impl FreeSpace {
    /// Nothing known: no limit.
    pub const UNKNOWN: FreeSpace = FreeSpace { bytes: u64::MAX, inodes: u64::MAX, reserve_bytes: 0, reserve_inodes: 0 };

    /// Whether `growth` would leave less than the reserve.
    pub fn is_short(&self, growth: Growth) -> bool {
        let lacks = |free: u64, more: u64, reserve: u64| more > 0 && free < reserve.saturating_add(more);
        lacks(self.bytes, growth.bytes, self.reserve_bytes) || lacks(self.inodes, growth.inodes, self.reserve_inodes)
    }
}

/// The space that a change may take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Growth {
    /// Bytes.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

/// The growth of the effects that a replica has not answered yet. Its last report does not include them.
#[derive(Clone, Debug, Default)]
pub struct InFlight {
    effects: BTreeMap<Position, Growth>,
    sum: Growth,
}

impl InFlight {
    /// Counts an effect that is sent to the replica.
    pub fn add(&mut self, position: Position, growth: Growth) {
        self.remove(position);
        self.effects.insert(position, growth);
        self.sum.bytes += growth.bytes;
        self.sum.inodes += growth.inodes;
    }

    /// Stops counting an effect that the replica has answered.
    pub fn remove(&mut self, position: Position) {
        let growth = self.effects.remove(&position).unwrap_or_default();
        self.sum.bytes -= growth.bytes;
        self.sum.inodes -= growth.inodes;
    }

    /// The space that will be left of `reported` when the replica has applied these effects.
    pub fn subtract_from(&self, reported: FreeSpace) -> FreeSpace {
        let bytes = reported.bytes.saturating_sub(self.sum.bytes);
        FreeSpace { bytes, inodes: reported.inodes.saturating_sub(self.sum.inodes), ..reported }
    }
}

/// The largest objects that a file system stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FsLimits {
    /// Name and value of one extended attribute.
    pub xattr_bytes: u64,
    /// All extended attributes of one object, counted as ext4 stores them.
    pub xattrs_bytes: u64,
    /// Target of a symbolic link.
    pub symlink_bytes: u64,
    /// Hard links of one inode.
    pub links: u64,
    /// Size of a file.
    pub file_bytes: u64,
}

impl FsLimits {
    /// No limits below those of Linux and BrickFS.
    pub const NONE: FsLimits = FsLimits {
        xattr_bytes: u64::MAX,
        xattrs_bytes: u64::MAX,
        symlink_bytes: u64::MAX,
        links: u64::MAX,
        file_bytes: u64::MAX,
    };

    /// The limits within which an object fits both file systems.
    pub fn shared_with(self, other: FsLimits) -> FsLimits {
        FsLimits {
            xattr_bytes: self.xattr_bytes.min(other.xattr_bytes),
            xattrs_bytes: self.xattrs_bytes.min(other.xattrs_bytes),
            symlink_bytes: self.symlink_bytes.min(other.symlink_bytes),
            links: self.links.min(other.links),
            file_bytes: self.file_bytes.min(other.file_bytes),
        }
    }
}

/// A replica's description of its file system, which it sends to the other replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskReport {
    /// Device number, unique on the replica's node.
    pub device: u64,
    /// Size in bytes.
    pub total_bytes: u64,
    /// Free bytes that only root may use. They are not part of `free`.
    pub privileged_bytes: u64,
    /// Number of inodes; 0 if it is not fixed.
    pub total_inodes: u64,
    /// Free space.
    pub free: FreeSpace,
    /// Limits.
    pub limits: FsLimits,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE: FreeSpace = FreeSpace { bytes: 500, inodes: 20, reserve_bytes: 100, reserve_inodes: 10 };

    #[test] // PROTOCOL 22
    fn bytes_and_inodes_run_out_at_their_reserves() {
        assert!(!FREE.is_short(Growth { bytes: 400, inodes: 10 }));
        assert!(FREE.is_short(Growth { bytes: 401, inodes: 0 }));
        assert!(FREE.is_short(Growth { bytes: 0, inodes: 11 }));
        assert!(!FreeSpace { bytes: 0, inodes: 0, ..FREE }.is_short(Growth::default()));
        assert!(!FreeSpace::UNKNOWN.is_short(Growth { bytes: u64::MAX, inodes: 1 }));
    }

    #[test] // PROTOCOL 22
    fn unanswered_effects_count_against_the_reported_space() {
        let mut in_flight = InFlight::default();
        in_flight.add(Position::new(1, 1), Growth { bytes: 300, inodes: 1 });
        in_flight.add(Position::new(1, 2), Growth { bytes: 300, inodes: 2 });
        assert_eq!(in_flight.subtract_from(FREE), FreeSpace { bytes: 0, inodes: 17, ..FREE });
        for _ in 0..2 {
            in_flight.remove(Position::new(1, 2));
            assert_eq!(in_flight.subtract_from(FREE), FreeSpace { bytes: 200, inodes: 19, ..FREE });
        }
    }
}
