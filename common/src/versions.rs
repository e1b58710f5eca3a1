//! The protocol versions that this release speaks, and how two programs agree on one. `docs/internals/versions.md` has the
//! rules for changing a protocol.

use crate::cluster::state::CLUSTER_VERSION;
use crate::fop::PROTOCOL_VERSION;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Between nodes.
pub const PEER_VERSIONS: Versions = Versions { min: 1, max: 6 };
/// Between `brickctl` and `brickd`.
pub const ADMIN_VERSIONS: Versions = Versions { min: 1, max: 6 };
/// Between a mount and `brickd`.
pub const MOUNT_VERSIONS: Versions = Versions { min: 1, max: PROTOCOL_VERSION };
/// From this cluster version on, every node understands the steps, payloads and calls that release 0.3.0 adds.
pub const CLUSTER_VERSION_0_3: u32 = 7;
/// The same for release 0.4.0.
pub const CLUSTER_VERSION_0_4: u32 = 8;
/// The same for release 0.5.0.
pub const CLUSTER_VERSION_0_5: u32 = 9;
/// The same for release 0.6.0.
pub const CLUSTER_VERSION_0_6: u32 = 10;

/// A range of protocol versions, including both ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest.
    pub min: u32,
    /// The newest.
    pub max: u32,
}

impl Versions {
    /// What a program speaks that does not state a range.
    pub const FIRST: Versions = Versions { min: 1, max: 1 };

    /// A range from two protobuf fields. A sender that does not know the second field speaks only `min`.
    pub fn from_wire(min: u32, max: u32) -> Versions {
        Versions { min, max: max.max(min) }
    }

    /// Whether `version` is in the range.
    pub fn contains(self, version: u32) -> bool {
        (self.min..=self.max).contains(&version)
    }

    /// The newest version in both ranges. `own` and `other` name the two programs in the error.
    pub fn negotiate(self, own: &str, theirs: Versions, other: &str) -> Result<u32, NoCommonVersion> {
        let newest = self.max.min(theirs.max);
        if self.contains(newest) && theirs.contains(newest) {
            return Ok(newest);
        }
        let older = if theirs.max < self.min { other } else { own };
        Err(NoCommonVersion(format!("{other} speaks protocol {theirs}, but {own} speaks {self}: upgrade {older}")))
    }

    /// The highest cluster version that a node with these peer protocol versions supports. The features of a cluster version
    /// rely on the messages of its peer protocol.
    pub fn cluster_version(self) -> u32 {
        match self.max {
            1 => 5,
            2 => 6,
            3 => CLUSTER_VERSION_0_3,
            4 => CLUSTER_VERSION_0_4,
            5 => CLUSTER_VERSION_0_5,
            _ => CLUSTER_VERSION,
        }
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { write!(f, "{}", self.min) } else { write!(f, "{}-{}", self.min, self.max) }
    }
}

/// Two ranges do not overlap. The message names both, and the program to upgrade.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoCommonVersion(String);

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate(own: (u32, u32), theirs: (u32, u32)) -> Result<u32, String> {
        let [own, theirs] = [own, theirs].map(|(min, max)| Versions { min, max });
        own.negotiate("a", theirs, "b").map_err(|error| error.to_string())
    }

    #[test]
    fn the_newest_common_version_is_chosen() {
        assert_eq!(negotiate((1, 2), (1, 1)), Ok(1));
        assert_eq!(negotiate((1, 2), (1, 2)), Ok(2));
        assert_eq!(negotiate((1, 2), (2, 9)), Ok(2));
    }

    #[test]
    fn without_a_common_version_the_older_program_is_named() {
        assert_eq!(negotiate((1, 2), (3, 4)), Err("b speaks protocol 3-4, but a speaks 1-2: upgrade a".to_owned()));
        assert_eq!(negotiate((2, 3), (1, 1)), Err("b speaks protocol 1, but a speaks 2-3: upgrade b".to_owned()));
        assert!(negotiate((1, 3), (3, 2)).is_err(), "an empty range");
    }
}
