//! Matches the hard links of the two volumes: each inode of the source has exactly one inode in the target.

use crate::node::{Fault, Stat};
use crate::pool::lock;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The name of a source inode that was handled first, and the inode that it has in the target.
pub struct FirstName {
    pub path: PathBuf,
    pub target_inode: u64,
}

/// The names of one source inode. Its lock is held while one of them is handled, and is taken before those of `Links`.
pub type Group = Arc<Mutex<Option<FirstName>>>;

/// Holds only the inodes that have several names.
#[derive(Default)]
pub struct Links {
    groups: Mutex<HashMap<u64, Group>>,
    /// For a target inode, the source inode that it stands for, and a name of that.
    owners: Mutex<HashMap<u64, (u64, PathBuf)>>,
}

impl Links {
    pub fn group(&self, source: &Stat) -> Result<Group, Fault> {
        if source.links < 2 {
            return Ok(Group::default());
        }
        // Both file systems use random numbers of 64 bits. Shortened ones could join files that are not the same.
        if source.inode <= u32::MAX.into() {
            return Err(Fault::Failed("its inode number may not be unique: mount without enable-ino32".to_owned()));
        }
        Ok(lock(&self.groups).entry(source.inode).or_default().clone())
    }

    /// Assigns a target inode to a source inode. If another one has it already, returns a name of that.
    pub fn claim(&self, source: &Stat, target: &Stat, path: &Path) -> Option<PathBuf> {
        let mut owners = lock(&self.owners);
        if target.links > 1 {
            owners.entry(target.inode).or_insert_with(|| (source.inode, path.to_owned()));
        }
        owners.get(&target.inode).filter(|(owner, _)| *owner != source.inode).map(|(_, name)| name.clone())
    }
}
