//! Finds files that have hard links outside a tree, by counting their names inside it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The most files that can wait for further names. Their table takes 136 MiB.
const WAITING_MAX: usize = 7_000_000;

/// The number of names that each file still lacks, by inode.
#[derive(Default)]
pub struct MissingNames {
    waiting: HashMap<u64, u32>,
    has_overflowed: bool,
}

impl MissingNames {
    /// Counts one name of a file that should have `names`. Returns whether it is the first.
    pub fn count(&mut self, inode: u64, names: u32) -> bool {
        if names <= 1 || self.has_overflowed {
            return true;
        }
        if self.waiting.len() >= WAITING_MAX {
            *self = MissingNames { waiting: HashMap::new(), has_overflowed: true };
            return true;
        }
        match self.waiting.entry(inode) {
            Entry::Vacant(entry) => {
                entry.insert(names - 1);
                return true;
            }
            Entry::Occupied(entry) if *entry.get() == 1 => _ = entry.remove(),
            Entry::Occupied(mut entry) => *entry.get_mut() -= 1,
        }
        false
    }

    /// Whether counting was given up.
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// After the walk: whether a file has names elsewhere. It is true only once for each file.
    pub fn take(&mut self, inode: u64) -> bool {
        self.waiting.remove(&inode).is_some()
    }
}
