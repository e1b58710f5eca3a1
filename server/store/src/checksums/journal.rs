//! Lists the files that have changed since the last checkpoint, and their overwritten ranges. The list is never synced, so it
//! counts only while the page cache survives. When `brickd` is killed, it spares the walk, and saves the checksums that the
//! wider intents would drop.

use super::directory::{Directory, SEAL_BYTES, UNFINISHED};
use super::pieces::{ALL, Ranges};
use crate::fs::{self, File};
use crate::limit::Limit;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::ops::Range;

pub const NAME: &str = "journal";
/// A file's first ranges in a period are exact. Later ones are rounded to 16 MiB, so a busy file rarely needs a record.
const EXACT_RECORDS: u32 = 32;
const REGION_PIECES: u64 = 4096;
/// A longer journal is given up until the next checkpoint.
const BYTES_MAX: Limit<u64> = Limit { real: 16 << 20, small: 4 << 10 };

/// Files and their overwritten pieces, which may be none.
pub type Record = Vec<([u8; 16], Range<u64>)>;

/// The journal of one ledger.
pub struct Journal {
    dir: Directory,
    /// Seals the records, so that they are invalid after a reboot.
    mount: String,
    /// The file and its length.
    file: Option<(File, u64)>,
    /// The number of records and the pieces of each file in this period.
    noted: BTreeMap<Gfid, (u32, Ranges)>,
}

impl Journal {
    pub fn new(dir: Directory) -> Result<Journal, Errno> {
        Ok(Journal { mount: fs::this_mount(&dir.dot)?, dir, file: None, noted: BTreeMap::new() })
    }

    /// Continues the journal of the last process, if it is intact, and returns its ranges.
    pub fn resume(&mut self) -> Option<Record> {
        let bytes = self.dir.read(NAME).ok().filter(|bytes| !bytes.is_empty())?;
        let (mut rest, mut all) = (&bytes[..], Record::new());
        while !rest.is_empty() {
            let body = self.dir.unseal(&self.mount, rest)?;
            all.extend(postcard::from_bytes::<Record>(body).ok()?);
            rest = &rest[SEAL_BYTES + body.len()..];
        }
        self.file = Some((self.dir.open(NAME, OFlags::WRONLY).ok()?, bytes.len() as u64));
        Some(all)
    }

    pub fn discard(&mut self) -> Result<(), Errno> {
        self.dir.remove(NAME).map(|()| self.file = None)
    }

    fn append(&mut self, record: &Record) -> Result<(), Errno> {
        let Some((file, length)) = &mut self.file else { return Ok(()) };
        let (bytes, offset) = (self.dir.encode(&self.mount, record)?, *length);
        *length += bytes.len() as u64;
        if offset < BYTES_MAX.get() && file.write_all_at(&bytes, offset).is_ok() { Ok(()) } else { self.discard() }
    }

    /// Records that a file is about to grow, to appear or to go.
    pub fn touch(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        if self.noted.contains_key(gfid) {
            return Ok(());
        }
        self.noted.insert(*gfid, Default::default());
        self.append(&vec![(gfid.0, 0..0)])
    }

    /// Records that pieces are about to be overwritten.
    pub fn note(&mut self, gfid: &Gfid, mut pieces: Range<u64>) -> Result<(), Errno> {
        let (records, noted) = self.noted.entry(*gfid).or_default();
        if noted.covers(pieces.clone()) {
            return Ok(());
        }
        *records += 1;
        if *records > EXACT_RECORDS {
            pieces =
                pieces.start - pieces.start % REGION_PIECES..pieces.end.next_multiple_of(REGION_PIECES).min(ALL.end);
        }
        noted.insert(pieces.clone());
        self.append(&vec![(gfid.0, pieces)])
    }

    /// `unsettled` are the listed files that the checkpoint will not cover.
    pub fn begin_period(&mut self, unsettled: impl Iterator<Item = Gfid>) {
        self.noted = unsettled.map(|gfid| (gfid, Default::default())).collect();
    }

    /// Drops the records of earlier periods, which a checkpoint has made unnecessary.
    pub fn trim(&mut self) -> Result<(), Errno> {
        let mut record = Record::new();
        for (gfid, (_, noted)) in &self.noted {
            let ranges = noted.all().iter().cloned().chain(noted.is_empty().then_some(0..0));
            record.extend(ranges.map(|pieces| (gfid.0, pieces)));
        }
        let (bytes, next) = (self.dir.encode(&self.mount, &record)?, format!("{NAME}{UNFINISHED}"));
        if record.is_empty() && self.file.as_ref().is_some_and(|(_, length)| *length == bytes.len() as u64) {
            return Ok(());
        }
        let written = self.dir.remove(&next).and_then(|()| self.dir.write(&next, 0, &bytes));
        let Ok(file) = written.and_then(|file| self.dir.rename(&next, NAME).map(|()| file)) else {
            return self.discard();
        };
        self.file = Some((file, bytes.len() as u64));
        Ok(())
    }
}
