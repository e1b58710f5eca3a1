//! What of a member outlives its process, and what of that outlives the power (PROTOCOL 1, 19).

use super::decide::Answer;
use super::store::{Fx, Object, OpId, State};
use crate::change_index::{ChangeIndex, Limits};
use crate::full_heal::Checkpoint;
use crate::journal::Journal;
use crate::key::{Key, TO_END};
use crate::message::{Did, Ordered, Request};
use crate::position::Position;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::Gfid;
use brickfs_common::sim::rng::Rng;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Records of the log before its older half is used again.
const LOG_MAX: usize = 120;

/// A result that a retry is answered with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Kept {
    pub position: Position,
    pub answer: Answer,
}

/// Files on a brick: they survive the process, and the power after a barrier.
#[derive(Clone, Debug, Default)]
pub struct Files {
    pub state: State,
    pub log: BTreeMap<Position, (Vec<Key>, Did)>,
    /// Effects of the log above the mark.
    pub effects: BTreeMap<Position, Arc<Ordered>>,
    /// The last position that the log does not hold any more.
    pub log_floor: Position,
    pub results: BTreeMap<Request, Kept>,
    pub mark: Position,
    /// The index as it was stored last.
    pub index: ChangeIndex,
    pub checkpoint: Option<Box<Checkpoint>>,
    /// How many flushes had begun before: a later one may end first.
    taken: u64,
    /// No loss of power was to be made good.
    is_good: bool,
}

/// Objects as a sync has found them, each with how many flushes and syncs had begun then.
pub type Synced = BTreeMap<Gfid, (u64, Object)>;

/// A brick.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// As a process sees them.
    pub files: Files,
    /// As the last barrier left them, with its mark.
    flushed: Files,
    flushed_mark: Position,
    /// On the disk beside that, where they are newer.
    synced: Synced,
    /// Nobody has made good a loss of power.
    pub lost_power: bool,
    /// It is being made good, or was since the last flush.
    pub is_torn: bool,
    /// Somebody has put an older copy here in this epoch, and nobody has made it good (R7).
    pub older_since: Option<u64>,
    /// Which disk of its brick it is.
    pub incarnation: u64,
    scanned: Vec<Key>,
    /// Kept with a sync of their own: the map, and how many processes there were.
    pub map: Option<(u64, Arc<SetMap>)>,
    pub runs: u64,
}

impl Disk {
    pub fn new(map: (u64, Arc<SetMap>)) -> Disk {
        Disk { map: Some(map), incarnation: 1, ..Disk::default() }
    }

    /// What was on the disk with the last barrier.
    pub fn flushed_mark(&self) -> Position {
        self.flushed_mark
    }

    /// Logs an effect and carries it out.
    pub fn apply(&mut self, effect: &Ordered, fx: &Fx, op: OpId, did: Did) -> Result<(), String> {
        let at = effect.position;
        self.files.log.insert(at, (effect.keys.clone(), did));
        self.files.effects.insert(at, Arc::new(effect.clone()));
        if did == Did::Applied { self.files.state.apply(fx, op, at) } else { Ok(()) }
    }

    /// The older half of the log is used again once the index that covers it is stored.
    pub fn turn_log(&mut self, index: &ChangeIndex) {
        if self.files.log.len() <= LOG_MAX {
            return;
        }
        self.files.index = index.clone();
        // What is above the mark stays (PROTOCOL 1).
        self.files.effects = self.files.effects.split_off(&self.files.mark);
        let old: Vec<Position> = self.files.log.range(..=self.files.mark).map(|(at, _)| *at).collect();
        for at in old.into_iter().take(LOG_MAX / 2) {
            self.files.log.remove(&at);
            self.files.log_floor = at;
        }
    }

    /// What a flush that begins now will have on the disk.
    pub fn snapshot(&mut self) -> Files {
        (self.files.taken, self.files.is_good) = (self.files.taken + 1, !self.lost_power);
        self.files.clone()
    }

    /// The same for a sync.
    pub fn snapshot_of(&mut self, objects: &[Gfid]) -> Synced {
        self.files.taken += 1;
        let found = |gfid: &Gfid| Some((*gfid, (self.files.taken, self.files.state.objects.get(gfid)?.clone())));
        objects.iter().filter_map(found).collect()
    }

    /// A sync is done; a later one may have ended first.
    pub fn sync(&mut self, mut objects: Synced) {
        objects.retain(|gfid, (taken, _)| self.synced.get(gfid).is_none_or(|(known, _)| known < taken));
        self.synced.extend(objects);
    }

    /// Effects of the log, whole.
    pub fn load(&self, positions: &[Position]) -> Vec<Ordered> {
        positions.iter().filter_map(|at| Some(Ordered::clone(self.files.effects.get(at)?))).collect()
    }

    /// A flush is done.
    pub fn flush(&mut self, files: Files, mark: Position) {
        if mark >= self.flushed_mark && files.taken > self.flushed.taken {
            self.is_torn &= !files.is_good;
            (self.flushed, self.flushed_mark) = (files, mark);
        }
    }

    /// The power goes: of what was written since the barrier some is there, some is not.
    pub fn lose_power(&mut self, rng: &mut Rng) {
        let mut files = self.flushed.clone();
        let newer = std::mem::take(&mut self.files);
        // What an earlier loss has left and nobody has made equal is in doubt still, also if a barrier has passed since.
        if !self.lost_power {
            self.scanned.clear();
        }
        let synced = self.synced.iter().filter(|(_, (taken, _))| *taken > self.flushed.taken);
        let surely = synced.map(|(gfid, (_, object))| (gfid, object, true));
        for (gfid, object, is_sure) in
            surely.chain(newer.state.objects.iter().map(|(gfid, object)| (gfid, object, false)))
        {
            if files.state.objects.get(gfid) != Some(object) && (is_sure || rng.is_one_in(2)) {
                files.state.objects.insert(*gfid, object.clone());
                let data = Key::Data { gfid: *gfid, start: 0, end: TO_END };
                self.scanned.extend([Key::Object { gfid: *gfid }, data]);
            }
        }
        for (place, name) in &newer.state.names {
            if files.state.names.get(place) != Some(name) && rng.is_one_in(2) {
                files.state.names.insert(*place, *name);
                self.scanned.push(super::store::entry(*place));
            }
        }
        // A part of the log may be newer than the brick.
        let more = rng.below(6) as usize;
        let unseen = newer.log.into_iter().filter(|(at, _)| !files.log.contains_key(at)).take(more);
        // It is written off at the start: the brick may not have seen it.
        files.log.extend(unseen.map(|(at, (keys, _))| (at, (keys, Did::Void))).collect::<Vec<_>>());
        self.files = Files { taken: newer.taken, ..files };
        self.lost_power = true;
    }

    /// The brick gets a new, empty disk (R7).
    pub fn wipe(&mut self, map: (u64, Arc<SetMap>), incarnation: u64) {
        *self = Disk { map: Some(map), runs: self.runs, incarnation, ..Disk::default() };
    }

    /// What a process finds in the log at its start.
    pub fn open(&self) -> Journal {
        let files = &self.files;
        let mark = if self.lost_power { self.flushed_mark } else { files.mark };
        let records = files.log.iter().map(|(at, (keys, _))| (*at, keys.as_slice()));
        let limits = if self.runs.is_multiple_of(2) { Limits::SMALL } else { Limits::default() };
        let index = ChangeIndex::reopen(files.index.clone().with_limits(limits), files.log_floor, records);
        let scanned = if self.lost_power { self.scanned.clone() } else { Vec::new() };
        let mut journal = match self.older_since {
            Some(epoch) => Journal::open_older(index, epoch),
            None => Journal::open(mark, self.flushed_mark, index, self.lost_power, scanned),
        };
        files.log.iter().for_each(|(at, (keys, did))| journal.note(*at, keys, *did));
        if self.is_torn {
            journal.begin_mending();
        }
        journal
    }
}
