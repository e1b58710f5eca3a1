//! The part of the ledger that cannot wait for a checkpoint: write intents and damage marks.
//!
//! It has two copies, which are overwritten in place so that a full disk does not refuse them. One is synced before the
//! other is touched. The *stamp*, an extended attribute of `.brickfs`, names the valid ledger and the least generation of
//! its header. It exposes an old copy of the ledger, and removing it revokes the ledger in one step.

use super::directory::{Directory, is_transient};
use super::doubts::Doubts;
use super::intents::{Intents, Target, Use, WideIntents};
use super::marks::{Marks, WrongSizes};
use super::patches::Patches;
use super::walk::Position;
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const STAMP_XATTR: &str = "trusted.brickfs.ledger";
/// The format of the whole ledger. One with another version is rebuilt.
const VERSION: u8 = 1;
const COPIES: [&str; 2] = ["header-0", "header-1"];
const PLACE: &str = "header";
/// Seals the extended form, which is the state followed by the intents, the progress, and what release 0.5.0 adds.
const EXTENDED_PLACE: &str = "header/extended";

/// How complete the stored tables are.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// Where a walk has to continue. The journal lists all other files whose rows may be wrong or missing.
    pub walk: Option<Position>,
    /// With fewer top tables, one was lost.
    pub least_tables: usize,
    /// The brick was closed, and the journal listed no file.
    pub is_closed: bool,
}

/// The content of the header.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    generation: u64,
    /// The inode number of `.brickfs`. A copy of a running brick has another, and is not from one moment.
    inode: u64,
    /// The number of tables, if the brick was closed with every file in them.
    pub closed_with: Option<usize>,
    /// Empty in memory.
    wide_intents: WideIntents,
    #[serde(skip)]
    pub intents: Intents,
    #[serde(skip)]
    pub progress: Progress,
    /// The ledger may use the forms of cluster version 8: split tables, and the extended header.
    #[serde(skip)]
    pub is_extended: bool,
    /// The pieces whose content is known to be wrong.
    pub marks: Marks,
    /// The pieces that the disk failed to read. That may pass, so they are reported but not refused.
    pub unreadable: Marks,
    pub wrong_sizes: WrongSizes,
    pub patches: Patches,
    #[serde(skip)]
    pub doubts: Doubts,
}

impl State {
    /// With `is_wide`, the intents are stored without their regions, which takes less space.
    fn encode(&self, dir: &Directory, is_wide: bool) -> Result<Vec<u8>, Errno> {
        let wide = || State { wide_intents: self.intents.to_wide(), ..self.clone() };
        let extended = |state: &State, intents: Option<&Intents>| match self.doubts.is_on {
            true => dir.encode(EXTENDED_PLACE, &(state, intents, self.progress, &self.doubts, self.patches.details())),
            false => dir.encode(EXTENDED_PLACE, &(state, intents, self.progress)),
        };
        let mut bytes = match self.is_extended {
            false => dir.encode(PLACE, &wide()),
            true if is_wide => extended(&wide(), None),
            true => extended(self, Some(&self.intents)),
        }?;
        // With a constant size, a sync does not wait for the file system's journal.
        bytes.resize(bytes.len().next_multiple_of(4096), 0);
        Ok(bytes)
    }

    fn decode(dir: &Directory, bytes: &[u8]) -> Option<State> {
        let (mut state, intents) = match dir.decode_pair::<(State, Option<Intents>, Progress), _>(EXTENDED_PLACE, bytes)
        {
            Some(((mut state, intents, progress), (doubts, details))) => {
                state.patches.set_details(details);
                (State { progress, doubts, is_extended: true, ..state }, intents)
            }
            None => (dir.decode(PLACE, bytes)?, None),
        };
        state.intents = intents.unwrap_or_else(|| Intents::from_wide(std::mem::take(&mut state.wide_intents)));
        Some(state)
    }
}

/// The header in memory and on the disk.
pub struct Header {
    dir: Directory,
    pub state: State,
    written: State,
    /// The copy that was not synced last.
    spare: usize,
    /// The last generation that this process has synced, and the one that its intents wait for.
    synced: u64,
    awaited: u64,
    /// It belongs to a sealed image, so changes stay in memory.
    pub is_frozen: bool,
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

/// The ledger's ID and the least generation of its header. `None` if the stamp is missing or invalid.
pub fn read_stamp(dot: &File) -> Result<Option<(u64, u64)>, Errno> {
    let mut stamp = [0; 32];
    let length = match fs::fgetxattr(dot, STAMP_XATTR, &mut stamp).map_err(errno) {
        Err(Errno::ENODATA) => return Ok(None),
        length => length?,
    };
    let decoded = postcard::from_bytes::<(u8, u64, u64)>(&stamp[..length]).ok();
    Ok(decoded.and_then(|(version, id, least)| (version == VERSION).then_some((id, least))))
}

impl Header {
    pub fn new(dir: Directory) -> Header {
        Header {
            dir,
            state: State::default(),
            written: State::default(),
            spare: 0,
            synced: 0,
            awaited: 0,
            is_frozen: false,
        }
    }

    /// The header of a sealed image. The tables are valid without one. Without a stamp they are not, and repairs seal
    /// their replacements with the ID 0.
    pub fn frozen(dot: &Arc<File>) -> Result<Header, Errno> {
        let id = read_stamp(dot)?.map_or(0, |(id, _)| id);
        let header = Header::read(dot)?.unwrap_or_else(|| Header::new(Directory { dot: dot.clone(), id }));
        Ok(Header { is_frozen: true, ..header })
    }

    /// The header of a brick's ledger, if it has a valid one. Its intents belong to period 0. An unreadable header is
    /// lost, so only a transient error in reading it is returned.
    pub fn read(dot: &Arc<File>) -> Result<Option<Header>, Errno> {
        let Ok(Some((id, least))) = read_stamp(dot) else { return Ok(None) };
        let dir = Directory { dot: dot.clone(), id };
        let read = |copy: usize| match dir.read(COPIES[copy]) {
            Ok(bytes) => Ok(State::decode(&dir, &bytes).map(|state| (state, copy))),
            Err(error) if is_transient(error) => Err(error),
            Err(_) => Ok(None),
        };
        let newest = [read(0)?, read(1)?].into_iter().flatten().max_by_key(|(state, _)| state.generation);
        let Some((state, copy)) = newest else { return Ok(None) };
        let is_consistent = state.closed_with.is_some() || state.inode == fs::fstat(dot).map_err(errno)?.st_ino;
        Ok((state.generation >= least && is_consistent).then(|| Header {
            dir,
            written: state.clone(),
            state,
            spare: 1 - copy,
            synced: 0,
            awaited: 0,
            is_frozen: false,
        }))
    }

    pub fn dir(&self) -> &Directory {
        &self.dir
    }

    /// Covers data with an intent. Returns whether that is durable; if not, the next save makes it so.
    pub fn intend(&mut self, target: Target, period: u64) -> bool {
        #[cfg(any(test, feature = "simulated"))]
        if crate::sim::mistakes::Mistake::SkipsIntent.is_planted() {
            return true;
        }
        let generation = self.state.intents.cover(target, Use { period, generation: self.state.generation + 1 });
        self.awaited = self.awaited.max(generation);
        generation <= self.synced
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
        self.awaited > self.synced
    }

    /// Stores the header durably.
    pub fn save(&mut self) -> Result<(), Errno> {
        if self.is_frozen { Ok(()) } else { self.save_even_if_frozen() }
    }

    pub fn save_even_if_frozen(&mut self) -> Result<(), Errno> {
        let copy = self.begin_save()?;
        copy.file.sync_data()?;
        self.end_save(copy)
    }

    /// Writes the next generation into the spare copy.
    pub fn begin_save(&mut self) -> Result<Unsynced, Errno> {
        self.state.generation += 1;
        self.state.inode = fs::fstat(&self.dir.dot).map_err(errno)?.st_ino;
        let write = |is_wide| {
            let bytes = self.state.encode(&self.dir, is_wide)?;
            self.dir.write(COPIES[self.spare], 0, &bytes).map(|file| (file, bytes))
        };
        let (file, bytes) = match write(false) {
            Err(Errno::ENOSPC) => write(true),
            written => written,
        }?;
        self.written = self.state.clone();
        Ok(Unsynced { file, bytes, version: (self.dir.id, self.state.generation) })
    }

    /// Takes a copy that has been synced. It does not count if it was overwritten meanwhile.
    pub fn end_save(&mut self, Unsynced { bytes, version: (id, generation), .. }: Unsynced) -> Result<(), Errno> {
        if (id, generation) != (self.dir.id, self.state.generation) {
            return Ok(());
        }
        self.spare = 1 - self.spare;
        match self.dir.write(COPIES[self.spare], 0, &bytes) {
            // One copy has to do while a full disk keeps the other from growing.
            Ok(_) | Err(Errno::ENOSPC) => {}
            Err(error) => return Err(error),
        }
        let stamp = postcard::to_vec(&(VERSION, id, generation)).map_err(|_| Errno::EINVAL)?;
        fs::fsetxattr(&self.dir.dot, STAMP_XATTR, &stamp).map_err(errno)?;
        self.synced = generation;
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
