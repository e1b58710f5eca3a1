//! The owners that may hold locks, so that a close knows whether it has any to release.

use brickfs_client::records::{Records, Table};
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// The owner of the locks that the mount takes for itself (`ops::databases`). It stays while its file has another owner.
pub const GUARD: u64 = u64::MAX;

/// What an owner has done about the lock that shows the users of a database's shared memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    Bystander,
    /// It has asked for the lock exclusively, and was refused.
    Contender,
    /// It has got the lock. `GUARD` has this role once its own lock is granted.
    Holder,
}

/// See the module.
#[derive(Default)]
pub struct LockOwners {
    /// By file and owner: the descriptor that the owner used last, and its role.
    owners: BTreeMap<(Gfid, u64), (u64, Role)>,
    records: Records,
}

impl LockOwners {
    /// The saved owners that `stays` accepts by their file, number and descriptor. Later changes are saved too.
    pub fn restore(records: &Records, stays: impl Fn(Gfid, u64, u64) -> bool) -> LockOwners {
        let mut restored = LockOwners { owners: BTreeMap::new(), records: records.clone() };
        for (key, handle) in records.load::<u64>(Table::LockOwners) {
            if stays(key.gfid, key.number, handle) {
                restored.owners.insert((key.gfid, key.number), (handle, Role::Holder));
            } else {
                records.remove(key);
            }
        }
        restored.files().into_iter().for_each(|file| _ = restored.take_unused_guard(file));
        restored
    }

    pub fn add(&mut self, file: Gfid, owner: u64, handle: u64) {
        let role = self.role(file, owner);
        if self.owners.insert((file, owner), (handle, role)) != Some((handle, role)) {
            self.records.put(Table::LockOwners.key(file, owner), handle);
        }
    }

    /// The descriptor that an owner used last.
    pub fn handle_of(&self, file: Gfid, owner: u64) -> Option<u64> {
        self.owners.get(&(file, owner)).map(|(handle, _)| *handle)
    }

    pub fn role(&self, file: Gfid, owner: u64) -> Role {
        self.owners.get(&(file, owner)).map_or(Role::Bystander, |(_, role)| *role)
    }

    /// Gives an owner at least this role.
    pub fn promote(&mut self, file: Gfid, owner: u64, to: Role) {
        self.owners.entry((file, owner)).and_modify(|(_, role)| *role = to.max(*role));
    }

    pub fn demote(&mut self, file: Gfid, owner: u64) {
        self.owners.entry((file, owner)).and_modify(|(_, role)| *role = Role::Bystander);
    }

    /// Returns whether the owner was there.
    pub fn remove(&mut self, file: Gfid, owner: u64) -> bool {
        let was_there = self.owners.remove(&(file, owner)).is_some();
        if was_there {
            self.records.remove(Table::LockOwners.key(file, owner));
        }
        was_there
    }

    /// Removes `GUARD` if it is the only owner of a file. Returns whether it was.
    pub fn take_unused_guard(&mut self, file: Gfid) -> bool {
        self.of(file).all(|(owner, _)| owner == GUARD) && self.remove(file, GUARD)
    }

    /// The owners of a file, each with its descriptor.
    pub fn of(&self, file: Gfid) -> impl Iterator<Item = (u64, u64)> {
        self.owners.range((file, 0)..=(file, u64::MAX)).map(|((_, owner), (handle, _))| (*owner, *handle))
    }

    /// Removes and returns the programs' owners of a file that used this descriptor last, or all its owners.
    pub fn take(&mut self, file: Gfid, handle: Option<u64>) -> Vec<u64> {
        let is_taken = |&(owner, last): &(u64, u64)| handle.is_none_or(|it| it == last && owner != GUARD);
        let owners: Vec<u64> = self.of(file).filter(is_taken).map(|(owner, _)| owner).collect();
        owners.iter().for_each(|owner| _ = self.remove(file, *owner));
        owners
    }

    /// The files that have owners.
    pub fn files(&self) -> Vec<Gfid> {
        let mut files: Vec<Gfid> = self.owners.keys().map(|(file, _)| *file).collect();
        files.dedup();
        files
    }

    pub fn len(&self) -> usize {
        self.owners.len()
    }
}
