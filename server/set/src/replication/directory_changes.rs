//! Knows the last effect that the fsync of a directory has to cover, so that an unchanged directory needs no commit.
//!
//! The kernel serialises the syncs of one directory, so they cannot share a commit. When several programs deliver mail, the
//! first sync covers all their renames. The others find only new files in another directory, which do not concern them.
//!
//! That is the only exception. Every other effect counts for all directories, because it may have moved an ancestor.

use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Step;
use brickfs_store::limit::Limit;
use std::collections::BTreeMap;

const DIRECTORIES_MAX: Limit<usize> = Limit { real: 1_024, small: 4 };

/// Effects are named by their number in `Replication::applied`.
#[derive(Default)]
pub(super) struct DirectoryChanges {
    /// The last effect that counts for all directories.
    of_all: u64,
    /// The last creation of a file in each directory since then.
    created_in: BTreeMap<Gfid, u64>,
}

impl DirectoryChanges {
    /// Notes an effect. Without `steps`, it may have done anything.
    pub fn note(&mut self, number: u64, steps: &[Step]) {
        match only_creates_file_in(steps).filter(|_| self.created_in.len() < DIRECTORIES_MAX.get()) {
            Some(directory) => _ = self.created_in.insert(directory, number),
            None => *self = DirectoryChanges { of_all: number, created_in: BTreeMap::new() },
        }
    }

    pub fn last_of(&self, directory: &Gfid) -> u64 {
        self.created_in.get(directory).copied().unwrap_or(self.of_all)
    }
}

fn only_creates_file_in(steps: &[Step]) -> Option<Gfid> {
    let [Step::Make { place, object }, rest @ ..] = steps else { return None };
    let touches_parent = |step: &Step| matches!(step, Step::TouchDir { gfid, .. } if *gfid == place.parent);
    (object.kind == Kind::File && rest.iter().all(touches_parent)).then(|| place.parent())
}
