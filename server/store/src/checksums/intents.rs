//! Write intents: the regions, files and tables whose stored checksums a power loss may leave outdated.
//!
//! Each new intent costs a sync, and each covered byte is hashed again after a power loss. So intents begin narrow, and
//! become wider as they become many.

use super::pieces::ALL;
use super::table::TableId;
use crate::limit::Limit;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// The smallest region: 16 MiB.
pub const REGION_PIECES: Limit<u64> = Limit { real: 4096, small: 2 };
/// With more regions in one file, or in all, they double in size.
const FILE_REGIONS_MAX: Limit<usize> = Limit { real: 128, small: 6 };
const REGIONS_MAX: Limit<usize> = Limit { real: 4096, small: 16 };
/// Beyond so many files in one table, or in all, an intent covers a whole table.
const FILES_PER_TABLE: Limit<usize> = Limit { real: 4, small: 2 };
const FILES_MAX: Limit<usize> = Limit { real: 1024, small: 4 };
/// Beyond so many tables, an intent covers a top table. Both limits are twice as high where that spares a large file.
const TABLES_MAX: Limit<usize> = Limit { real: 8192, small: 2 };

/// The use of an intent. Those that are read from the disk have zeros.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Use {
    /// The last period in which it was used. A period ends when a checkpoint begins.
    #[serde(skip)]
    pub period: u64,
    /// The first generation of the header that has it.
    #[serde(skip)]
    pub generation: u64,
}

impl Use {
    /// Returns the generation.
    fn renew(&mut self, now: Use) -> u64 {
        self.period = now.period;
        self.generation
    }
}

/// Data that is about to be overwritten.
pub struct Target {
    pub gfid: Gfid,
    pub pieces: Range<u64>,
    /// The table with its row.
    pub table: TableId,
    /// That table has a large file, which an intent for the table would include.
    pub is_table_costly: bool,
    /// The same for its top table.
    pub is_top_costly: bool,
}

/// The intents of one file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct FileIntents {
    region_pieces: u64,
    regions: BTreeMap<u64, Use>,
    /// Everything from this piece on, and the file's size.
    rest: Option<(u64, Use)>,
}

impl FileIntents {
    fn new(rest: Option<(u64, Use)>) -> FileIntents {
        FileIntents { region_pieces: REGION_PIECES.get(), regions: BTreeMap::new(), rest }
    }

    fn regions_of(&self, pieces: &Range<u64>) -> Range<u64> {
        pieces.start / self.region_pieces..pieces.end.div_ceil(self.region_pieces)
    }

    fn missing(&self, pieces: &Range<u64>) -> usize {
        let regions = self.regions_of(pieces);
        (regions.end - regions.start) as usize - self.regions.range(regions).count()
    }

    fn cover(&mut self, mut pieces: Range<u64>, now: Use) -> u64 {
        if pieces.end == ALL.end {
            self.rest.take_if(|(from, _)| *from > pieces.start);
            return self.rest.get_or_insert((pieces.start - pieces.start % REGION_PIECES.get(), now)).1.renew(now);
        }
        if self.missing(&pieces) > 0 {
            // A sequential writer gets as much again as it has, so that its syncs become rare.
            let before = (0..self.regions_of(&pieces).start).rev().take(FILE_REGIONS_MAX.get() / 4);
            pieces.end += before.take_while(|it| self.regions.contains_key(it)).count() as u64 * self.region_pieces;
            while self.regions.len() + self.missing(&pieces) > FILE_REGIONS_MAX.get() {
                self.coarsen(now);
            }
        }
        let mut generation = 0;
        for region in self.regions_of(&pieces) {
            // A region within `rest` needs no sync, and lets that wider intent end.
            let rest = self.rest.filter(|(from, _)| *from <= region * self.region_pieces);
            generation = self.regions.entry(region).or_insert(rest.map_or(now, |it| it.1)).renew(now).max(generation);
        }
        generation
    }

    fn coarsen(&mut self, now: Use) {
        self.region_pieces *= 2;
        for (region, Use { period, .. }) in std::mem::take(&mut self.regions) {
            let wider = self.regions.entry(region / 2).or_insert(Use { period, ..now });
            wider.period = wider.period.max(period);
        }
    }

    /// Returns whether any intent is left.
    fn retire_before(&mut self, period: u64) -> bool {
        self.rest.take_if(|(_, last)| last.period < period);
        self.regions.retain(|_, last| last.period >= period);
        if self.region_pieces > REGION_PIECES.get() && self.regions.len() <= FILE_REGIONS_MAX.get() / 3 {
            self.region_pieces /= 2;
            self.regions = self.regions.iter().flat_map(|(it, last)| [(2 * it, *last), (2 * it + 1, *last)]).collect();
        }
        self.rest.is_some() || !self.regions.is_empty()
    }
}

/// The intents of a brick.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Intents {
    files: BTreeMap<[u8; 16], FileIntents>,
    tables: BTreeMap<TableId, Use>,
}

/// Intents as release 0.3.0 stores them: whole files and top tables. The values mean nothing.
pub type WideIntents = (BTreeMap<[u8; 16], u64>, BTreeMap<u16, u64>);

impl Intents {
    pub fn from_wide((files, tables): WideIntents) -> Intents {
        Intents {
            files: files.into_keys().map(|gfid| (gfid, FileIntents::new(Some((0, Use::default()))))).collect(),
            tables: tables.into_keys().map(|number| (TableId::top(number), Use::default())).collect(),
        }
    }

    pub fn to_wide(&self) -> WideIntents {
        (self.files.keys().map(|gfid| (*gfid, 0)).collect(), self.tables().map(|id| (id.top_number(), 0)).collect())
    }

    /// Covers a target, and returns the generation of the header that has to be durable before it is changed.
    pub fn cover(&mut self, Target { gfid, pieces, table, is_table_costly, is_top_costly }: Target, now: Use) -> u64 {
        let has_room = || match is_table_costly {
            true => self.files.len() < 2 * FILES_MAX.get(),
            false => {
                let neighbours = self.files.range(table.gfids()).count();
                !self.tables.contains_key(&table)
                    && neighbours < FILES_PER_TABLE.get()
                    && self.files.len() < FILES_MAX.get()
            }
        };
        if !self.files.contains_key(&gfid.0) && !has_room() {
            let limit = if is_top_costly { 2 * TABLES_MAX.get() } else { TABLES_MAX.get() };
            let fits = self.tables.contains_key(&table) || self.tables.len() < limit;
            return self.tables.entry(if fits { table } else { TableId::top_of(&gfid) }).or_insert(now).renew(now);
        }
        let generation = self.files.entry(gfid.0).or_insert_with(|| FileIntents::new(None)).cover(pieces, now);
        while generation == now.generation
            && self.files.values().map(|file| file.regions.len()).sum::<usize>() > REGIONS_MAX.get()
            && let Some(file) = self.files.values_mut().max_by_key(|file| file.regions.len())
        {
            file.coarsen(now);
        }
        generation
    }

    /// Ends the intents that were last used before a period.
    pub fn retire_before(&mut self, period: u64) {
        self.files.retain(|_, file| file.retire_before(period));
        self.tables.retain(|_, last| last.period >= period);
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.tables.is_empty()
    }

    /// The covered tables, in ascending order.
    pub fn tables(&self) -> impl Iterator<Item = TableId> {
        self.tables.keys().copied()
    }

    /// The covered pieces of single files.
    pub fn ranges(&self) -> impl Iterator<Item = ([u8; 16], Range<u64>)> {
        self.files.iter().flat_map(|(gfid, file)| {
            let regions = file.regions.keys().map(|it| it * file.region_pieces..(it + 1) * file.region_pieces);
            regions.chain(file.rest.map(|(from, _)| from..ALL.end)).map(|pieces| (*gfid, pieces))
        })
    }
}
