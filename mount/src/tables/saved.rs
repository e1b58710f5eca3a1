//! What an upgrade keeps of the tables, beside the ledger.

use super::inodes::SavedInode;
use super::shown_times::ShownTimes;
use super::{Tables, ToldFile};
use brickfs_common::attr::Attr;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

/// See the module.
#[derive(Serialize, Deserialize)]
pub struct SavedTables {
    salt: [u64; 2],
    /// Each inode, and whether its name still leads to it.
    inodes: Vec<(u64, SavedInode, bool)>,
    shown_times: ShownTimes,
    nameless: HashMap<u64, Attr>,
    dir_names: HashMap<u64, Arc<[u8]>>,
    /// What the kernel of a loose mount may still have cached, and the files that databases share memory through.
    told: Vec<ToldFile>,
}

impl Tables {
    pub fn save(&self, now: Instant) -> SavedTables {
        // No `..`: a new field needs a decision.
        #[rustfmt::skip]
        let Tables {
            shown_times, inodes, dentries, nameless, dir_names, told, ttl, databases,
            // The successor rebuilds this from the records.
            readers: _,
            // Caches, the count of changes that orders running requests, and an option.
            cache: _, habits: _, made: _, clock: _, forgotten_at: _, merge_window: _,
        } = self;
        let with_name = |(ino, inode): (u64, SavedInode)| {
            let is_named = inode.name.and_then(|name| dentries.get(name)) == Some(ino);
            (ino, inode, is_named)
        };
        SavedTables {
            salt: dentries.salt,
            inodes: inodes.saved().map(with_name).collect(),
            shown_times: shown_times.clone(),
            nameless: nameless.clone(),
            dir_names: dir_names.clone(),
            told: told.recent(now, *ttl).cloned().chain(databases.names()).collect(),
        }
    }

    /// To be called after the inodes are read from the ledger.
    pub fn restore(&mut self, saved: SavedTables, now: Instant) {
        let SavedTables { salt, inodes, shown_times, nameless, dir_names, told } = saved;
        for file in told {
            if let Some(name) = file.name.as_ref().filter(|_| self.inodes.get(file.ino).is_some()) {
                self.databases.note_name(file.ino, (file.parent, name));
            }
            self.told.note(file, now, self.ttl);
        }
        (self.dentries.salt, self.shown_times, self.nameless, self.dir_names) =
            (salt, shown_times, nameless, dir_names);
        for (ino, saved, is_named) in inodes {
            let Some(inode) = self.inodes.get_mut(ino) else { continue };
            inode.restore(&saved);
            if let Some(name) = saved.name.filter(|_| is_named) {
                self.dentries.put(name, ino);
            }
        }
    }
}
