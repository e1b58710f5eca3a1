//! The data of a simulated file, in the page cache and on the disk.
//!
//! The kernel writes pages back in any order, independently of the journal. After a power loss:
//!
//! | unsynced change | survives |
//! |---|---|
//! | a truncation or a hole | exactly if the journal has it |
//! | a page that was overwritten | or not, page by page, even if the journal has nothing of the write |
//! | data that extended the file | as a prefix, and only if the journal has the write |

use std::collections::{BTreeMap, BTreeSet};

/// The unit in which writes are interrupted and written back.
pub const PAGE_BYTES: u64 = 4096;

/// The bytes of a file. Only those that were written are stored, so holes and preallocated space cost nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Content {
    pub size: u64,
    /// By offset. A page ends with its last written byte.
    pages: BTreeMap<u64, Vec<u8>>,
    /// So many bytes at the start are preallocated.
    reserved: u64,
}

fn page_of(offset: u64) -> u64 {
    offset - offset % PAGE_BYTES
}

impl Content {
    /// Reads `length` bytes, or fewer at the end.
    pub fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut data = vec![0; self.size.saturating_sub(offset).min(length as u64) as usize];
        self.read_into(&mut data, offset);
        data
    }

    pub fn read_into(&self, buffer: &mut [u8], offset: u64) -> usize {
        let length = self.size.saturating_sub(offset).min(buffer.len() as u64) as usize;
        buffer[..length].fill(0);
        for (start, page) in self.pages.range(page_of(offset)..offset + length as u64) {
            let source = page.get(offset.saturating_sub(*start) as usize..).unwrap_or_default();
            let target = &mut buffer[start.saturating_sub(offset) as usize..length];
            let count = source.len().min(target.len());
            target[..count].copy_from_slice(&source[..count]);
        }
        length
    }

    /// The bytes that are not zero, with their offsets.
    pub fn non_zero(&self) -> Vec<(u64, u8)> {
        self.pages
            .iter()
            .flat_map(|(start, page)| (*start..).zip(page.iter().copied()))
            .filter(|it| it.1 != 0)
            .collect()
    }

    pub fn next_data(&self, offset: u64) -> Option<u64> {
        Some(offset.max(*self.pages.range(page_of(offset)..).next()?.0)).filter(|data| *data < self.size)
    }

    pub fn next_hole(&self, offset: u64) -> Option<u64> {
        let hole = (page_of(offset)..).step_by(PAGE_BYTES as usize).find(|page| !self.pages.contains_key(page))?;
        (offset < self.size).then(|| hole.clamp(offset, self.size))
    }

    /// The pages that the file takes on the disk.
    pub fn allocated(&self) -> u64 {
        self.reserved.div_ceil(PAGE_BYTES) + self.pages.range(self.reserved..).count() as u64
    }

    /// Whether the page with this offset is one of them.
    pub fn is_allocated(&self, offset: u64) -> bool {
        offset < self.reserved || self.pages.contains_key(&page_of(offset))
    }

    /// The further pages that a change needs.
    pub fn pages_for(&self, change: &Change) -> u64 {
        match change {
            Change::Write(offset, _) => u64::from(!self.is_allocated(*offset)),
            Change::Reserve(end) => end.saturating_sub(self.reserved).div_ceil(PAGE_BYTES),
            Change::Punch(..) | Change::Resize(_) => 0,
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        if !data.is_empty() {
            let (page, start) = (self.pages.entry(page_of(offset)).or_default(), (offset % PAGE_BYTES) as usize);
            page.extend_from_slice(&[0; PAGE_BYTES as usize][..(start + data.len()).saturating_sub(page.len())]);
            page[start..start + data.len()].copy_from_slice(data);
            self.size = self.size.max(offset + data.len() as u64);
        }
    }

    fn punch(&mut self, start: u64, end: u64) {
        self.reserved = self.reserved.min(start);
        self.pages.retain(|at, page| {
            let [from, to] = [start, end].map(|offset| offset.saturating_sub(*at).min(page.len() as u64) as usize);
            page[from..to].fill(0);
            *at < start || end < at + PAGE_BYTES
        });
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(offset, data) => self.write(*offset, data),
            Change::Punch(start, end) => self.punch(*start, *end),
            Change::Reserve(end) => (self.size, self.reserved) = (self.size.max(*end), self.reserved.max(*end)),
            Change::Resize(size) => {
                self.punch(*size, u64::MAX);
                self.size = *size;
            }
        }
    }
}

/// One change of a file's data.
#[derive(Clone, Debug)]
pub enum Change {
    /// Bytes within one page.
    Write(u64, Vec<u8>),
    Punch(u64, u64),
    Resize(u64),
    /// Preallocates the file up to an offset.
    Reserve(u64),
}

/// What a disk can do to data that it has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Corruption {
    FlippedByte,
    BadSector,
}

/// A file's data in memory and on the disk.
#[derive(Clone, Default)]
pub struct Data {
    pub cached: Content,
    durable: Content,
    /// The changes between the two, each with its place in the journal.
    unsynced: Vec<(u64, Change)>,
    /// So many of them are in the device's volatile cache.
    written: usize,
    /// The pages that cannot be read until they are rewritten in full.
    bad_pages: BTreeSet<u64>,
}

impl Data {
    /// Changes the cached data. `journaled` is the number of the journal entry for its inode.
    pub fn change(&mut self, journaled: u64, change: Change) {
        let replaced = match &change {
            Change::Write(offset, data) => *offset..offset + data.len() as u64,
            Change::Punch(start, end) => *start..*end,
            Change::Resize(size) => *size..u64::MAX,
            Change::Reserve(_) => 0..0,
        };
        self.bad_pages.retain(|page| *page < replaced.start || replaced.end < page + PAGE_BYTES);
        self.cached.apply(&change);
        self.unsynced.push((journaled, change));
    }

    /// Damages the data at an offset, in memory and on the disk.
    pub fn corrupt(&mut self, offset: u64, how: Corruption) {
        let flipped = [!self.cached.read(offset, 1)[0]];
        match how {
            Corruption::FlippedByte => {
                [&mut self.cached, &mut self.durable].into_iter().for_each(|it| it.write(offset, &flipped))
            }
            Corruption::BadSector => drop(self.bad_pages.insert(page_of(offset))),
        }
    }

    /// Whether the disk has a block for this offset, and no unsynced change touches its page.
    pub fn is_stored(&self, offset: u64) -> bool {
        let page = page_of(offset);
        let touches = |(_, change): &(u64, Change)| match change {
            Change::Write(start, _) => page_of(*start) == page,
            Change::Punch(start, end) => *start < page + PAGE_BYTES && page < *end,
            Change::Resize(size) => *size < page + PAGE_BYTES,
            Change::Reserve(_) => false,
        };
        offset < self.durable.size && self.durable.pages.contains_key(&page) && !self.unsynced.iter().any(touches)
    }

    /// What the disk has, without the unsynced changes.
    pub fn durable(&self) -> &Content {
        &self.durable
    }

    pub fn is_readable(&self, offset: u64, length: usize) -> bool {
        self.bad_pages.range(page_of(offset)..offset + length as u64).next().is_none()
    }

    /// Whether a change touches a part of a bad page, which Linux would have to read. Growth zeroes the end of the last page.
    pub fn needs_bad_page(&self, change: &Change) -> bool {
        let size = self.cached.size;
        let borders = match change {
            Change::Write(offset, data) => [size.min(*offset), offset + data.len() as u64],
            Change::Punch(start, end) => [*start, *end],
            Change::Resize(new) => [size.min(*new), 0],
            Change::Reserve(_) => [0, 0],
        };
        borders.into_iter().any(|border| border != page_of(border) && self.bad_pages.contains(&page_of(border)))
    }

    /// Writes everything back.
    pub fn sync(&mut self) {
        self.write_to_device();
        self.flush_device();
    }

    /// Writes everything into the device's cache, where a power loss can still take it.
    pub fn write_to_device(&mut self) {
        self.written = self.unsynced.len();
    }

    /// Makes that part durable.
    pub fn flush_device(&mut self) {
        self.unsynced.drain(..std::mem::take(&mut self.written)).for_each(|(_, change)| self.durable.apply(&change));
    }

    pub fn is_dirty(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Marks the dirty pages as clean without writing them.
    pub fn fail_sync(&mut self) {
        self.written = 0;
        self.unsynced.retain(|(_, change)| !matches!(change, Change::Write(..)));
    }

    /// Keeps the last change from reaching the disk.
    pub fn forget_last(&mut self) {
        self.unsynced.pop();
    }

    /// Reads the clean pages from the disk again.
    pub fn drop_cache(&mut self) {
        self.cached = self.durable.clone();
        self.unsynced.iter().for_each(|(_, change)| self.cached.apply(change));
    }

    /// Keeps what the table in the file's header allows. The journal has kept the entries up to `kept`.
    pub fn lose_power(&mut self, kept: u64, mut survives: impl FnMut() -> bool) {
        self.written = 0;
        // Before a truncation is journaled, the file system writes back the data that extended the file.
        let is_kept_resize = |(at, change): &(u64, Change)| *at <= kept && matches!(change, Change::Resize(_));
        let last_resize = self.unsynced.iter().rposition(is_kept_resize).unwrap_or(0);
        // A lost truncation or hole has freed blocks, so later writes there went to blocks that the file does not have.
        let (mut has_tail, mut freed_from) = (true, u64::MAX);
        for (index, (at, change)) in self.unsynced.drain(..).enumerate() {
            match &change {
                Change::Write(offset, data) => {
                    let old = self.durable.size.min(freed_from).saturating_sub(*offset).min(data.len() as u64);
                    let (overwritten, appended) = data.split_at(old as usize);
                    let is_written = if appended.is_empty() {
                        survives()
                    } else {
                        has_tail &= at <= kept && (index < last_resize || survives());
                        has_tail || survives()
                    };
                    if is_written {
                        self.durable.write(*offset, if has_tail { data } else { overwritten });
                    }
                }
                _ if at <= kept => self.durable.apply(&change),
                Change::Punch(start, _) | Change::Resize(start) => freed_from = freed_from.min(*start),
                Change::Reserve(_) => {}
            }
        }
        self.cached = self.durable.clone();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_power_loss(kept: u64, survives: bool) -> Vec<u8> {
        let mut data = Data::default();
        data.change(1, Change::Write(0, b"old".to_vec()));
        data.sync();
        data.change(2, Change::Write(0, b"N".to_vec()));
        data.change(3, Change::Write(3, b"+".to_vec()));
        data.change(4, Change::Resize(2));
        data.lose_power(kept, || survives);
        data.cached.read(0, 10)
    }

    #[test]
    fn a_power_loss_keeps_synced_data_and_any_part_of_the_rest() {
        assert_eq!(after_power_loss(1, false), b"old");
        assert_eq!(after_power_loss(1, true), b"Nld", "a page can reach the disk before its inode");
        assert_eq!(after_power_loss(3, false), b"old");
        assert_eq!(after_power_loss(3, true), b"Nld+");
        assert_eq!(after_power_loss(4, false), b"ol");
    }
}
