//! The mount's `Ledger`, in memory that the keeper shares with each worker. Only one worker exists at a time.
//!
//! The memory is an array of words: a header, and then the records without gaps. A worker can die between any two stores,
//! so a record becomes valid with its last store, and `inherit` removes what an interrupted move has left.

use anyhow::Context as _;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_mount::{Inheritance, InodeRecord, Ledger};
use rustix::fs::MemfdFlags;
use rustix::mm::{Advice, MapFlags, ProtFlags};
use rustix::process::{Resource, getrlimit};
use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

/// The words of the header.
const COUNT: usize = 0;
const BACKLOG: usize = 1;
const HEADER_WORDS: usize = 2;
const RECORD_WORDS: usize = 5;
/// The number in a record that is being replaced.
const NO_INODE: u64 = 0;
/// The kernel needs more than this for each inode, so the machine's memory limits the number of records.
const KERNEL_BYTES_PER_INODE: usize = 512;
/// Memory is returned in steps of this many words. That is a multiple of every page size.
pub const STEP_WORDS: usize = 1 << 15;

/// With strict overcommit, anonymous memory is charged in full, and a file page by page. `None` if `ulimit -f` forbids the file.
fn sparse_file(bytes: u64) -> Option<OwnedFd> {
    let is_allowed = getrlimit(Resource::Fsize).current.is_none_or(|limit| limit >= bytes);
    let file = rustix::fs::memfd_create("brickfs-inodes", MemfdFlags::CLOEXEC).ok().filter(|_| is_allowed)?;
    rustix::fs::ftruncate(&file, bytes).ok().map(|()| file)
}

/// The shared memory. It is never unmapped, and only the pages in use take memory.
#[derive(Clone, Copy)]
pub struct Memory(&'static [AtomicU64], Option<&'static OwnedFd>);

impl Memory {
    /// Memory that later children of this process share.
    pub fn new() -> anyhow::Result<Memory> {
        let system = rustix::system::sysinfo();
        let records = system.totalram as usize / KERNEL_BYTES_PER_INODE * system.mem_unit as usize;
        let words = (HEADER_WORDS + records * RECORD_WORDS).next_multiple_of(STEP_WORDS);
        Memory::map(words, sparse_file((words * size_of::<u64>()) as u64))
    }

    /// The memory of another program's `file`.
    pub fn open(file: OwnedFd) -> anyhow::Result<Memory> {
        Memory::map(usize::try_from(rustix::fs::fstat(&file)?.st_size)? / size_of::<u64>(), Some(file))
    }

    /// The file that has the memory, if there is one.
    pub fn file(self) -> Option<BorrowedFd<'static>> {
        self.1.map(AsFd::as_fd)
    }

    #[allow(unsafe_code)]
    fn map(words: usize, file: Option<OwnedFd>) -> anyhow::Result<Memory> {
        let file: Option<&'static OwnedFd> = file.map(|file| &*Box::leak(Box::new(file)));
        let (bytes, access) = (words * size_of::<u64>(), ProtFlags::READ | ProtFlags::WRITE);
        let (anywhere, flags) = (std::ptr::null_mut(), MapFlags::SHARED | MapFlags::NORESERVE);
        // SAFETY: the new mapping is aligned, initialised and never unmapped, and all access to it is atomic.
        unsafe {
            let start = match file {
                Some(file) => rustix::mm::mmap(anywhere, bytes, access, flags, file, 0),
                None => rustix::mm::mmap_anonymous(anywhere, bytes, access, flags),
            };
            let start = start.context("cannot map the memory for the inode table")?;
            // A core dump would allocate all of it.
            rustix::mm::madvise(start, bytes, Advice::LinuxDontDump).ok();
            Ok(Memory(std::slice::from_raw_parts(start.cast(), words), file))
        }
    }

    /// All of it, for another layout. Each half begins at a page boundary.
    pub fn words(self) -> &'static [AtomicU64] {
        self.0
    }

    fn count(self) -> usize {
        self.0[COUNT].load(Acquire) as usize
    }

    fn slot(self, slot: usize) -> Option<&'static [AtomicU64]> {
        self.0.get(HEADER_WORDS + slot * RECORD_WORDS..)?.get(..RECORD_WORDS)
    }

    fn read(self, slot: usize) -> Option<InodeRecord> {
        let words = self.slot(slot)?;
        let [ino, high, low, lookups, rest] = std::array::from_fn(|index| words[index].load(Acquire));
        let gfid = Gfid((u128::from(high) << 64 | u128::from(low)).to_be_bytes());
        let object = ObjectRef { gfid, home: SetId(rest as u16) };
        Some(InodeRecord { ino, object, lookups, marks: (rest >> 16) as u8 })
    }

    /// Stores the inode number last.
    fn write(self, slot: usize, InodeRecord { ino, object, lookups, marks }: InodeRecord) {
        let gfid = u128::from_be_bytes(object.gfid.0);
        let rest = u64::from(marks) << 16 | u64::from(object.home.0);
        let values = [ino, (gfid >> 64) as u64, gfid as u64, lookups, rest];
        self.slot(slot)
            .unwrap_or_default()
            .iter()
            .zip(values)
            .rev()
            .for_each(|(word, value)| word.store(value, Release));
    }

    /// Fills a slot with the last record. Returns that record's inode, unless the slot was the last one.
    fn remove(self, slot: usize) -> Option<u64> {
        let last = self.count().checked_sub(1)?;
        let moved = self.read(last).filter(|_| slot != last);
        if let Some(record) = moved {
            self.slot(slot)?[0].store(NO_INODE, Release);
            self.write(slot, record);
        }
        self.0[COUNT].store(last as u64, Release);
        moved.map(|record| record.ino)
    }

    /// Frees the pages well behind the last record.
    fn trim(self) {
        self.free((HEADER_WORDS + self.count() * RECORD_WORDS).next_multiple_of(STEP_WORDS)..self.0.len());
    }

    /// Frees a range of words that consists of whole pages.
    #[allow(unsafe_code)]
    pub fn free(self, words: std::ops::Range<usize>) {
        if let Some(unused) = self.0.get(words) {
            // SAFETY: the range is inside the mapping, and its words read as zeros afterwards.
            unsafe { rustix::mm::madvise(unused.as_ptr().cast_mut().cast(), size_of_val(unused), Advice::LinuxRemove) }
                .ok();
        }
    }
}

/// A worker's access to the memory.
pub struct SharedLedger {
    memory: Memory,
    /// By inode number.
    slots: HashMap<u64, u32>,
}

impl SharedLedger {
    /// Reads what earlier workers have left.
    pub fn inherit(memory: Memory, generation: u64) -> (SharedLedger, Inheritance) {
        let (mut slots, mut inodes) = (HashMap::new(), Vec::new());
        while let Some(record) = memory.read(inodes.len()).filter(|_| inodes.len() < memory.count()) {
            if record.ino == NO_INODE || slots.contains_key(&record.ino) {
                memory.remove(inodes.len());
            } else {
                slots.insert(record.ino, inodes.len() as u32);
                inodes.push(record);
            }
        }
        let had_backlog = memory.0[BACKLOG].load(Acquire) != 0;
        (SharedLedger { memory, slots }, Inheritance { generation, inodes, had_backlog, ..Inheritance::default() })
    }
}

impl Ledger for SharedLedger {
    /// An inode that finds no room gives ESTALE after a restart.
    fn put(&mut self, record: InodeRecord) {
        let count = self.slots.len();
        if let Some(slot) = self.slots.get(&record.ino) {
            self.memory.write(*slot as usize, record);
        } else if let Some(slot) = self.memory.slot(count).and(u32::try_from(count).ok()) {
            self.memory.write(count, record);
            self.memory.0[COUNT].store(count as u64 + 1, Release);
            self.slots.insert(record.ino, slot);
        }
    }

    fn remove(&mut self, ino: u64) {
        let Some(slot) = self.slots.remove(&ino) else { return };
        if let Some(moved) = self.memory.remove(slot as usize) {
            self.slots.insert(moved, slot);
        }
        if self.slots.capacity() > STEP_WORDS / RECORD_WORDS && self.slots.len() < self.slots.capacity() / 8 {
            self.slots.shrink_to(self.slots.len() * 2);
            self.memory.trim();
        }
    }

    fn set_backlog(&mut self, has_backlog: bool) {
        self.memory.0[BACKLOG].store(has_backlog.into(), Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(ino: u64) -> InodeRecord {
        let object = ObjectRef { gfid: Gfid((u128::from(ino) << 70 | 5).to_be_bytes()), home: SetId(u16::MAX) };
        InodeRecord { ino, object, lookups: ino + 1, marks: 9 }
    }

    fn inherited(memory: Memory) -> Vec<InodeRecord> {
        let mut inodes = SharedLedger::inherit(memory, 1).1.inodes;
        inodes.sort_by_key(|inode| inode.ino);
        inodes
    }

    #[test]
    fn records_survive_moves_and_trimming() {
        let memory = Memory::new().unwrap();
        let mut ledger = SharedLedger::inherit(memory, 0).0;
        (1..=100_000).for_each(|ino| ledger.put(record(ino)));
        (1..=100_000).filter(|ino| ino % 1000 != 0).for_each(|ino| ledger.remove(ino));
        assert_eq!(inherited(memory), Vec::from_iter((1..=100).map(|n| record(n * 1000))));
    }

    #[test]
    fn a_removal_can_be_interrupted() {
        for half_moved in [InodeRecord { ino: NO_INODE, ..record(3) }, record(3)] {
            let memory = Memory::new().unwrap();
            let mut ledger = SharedLedger::inherit(memory, 0).0;
            (1..=3).for_each(|ino| ledger.put(record(ino)));
            memory.write(0, half_moved);
            assert_eq!((inherited(memory), memory.count()), (vec![record(2), record(3)], 2));
        }
    }
}
