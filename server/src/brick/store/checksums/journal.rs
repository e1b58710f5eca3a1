//! Lists the ranges that were overwritten since the last checkpoint. The list is never synced, so it counts only while the
//! page cache survives. When `brickd` is killed, it saves the checksums that the much wider intents would drop.

use super::directory::{Directory, SEAL_BYTES};
use super::pieces::{ALL, Ranges};
use crate::brick::store::fs;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;
use std::ops::Range;

const NAME: &str = "journal";
/// A file's first ranges in a period are exact. Later ones are rounded to 16 MiB, so a busy file rarely needs a record.
const EXACT_RECORDS: u32 = 32;
const REGION_PIECES: u64 = 4096;
/// A longer journal is given up until the next checkpoint.
const BYTES_MAX: u64 = 4 << 20;

/// Files and their overwritten pieces.
pub type Record = Vec<([u8; 16], Range<u64>)>;

/// The journal of one ledger.
pub struct Journal {
    dir: Directory,
    /// Seals the records, so that they are invalid after a reboot.
    mount: String,
    /// `None` while there is no file.
    length: Option<u64>,
    /// The number of records and the pieces of each file in this period.
    noted: BTreeMap<Gfid, (u32, Ranges)>,
}

impl Journal {
    pub fn new(dir: Directory) -> Result<Journal, Errno> {
        Ok(Journal { mount: fs::this_mount(&dir.dot)?, dir, length: None, noted: BTreeMap::new() })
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
        self.length = Some(bytes.len() as u64);
        Some(all)
    }

    pub fn discard(&mut self) -> Result<(), Errno> {
        self.dir.remove(NAME).map(|()| self.length = None)
    }

    fn append(&mut self, record: &Record) -> Result<(), Errno> {
        let Some(length) = self.length else { return Ok(()) };
        let bytes = self.dir.encode(&self.mount, record)?;
        self.length = Some(length + bytes.len() as u64);
        if length < BYTES_MAX && self.dir.write(NAME, length, &bytes).is_ok() { Ok(()) } else { self.discard() }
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

    pub fn begin_period(&mut self) {
        self.noted.clear();
    }

    /// Drops the records of earlier periods, which a checkpoint has made unnecessary.
    pub fn trim(&mut self) -> Result<(), Errno> {
        let mut record = Record::new();
        for (gfid, (_, noted)) in &self.noted {
            record.extend(noted.all().iter().map(|pieces| (gfid.0, pieces.clone())));
        }
        if record.is_empty() && self.length == Some(self.dir.encode(&self.mount, &record)?.len() as u64) {
            return Ok(());
        }
        self.discard()?;
        self.length = Some(0);
        self.append(&record)
    }
}
