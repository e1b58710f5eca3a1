//! What operators and mounts are told about quotas.

use super::{Limits, Usage};
use crate::attr::StatFs;
use crate::fop::{Fop, ObjectRef};
use crate::ids::SetId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The share of a limit from which a quota is shown as nearly full.
pub const WARN_PERCENT: u64 = 80;
/// A pseudo-option in the map that mounts get, if their volume has quotas.
pub const HAS_QUOTAS: &str = "has-quotas";

const QUERY_NAME: &[u8] = b"trusted.brickfs.quota";

/// An order of `brickctl volume quota`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum QuotaOrder {
    /// Sets a quota or changes its limits.
    Set {
        /// Its directory, from the root of the volume.
        path: String,
        /// `None` keeps a limit, and 0 lifts it.
        limits: Limits,
    },
    /// Removes a quota.
    Remove {
        /// Its directory.
        path: String,
    },
    /// Lists the quotas of these directories, or all.
    List {
        /// The directories.
        paths: Vec<String>,
    },
}

/// What is known of a quota's usage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuotaState {
    /// The usage is exact.
    #[default]
    Active,
    /// The existing files are being tagged, so the usage is still rising.
    Tagging,
    /// A brick is counting its files again, so the usage is an estimate.
    Recounting,
    /// A set does not answer, so its share is missing.
    Incomplete,
    /// The directory has been deleted.
    Dangling,
    /// The quota has been removed, and its files are being untagged.
    Removing,
}

impl QuotaState {
    /// The word in text and JSON.
    pub fn name(self) -> &'static str {
        match self {
            QuotaState::Active => "active",
            QuotaState::Tagging => "tagging",
            QuotaState::Recounting => "recounting",
            QuotaState::Incomplete => "incomplete",
            QuotaState::Dangling => "dangling",
            QuotaState::Removing => "removing",
        }
    }
}

/// One quota with its usage.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaRow {
    /// Its directory.
    pub path: String,
    /// Its limits.
    pub limits: Limits,
    /// Its usage, with that of the quotas below it.
    pub used: Usage,
    /// How far that is exact.
    pub state: QuotaState,
}

impl QuotaRow {
    /// The usage in percent of the limit that is nearest to being reached.
    pub fn percent(&self) -> Option<u64> {
        let of = |used: u64, limit: Option<u64>| Some((u128::from(used) * 100 / u128::from(limit?.max(1))) as u64);
        of(self.used.bytes, self.limits.bytes).max(of(self.used.inodes, self.limits.inodes))
    }
}

/// The answer to a `QuotaOrder`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaReport {
    /// The quotas, by path.
    pub quotas: Vec<QuotaRow>,
    /// The directories that wait to be tagged.
    pub queued_directories: u64,
    /// The sets that have not answered.
    pub silent_sets: Vec<SetId>,
}

/// Asks for the space that the quotas of an object leave. It travels as a `GetXattr`, which keeps the public `Fop`
/// unchanged, and fails with ENODATA if no quota applies.
pub fn query(object: ObjectRef) -> Fop {
    Fop::GetXattr { object, name: Bytes::from_static(QUERY_NAME) }
}

/// The object of a `query`.
pub fn queried_object(fop: &Fop) -> Option<ObjectRef> {
    match fop {
        Fop::GetXattr { object, name } if name == QUERY_NAME => Some(*object),
        _ => None,
    }
}

/// The answer to a `query`. A figure without a limit is `u64::MAX`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    limit: Usage,
    free: Usage,
}

impl Room {
    /// The smallest limit and the least free space among quotas, each given with its usage.
    pub fn of(quotas: impl IntoIterator<Item = (Limits, Usage)>) -> Room {
        let unlimited = Usage { bytes: u64::MAX, inodes: u64::MAX };
        let mut room = Room { limit: unlimited, free: unlimited };
        for (limits, used) in quotas {
            if let Some(bytes) = limits.bytes {
                room.limit.bytes = room.limit.bytes.min(bytes);
                room.free.bytes = room.free.bytes.min(bytes.saturating_sub(used.bytes));
            }
            if let Some(inodes) = limits.inodes {
                room.limit.inodes = room.limit.inodes.min(inodes);
                room.free.inodes = room.free.inodes.min(inodes.saturating_sub(used.inodes));
            }
        }
        room
    }

    /// Four little-endian numbers.
    pub fn encode(self) -> Bytes {
        [self.limit.bytes, self.free.bytes, self.limit.inodes, self.free.inodes].map(u64::to_le_bytes).concat().into()
    }

    /// Ignores what a later release appends.
    pub fn decode(data: &[u8]) -> Option<Room> {
        let numbers: &[[u8; 8]; 4] = data.as_chunks().0.first_chunk()?;
        let [limit_bytes, free_bytes, limit_inodes, free_inodes] = numbers.map(u64::from_le_bytes);
        let limit = Usage { bytes: limit_bytes, inodes: limit_inodes };
        Some(Room { limit, free: Usage { bytes: free_bytes, inodes: free_inodes } })
    }

    /// The free space that a mount may fill with queued changes. The rest is left for what other mounts write meanwhile.
    pub fn for_queued_changes(self) -> Usage {
        let bytes = (self.limit.bytes / 10).clamp(32 << 20, 4 << 30);
        self.free - Usage { bytes, inodes: (self.limit.inodes / 10).clamp(2_048, 100_000) }
    }

    /// What `df` shows of a volume below these quotas.
    pub fn restrict(self, mut space: StatFs) -> StatFs {
        if self.limit.bytes != u64::MAX {
            (space.total_bytes, space.free_bytes) = (self.limit.bytes, self.free.bytes);
            space.available_bytes = space.available_bytes.min(self.free.bytes);
        }
        if self.limit.inodes != u64::MAX {
            (space.total_inodes, space.free_inodes) = (self.limit.inodes, self.free.inodes);
        }
        space
    }
}
