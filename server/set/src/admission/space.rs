//! The free space of a set. The figures are cached for each file system, which several bricks may share, and reduced by
//! the bytes and inodes taken since.

use crate::replication::disks;
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_replication::space::{FsLimits, Growth};
use brickfs_store::Space;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Figures are at most this old, or this many written bytes.
const AGE: Duration = Duration::from_secs(1);
const WRITTEN_BYTES: u64 = 4 << 20;
/// What a new object is thought to take of its brick, in bytes.
pub const OBJECT_BYTES: u64 = 4096;
/// The same in inodes: itself, the handle of a directory, a transaction record and a directory for handles.
const OBJECT_INODES: u64 = 4;
/// With less than this above its reserve, a set could create a file but hardly write to it.
const TIGHT_BYTES: u64 = 1 << 20;
/// New claims and directory copies leave this much to the transactions that are under way.
pub const RECORD_INODES: u64 = 16;
const RECORD_BYTES: u64 = 256 << 10;

/// How well a set can take new objects, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// It has reached its reserve of bytes or inodes.
    Full,
    /// It is about to.
    Tight,
    /// It has less than `min-free-disk`.
    Low,
    /// It has at least that.
    Ample,
}

/// The room of a set. Each figure is that of the replica which has the least. It travels as postcard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Capacity {
    /// The size of the primary's file system.
    pub total_bytes: u64,
    /// Available bytes, the reserve included.
    pub available_bytes: u64,
    /// Bytes above the reserve.
    pub spare_bytes: u64,
    /// Free inodes, the reserve included.
    pub free_inodes: u64,
    /// The same in percent.
    pub inode_percent: u64,
    /// Inodes above the reserve, including those that transaction records are about to give back.
    pub spare_inodes: u64,
    /// The largest objects that it stores.
    pub limits: FsLimits,
}

impl Capacity {
    fn of(engine: &SetEngine, space: &Space, reserve_percent: u8) -> Capacity {
        let others = disks::of_others(engine).map(|(_, it)| (it.free, it.total_inodes));
        let records = (engine.held().len() + engine.coordinator().records()) as u64;
        let mut it =
            Capacity::of_bytes(space.total_bytes, space.available_bytes.min(disks::least_free_of_others(engine)));
        it.limits = disks::shared_limits(engine);
        for (free, total_inodes) in
            others.chain([(space.free(reserve_percent, disks::has_least_reserve(engine)), space.total_inodes)])
        {
            it.spare_bytes = it.spare_bytes.min(free.bytes.saturating_sub(free.reserve_bytes));
            it.free_inodes = it.free_inodes.min(free.inodes);
            let inodes = free.inodes.saturating_add(records);
            it.inode_percent = it.inode_percent.min(percent_of(inodes, total_inodes));
            it.spare_inodes = it.spare_inodes.min(inodes.saturating_sub(free.reserve_inodes));
        }
        it
    }

    /// The capacity of a set of which only the bytes are known.
    pub fn of_bytes(total_bytes: u64, available_bytes: u64) -> Capacity {
        let (spare_bytes, free_inodes, spare_inodes) = (available_bytes, u64::MAX, u64::MAX);
        Capacity {
            total_bytes,
            available_bytes,
            spare_bytes,
            free_inodes,
            inode_percent: 100,
            spare_inodes,
            limits: FsLimits::NONE,
        }
    }

    /// The free share of bytes or of inodes, whichever is less.
    pub fn free_percent(&self) -> u64 {
        percent_of(self.available_bytes, self.total_bytes).min(self.inode_percent)
    }

    /// The level under a `min-free-disk` of this many percent.
    pub fn level(&self, min_free_percent: u8) -> Level {
        match self.spare_bytes {
            _ if self.spare_inodes == 0 => Level::Full,
            _ if self.total_bytes == 0 => Level::Ample,
            ..OBJECT_BYTES => Level::Full,
            OBJECT_BYTES..TIGHT_BYTES => Level::Tight,
            _ if self.free_percent() < u64::from(min_free_percent) => Level::Low,
            _ => Level::Ample,
        }
    }

    /// What is left once the set has taken this much.
    pub fn after(self, Growth { bytes, inodes }: Growth) -> Capacity {
        Capacity {
            available_bytes: self.available_bytes.saturating_sub(bytes),
            spare_bytes: self.spare_bytes.saturating_sub(bytes),
            spare_inodes: self.spare_inodes.saturating_sub(inodes),
            ..self
        }
    }
}

/// Whether the next barriers will delete transaction records of this set.
fn frees_records(engine: &SetEngine) -> bool {
    let is_finished = |(tx, _): &(_, _)| engine.held().is_finished(tx);
    engine.coordinator().records() > 0 || engine.held().decided_elsewhere(engine.id).iter().any(is_finished)
}

/// `Retry` while the records of earlier transactions take up the last inodes, so that the next one waits for them.
pub(super) fn wait_for_inodes(engine: &SetEngine) -> Result<(), Stop> {
    let has_records = !engine.held().is_empty() || engine.coordinator().records() > 0;
    let is_short = has_records && Capacity::of(engine, &engine.store.space()?, 0).free_inodes < RECORD_INODES / 2;
    if is_short && frees_records(engine) { Err(Stop::UNAVAILABLE) } else { Ok(()) }
}

/// Checks that a set has room for claims or directory copies, which may use the reserve. The caller has to wait
/// (`Retry`) if records of earlier transactions take up that room.
pub(super) fn check_records(engine: &SetEngine, inodes: u64) -> Result<(), Stop> {
    let space = engine.store.space()?;
    let lacks_inodes = Capacity::of(engine, &space, 0).free_inodes < RECORD_INODES / 2 + inodes;
    let lacks_bytes = space.total_bytes > 0 && space.free_bytes.min(disks::least_free_of_others(engine)) < RECORD_BYTES;
    match lacks_inodes || lacks_bytes {
        true if frees_records(engine) => Err(Stop::UNAVAILABLE),
        true if lacks_inodes => Err(Errno::ENOSPC.into()),
        _ => Ok(()),
    }
}

/// What is known of one file system.
#[derive(Clone, Copy)]
struct Figures {
    at: Instant,
    written: u64,
    /// How many inodes may be taken before the figures are read again.
    inodes_left: u64,
    space: Space,
}

/// Free space of the file systems of this node's bricks, by device. It is locked only under the volume's lock.
#[derive(Clone, Default)]
pub struct Room(Arc<Mutex<HashMap<u64, Figures>>>);

impl Room {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Figures>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Figures {
    fn is_fresh(&self) -> bool {
        self.at.elapsed() < AGE && self.written < WRITTEN_BYTES
    }

    fn takes(&self, bytes: u64, reserve_percent: u8, is_replica: bool) -> bool {
        let free = self.space.free(reserve_percent, is_replica);
        let left = free.bytes.saturating_sub(self.written).saturating_sub(bytes);
        left >= free.reserve_bytes
    }
}

/// A file system without a size counts as empty.
fn percent_of(available_bytes: u64, total_bytes: u64) -> u64 {
    (u128::from(available_bytes) * 100).checked_div(u128::from(total_bytes)).map_or(100, |percent| percent as u64)
}

/// The volume's `reserve` option.
pub fn reserve_percent(set: &SetEngine) -> u8 {
    set.admission.reserve_percent
}

fn figures(set: &SetEngine) -> Result<Figures, Stop> {
    let cached = set.admission.room.lock().get(&set.store.device()).copied();
    cached.filter(Figures::is_fresh).map_or_else(|| measure(set), Ok)
}

fn measure(set: &SetEngine) -> Result<Figures, Stop> {
    let space = disks::measure(set)?;
    let free = space.free(set.admission.reserve_percent, false);
    let inodes_left = free.inodes.saturating_sub(free.reserve_inodes);
    let figures = Figures { at: Instant::now(), written: 0, inodes_left, space };
    set.admission.room.lock().insert(set.store.device(), figures);
    Ok(figures)
}

/// The room of the set, from the cached figures.
pub fn capacity(set: &SetEngine) -> Result<Capacity, Stop> {
    let Figures { space, written, .. } = figures(set)?;
    let space = Space { available_bytes: space.available_bytes.saturating_sub(written), ..space };
    Ok(Capacity::of(set, &space, set.admission.reserve_percent))
}

/// The same from new figures.
pub fn measure_capacity(set: &SetEngine) -> Result<Capacity, Stop> {
    measure(set).and_then(|_| capacity(set))
}

/// Whether records that the set could do without would leave half of its reserve on every replica.
pub fn can_afford(set: &SetEngine, growth: Growth) -> Result<bool, Stop> {
    measure(set).and_then(|_| leaves_half_reserve(set, growth))
}

/// The same for any growth, by the cached figures.
pub(super) fn leaves_half_reserve(set: &SetEngine, growth: Growth) -> Result<bool, Stop> {
    let (own, capacity) = (figures(set)?.space.free(set.admission.reserve_percent, true), capacity(set)?);
    Ok(capacity.free_inodes >= growth.inodes + own.reserve_inodes / 2
        && (capacity.available_bytes >= growth.bytes.saturating_add(own.reserve_bytes / 2)
            || capacity.total_bytes == 0))
}

/// Checks and counts the space for an object that another set is about to put here in several steps.
pub fn expect_object(set: &SetEngine, bytes: u64) -> Result<(), Stop> {
    let growth = Growth { bytes, inodes: 1 };
    check_space(set, growth).map(|()| count_growth(set, growth))
}

/// Refuses growth that would leave less than the reserve on any replica.
pub(super) fn check_space(set: &SetEngine, Growth { bytes, inodes }: Growth) -> Result<(), Stop> {
    let others_take = |growth| disks::others_have_room(set, growth);
    let mut figures = figures(set)?;
    if inodes > 0 && figures.inodes_left == 0 {
        figures = measure(set)?;
    }
    if inodes > 0 && (figures.inodes_left == 0 || !others_take(Growth { bytes: 0, inodes })) {
        let will_have_room = capacity(set)?.spare_inodes > 0 && frees_records(set);
        return Err(if will_have_room { Stop::UNAVAILABLE } else { Errno::ENOSPC.into() });
    }
    let fits = others_take(Growth { bytes: bytes.max(1), inodes: 0 })
        && figures.takes(bytes, set.admission.reserve_percent, disks::has_least_reserve(set));
    if fits { Ok(()) } else { Err(Errno::ENOSPC.into()) }
}

/// Reduces the cached figures.
pub(super) fn count_growth(set: &SetEngine, Growth { bytes, inodes }: Growth) {
    if let Some(figures) = set.admission.room.lock().get_mut(&set.store.device()) {
        // What does not fit was allowed because it takes no space.
        if figures.takes(bytes, set.admission.reserve_percent, disks::has_least_reserve(set)) {
            figures.written += bytes;
        }
        figures.inodes_left = figures.inodes_left.saturating_sub(inodes * OBJECT_INODES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test] // PROTOCOL 22
    fn the_reserve_stays_free() {
        let space = Space { total_bytes: 1000, available_bytes: 300, total_inodes: 9, free_inodes: 1, free_bytes: 300 };
        let mut figures = Figures { at: Instant::now(), written: 0, inodes_left: 0, space };
        assert!(figures.takes(100, 20, false) && !figures.takes(101, 20, false));
        figures.written = 60;
        assert!(figures.takes(40, 20, false) && !figures.takes(41, 20, false));
        figures.space.free_inodes = 0;
        assert!(figures.takes(40, 20, false), "data needs no inodes");
    }

    #[test]
    fn the_scarcer_of_bytes_and_inodes_decides_the_level() {
        let object = |bytes| Growth { bytes, inodes: 1 };
        let half = Capacity::of_bytes(1 << 30, 1 << 29);
        assert_eq!((half.level(50), half.level(51)), (Level::Ample, Level::Low));
        assert_eq!(Capacity { inode_percent: 9, ..half }.level(10), Level::Low);
        assert_eq!(Capacity { spare_inodes: 1, ..half }.after(object(0)).level(0), Level::Full);
        assert_eq!(half.after(object((1 << 29) - OBJECT_BYTES)).level(0), Level::Tight);
        assert_eq!(half.after(object(1 << 29)).level(0), Level::Full);
    }
}
