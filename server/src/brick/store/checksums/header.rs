//! The part of the ledger that cannot wait for a checkpoint: write intents and damage marks.
//!
//! It has two copies, which are overwritten in place so that a full disk does not refuse them. One is synced before the
//! other is touched. The *stamp*, an extended attribute of `.brickfs`, names the valid ledger and the least generation of
//! its header. It exposes an old copy of the ledger, and removing it revokes the ledger in one step.

use super::directory::Directory;
use super::marks::{Marks, WrongSizes};
use super::patches::Patches;
use super::rows::{gfids_of, table_of};
use crate::brick::store::fs::{self, File};
use crate::brick::store::posix::errno;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

const STAMP_XATTR: &str = "trusted.brickfs.ledger";
/// The format of the whole ledger. One with another version is rebuilt.
const VERSION: u8 = 1;
const COPIES: [&str; 2] = ["header-0", "header-1"];
const PLACE: &str = "header";
/// Each new intent costs a sync. Beyond so many files in one table, or in all, an intent covers a whole table.
const INTENTS_PER_TABLE: usize = 4;
const INTENTS_MAX: usize = 1024;

/// The files and tables whose stored checksums may be outdated, each with the last period in which it was overwritten.
/// A period ends when a checkpoint begins.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Intents {
    pub files: BTreeMap<[u8; 16], u64>,
    pub tables: BTreeMap<u16, u64>,
}

/// What one intent covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    File(Gfid),
    Table(u16),
}

impl Intents {
    /// Returns the intent that covers the file, and whether it is new.
    fn insert(&mut self, gfid: &Gfid, period: u64) -> (Scope, bool) {
        let table = table_of(gfid);
        let has_room = || {
            let neighbours = self.files.range(gfids_of(table)).count();
            !self.tables.contains_key(&table) && neighbours < INTENTS_PER_TABLE && self.files.len() < INTENTS_MAX
        };
        match self.files.contains_key(&gfid.0) || has_room() {
            true => (Scope::File(*gfid), self.files.insert(gfid.0, period).is_none()),
            false => (Scope::Table(table), self.tables.insert(table, period).is_none()),
        }
    }

    /// Ends the intents that were last used before a period.
    pub fn retire_before(&mut self, period: u64) {
        self.files.retain(|_, last| *last >= period);
        self.tables.retain(|_, last| *last >= period);
    }
}

/// The content of the header.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    generation: u64,
    /// The inode number of `.brickfs`. A copy of a running brick has another, and is not from one moment.
    inode: u64,
    /// The number of tables, if the brick was closed with every file in them.
    pub closed_with: Option<usize>,
    pub intents: Intents,
    /// The pieces whose content is known to be wrong.
    pub marks: Marks,
    /// The pieces that the disk failed to read. That may pass, so they are reported but not refused.
    pub unreadable: Marks,
    pub wrong_sizes: WrongSizes,
    pub patches: Patches,
}

/// The header in memory and on the disk.
pub struct Header {
    dir: Directory,
    pub state: State,
    written: State,
    /// The copy that was not synced last.
    spare: usize,
    /// The intents that are not durable yet, each with the first generation that has it.
    pending: BTreeMap<Scope, u64>,
}

/// A copy of the header that has been written, and has to be synced.
pub struct Unsynced {
    pub file: File,
    bytes: Vec<u8>,
    /// The ledger's ID and the generation.
    version: (u64, u64),
}

/// Invalidates a brick's ledger, durably.
pub fn revoke(dot: &File) -> Result<(), Errno> {
    match fs::fremovexattr(dot, STAMP_XATTR).map_err(errno) {
        Ok(()) | Err(Errno::ENODATA) => Ok(dot.sync_all()?),
        Err(error) => Err(error),
    }
}

/// Whether a brick may have a valid ledger.
pub fn has_stamp(dot: &File) -> bool {
    fs::fgetxattr(dot, STAMP_XATTR, &mut [0; 32]).map_err(errno) != Err(Errno::ENODATA)
}

impl Header {
    pub fn new(dir: Directory) -> Header {
        Header { dir, state: State::default(), written: State::default(), spare: 0, pending: BTreeMap::new() }
    }

    /// The header of a brick's ledger, if it has a valid one. Its intents belong to period 0.
    pub fn read(dot: &Arc<File>) -> Option<Header> {
        let mut stamp = [0; 32];
        let length = fs::fgetxattr(dot, STAMP_XATTR, &mut stamp).ok()?;
        let (VERSION, id, least) = postcard::from_bytes::<(u8, u64, u64)>(&stamp[..length]).ok()? else { return None };
        let dir = Directory { dot: dot.clone(), id };
        let read = |copy: usize| Some((dir.decode::<State>(PLACE, &dir.read(COPIES[copy]).ok()?)?, copy));
        let (mut state, copy) = (0..2).filter_map(read).max_by_key(|(state, _)| state.generation)?;
        state.intents.files.values_mut().chain(state.intents.tables.values_mut()).for_each(|period| *period = 0);
        let is_consistent = state.closed_with.is_some() || state.inode == fs::fstat(dot).ok()?.st_ino;
        (state.generation >= least && is_consistent).then(|| Header {
            dir,
            written: state.clone(),
            state,
            spare: 1 - copy,
            pending: BTreeMap::new(),
        })
    }

    pub fn dir(&self) -> &Directory {
        &self.dir
    }

    /// Covers a file with an intent. Returns whether that is durable; if not, the next save makes it so.
    pub fn intend(&mut self, gfid: &Gfid, period: u64) -> bool {
        #[cfg(test)]
        if crate::brick::sim::mistakes::Mistake::SkipsIntent.is_planted() {
            return true;
        }
        let (scope, is_new) = self.state.intents.insert(gfid, period);
        if is_new {
            self.pending.insert(scope, self.state.generation + 1);
        }
        !self.pending.contains_key(&scope)
    }

    pub fn note_wrong_size(&mut self, gfid: &Gfid, actual: u64, right: u64) {
        self.state.wrong_sizes.insert(gfid, actual, right);
    }

    pub fn clear_wrong_size(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        if self.state.wrong_sizes.remove(gfid) { self.save() } else { Ok(()) }
    }

    /// A file's `actual` size, or the right one if that is known to be wrong.
    pub fn corrected_size(&self, gfid: &Gfid, actual: u64) -> u64 {
        self.state.wrong_sizes.correct(gfid, actual)
    }

    pub fn has_pending_intents(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Stores the header durably.
    pub fn save(&mut self) -> Result<(), Errno> {
        let copy = self.begin_save()?;
        copy.file.sync_data()?;
        self.end_save(copy)
    }

    /// Writes the next generation into the spare copy.
    pub fn begin_save(&mut self) -> Result<Unsynced, Errno> {
        self.state.generation += 1;
        self.state.inode = fs::fstat(&self.dir.dot).map_err(errno)?.st_ino;
        let mut bytes = self.dir.encode(PLACE, &self.state)?;
        // With a constant size, a sync does not wait for the file system's journal.
        bytes.resize(bytes.len().next_multiple_of(4096), 0);
        let file = self.dir.write(COPIES[self.spare], 0, &bytes)?;
        self.written = self.state.clone();
        Ok(Unsynced { file, bytes, version: (self.dir.id, self.state.generation) })
    }

    /// Takes a copy that has been synced. It does not count if it was overwritten meanwhile.
    pub fn end_save(&mut self, Unsynced { bytes, version: (id, generation), .. }: Unsynced) -> Result<(), Errno> {
        if (id, generation) != (self.dir.id, self.state.generation) {
            return Ok(());
        }
        self.spare = 1 - self.spare;
        self.dir.write(COPIES[self.spare], 0, &bytes)?;
        let stamp = postcard::to_stdvec(&(VERSION, id, generation)).map_err(|_| Errno::EINVAL)?;
        fs::fsetxattr(&self.dir.dot, STAMP_XATTR, &stamp).map_err(errno)?;
        self.pending.retain(|_, first| *first > generation);
        Ok(())
    }

    /// Writes the changes that a power loss may undo, and returns the unsynced copy. Fails if the ledger was deleted.
    pub fn write_changes(&mut self) -> Result<File, Errno> {
        let file = self.dir.open(COPIES[self.spare], OFlags::RDONLY)?;
        // Pending intents are being saved, and on a slow disk that would never end if each tick overwrote them.
        if self.state != self.written && !self.has_pending_intents() {
            self.begin_save()?;
        }
        Ok(file)
    }
}
