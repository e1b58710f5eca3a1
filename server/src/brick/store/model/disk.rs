//! The disks of one model node. They outlive the processes that use them, and lose unsynced changes with the power.
//!
//! A device has an ordered journal: a power loss brings back the metadata of all its bricks as it was at some moment since
//! the last commit. File data follows the rules in `content`. The effect log comes back cut anywhere after its synced part.

use super::content::{Change, Content, Data};
pub use super::fs::{Fs, Inode, Spot};
use crate::brick::records::effect::Effect;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::stripes::with_piece;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The metadata of a device's bricks after a number of journal entries. Copies share the bricks that have not changed.
#[derive(Clone, Default)]
struct Journaled {
    entries: u64,
    bricks: BTreeMap<SetId, Arc<Fs>>,
}

/// One file system. Its bricks share the journal and the power.
#[derive(Default)]
struct Device {
    now: Journaled,
    committed: Journaled,
    /// The states since the commit that a power loss can bring back, oldest first.
    history: Vec<Journaled>,
}

/// The effect log: every record ever written, of which the last two segments can be read.
#[derive(Default)]
struct Log {
    effects: Vec<Effect>,
    synced: usize,
    /// Where each segment after the first begins, and where the records end that were carried over into it.
    segments: Vec<(usize, usize)>,
}

/// What a brick has besides its journaled metadata. A node has at most one brick of each set.
#[derive(Default)]
pub struct Brick {
    device: u64,
    log: Log,
    /// By inode number.
    files: BTreeMap<u64, Data>,
    /// A brick that has never been opened has nothing to lose.
    pub was_opened: bool,
    /// How often it has lost power.
    pub power_losses: u64,
    /// The records `mounted` and `unseen`, which are synced whenever they change.
    pub lost_power: bool,
    pub is_unseen: bool,
    /// The table of the change index, and how it was at its last sync.
    pub(super) index: [BTreeMap<Vec<u8>, Vec<u8>>; 2],
    /// The damage that any process has reported.
    pub damage: Vec<String>,
}

/// The kernel's clock.
pub type Clock = Box<dyn Fn() -> Timestamp + Send>;

/// The disks of a node.
#[derive(Default)]
pub struct Disks {
    devices: BTreeMap<u64, Device>,
    bricks: BTreeMap<SetId, Brick>,
    /// Nodes start with different values, so that they choose different gfids.
    pub gfids_chosen: u64,
    /// In a striped volume, some bits of a gfid are the number of the piece.
    pub is_striped: bool,
    /// Whether states are kept for a power loss. Without them, it takes all changes since the commit or none.
    pub keeps_history: bool,
    /// How many states are left out between two that are kept. Each costs a copy of the brick's metadata.
    pub skipped_states: u64,
    /// The new records that fill a segment of the effect log. `None`: any number fits.
    pub segment_records: Option<usize>,
    /// Without one, the kernel's times are zero.
    pub clock: Option<Clock>,
}

/// The disks, shared by the processes that use them one after the other.
#[derive(Clone, Default)]
pub struct SharedDisks(Arc<Mutex<Disks>>);

impl SharedDisks {
    pub fn lock(&self) -> MutexGuard<'_, Disks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disks {
    /// Formats a brick.
    pub fn add(&mut self, set: SetId, device: u64, root: Inode) {
        let mut fs = Fs::default();
        fs.create(root);
        self.bricks.insert(set, Brick { device, ..Brick::default() });
        let disk = self.devices.entry(device).or_default();
        for state in [&mut disk.now, &mut disk.committed].into_iter().chain(&mut disk.history) {
            state.bricks.insert(set, Arc::new(fs.clone()));
        }
    }

    pub fn brick(&mut self, set: SetId) -> &mut Brick {
        self.bricks.get_mut(&set).expect("the node has a brick of this set")
    }

    pub fn device(&self, set: SetId) -> u64 {
        self.bricks[&set].device
    }

    /// The brick's metadata as it is now.
    pub fn fs(&self, set: SetId) -> &Fs {
        &self.devices[&self.device(set)].now.bricks[&set]
    }

    /// Changes a brick's metadata with one call of the file system.
    pub fn change<R>(&mut self, set: SetId, change: impl FnOnce(&mut Fs) -> R) -> R {
        let device = self.devices.get_mut(&self.device(set)).expect("every brick has a device");
        let fs = Arc::make_mut(device.now.bricks.get_mut(&set).expect("every brick is on its device"));
        fs.now = self.clock.as_ref().map_or(Timestamp::default(), |clock| clock());
        let result = change(fs);
        device.now.entries += 1;
        if device.now.entries.is_multiple_of(self.skipped_states + 1) {
            fs.check();
            device.history.extend(self.keeps_history.then(|| device.now.clone()));
        }
        result
    }

    /// The cached data of an inode, which stays readable after it has been deleted. `None` if it never had any.
    pub fn content(&self, set: SetId, number: u64) -> Option<&Content> {
        self.bricks[&set].files.get(&number).map(|data| &data.cached)
    }

    /// Changes the data of an inode, and its size and times with it.
    pub fn change_data(&mut self, set: SetId, (gfid, number): (Gfid, u64), change: Change) {
        let journaled = self.devices[&self.device(set)].now.entries + 1;
        let data = self.brick(set).files.entry(number).or_default();
        data.change(journaled, change);
        let size = data.cached.size;
        self.change(set, |fs| {
            if let Some(inode) = fs.inodes.get_mut(&gfid).filter(|inode| inode.number == number) {
                (inode.size, inode.mtime, inode.changed) = (size, fs.now, fs.now);
            }
        });
    }

    pub fn append(&mut self, set: SetId, effect: Effect) {
        self.brick(set).log.effects.push(effect);
    }

    /// The records that the log's two segments hold.
    pub fn log(&self, set: SetId) -> Vec<Effect> {
        let log = &self.bricks[&set].log;
        log.effects[log.segments.iter().rev().nth(1).map_or(0, |(start, _)| *start)..].to_vec()
    }

    pub fn log_is_full(&self, set: SetId) -> bool {
        let log = &self.bricks[&set].log;
        let head_end = log.segments.last().map_or(0, |(_, head_end)| *head_end);
        self.segment_records.is_some_and(|most| log.effects.len() >= head_end + most)
    }

    /// Begins a segment with the `kept` records.
    pub fn turn_log(&mut self, set: SetId, kept: &[Effect]) {
        let log = &mut self.brick(set).log;
        log.segments.push((log.effects.len(), log.effects.len() + kept.len()));
        log.effects.extend_from_slice(kept);
    }

    /// fdatasync(2) of the log, which is preallocated and so commits nothing else.
    pub fn sync_log(&mut self, set: SetId) {
        let log = &mut self.brick(set).log;
        log.synced = log.effects.len();
    }

    /// fsync(2) of some inodes: their data, and the journal of their device.
    pub fn sync(&mut self, set: SetId, numbers: &[u64]) {
        let files = self.brick(set).files.iter_mut();
        files.filter(|(number, _)| numbers.contains(number)).for_each(|(_, data)| data.sync());
        self.commit(self.device(set));
    }

    fn commit(&mut self, device: u64) {
        let disk = self.devices.get_mut(&device).expect("the device exists");
        disk.committed = disk.now.clone();
        disk.history.clear();
    }

    /// syncfs(2).
    pub fn flush(&mut self, device: u64) {
        self.commit(device);
        for brick in self.bricks.values_mut().filter(|brick| brick.device == device) {
            brick.log.synced = brick.log.effects.len();
            brick.files.values_mut().for_each(Data::sync);
        }
    }

    /// The devices of this node.
    pub fn devices(&self) -> Vec<u64> {
        self.devices.keys().copied().collect()
    }

    /// Cuts a device's power. `choose(n)` returns a number below `n`, and higher numbers keep more. It is asked for the
    /// state of the journal, then for each brick's log and unsynced pages.
    pub fn lose_power(&mut self, device: u64, mut choose: impl FnMut(usize) -> usize) {
        let disk = self.devices.get_mut(&device).expect("the device exists");
        if disk.history.last().unwrap_or(&disk.committed).entries != disk.now.entries && self.keeps_history {
            disk.history.push(disk.now.clone());
        }
        let kept = choose(disk.history.len() + 1);
        disk.now = kept.checked_sub(1).map_or(&disk.committed, |index| &disk.history[index]).clone();
        for (set, brick) in self.bricks.iter_mut().filter(|(_, brick)| brick.device == device) {
            (brick.lost_power, brick.power_losses) = (brick.was_opened, brick.power_losses + 1);
            let log = &mut brick.log;
            log.synced += choose(log.effects.len() - log.synced + 1);
            log.effects.truncate(log.synced);
            log.segments.retain(|(start, _)| *start < log.synced);
            let fs = Arc::make_mut(disk.now.bricks.get_mut(set).expect("every brick is on its device"));
            tracing::debug!(%set, "keeps the metadata of {:?}, and the log up to {:?}", fs.now, log.effects.last());
            let mut files = std::mem::take(&mut brick.files);
            for inode in fs.inodes.values_mut() {
                let Some(mut data) = files.remove(&inode.number) else { continue };
                data.lose_power(disk.now.entries, || choose(2) == 1);
                inode.size = data.cached.size;
                brick.files.insert(inode.number, data);
            }
        }
        self.commit(device);
    }

    /// A gfid that no object has. Consecutive ones lie far apart, as random ones do.
    pub fn choose_gfid(&mut self) -> Gfid {
        self.gfids_chosen += 1;
        let mut id = [0u8; 16];
        id[..8].copy_from_slice(&self.gfids_chosen.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        id[8..].copy_from_slice(&(self.gfids_chosen + 1).to_be_bytes());
        if self.is_striped { with_piece(Gfid(id), 0) } else { Gfid(id) }
    }
}

/// A process that uses the disks: it can be made to die at any call of a file system.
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
        self.fate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The process dies when it makes the call after so many.
    pub fn die_after(&self, calls: u64) {
        self.fate().calls_left = Some(calls);
    }

    /// It lives on after all.
    pub fn live(&self) {
        self.fate().calls_left = None;
    }

    /// Whether it has died.
    pub fn is_dead(&self) -> bool {
        self.fate().is_dead
    }

    /// One call: EIO once the process is dead, for its last wishes to come to nothing.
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
