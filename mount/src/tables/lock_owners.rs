//! The owners that may hold locks, so that a close knows whether it has any to release.

use std::collections::BTreeMap;

/// By inode and owner: the descriptor that the owner used last.
#[derive(Default)]
pub struct LockOwners(BTreeMap<(u64, u64), u64>);

impl LockOwners {
    pub fn add(&mut self, ino: u64, owner: u64, handle: u64) {
        self.0.insert((ino, owner), handle);
    }

    pub fn contains(&self, ino: u64, owner: u64) -> bool {
        self.0.contains_key(&(ino, owner))
    }

    /// Returns whether the owner was there.
    pub fn remove(&mut self, ino: u64, owner: u64) -> bool {
        self.0.remove(&(ino, owner)).is_some()
    }

    /// Removes and returns the owners of an inode that used this descriptor last, or all of them.
    pub fn take(&mut self, ino: u64, handle: Option<u64>) -> Vec<u64> {
        let of_inode = self.0.range((ino, 0)..=(ino, u64::MAX));
        let owners: Vec<u64> =
            of_inode.filter(|(_, last)| handle.is_none_or(|it| it == **last)).map(|((_, owner), _)| *owner).collect();
        owners.iter().for_each(|owner| _ = self.remove(ino, *owner));
        owners
    }

    /// The inodes that have owners.
    pub fn inodes(&self) -> Vec<u64> {
        let mut inodes: Vec<u64> = self.0.keys().map(|(ino, _)| *ino).collect();
        inodes.dedup();
        inodes
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}
