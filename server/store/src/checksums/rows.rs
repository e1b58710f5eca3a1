//! The ledger's rows, one for each file that has had data: finds their tables, and caches them.
//!
//! A crash can leave a table newer than the totals in its parent. Loading the table corrects those, and the recovery loads
//! every table that was changing.

use super::directory::{Directory, is_transient};
use super::pieces::{ALL, PIECE_BYTES};
use super::table::{Row, Table, TableId, Totals};
use crate::limit::Limit;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use lru::LruCache;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The memory for unchanged tables.
const CACHE_BYTES: Limit<u64> = Limit { real: 32 << 20, small: 16 << 10 };
/// So much memory in changed tables asks for a checkpoint.
pub const DIRTY_BYTES: u64 = 32 << 20;

/// A table and its new file, or `None` if it is empty.
pub type Encoded = (TableId, Option<Vec<u8>>);

/// What a crash may have outdated in one top table. Reading all such tables at once would delay the opening of the brick.
#[derive(Default)]
struct Outdated {
    tables: BTreeSet<TableId>,
    pieces: Vec<(Gfid, Range<u64>)>,
}

/// The tables of a ledger, and their cache.
pub struct Rows {
    dir: Directory,
    clean: LruCache<TableId, Table>,
    clean_memory: u64,
    /// Each with whether it has changed since the last `snapshot`. Its parent is here too.
    dirty: BTreeMap<TableId, (Table, bool)>,
    /// The top tables that have a file.
    stored: BTreeSet<TableId>,
    /// Those of them that have never been loaded.
    uncounted: BTreeSet<TableId>,
    /// Those that were too large when they were loaded or stored.
    oversized: BTreeSet<TableId>,
    /// Of every top table that has been loaded.
    totals: BTreeMap<TableId, Totals>,
    outdated: BTreeMap<TableId, Outdated>,
    /// Outdated checksums become candidates instead of being dropped.
    keeps_candidates: bool,
    has_lost_table: bool,
    is_frozen: bool,
}

impl Rows {
    /// `stored` are the top tables on the disk.
    pub fn new(dir: Directory, stored: BTreeSet<TableId>) -> Rows {
        let (dirty, oversized, totals, outdated) = Default::default();
        let (clean, uncounted) = (LruCache::unbounded(), stored.clone());
        Rows {
            dir,
            clean,
            clean_memory: 0,
            dirty,
            stored,
            uncounted,
            oversized,
            totals,
            outdated,
            keeps_candidates: false,
            has_lost_table: false,
            is_frozen: false,
        }
    }

    /// From now on, top tables are read without being listed, and a damaged table counts as empty but is not deleted.
    pub fn freeze(&mut self) {
        self.is_frozen = true;
    }

    fn cached(&self, id: TableId) -> Result<&Table, Errno> {
        self.dirty.get(&id).map(|(table, _)| table).or_else(|| self.clean.peek(&id)).ok_or(Errno::ENOENT)
    }

    fn keep_clean(&mut self, id: TableId, table: Table) {
        self.oversized.extend(table.is_too_large().then_some(id));
        self.clean_memory += table.memory();
        self.clean.put(id, table);
    }

    fn take_clean(&mut self, id: TableId) -> Option<Table> {
        self.clean.pop(&id).inspect(|table| self.clean_memory -= table.memory())
    }

    fn trim_cache(&mut self) {
        while self.clean_memory > CACHE_BYTES.get()
            && self.clean.len() > 1
            && let Some((_, oldest)) = self.clean.pop_lru()
        {
            self.clean_memory -= oldest.memory();
        }
    }

    /// Makes a table dirty. It begins empty unless it is cached.
    fn change(&mut self, id: TableId) -> &mut Table {
        let taken = self.take_clean(id);
        let (table, has_changed) = self.dirty.entry(id).or_insert_with(|| (taken.unwrap_or_default(), true));
        *has_changed = true;
        table
    }

    /// Passes a table's totals up. All tables above it are cached.
    fn note_totals(&mut self, mut id: TableId) -> Result<(), Errno> {
        let mut totals = self.cached(id)?.totals();
        while let Some(parent) = id.parent() {
            let table = self.change(parent);
            table.set_part(id, totals);
            (id, totals) = (parent, table.totals());
        }
        self.uncounted.remove(&id);
        self.totals.insert(id, totals);
        Ok(())
    }

    /// Caches a table whose parent is cached. One that is damaged begins anew.
    fn load(&mut self, id: TableId) -> Result<(), Errno> {
        if self.dirty.contains_key(&id) || self.clean.get(&id).is_some() {
            return Ok(());
        }
        let listed = id.parent().map(|parent| self.cached(parent).map(|it| it.part(id))).transpose()?;
        let has_file = listed.map_or(self.is_frozen || self.stored.contains(&id), |totals| totals.files > 0);
        let table = match has_file.then(|| self.dir.read(&id.name()).map(|it| Table::decode(&self.dir, id, &it))) {
            None => Table::default(),
            Some(Ok(Some(table))) => table,
            Some(Err(error)) if is_transient(error) => return Err(error),
            Some(read) if self.is_frozen => {
                self.has_lost_table |= listed.is_some() || !matches!(read, Err(Errno::ENOENT));
                Table::default()
            }
            Some(Ok(None) | Err(_)) => {
                // Its files will change without intents, so it must never be read again.
                self.dir.remove(&id.name())?;
                self.dir.sync(id.dir())?;
                self.stored.remove(&id);
                self.has_lost_table = true;
                return self.begin_anew(id);
            }
        };
        let is_news = listed != Some(table.totals());
        self.keep_clean(id, table);
        if is_news { self.note_totals(id) } else { Ok(()) }
    }

    /// Empties a table that has no dirty parts.
    fn begin_anew(&mut self, id: TableId) -> Result<(), Errno> {
        *self.change(id) = Table::default();
        self.note_totals(id)?;
        // Its former parts must not come back when it is split again.
        self.clean.clear();
        self.clean_memory = 0;
        Ok(())
    }

    /// Loads the tables on the way to a file, and returns the one with its row. Stops early before a table that `stops_at`.
    fn descend(&mut self, gfid: &Gfid, stops_at: impl Fn(&Rows, TableId) -> bool) -> Result<TableId, Errno> {
        let mut id = TableId::top_of(gfid);
        if let Some(outdated) = self.outdated.remove(&id)
            && let Err(error) = self.drop_outdated(&outdated)
        {
            self.outdated.insert(id, outdated);
            return Err(error);
        }
        self.trim_cache();
        while !stops_at(self, id) {
            self.load(id)?;
            if !self.cached(id)?.is_split() {
                break;
            }
            id = id.part_of(gfid);
        }
        Ok(id)
    }

    fn find(&mut self, gfid: &Gfid) -> Result<TableId, Errno> {
        self.descend(gfid, |_, _| false)
    }

    /// The next uncached table on the way to a file, below the one that the caller has `read` ahead.
    pub fn next_uncached(&mut self, gfid: &Gfid, read: Option<TableId>) -> Result<Option<TableId>, Errno> {
        let id = self.descend(gfid, |rows, id| Some(id) > read && rows.cached(id).is_err())?;
        Ok(self.cached(id).is_err().then_some(id))
    }

    /// The table with a file's row.
    pub fn table_of(&mut self, gfid: &Gfid) -> Result<(TableId, &Table), Errno> {
        let id = self.find(gfid)?;
        Ok((id, self.cached(id)?))
    }

    pub fn get(&mut self, gfid: &Gfid) -> Result<Option<&Row>, Errno> {
        Ok(self.table_of(gfid)?.1.rows().get(&gfid.0))
    }

    /// Changes a row, or a new empty one.
    pub fn update(&mut self, gfid: &Gfid, change: impl FnOnce(&mut Row)) -> Result<(), Errno> {
        let id = self.find(gfid)?;
        self.change(id).update(gfid, change);
        self.note_totals(id)
    }

    pub fn remove(&mut self, gfid: &Gfid) -> Result<Option<Row>, Errno> {
        let id = self.find(gfid)?;
        let row = self.change(id).remove(gfid);
        self.note_totals(id).map(|()| row)
    }

    /// Makes the next two methods keep the checksums as candidates.
    pub fn keep_candidates(&mut self) {
        self.keeps_candidates = true;
    }

    /// Whether whole tables are still to be put in doubt, which makes all their rows dirty.
    pub fn has_tables_to_doubt(&self) -> bool {
        self.keeps_candidates && self.outdated.values().any(|outdated| !outdated.tables.is_empty())
    }

    /// Drops the rows of a table before their first use. Only for the recovery, as is `forget_later`.
    pub fn discard_later(&mut self, table: TableId) {
        self.outdated.entry(TableId::top(table.top_number())).or_default().tables.insert(table);
    }

    /// Drops the checksums of some pieces before their first use.
    pub fn forget_later(&mut self, gfid: Gfid, pieces: Range<u64>) {
        if !pieces.is_empty() {
            self.outdated.entry(TableId::top_of(&gfid)).or_default().pieces.push((gfid, pieces));
        }
    }

    /// A top table that still has something to drop. No intent may end before that.
    pub fn outdated(&self) -> Option<TableId> {
        self.outdated.keys().next().copied()
    }

    /// It can be repeated after an error.
    fn drop_outdated(&mut self, outdated: &Outdated) -> Result<(), Errno> {
        for table in &outdated.tables {
            if self.keeps_candidates {
                self.doubt_table(*table)?;
                continue;
            }
            // This ends at a table above it if that was only about to be split.
            let id = self.descend(&table.first(), |_, id| id == *table)?;
            self.begin_anew(id)?;
        }
        for (gfid, pieces) in &outdated.pieces {
            let Some(size) = self.get(gfid)?.map(|row| row.size) else { continue };
            let end = if pieces.end == ALL.end { ALL.end } else { pieces.end.min(size.div_ceil(PIECE_BYTES)) };
            let outdate = if self.keeps_candidates { Row::doubt } else { Row::forget };
            self.update(gfid, |row| outdate(row, pieces.start..end))?;
        }
        Ok(())
    }

    fn doubt_table(&mut self, table: TableId) -> Result<(), Errno> {
        let (mut next, is_within) = (Some(table.first()), |gfid: &Gfid| table.gfids().contains(&gfid.0));
        while let Some(from) = next.filter(is_within) {
            let (files, later) = self.list(&from, usize::MAX, |totals| totals.files > 0)?;
            files.into_iter().filter(is_within).try_for_each(|gfid| self.update(&gfid, |row| row.doubt(ALL)))?;
            next = later;
        }
        Ok(())
    }

    /// The totals of a file's top table.
    pub fn top_totals(&self, gfid: &Gfid) -> Totals {
        self.totals.get(&TableId::top_of(gfid)).copied().unwrap_or_default()
    }

    /// Up to `max` wanted files of one table from a gfid on, and where further ones may begin. Skips uncounted tables.
    pub fn list(
        &mut self,
        from: &Gfid,
        max: usize,
        is_wanted: fn(Totals) -> bool,
    ) -> Result<(Vec<Gfid>, Option<Gfid>), Errno> {
        let mut id = self.find(from)?;
        let rows = self.cached(id)?.rows().range(from.0..);
        let mut wanted = rows.filter(|(_, row)| is_wanted(Totals::of(row))).map(|(gfid, _)| Gfid(*gfid));
        let (files, mut next) = (wanted.by_ref().take(max).collect(), wanted.next());
        while let (None, Some(parent)) = (next, id.parent()) {
            let table = self.cached(parent)?;
            next = parent.parts().find(|part| *part > id && is_wanted(table.part(*part))).map(TableId::first);
            id = parent;
        }
        let later = || self.totals.range(id..).find(|(top, totals)| **top > id && is_wanted(**totals));
        Ok((files, next.or_else(|| later().map(|(top, _)| top.first()))))
    }

    /// A top table that `totals` does not include yet.
    pub fn uncounted(&self) -> Option<TableId> {
        self.uncounted.first().copied()
    }

    /// Adds a top table to the totals.
    pub fn count(&mut self, top: TableId) -> Result<(), Errno> {
        self.trim_cache();
        self.load(top)
    }

    /// A table that may have been stored before tables could be split.
    pub fn oversized(&self) -> Option<TableId> {
        self.oversized.first().copied()
    }

    /// Has the next checkpoint split such a table.
    pub fn queue_split(&mut self, table: TableId) -> Result<(), Errno> {
        let id = self.find(&table.first())?;
        self.oversized.remove(&table);
        self.change(id);
        self.note_totals(id)
    }

    /// The number of top tables that have a file, without those that the last snapshot deletes.
    pub fn stored_count(&self) -> usize {
        self.stored.len()
    }

    pub fn totals(&self) -> Totals {
        Totals::sum(self.totals.values().copied())
    }

    pub fn dirty_memory(&self) -> u64 {
        self.dirty.values().map(|(table, _)| table.memory()).sum()
    }

    /// Whether a table was found missing or damaged since the last call.
    pub fn take_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_lost_table)
    }

    /// The same without resetting it.
    pub fn has_loss(&self) -> bool {
        self.has_lost_table
    }

    /// Encodes the changed tables as they are, in the order of their IDs.
    pub fn encode_dirty(&self) -> Result<Vec<Encoded>, Errno> {
        self.dirty.iter().map(|(id, (table, _))| Ok((*id, table.encode(&self.dir, *id)?))).collect()
    }

    /// Encodes the changed tables for a checkpoint, in the order of their IDs.
    pub fn snapshot(&mut self, may_split: bool) -> Result<Vec<Encoded>, Errno> {
        let mut unchecked: Vec<TableId> = self.dirty.keys().copied().filter(|_| may_split).collect();
        while let Some(id) = unchecked.pop() {
            self.oversized.remove(&id);
            if self.cached(id)?.is_too_large() {
                for (part, table) in self.change(id).split(id) {
                    *self.change(part) = table;
                    unchecked.push(part);
                }
            }
        }
        let mut encoded = Vec::new();
        for (id, (table, has_changed)) in &mut self.dirty {
            *has_changed = false;
            encoded.push((*id, table.snapshot(&self.dir, *id)?));
            if table.totals().files == 0 {
                self.stored.remove(id);
            }
        }
        Ok(encoded)
    }

    /// The last snapshot is on the disk.
    pub fn note_stored(&mut self, snapshot: &[Encoded]) {
        let tops = snapshot.iter().filter(|(id, bytes)| id.parent().is_none() && bytes.is_some());
        self.stored.extend(tops.map(|(id, _)| *id));
        for (id, (table, has_changed)) in std::mem::take(&mut self.dirty) {
            if has_changed {
                self.dirty.insert(id, (table, true));
            } else {
                self.keep_clean(id, table);
            }
        }
        self.trim_cache();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::File;

    #[test]
    fn rows_take_little_space_and_bounded_memory() {
        const TABLES: u16 = 30;
        let scratch = tempfile::tempdir().unwrap();
        let dir = Directory { dot: File::open(scratch.path()).unwrap().into(), id: 1 };
        dir.make_dir("").unwrap();
        let gfid = |table: u16, index: u128| Gfid((u128::from(table) << 114 | index).to_be_bytes());
        let mut rows = Rows::new(dir.clone(), BTreeSet::new());
        for table in 0..TABLES {
            for index in 0..16 {
                rows.update(&gfid(table, index), |row| (row.size, row.head) = (16_384, vec![[9; 4]; 4])).unwrap();
            }
            let snapshot = rows.snapshot(false).unwrap();
            let bytes = snapshot[0].1.as_ref().unwrap();
            assert_eq!(bytes.len() / 16, 42);
            dir.write(&TableId::top(table).name(), 0, bytes).unwrap();
            rows.note_stored(&snapshot);
        }
        assert!(rows.clean_memory <= CACHE_BYTES.get() && !rows.clean.contains(&TableId::top(0)));
        assert_eq!(rows.get(&gfid(0, 5)).unwrap().unwrap().stored_size, 16_384);
        assert_eq!(rows.totals().files, u64::from(TABLES) * 16);
    }
}
