//! The simulated disks of a node: the second implementation of `store::fs`. They outlive the processes that use them, lose
//! unsynced changes with the power, and can be full or fail.
//!
//! A device has an ordered journal: a power loss brings its metadata back to the state after any call since the last commit.
//! File data follows the rules in `content`. A brick's effect log keeps a prefix of its unsynced writes.
//!
//! `calls` has the system calls, `tree` the inodes and the journal, and `image`, `pages` and `exposure` read a brick for the
//! oracle.

mod calls;
pub mod content;
mod exposure;
mod image;
mod pages;
#[cfg(test)]
mod tests;
mod tree;

use super::lock;
use super::rng::Rng;
use crate::fs::File;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
pub use calls::{Descriptor, SimulatedPath};
pub use exposure::Exposed;
pub use image::{Fs, LIMBO, Spot};
pub use pages::take_watched_change;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use tree::{Inode, Number, Undo};

/// The device of the node's top directory, which holds the mount points and the state of `brickd`.
const SYSTEM_DEVICE: u64 = u64::MAX;
/// That directory.
const TOP: Number = 0;
/// The paths of a node begin with this and its index.
const PREFIX: &str = "/simulated/node";

thread_local! {
    /// The nodes of this thread's latest simulation.
    static NODES: RefCell<BTreeMap<usize, SharedDisks>> = RefCell::default();
    /// The ranges that their bricks have marked as damaged, each with its node.
    static MARKS: RefCell<Vec<(usize, Gfid, Range<u64>)>> = RefCell::default();
}

pub fn notes_path(node: usize) -> PathBuf {
    format!("{PREFIX}{node}/notes").into()
}

pub fn brick_path(node: usize, set: usize) -> PathBuf {
    format!("{PREFIX}{node}/set{set}").into()
}

/// The codes with which Linux's block layer fails a request (`blk_errors`), apart from those that describe the request itself.
pub const BLOCK_ERRORS: [Errno; 10] = [
    Errno::EIO,
    Errno::ENODATA,
    Errno::ETIMEDOUT,
    Errno(libc::EILSEQ),
    Errno(libc::EREMOTEIO),
    Errno(libc::ENOLINK),
    Errno(libc::EBADE),
    Errno(libc::ETIME),
    Errno(libc::EREMCHG),
    Errno(libc::ETOOMANYREFS),
];

/// The calls that a failing device answers with an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// Syncs. As in Linux, their pages stay in the cache, and no later sync writes them.
    Syncs,
    /// Syncs and all changes.
    Changes,
    /// The same after so many more changes.
    ChangesAfter(usize),
    /// Reads beyond the first page of a file. Headers and small records stay readable.
    Reads,
    /// Those too.
    AllReads,
}

/// One file system. Its bricks share the journal, the space and the power.
#[derive(Clone, Default)]
struct Device {
    /// The number of calls that have changed metadata, and how many of them are committed.
    entries: u64,
    committed: u64,
    /// What takes the others back, by the number of the call.
    journal: Vec<(u64, Undo)>,
    /// The files with data in its volatile cache, which the next commit flushes.
    written: Vec<Number>,
    power_losses: u64,
    /// In pages. `None` is more than any test needs.
    capacity: Option<u64>,
    failure: Option<Failure>,
}

/// A node has at most one brick of each set.
#[derive(Clone, Default)]
struct Mounted {
    root: Number,
    damage: Vec<String>,
}

/// The disks of a node.
pub struct Disks {
    node: usize,
    /// By number. Numbers are not reused, so a deleted file stays readable through its descriptors.
    inodes: Vec<Inode>,
    devices: BTreeMap<u64, Device>,
    bricks: BTreeMap<SetId, Mounted>,
    /// For each log directory, the segments of its unsynced writes, oldest first.
    log_writes: BTreeMap<Number, Vec<Number>>,
    /// The process that makes the calls with absolute paths.
    pub process: Arc<Process>,
    clock: Box<dyn Fn() -> Timestamp + Send>,
    /// The time of the call in progress.
    now: Timestamp,
    rng: Rng,
    /// The pages that `corrupt` has damaged.
    pub corrupted: Vec<(Gfid, u64)>,
    /// Reads that must not wait for the disk find nothing in the page cache.
    pub has_cold_cache: bool,
    /// The code of every disk error. Without one, damaged metadata gives EUCLEAN and everything else EIO.
    pub error_code: Option<Errno>,
    /// After so many more calls that read, the next one fails once.
    pub reads_before_error: Option<usize>,
    /// What the node has asked of its disks.
    pub counts: Counts,
}

/// Counts of calls, for tests of what an operation costs.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Directory entries that were listed.
    pub entries: u64,
    /// Calls of the `stat` family.
    pub stats: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Calls of syncfs(2).
    pub flushes: u64,
}

/// The disks, shared by the processes that use them one after the other.
#[derive(Clone)]
pub struct SharedDisks(Arc<Mutex<Disks>>);

impl SharedDisks {
    /// Empty disks, which serve the node's paths on this thread from now on.
    pub fn new(node: usize, seed: u64, clock: impl Fn() -> Timestamp + Send + 'static) -> SharedDisks {
        let (inodes, devices, bricks, log_writes, process, now, corrupted, has_cold_cache, counts) = Default::default();
        let (clock, rng) = (Box::new(clock), Rng::new(Rng::new(seed << 8 | node as u64).next()));
        let mut disks = Disks {
            node,
            inodes,
            devices,
            bricks,
            log_writes,
            process,
            clock,
            now,
            rng,
            corrupted,
            has_cold_cache,
            error_code: None,
            reads_before_error: None,
            counts,
        };
        disks.add_root(SYSTEM_DEVICE);
        let shared = SharedDisks(Arc::new(Mutex::new(disks)));
        take_marks();
        NODES.with_borrow_mut(|nodes| nodes.insert(node, shared.clone()));
        shared
    }

    pub fn lock(&self) -> MutexGuard<'_, Disks> {
        lock(&self.0)
    }

    /// Runs calls of `store::fs` in a process of their own.
    pub fn as_operator<R>(&self, work: impl FnOnce() -> R) -> R {
        let server = std::mem::take(&mut self.lock().process);
        let result = work();
        self.lock().process = server;
        result
    }
}

/// Keeps a store's report of damage for the oracle. The failed calls of a dead process are no damage.
pub fn note_damage(root: &File, set: SetId, line: &str) {
    if let File::Simulated(root) = root
        && !root.process.is_dead()
    {
        root.disks.lock().mounted(set).damage.push(line.to_owned());
    }
}

/// Keeps a damage mark for the oracle, which would otherwise miss a false alarm that was repaired.
pub fn note_mark(dot: &File, gfid: Gfid, range: Range<u64>) {
    if let File::Simulated(dot) = dot
        && !dot.process.is_dead()
        && !range.is_empty()
    {
        MARKS.with_borrow_mut(|marks| marks.push((dot.disks.lock().node, gfid, range)));
    }
}

/// The marks since the last call.
pub fn take_marks() -> Vec<(usize, Gfid, Range<u64>)> {
    MARKS.take()
}

impl Disks {
    /// Damages a file of a set's brick, and leaves its times alone.
    pub fn corrupt(&mut self, set: SetId, gfid: Gfid, offset: u64, how: content::Corruption) {
        let number = self.fs(set).inodes[&gfid].number;
        self.inodes[number].data.corrupt(offset, how);
        self.corrupted.push((gfid, offset - offset % content::PAGE_BYTES));
    }

    /// Makes the inode of an object unreadable, or repairs it.
    pub fn set_unreadable(&mut self, set: SetId, gfid: Gfid, is_unreadable: bool) {
        let number = self.fs(set).inodes[&gfid].number;
        self.inodes[number].is_unreadable = is_unreadable;
    }

    /// Makes every attempt to open a file of a set's brick fail with this error, or ends that.
    pub fn fail_opens(&mut self, set: SetId, gfid: Gfid, error: Option<Errno>) {
        let number = self.fs(set).inodes[&gfid].number;
        self.inodes[number].open_error = error.map(|error| rustix::io::Errno::from_raw_os_error(error.0));
    }

    /// The same for the inode at a path of the brick.
    pub fn fail_opens_at(&mut self, set: SetId, path: &str, error: Option<Errno>) {
        let number = self.find(self.bricks[&set].root, path.as_bytes()).expect("the path exists");
        self.inodes[number].open_error = error.map(|error| rustix::io::Errno::from_raw_os_error(error.0));
    }

    /// The same for reading its record by name.
    pub fn fail_lookups(&mut self, set: SetId, gfid: Gfid, error: Option<Errno>) {
        let number = self.fs(set).inodes[&gfid].number;
        self.inodes[number].lookup_error = error.map(|error| rustix::io::Errno::from_raw_os_error(error.0));
    }

    /// Damages the inode at a path of a set's brick.
    pub fn damage_inode(&mut self, set: SetId, path: &str) {
        let number = self.find(self.bricks[&set].root, path.as_bytes()).expect("the path exists");
        self.inodes[number].is_unreadable = true;
    }

    /// Damages the directory block that holds the last name of such a path.
    pub fn damage_entry(&mut self, set: SetId, path: &str) {
        let (dir, name) = self.locate(self.bricks[&set].root, path.as_bytes()).expect("the path exists");
        self.inodes[dir].unreadable_names.push(name.to_vec());
    }

    /// Damages the block that holds the extended attributes of the inode at such a path.
    pub fn damage_xattrs(&mut self, set: SetId, path: &str) {
        let number = self.find(self.bricks[&set].root, path.as_bytes()).expect("the path exists");
        self.inodes[number].has_unreadable_xattrs = true;
    }

    /// Whether such a path exists and can be reached.
    pub fn has_path(&self, set: SetId, path: &str) -> bool {
        self.bricks.get(&set).is_some_and(|brick| self.find(brick.root, path.as_bytes()).is_ok())
    }

    /// Makes all damaged metadata readable again, as after an error that came from a cable.
    pub fn repair_metadata(&mut self) {
        for inode in &mut self.inodes {
            (inode.is_unreadable, inode.has_unreadable_xattrs) = (false, false);
            inode.unreadable_names.clear();
        }
    }

    /// Counts a call that reads, see `reads_before_error`.
    fn begin_read(&mut self) -> rustix::io::Result<()> {
        let left = self.reads_before_error;
        self.reads_before_error = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) { Err(self.error_or(rustix::io::Errno::IO)) } else { Ok(()) }
    }

    fn error_or(&self, usual: rustix::io::Errno) -> rustix::io::Errno {
        self.error_code.map_or(usual, |code| rustix::io::Errno::from_raw_os_error(code.0))
    }

    /// Mounts an empty directory of a device at the path of a set's brick.
    pub fn mount(&mut self, set: SetId, device: u64) {
        self.mount_as(set, device, &format!("set{}", set.0));
    }

    /// The same under any name. An earlier brick of the set stays at its path, but the set's number now means this one.
    pub fn mount_as(&mut self, set: SetId, device: u64, name: &str) {
        let root = self.add_root(device);
        self.inodes[TOP].entries.insert(name.into(), root);
        self.bricks.insert(set, Mounted { root, ..Mounted::default() });
    }

    fn mounted(&mut self, set: SetId) -> &mut Mounted {
        self.bricks.get_mut(&set).expect("the node has a brick of this set")
    }

    pub fn take_damage(&mut self, set: SetId) -> Vec<String> {
        std::mem::take(&mut self.mounted(set).damage)
    }

    fn device_mut(&mut self, device: u64) -> &mut Device {
        self.devices.get_mut(&device).expect("the device exists")
    }

    pub fn device(&self, set: SetId) -> u64 {
        self.inodes[self.bricks[&set].root].device
    }

    /// The devices of the bricks, and then that of the node's own state.
    pub fn devices(&self) -> Vec<u64> {
        self.devices.keys().copied().collect()
    }

    /// Another program takes all but so many bytes of a device, or gives everything back.
    pub fn fill(&mut self, device: u64, free_bytes: Option<u64>) {
        self.device_mut(device).capacity = free_bytes.map(|free| self.used_pages(device) + free / content::PAGE_BYTES);
    }

    /// Makes a device fail, or repairs it.
    pub fn fail(&mut self, device: u64, failure: Option<Failure>) {
        self.device_mut(device).failure = failure;
    }

    /// Takes a snapshot of all devices, and returns the function that restores it.
    pub fn snapshot(&self) -> impl FnOnce(&mut Disks) + use<> {
        let saved = (self.inodes.clone(), self.devices.clone(), self.bricks.clone(), self.log_writes.clone());
        move |disks: &mut Disks| (disks.inodes, disks.devices, disks.bricks, disks.log_writes) = saved
    }

    /// syncfs(2).
    pub fn flush(&mut self, device: u64) {
        self.inodes.iter_mut().filter(|inode| inode.device == device).for_each(|inode| inode.data.sync());
        self.log_writes.retain(|log, _| self.inodes[*log].device != device);
        self.commit(device);
    }

    /// Cuts a device's power. `choose(n)` returns a number below `n`, and higher numbers keep more. It is asked for the
    /// state of the journal, then for each log with unsynced writes, then for each unsynced page.
    pub fn lose_power(&mut self, device: u64, mut choose: impl FnMut(usize) -> usize) {
        let disk = self.device_mut(device);
        let kept = disk.committed + choose((disk.entries - disk.committed) as usize + 1) as u64;
        tracing::debug!(device, "keeps journal entry {kept} of {}..={}", disk.committed, disk.entries);
        disk.power_losses += 1;
        self.roll_back(device, kept);
        for (log, writes) in &mut self.log_writes {
            if self.inodes[*log].device == device {
                let lost = &writes[choose(writes.len() + 1)..];
                tracing::debug!(log, "loses {} of {} log writes", lost.len(), writes.len());
                lost.iter().for_each(|segment| self.inodes[*segment].data.forget_last());
            }
        }
        for inode in self.inodes.iter_mut().filter(|inode| inode.device == device && inode.attrs.links > 0) {
            inode.data.lose_power(kept, || inode.log.is_some() || choose(2) == 1);
        }
        self.flush(device);
    }
}

/// A process that uses the disks. It can be made to die at any call that changes or syncs something.
#[derive(Default)]
pub struct Process {
    fate: Mutex<Fate>,
}

#[derive(Default)]
struct Fate {
    calls_left: Option<u64>,
    is_dead: bool,
}

impl Process {
    fn fate(&self) -> MutexGuard<'_, Fate> {
        lock(&self.fate)
    }

    /// The process dies when it makes the call after so many.
    pub fn die_after(&self, calls: u64) {
        self.fate().calls_left = Some(calls);
    }

    /// It lives on after all.
    pub fn live(&self) {
        self.fate().calls_left = None;
    }

    /// Whether one of its next calls will end it.
    pub fn is_doomed(&self) -> bool {
        self.fate().calls_left.is_some()
    }

    /// Whether it has died.
    pub fn is_dead(&self) -> bool {
        self.fate().is_dead
    }

    /// Counts one call. All calls of a dead process fail with EIO.
    pub fn call(&self) -> Result<(), Errno> {
        let mut fate = self.fate();
        match &mut fate.calls_left {
            Some(0) => fate.is_dead = true,
            Some(left) => *left -= 1,
            None => {}
        }
        if fate.is_dead {
            return Err(Errno::EIO);
        }
        Ok(())
    }
}
