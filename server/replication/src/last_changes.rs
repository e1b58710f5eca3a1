//! A backup's upper bound for the position of each file's last change.

use super::key::Key;
use super::position::Position;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// Files share entries by hash. A collision only sends a read to the primary.
const BUCKETS: u64 = 16_384;

/// See the module.
#[derive(Debug, Default)]
pub struct LastChanges {
    any_file: Position,
    by_bucket: BTreeMap<u64, Position>,
}

fn bucket(gfid: Gfid) -> u64 {
    xxh3_64(&gfid.0) % BUCKETS
}

impl LastChanges {
    /// Notes an effect before it is applied.
    pub fn note(&mut self, position: Position, keys: &[Key]) {
        for key in keys {
            if let Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } = key {
                let last = self.by_bucket.entry(bucket(*gfid)).or_default();
                *last = position.max(*last);
            }
        }
    }

    /// Any file may have changed up to this position, by a heal or in an earlier process.
    pub fn note_unknown(&mut self, position: Position) {
        self.any_file = self.any_file.max(position);
    }

    /// The file has no change above this position.
    pub fn of(&self, file: Gfid) -> Position {
        self.any_file.max(self.by_bucket.get(&bucket(file)).copied().unwrap_or_default())
    }
}
