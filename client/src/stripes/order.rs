//! The order of the changes and syncs of one file. Callers rely on calls to one object running in the order in which they
//! were submitted: an fsync or a stat goes out right behind the writes that it has to cover. The session keeps that order for calls
//! to the head, so those never wait here for each other. An operation that takes several calls has to end before one
//! that depends on it starts.

use brickfs_common::ids::Gfid;
use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// What an operation needs of the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A change that the home runs.
    HeadWrite,
    /// A change beyond the first block. Such changes do not overlap, and run side by side.
    PartWrite,
    /// The same of a file that may be striped or plain. It runs alone, so that one call finds out for all.
    Probe,
    /// A change of attributes.
    Setting { is_striped: bool },
    /// An fsync, or a look at the attributes: it has to see all earlier changes.
    Sync { is_striped: bool },
}

/// Starts an operation, which gives its turn back to `Lanes::end`.
pub type Start = Box<dyn FnOnce(Turn) + Send>;

/// The right of an operation to run.
pub struct Turn(Gfid, Kind);

/// The files that have operations under way. The write-behind window and the kernel's requests bound their queues.
#[derive(Default)]
pub struct Lanes(Mutex<HashMap<Gfid, Lane>>);

#[derive(Default)]
struct Lane {
    running: Vec<Kind>,
    waiting: VecDeque<(Kind, Start)>,
    /// A thread is starting operations, with the lock released. No other one may, or they could go out in another order.
    is_starting: bool,
    /// A probe has ended, so those that were queued behind it know what the file is.
    is_probed: bool,
}

/// Whether `later` has to wait for the end of `earlier`.
fn waits_for(later: Kind, earlier: Kind) -> bool {
    match (later, earlier) {
        (_, Kind::Probe) => true,
        (Kind::HeadWrite, _) | (_, Kind::HeadWrite | Kind::Sync { .. }) => false,
        (Kind::PartWrite | Kind::Probe, Kind::PartWrite) => false,
        (Kind::Setting { is_striped } | Kind::Sync { is_striped }, Kind::Setting { .. }) => is_striped,
        (Kind::Setting { .. } | Kind::Sync { .. }, Kind::PartWrite) => true,
        (Kind::PartWrite | Kind::Probe, Kind::Setting { .. }) => true,
    }
}

impl Lanes {
    fn lock(&self) -> MutexGuard<'_, HashMap<Gfid, Lane>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `start` now, or when the operations that it has to wait for have ended.
    pub fn begin(&self, gfid: Gfid, kind: Kind, start: Start) {
        let mut lanes = self.lock();
        lanes.entry(gfid).or_default().waiting.push_back((kind, start));
        self.start_ready(lanes, gfid);
    }

    /// An operation has ended.
    pub fn end(&self, Turn(gfid, kind): Turn) {
        let mut lanes = self.lock();
        let Some(lane) = lanes.get_mut(&gfid) else { return };
        if let Some(at) = lane.running.iter().position(|running| *running == kind) {
            lane.running.swap_remove(at);
        }
        lane.is_probed |= kind == Kind::Probe;
        self.start_ready(lanes, gfid);
    }

    fn start_ready<'a>(&'a self, mut lanes: MutexGuard<'a, HashMap<Gfid, Lane>>, gfid: Gfid) {
        while let Some(lane) = lanes.get_mut(&gfid).filter(|lane| !lane.is_starting) {
            let Some((kind, start)) = lane.take_ready() else {
                if lane.running.is_empty() {
                    lanes.remove(&gfid);
                }
                return;
            };
            lane.is_starting = true;
            drop(lanes);
            start(Turn(gfid, kind));
            lanes = self.lock();
            lanes.entry(gfid).or_default().is_starting = false;
        }
    }
}

impl Lane {
    fn take_ready(&mut self) -> Option<(Kind, Start)> {
        let kind = match self.waiting.front()?.0 {
            Kind::Probe if self.is_probed => Kind::PartWrite,
            Kind::Sync { .. } if self.is_probed => Kind::Sync { is_striped: true },
            kind => kind,
        };
        if self.running.iter().any(|earlier| waits_for(kind, *earlier)) {
            return None;
        }
        self.running.push(kind);
        self.waiting.pop_front().map(|(_, start)| (kind, start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    /// Queues these operations, and returns which of them run together, when each batch ends before the next.
    fn batches(kinds: &[Kind]) -> Vec<Vec<usize>> {
        let (lanes, (sender, started)) = (Lanes::default(), mpsc::channel());
        for (number, kind) in kinds.iter().enumerate() {
            let sender = sender.clone();
            lanes.begin(Gfid::ROOT, *kind, Box::new(move |turn| sender.send((number, turn)).unwrap()));
        }
        let mut batches = Vec::new();
        loop {
            let (numbers, turns): (Vec<usize>, Vec<Turn>) = started.try_iter().unzip();
            if numbers.is_empty() {
                assert!(lanes.lock().is_empty());
                return batches;
            }
            batches.push(numbers);
            turns.into_iter().for_each(|turn| lanes.end(turn));
        }
    }

    #[test]
    fn nothing_on_a_small_file_waits() {
        let (set, sync) = (Kind::Setting { is_striped: false }, Kind::Sync { is_striped: false });
        assert_eq!(batches(&[Kind::HeadWrite, set, set, Kind::HeadWrite, sync]), [[0, 1, 2, 3, 4]]);
    }

    #[test]
    fn one_write_finds_out_for_all_and_times_and_syncs_follow_the_writes() {
        let (set, sync) = (Kind::Setting { is_striped: true }, Kind::Sync { is_striped: true });
        let kinds = [Kind::HeadWrite, Kind::Probe, Kind::Probe, Kind::Probe, set, Kind::PartWrite, sync];
        assert_eq!(batches(&kinds), [vec![0, 1], vec![2, 3], vec![4], vec![5], vec![6]]);
    }
}
