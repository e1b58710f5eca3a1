//! Stores the transaction records below `pending` and `commits`; `records` defines their text.
//!
//! A record is a symlink if the file system accepts its length: up to 4,095 bytes on ext4 and tmpfs, 1,023 on XFS. A longer
//! record is a regular file with the same text. It is written in `tmp`, synced and then renamed, so it appears atomically, and
//! the journal orders it before later changes just like a symlink. The sync stalls the brick for one disk flush.

use super::apply::{put_symlink, unless};
use super::records::{commit_text, pending_text, read_commit, read_pending};
use super::{DOT_DIR, errno, open_beneath, open_dir, own_names};
use crate::PendingPart;
use crate::fs::{self, File};
use crate::log::RECORD_MAX_BYTES;
use crate::unreadable::is_damage;
use crate::walker::readable_names;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Commitment, Item};
use brickfs_records::meta::Position;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Longest text. A record comes from one log record, and escaping at most doubles its length.
const TEXT_MAX_BYTES: u64 = 2 * RECORD_MAX_BYTES;
/// Name of the file in `tmp`. The brick stores one record at a time, and empties `tmp` when it is opened.
const STAGED: &str = "record";
/// Behind the name of the first part of a transaction that is done here.
const FINISHED: &str = "-finished";
/// Behind the name of a commit that is on the disks of all.
const FLUSHED: &str = "-flushed";

fn pending_name(tx: &TxId, part: u16) -> String {
    format!("{}-{part}", tx.hex())
}

/// The texts of all records of one transaction. Replicas exchange this during a repair.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxState {
    pub parts: Vec<Vec<u8>>,
    pub is_finished: bool,
    pub commit: Option<Vec<u8>>,
    pub is_flushed: bool,
}

/// The directories `.brickfs/pending` and `.brickfs/commits`.
pub(super) struct TxRecords {
    root: Arc<File>,
    pending: File,
    commits: File,
    tmp: Arc<File>,
}

impl TxRecords {
    pub fn new(root: Arc<File>, pending: File, commits: File, tmp: Arc<File>) -> TxRecords {
        TxRecords { root, pending, commits, tmp }
    }

    /// `pending` and `commits`, for scans.
    pub fn dirs(&self) -> [&File; 2] {
        [&self.pending, &self.commits]
    }

    /// Records one part of a prepared transaction.
    pub fn prepare(
        &self,
        tx: &TxId,
        part: u16,
        coordinator: SetId,
        items: &[Item],
        since: Position,
    ) -> Result<(), Errno> {
        self.put_record(&self.pending, &pending_name(tx, part), &pending_text(coordinator, items, since))
    }

    /// Everything of the transaction is done here, and others may use its names: after a restart it must not
    /// be done again over what they did.
    pub fn mark_finished(&self, tx: &TxId) -> Result<(), Errno> {
        let finished = format!("{}{FINISHED}", pending_name(tx, 0));
        unless(fs::renameat(&self.pending, pending_name(tx, 0), &self.pending, finished), Sys::NOENT)
    }

    /// Removes all parts of a transaction.
    pub fn drop_pending(&self, tx: &TxId, parts: u16) -> Result<(), Errno> {
        // From the last to the first, which carries the mark of all.
        for part in (0..parts).rev() {
            unless(fs::unlinkat(&self.pending, pending_name(tx, part), AtFlags::empty()), Sys::NOENT)?;
        }
        let finished = format!("{}{FINISHED}", pending_name(tx, 0));
        unless(fs::unlinkat(&self.pending, finished, AtFlags::empty()), Sys::NOENT)
    }

    /// Records the coordinator's decision to commit.
    pub fn commit(&self, tx: &TxId, commitment: &Commitment) -> Result<(), Errno> {
        self.put_record(&self.commits, &tx.hex(), &commit_text(commitment))
    }

    /// Records that a commit is on the disks of all participants.
    pub fn mark_flushed(&self, tx: &TxId) -> Result<(), Errno> {
        let flushed = format!("{}{FLUSHED}", tx.hex());
        unless(fs::renameat(&self.commits, tx.hex(), &self.commits, flushed), Sys::NOENT)
    }

    /// Removes a commit record.
    pub fn forget(&self, tx: &TxId) -> Result<(), Errno> {
        unless(fs::unlinkat(&self.commits, tx.hex(), AtFlags::empty()), Sys::NOENT)?;
        let flushed = format!("{}{FLUSHED}", tx.hex());
        unless(fs::unlinkat(&self.commits, flushed, AtFlags::empty()), Sys::NOENT)
    }

    /// All prepared parts, oldest first.
    pub fn pending_parts(&self, skips_unreadable: bool, damage: &mut Vec<String>) -> Result<Vec<PendingPart>, Errno> {
        let read = |name: &[u8], text: &[u8]| {
            let (stem, is_finished) = without_suffix(name, FINISHED);
            let (tx, part) = std::str::from_utf8(stem).ok()?.split_once('-')?;
            let (coordinator, items, since) = read_pending(text)?;
            let (tx, part) = (tx.parse().ok()?, part.parse().ok()?);
            Some(PendingPart { tx, part, coordinator, items, is_finished, since })
        };
        let mut parts = read_all(&self.reopen("pending")?, "pending", read, skips_unreadable, damage)?;
        parts.sort_by_key(|part| (part.since, part.tx, part.part));
        Ok(parts)
    }

    /// All commit records, each with whether it is flushed on all participants.
    pub fn commits(
        &self,
        skips_unreadable: bool,
        damage: &mut Vec<String>,
    ) -> Result<Vec<(TxId, Commitment, bool)>, Errno> {
        let read = |name: &[u8], text: &[u8]| {
            let (stem, is_flushed) = without_suffix(name, FLUSHED);
            Some((std::str::from_utf8(stem).ok()?.parse().ok()?, read_commit(text)?, is_flushed))
        };
        read_all(&self.reopen("commits")?, "commit", read, skips_unreadable, damage)
    }

    /// All records of a transaction, whose ID is given as a gfid.
    pub fn read_tx(&self, gfid: &Gfid) -> Result<Option<TxState>, Errno> {
        let tx = TxId(gfid.0);
        let mut state = TxState::default();
        if let Some(text) = read_record(&self.pending, format!("{}{FINISHED}", pending_name(&tx, 0)).as_bytes())? {
            (state.parts, state.is_finished) = (vec![text], true);
        }
        for part in state.parts.len() as u16..u16::MAX {
            let Some(text) = read_record(&self.pending, pending_name(&tx, part).as_bytes())? else { break };
            state.parts.push(text);
        }
        state.commit = read_record(&self.commits, tx.hex().as_bytes())?;
        if state.commit.is_none() {
            state.commit = read_record(&self.commits, format!("{}{FLUSHED}", tx.hex()).as_bytes())?;
            state.is_flushed = state.commit.is_some();
        }
        Ok((state != TxState::default()).then_some(state))
    }

    /// Makes the records of a transaction equal to those of another replica.
    pub fn take_tx(&self, gfid: &Gfid, wanted: &TxState) -> Result<(), Errno> {
        let is_whole = wanted.parts.iter().all(|text| read_pending(text).is_some())
            && wanted.commit.iter().all(|text| read_commit(text).is_some())
            && wanted.parts.len() <= usize::from(u16::MAX);
        if !is_whole {
            return Err(Errno::EPROTO);
        }
        let tx = TxId(gfid.0);
        let here = self.read_tx(gfid)?.unwrap_or_default();
        if here == *wanted && here == TxState::default() {
            return Ok(());
        }
        let (first, finished) = (pending_name(&tx, 0), format!("{}{FINISHED}", pending_name(&tx, 0)));
        for (part, text) in wanted.parts.iter().enumerate() {
            let name = if part == 0 && wanted.is_finished { finished.clone() } else { pending_name(&tx, part as u16) };
            self.put_record(&self.pending, &name, text)?;
        }
        for part in (wanted.parts.len()..here.parts.len()).rev() {
            unless(fs::unlinkat(&self.pending, pending_name(&tx, part as u16), AtFlags::empty()), Sys::NOENT)?;
        }
        let (plain, flushed) = (tx.hex(), format!("{}{FLUSHED}", tx.hex()));
        if let Some(text) = &wanted.commit {
            let name = if wanted.is_flushed { &flushed } else { &plain };
            self.put_record(&self.commits, name, text)?;
        }
        let is_kept = |flag: bool, some: bool| some && flag;
        let (parts, commit) = (!wanted.parts.is_empty(), wanted.commit.is_some());
        for (dir, name, stays) in [
            (&self.pending, &first, is_kept(!wanted.is_finished, parts)),
            (&self.pending, &finished, is_kept(wanted.is_finished, parts)),
            (&self.commits, &plain, is_kept(!wanted.is_flushed, commit)),
            (&self.commits, &flushed, is_kept(wanted.is_flushed, commit)),
        ] {
            if !stays {
                unless(fs::unlinkat(dir, name.as_str(), AtFlags::empty()), Sys::NOENT)?;
            }
        }
        Ok(())
    }

    /// Creates or replaces a record atomically.
    fn put_record(&self, dir: &File, name: &str, text: &[u8]) -> Result<(), Errno> {
        match put_symlink(&self.tmp, dir, name.as_bytes(), text) {
            Err(Errno::ENAMETOOLONG) => {}
            done => return done,
        }
        if text.len() as u64 > TEXT_MAX_BYTES {
            return Err(Errno::EFBIG);
        }
        if read_record(dir, name.as_bytes()).is_ok_and(|old| old.as_deref() == Some(text)) {
            return Ok(());
        }
        let stored = self.stage(text).and_then(|()| fs::renameat(&self.tmp, STAGED, dir, name).map_err(errno));
        if stored.is_err() {
            unless(fs::unlinkat(&self.tmp, STAGED, AtFlags::empty()), Sys::NOENT)?;
        }
        stored
    }

    fn stage(&self, text: &[u8]) -> Result<(), Errno> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let staged = fs::openat(&self.tmp, STAGED, flags, Mode::RUSR | Mode::WUSR).map_err(errno)?;
        staged.write_all_at(text, 0)?;
        Ok(staged.sync_all()?)
    }

    /// Opens a directory by its path, so that one that was removed is an error and does not appear empty.
    fn reopen(&self, name: &str) -> Result<File, Errno> {
        open_dir(&self.root, format!("{DOT_DIR}/{name}").as_bytes())
    }
}

/// Reads all records of one directory. A damaged entry is described in `damage` and skipped.
fn read_all<T>(
    dir: &File,
    what: &str,
    read: impl Fn(&[u8], &[u8]) -> Option<T>,
    skips_unreadable: bool,
    damage: &mut Vec<String>,
) -> Result<Vec<T>, Errno> {
    let mut records = Vec::new();
    let names = if skips_unreadable { readable_names(dir, ".") } else { own_names(dir) };
    for name in names? {
        let record = match read_record(dir, &name) {
            Ok(text) => text.and_then(|text| read(&name, &text)),
            Err(Errno::EINVAL) => None,
            Err(error) if skips_unreadable && is_damage(error) => None,
            Err(error) => return Err(error),
        };
        match record {
            Some(record) => records.push(record),
            None => damage.push(format!("{what} {} is damaged", name.escape_ascii())),
        }
    }
    Ok(records)
}

/// The text of a record; `None` if the name does not exist. EINVAL if the entry cannot be a record.
fn read_record(dir: &File, name: &[u8]) -> Result<Option<Vec<u8>>, Errno> {
    match fs::readlinkat(dir, name) {
        Ok(text) => return Ok(Some(text)),
        Err(Sys::NOENT) => return Ok(None),
        Err(Sys::INVAL) => {}
        Err(error) => return Err(errno(error)),
    }
    let stat = fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(errno)?;
    if !rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file() || stat.st_size as u64 > TEXT_MAX_BYTES {
        return Err(Errno::EINVAL);
    }
    Ok(Some(open_beneath(dir, name, OFlags::RDONLY)?.read_all()?))
}

fn without_suffix<'a>(name: &'a [u8], suffix: &str) -> (&'a [u8], bool) {
    name.strip_suffix(suffix.as_bytes()).map_or((name, false), |stem| (stem, true))
}
