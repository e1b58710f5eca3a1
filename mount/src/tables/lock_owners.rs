//! The owners that may hold locks, so that a close knows whether it has any to release.

use brickfs_client::records::{Records, Table};
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// See the module.
#[derive(Default)]
pub struct LockOwners {
    /// By file and owner: the descriptor that the owner used last.
    handles: BTreeMap<(Gfid, u64), u64>,
    records: Records,
}

impl LockOwners {
    /// The saved owners that `stays` accepts by their file, number and descriptor. Later changes are saved too.
    pub fn restore(records: &Records, stays: impl Fn(Gfid, u64, u64) -> bool) -> LockOwners {
        let mut handles = BTreeMap::new();
        for (key, handle) in records.load::<u64>(Table::LockOwners) {
            if stays(key.gfid, key.number, handle) {
                handles.insert((key.gfid, key.number), handle);
            } else {
                records.remove(key);
            }
        }
        LockOwners { handles, records: records.clone() }
    }

    pub fn add(&mut self, file: Gfid, owner: u64, handle: u64) {
        if self.handles.insert((file, owner), handle) != Some(handle) {
            self.records.put(Table::LockOwners.key(file, owner), handle);
        }
    }

    /// The descriptor that an owner used last.
    pub fn handle_of(&self, file: Gfid, owner: u64) -> Option<u64> {
        self.handles.get(&(file, owner)).copied()
    }

    /// Returns whether the owner was there.
    pub fn remove(&mut self, file: Gfid, owner: u64) -> bool {
        let was_there = self.handles.remove(&(file, owner)).is_some();
        if was_there {
            self.records.remove(Table::LockOwners.key(file, owner));
        }
        was_there
    }

    /// The owners of a file, each with its descriptor.
    pub fn of(&self, file: Gfid) -> impl Iterator<Item = (u64, u64)> {
        self.handles.range((file, 0)..=(file, u64::MAX)).map(|((_, owner), handle)| (*owner, *handle))
    }

    /// Removes and returns the owners of a file that used this descriptor last, or all of them.
    pub fn take(&mut self, file: Gfid, handle: Option<u64>) -> Vec<u64> {
        let owners: Vec<u64> =
            self.of(file).filter(|(_, last)| handle.is_none_or(|it| it == *last)).map(|(owner, _)| owner).collect();
        owners.iter().for_each(|owner| _ = self.remove(file, *owner));
        owners
    }

    /// The files that have owners.
    pub fn files(&self) -> Vec<Gfid> {
        let mut files: Vec<Gfid> = self.handles.keys().map(|(file, _)| *file).collect();
        files.dedup();
        files
    }

    pub fn len(&self) -> usize {
        self.handles.len()
    }
}
