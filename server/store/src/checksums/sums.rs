//! Finds and stores the checksums of a file. Those of its first 512 KiB are in its row, and the others in *pages* of the
//! file `ledger/aa/<gfid>`.
//!
//! A page is overwritten in place at any time. After a crash it may be newer than the row, but only for pieces that an
//! intent covers or that lie beyond the row's size.

use super::directory::{Directory, SEAL_BYTES, is_transient};
use super::pieces::{ALL, PIECE_BYTES, Sum, UNKNOWN, ZEROS, only};
use super::table::Row;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use lru::LruCache;
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;

/// The pieces whose checksums are in the row.
pub const HEAD_PIECES: u64 = 128;
const PAGE_BYTES: usize = 4096;
/// The checksums in one page.
pub const PAGE_PIECES: u64 = ((PAGE_BYTES - SEAL_BYTES) / size_of::<Sum>()) as u64;
/// So many unchanged pages are cached, and as many changed ones: 16 MiB each, for 16 GiB of data.
const PAGES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// A file and the number of one of its pages.
pub type PageId = (Gfid, u64);

pub fn file_name(gfid: &Gfid) -> String {
    format!("{:02x}/{}", gfid.0[0], gfid.hex())
}

/// The pages that hold the checksums of some pieces.
pub fn pages_of(pieces: &Range<u64>) -> Range<u64> {
    let start = pieces.start.max(HEAD_PIECES);
    if start < pieces.end { start / PAGE_PIECES..pieces.end.div_ceil(PAGE_PIECES) } else { 0..0 }
}

/// The pieces that a page shares with a range, as indexes into the page and into the range.
fn overlap(page: u64, pieces: &Range<u64>) -> [Range<usize>; 2] {
    let first = page * PAGE_PIECES;
    let (start, end) = (pieces.start.max(HEAD_PIECES).max(first), pieces.end.min(first + PAGE_PIECES));
    [first, pieces.start].map(|base| (start - base) as usize..(end - base) as usize)
}

/// The index of a file's partial last piece in a range.
fn tail_in(row: &Row, pieces: &Range<u64>) -> Option<usize> {
    let tail = row.size / PIECE_BYTES;
    (pieces.contains(&tail) && !row.size.is_multiple_of(PIECE_BYTES)).then(|| (tail - pieces.start) as usize)
}

/// Reads a page from the disk. A lost or unreadable one has unknown checksums, so only a transient error is returned.
pub fn read_page(dir: &Directory, (gfid, page): PageId) -> Result<Vec<Sum>, Errno> {
    let (name, mut bytes) = (file_name(&gfid), [0; PAGE_BYTES]);
    let file = dir.open(&name, OFlags::RDONLY);
    let body = match file.and_then(|file| Ok(file.read_exact_at(&mut bytes, page * PAGE_BYTES as u64)?)) {
        Ok(()) => dir.unseal(&format!("{name}/{page}"), &bytes),
        Err(error) if is_transient(error) => return Err(error),
        Err(_) => None,
    };
    Ok(body.map_or_else(lost_page, |body| body.as_chunks::<4>().0.to_vec()))
}

fn lost_page() -> Vec<Sum> {
    vec![UNKNOWN; PAGE_PIECES as usize]
}

/// The first piece from `from` on that may be something other than zeros.
pub fn next_data(row: &Row, from: u64) -> Option<u64> {
    if from < row.head.len() as u64 {
        return Some(from);
    }
    row.pages.within(from / PAGE_PIECES..ALL.end).next().map(|pages| from.max(pages.start * PAGE_PIECES))
}

/// The cache of pages.
pub struct Sums {
    dir: Directory,
    /// May have stale pages, which their rows do not list.
    clean: LruCache<PageId, Vec<Sum>>,
    dirty: BTreeMap<PageId, Vec<Sum>>,
}

impl Sums {
    pub fn new(dir: Directory) -> Sums {
        Sums { dir, clean: LruCache::sparse(PAGES_MAX), dirty: BTreeMap::new() }
    }

    fn page(&mut self, id: PageId) -> Result<&Vec<Sum>, Errno> {
        match self.dirty.get(&id) {
            Some(page) => Ok(page),
            None => self.clean.try_get_or_insert(id, || read_page(&self.dir, id)),
        }
    }

    /// Caches the pages of which `set` or `clear` would change only a part. Those two cannot fail, and would lose the rest.
    pub fn prepare_change(&mut self, gfid: &Gfid, row: &Row, pieces: &Range<u64>) -> Result<(), Errno> {
        let pages = pages_of(pieces);
        let mut ends = pages.clone().take(1).chain(pages.clone().next_back()).filter(|page| row.pages.contains(*page));
        ends.try_for_each(|page| self.page((*gfid, page)).map(drop))
    }

    fn page_to_change(&mut self, row: &mut Row, id: PageId) -> &mut [Sum] {
        if !row.pages.contains(id.1) {
            row.pages.insert(only(id.1));
            self.dirty.insert(id, vec![ZEROS; PAGE_PIECES as usize]);
        }
        self.dirty
            .entry(id)
            .or_insert_with(|| self.clean.pop(&id).or_else(|| read_page(&self.dir, id).ok()).unwrap_or_else(lost_page))
    }

    /// The pages that `get` would read from the disk.
    pub fn uncached(&self, gfid: &Gfid, row: &Row, pieces: &Range<u64>) -> Vec<PageId> {
        let pages = row.pages.within(pages_of(pieces)).flatten().map(|page| (*gfid, page));
        pages.filter(|id| !self.dirty.contains_key(id) && !self.clean.contains(id)).collect()
    }

    /// The checksums of some pieces. Those beyond the row's size mean nothing.
    pub fn get(&mut self, gfid: &Gfid, row: &Row, pieces: &Range<u64>) -> Result<Vec<Sum>, Errno> {
        let mut sums = self.stored(gfid, row, pieces)?;
        row.unknown.within(pieces.clone()).flatten().for_each(|piece| sums[(piece - pieces.start) as usize] = UNKNOWN);
        Ok(sums)
    }

    /// The same, including those that the row does not trust.
    pub fn stored(&mut self, gfid: &Gfid, row: &Row, pieces: &Range<u64>) -> Result<Vec<Sum>, Errno> {
        let mut sums = vec![ZEROS; (pieces.end - pieces.start) as usize];
        sums.iter_mut().zip(row.head.iter().skip(pieces.start as usize)).for_each(|(sum, stored)| *sum = *stored);
        for page in row.pages.within(pages_of(pieces)).flatten() {
            let [in_page, in_range] = overlap(page, pieces);
            sums[in_range].copy_from_slice(&self.page((*gfid, page))?[in_page]);
        }
        if let Some(index) = tail_in(row, pieces) {
            sums[index] = row.tail;
        }
        Ok(sums)
    }

    /// Stores the checksums of the pieces from `first` on. The row has its new size already.
    pub fn set(&mut self, gfid: &Gfid, row: &mut Row, first: u64, sums: &[Sum]) {
        let pieces = first..first + sums.len() as u64;
        if first < HEAD_PIECES {
            row.head.resize(row.head.len().max(pieces.end.min(HEAD_PIECES) as usize), ZEROS);
            row.head[first as usize..].iter_mut().zip(sums).for_each(|(stored, sum)| *stored = *sum);
        }
        for page in pages_of(&pieces) {
            let [in_page, in_range] = overlap(page, &pieces);
            self.page_to_change(row, (*gfid, page))[in_page].copy_from_slice(&sums[in_range]);
        }
        if let Some(index) = tail_in(row, &pieces) {
            row.tail = sums[index];
        }
        row.trust(pieces);
    }

    /// Records that any number of pieces are zeros. The row has its new size already.
    pub fn clear(&mut self, gfid: &Gfid, row: &mut Row, pieces: Range<u64>) {
        match row.head.get_mut(pieces.start as usize..pieces.end as usize) {
            Some(sums) => sums.fill(ZEROS),
            None => row.head.truncate(pieces.start as usize),
        }
        let stored: Vec<Range<u64>> = row.pages.within(pages_of(&pieces)).collect();
        for page in stored.into_iter().flatten() {
            let [in_page, _] = overlap(page, &pieces);
            if in_page != overlap(page, &ALL)[0] {
                self.page_to_change(row, (*gfid, page))[in_page].fill(ZEROS);
                continue;
            }
            row.pages.remove(only(page));
            self.dirty.remove(&(*gfid, page));
            if row.pages.is_empty() {
                self.remove(gfid);
            }
        }
        if tail_in(row, &pieces).is_some() {
            row.tail = ZEROS;
        }
        row.trust(pieces);
    }

    /// Deletes the pages of a file. The next walk deletes a file that this leaves behind.
    pub fn remove(&mut self, gfid: &Gfid) {
        while let Some((&id, _)) = self.dirty.range((*gfid, 0)..=(*gfid, u64::MAX)).next() {
            self.dirty.remove(&id);
        }
        self.dir.remove(&file_name(gfid)).ok();
    }

    /// A cache with copies of the changed pages only.
    pub fn copy_dirty(&self) -> Sums {
        Sums { dirty: self.dirty.clone(), ..Sums::new(self.dir.clone()) }
    }

    /// Writes the changed pages into another copy of the ledger.
    pub fn write_to(mut self, dir: Directory) -> Result<(), Errno> {
        self.dir = dir;
        self.dirty_pages().into_iter().try_for_each(|page| self.write_page(page))
    }

    pub fn dirty_pages(&self) -> Vec<PageId> {
        self.dirty.keys().copied().collect()
    }

    /// Writes a page if it has changed, without syncing it.
    pub fn write_page(&mut self, id: PageId) -> Result<(), Errno> {
        let (Some(sums), name) = (self.dirty.get(&id), file_name(&id.0)) else { return Ok(()) };
        let bytes = self.dir.seal(&format!("{name}/{}", id.1), sums.as_flattened());
        let write = || self.dir.write(&name, id.1 * PAGE_BYTES as u64, &bytes);
        match write() {
            Err(Errno::ENOENT) => self.dir.make_dir(&name[..2]).and_then(|()| write())?,
            written => written?,
        };
        if let Some(sums) = self.dirty.remove(&id) {
            self.clean.put(id, sums);
        }
        Ok(())
    }

    /// Writes pages until the changed ones are within their limit.
    pub fn make_room(&mut self) -> Result<(), Errno> {
        while self.dirty.len() >= PAGES_MAX.get()
            && let Some((&id, _)) = self.dirty.first_key_value()
        {
            self.write_page(id)?;
        }
        Ok(())
    }
}
