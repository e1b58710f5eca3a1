//! The data of a model file, in the page cache and on the disk.
//!
//! The kernel writes pages back in any order, independently of the journal. After a power loss:
//!
//! | unsynced change | survives |
//! |---|---|
//! | a truncation or a hole | exactly if the journal has it |
//! | a page that was overwritten | or not, page by page, even if the journal has nothing of the write |
//! | data that extended the file | as a prefix, and only if the journal has the write |

use std::collections::BTreeMap;

/// The unit in which writes are interrupted and written back.
pub const PAGE_BYTES: u64 = 4096;

/// The bytes of a file. Only those that were written are stored, so large offsets cost nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Content {
    pub size: u64,
    pub bytes: BTreeMap<u64, u8>,
}

impl Content {
    /// Reads `length` bytes, or fewer at the end.
    pub fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut data = vec![0; self.size.saturating_sub(offset).min(length as u64) as usize];
        self.bytes
            .range(offset..offset + data.len() as u64)
            .for_each(|(at, byte)| data[(at - offset) as usize] = *byte);
        data
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        self.bytes.extend((offset..).zip(data.iter().copied()));
        if !data.is_empty() {
            self.size = self.size.max(offset + data.len() as u64);
        }
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(offset, data) => self.write(*offset, data),
            Change::Punch(start, end) => self.bytes.retain(|at, _| !(start..end).contains(&at)),
            Change::Resize(size) => {
                self.bytes.split_off(size);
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
}

/// A file's data in memory and on the disk.
#[derive(Default)]
pub struct Data {
    pub cached: Content,
    durable: Content,
    /// The changes between the two, each with its place in the journal.
    unsynced: Vec<(u64, Change)>,
}

impl Data {
    /// Changes the cached data. `journaled` is the number of the journal entry for its inode.
    pub fn change(&mut self, journaled: u64, change: Change) {
        self.cached.apply(&change);
        self.unsynced.push((journaled, change));
    }

    /// Writes everything back.
    pub fn sync(&mut self) {
        self.unsynced.drain(..).for_each(|(_, change)| self.durable.apply(&change));
    }

    /// Keeps what the table in the file's header allows. The journal has kept the entries up to `kept`.
    pub fn lose_power(&mut self, kept: u64, mut survives: impl FnMut() -> bool) {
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
