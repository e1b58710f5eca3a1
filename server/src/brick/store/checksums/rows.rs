//! The ledger's rows, one for each file that has had data.
//!
//! The rows of gfids with the same first 14 bits form a *table*, which is one file and is read and replaced as a whole.
//! Objects that are created together share that prefix, so they share a table.

use super::directory::{Directory, is_transient};
use super::pieces::{ALL, Ranges, Sum, length_in};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use lru::LruCache;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

/// The memory for unchanged tables. As much in changed tables asks for a checkpoint.
pub const CACHE_BYTES: u64 = 32 << 20;
/// The memory of a row without its lists, including the overhead of the map and the allocator.
const ROW_BYTES: usize = 240;
/// More ranges without checksums are merged in one row.
const UNKNOWN_RANGES_MAX: usize = 1024;

/// What the ledger knows of one file. `sums` maintains `head`, `tail` and `pages`.
#[derive(Default, Serialize, Deserialize)]
pub struct Row {
    pub size: u64,
    /// The pieces without checksums. If they reach to the end of `ALL`, the size is unknown too.
    pub unknown: Ranges,
    /// The checksums of the first pieces.
    pub head: Vec<Sum>,
    /// The checksum of a partial last piece. After a crash, its page may have that of a later append.
    pub tail: Sum,
    /// The pages that hold the checksums of later pieces. All others stand for zeros.
    pub pages: Ranges,
    /// The size at the last checkpoint. A change below it needs an intent.
    #[serde(skip)]
    pub stored_size: u64,
}

impl Row {
    pub fn knows_size(&self) -> bool {
        !self.unknown.contains(ALL.end - 1)
    }

    /// Drops the checksums of some pieces.
    pub fn forget(&mut self, pieces: Range<u64>) {
        self.unknown.insert(pieces);
        self.limit_unknown();
    }

    pub fn limit_unknown(&mut self) {
        self.unknown.coarsen(UNKNOWN_RANGES_MAX);
    }
}

/// Sums over rows.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    pub files: u64,
    pub bytes: u64,
    pub unknown_bytes: u64,
    memory: u64,
}

impl Totals {
    fn of(row: &Row) -> Totals {
        let lists = size_of_val(&row.head[..]) + size_of_val(row.pages.all()) + size_of_val(row.unknown.all());
        let unknown_bytes = row.unknown.all().iter().map(|pieces| length_in(pieces, row.size)).sum();
        Totals { files: 1, bytes: row.size, unknown_bytes, memory: (ROW_BYTES + lists) as u64 }
    }

    fn combine(self, other: Totals, by: fn(u64, u64) -> u64) -> Totals {
        Totals {
            files: by(self.files, other.files),
            bytes: by(self.bytes, other.bytes),
            unknown_bytes: by(self.unknown_bytes, other.unknown_bytes),
            memory: by(self.memory, other.memory),
        }
    }

    fn plus(self, other: Totals) -> Totals {
        self.combine(other, u64::saturating_add)
    }

    fn minus(self, other: Totals) -> Totals {
        self.combine(other, u64::saturating_sub)
    }
}

type Table = BTreeMap<[u8; 16], Row>;

/// A table's number and its new file, or `None` if it is empty.
pub type Encoded = (u16, Option<Vec<u8>>);

/// The number of a file's table.
pub fn table_of(gfid: &Gfid) -> u16 {
    u16::from_be_bytes([gfid.0[0], gfid.0[1]]) >> 2
}

/// The gfids of a table.
pub fn gfids_of(table: u16) -> RangeInclusive<[u8; 16]> {
    let first = u128::from(table) << 114;
    first.to_be_bytes()..=(first | (u128::MAX >> 14)).to_be_bytes()
}

pub fn table_name(table: u16) -> String {
    format!("{table:04x}.rows")
}

pub fn parse_table_name(name: &str) -> Option<u16> {
    u16::from_str_radix(name.strip_suffix(".rows")?, 16).ok()
}

/// The tables of a ledger, and their cache.
pub struct Rows {
    dir: Directory,
    clean: LruCache<u16, Table>,
    clean_memory: u64,
    /// Each with whether it has changed since the last `snapshot`.
    dirty: BTreeMap<u16, (Table, bool)>,
    /// Of every table that has been loaded.
    totals: BTreeMap<u16, Totals>,
    has_lost_table: bool,
}

impl Rows {
    pub fn new(dir: Directory) -> Rows {
        let (dirty, totals) = Default::default();
        Rows { dir, clean: LruCache::unbounded(), clean_memory: 0, dirty, totals, has_lost_table: false }
    }

    fn memory_of(&self, number: u16) -> u64 {
        self.totals.get(&number).map_or(0, |totals| totals.memory)
    }

    /// Takes a table from the clean ones or from the disk. One that is damaged begins anew.
    fn take(&mut self, number: u16) -> Result<Table, Errno> {
        if let Some(table) = self.clean.pop(&number) {
            self.clean_memory -= self.memory_of(number);
            return Ok(table);
        }
        let name = table_name(number);
        let mut table = match self.dir.read(&name).map(|bytes| self.dir.decode::<Table>(&name, &bytes)) {
            Ok(Some(table)) => table,
            Err(Errno::ENOENT) if self.memory_of(number) == 0 => Table::new(),
            Err(error) if is_transient(error) => return Err(error),
            Ok(None) | Err(_) => {
                // Its files will change without intents, so it must never be read again.
                self.dir.remove(&name)?;
                self.dir.sync()?;
                self.has_lost_table = true;
                Table::new()
            }
        };
        table.values_mut().for_each(|row| row.stored_size = row.size);
        self.totals.insert(number, table.values().map(Totals::of).fold(Totals::default(), Totals::plus));
        Ok(table)
    }

    fn keep_clean(&mut self, number: u16, table: Table) -> &Table {
        self.clean_memory += self.memory_of(number);
        while self.clean_memory > CACHE_BYTES
            && let Some((oldest, _)) = self.clean.pop_lru()
        {
            self.clean_memory -= self.memory_of(oldest);
        }
        self.clean.get_or_insert(number, || table)
    }

    fn table(&mut self, number: u16) -> Result<&Table, Errno> {
        if self.dirty.contains_key(&number) {
            return Ok(&self.dirty[&number].0);
        }
        if self.clean.contains(&number) {
            return self.clean.get(&number).ok_or(Errno::ENOENT);
        }
        let table = self.take(number)?;
        Ok(self.keep_clean(number, table))
    }

    fn table_to_change(&mut self, number: u16) -> Result<(&mut Table, &mut Totals), Errno> {
        let taken = if self.dirty.contains_key(&number) { Table::new() } else { self.take(number)? };
        let (table, has_changed) = self.dirty.entry(number).or_insert((taken, true));
        *has_changed = true;
        Ok((table, self.totals.entry(number).or_default()))
    }

    pub fn get(&mut self, gfid: &Gfid) -> Result<Option<&Row>, Errno> {
        Ok(self.table(table_of(gfid))?.get(&gfid.0))
    }

    /// Changes a row, or a new empty one.
    pub fn update(&mut self, gfid: &Gfid, change: impl FnOnce(&mut Row)) -> Result<(), Errno> {
        let (table, totals) = self.table_to_change(table_of(gfid))?;
        let before = table.get(&gfid.0).map(Totals::of).unwrap_or_default();
        let row = table.entry(gfid.0).or_default();
        change(row);
        *totals = totals.minus(before).plus(Totals::of(row));
        Ok(())
    }

    pub fn remove(&mut self, gfid: &Gfid) -> Result<Option<Row>, Errno> {
        if self.get(gfid)?.is_none() {
            return Ok(None);
        }
        let (table, totals) = self.table_to_change(table_of(gfid))?;
        Ok(table.remove(&gfid.0).inspect(|row| *totals = totals.minus(Totals::of(row))))
    }

    /// The files of a table whose rows are wanted.
    pub fn files(&mut self, number: u16, is_wanted: fn(&Row) -> bool) -> Result<Vec<Gfid>, Errno> {
        Ok(self.table(number)?.iter().filter(|(_, row)| is_wanted(row)).map(|(gfid, _)| Gfid(*gfid)).collect())
    }

    /// The tables whose totals are wanted, among those that have been loaded.
    pub fn tables(&self, is_wanted: fn(&Totals) -> bool) -> Vec<u16> {
        self.totals.iter().filter(|(_, totals)| is_wanted(totals)).map(|(number, _)| *number).collect()
    }

    pub fn totals(&self) -> Totals {
        self.totals.values().copied().fold(Totals::default(), Totals::plus)
    }

    pub fn dirty_memory(&self) -> u64 {
        self.dirty.keys().map(|number| self.memory_of(*number)).sum()
    }

    /// Whether a table was found missing or damaged since the last call.
    pub fn take_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_lost_table)
    }

    /// Encodes the changed tables for a checkpoint.
    pub fn snapshot(&mut self) -> Result<Vec<Encoded>, Errno> {
        let mut encoded = Vec::new();
        for (number, (table, has_changed)) in &mut self.dirty {
            *has_changed = false;
            table.values_mut().for_each(|row| row.stored_size = row.size);
            let bytes = (!table.is_empty()).then(|| self.dir.encode(&table_name(*number), &*table));
            encoded.push((*number, bytes.transpose()?));
        }
        Ok(encoded)
    }

    /// The last snapshot is on the disk.
    pub fn note_stored(&mut self) {
        for (number, (table, has_changed)) in std::mem::take(&mut self.dirty) {
            if has_changed {
                self.dirty.insert(number, (table, true));
            } else {
                self.keep_clean(number, table);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brick::store::fs::File;

    #[test]
    fn rows_take_little_space_and_bounded_memory() {
        const TABLES: u16 = 300;
        let scratch = tempfile::tempdir().unwrap();
        let dir = Directory { dot: File::open(scratch.path()).unwrap().into(), id: 1 };
        dir.make_dir("").unwrap();
        let gfid = |table: u16, index: u128| Gfid((u128::from(table) << 114 | index).to_be_bytes());
        let mut rows = Rows::new(dir.clone());
        for table in 0..TABLES {
            for index in 0..512 {
                rows.update(&gfid(table, index), |row| (row.size, row.head) = (16_384, vec![[9; 4]; 4])).unwrap();
            }
            let bytes = rows.snapshot().unwrap().remove(0).1.unwrap();
            assert_eq!(bytes.len() / 512, 42);
            dir.write(&table_name(table), 0, &bytes).unwrap();
            rows.note_stored();
        }
        assert!(rows.clean_memory <= CACHE_BYTES && !rows.clean.contains(&0));
        assert_eq!(rows.get(&gfid(0, 5)).unwrap().unwrap().stored_size, 16_384);
        assert_eq!(rows.totals().files, u64::from(TABLES) * 512);
    }
}
