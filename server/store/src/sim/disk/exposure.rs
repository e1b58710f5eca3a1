//! Shows the oracle what a power loss could make of the files below `.brickfs`, without causing one.

use super::Disks;
use super::content::{Corruption, Data};
use super::tree::{Number, Undo};
use brickfs_common::ids::SetId;
use std::collections::BTreeMap;

/// A name that a file has, or that a power loss can give back to it.
pub struct Exposed<'a> {
    pub name: &'a [u8],
    pub number: Number,
    /// Whether the file has this name now.
    pub is_present: bool,
    /// Whether it has the name, and no power loss can change that or the path to it.
    pub is_committed: bool,
    pub data: &'a Data,
    pub xattrs: &'a BTreeMap<Vec<u8>, Vec<u8>>,
    /// The values that a power loss can give back to its extended attributes. `None` removes one.
    pub earlier_xattrs: Vec<(&'a [u8], Option<&'a [u8]>)>,
}

impl Disks {
    /// The number of calls that have changed metadata, and the number of those that are committed.
    pub fn journal_positions(&self) -> (u64, u64) {
        self.devices.values().fold((0, 0), |(entries, committed), it| (entries + it.entries, committed + it.committed))
    }

    pub fn power_losses(&self) -> u64 {
        self.devices.values().map(|device| device.power_losses).sum()
    }

    /// The regular files at any depth below some directories of a brick's `.brickfs`.
    pub fn exposed(&self, set: SetId, tops: &[&str]) -> Vec<Exposed<'_>> {
        let (mut entries, mut xattrs) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for (_, undo) in &self.devices[&self.device(set)].journal {
            match undo {
                Undo::Entry(dir, name, old) => entries.entry(*dir).or_default().push((&name[..], *old)),
                Undo::Xattr(inode, name, old) => xattrs.entry(*inode).or_default().push((&name[..], old.as_deref())),
                Undo::Attrs(..) => {}
            }
        }
        let Some(dot) = self.own(set, ".") else { return Vec::new() };
        let (mut to_visit, mut found) = (vec![(dot, true, true)], Vec::new());
        while let Some((dir, is_dir_present, is_dir_committed)) = to_visit.pop() {
            let earlier = entries.get(&dir).map_or(&[][..], Vec::as_slice);
            let present = self.inodes[dir].entries.iter().map(|(name, number)| (&name[..], *number, is_dir_present));
            let removed = earlier.iter().filter_map(|(name, old)| Some((*name, (*old)?, false)));
            let is_wanted = |name: &[u8]| dir != dot || tops.iter().any(|top| top.as_bytes() == name);
            for (name, number, is_present) in present.chain(removed).filter(|it| is_wanted(it.0)) {
                let is_committed = is_dir_committed && earlier.iter().all(|(changed, _)| *changed != name);
                let inode = &self.inodes[number];
                if inode.kind().is_dir() {
                    to_visit.push((number, is_present, is_committed));
                } else if inode.kind().is_file() {
                    let earlier_xattrs = xattrs.get(&number).cloned().unwrap_or_default();
                    let (data, xattrs) = (&inode.data, &inode.xattrs);
                    found.push(Exposed { name, number, is_present, is_committed, data, xattrs, earlier_xattrs });
                }
            }
        }
        found
    }

    /// Damages such a file.
    pub fn corrupt_exposed(&mut self, number: Number, offset: u64, how: Corruption) {
        self.inodes[number].data.corrupt(offset, how);
    }
}
