//! The work that waits for a set's coder: segments that have changed, and files that may have left fragments behind. No I/O.

use brickfs_common::ids::Gfid;
use brickfs_store::limit::Limit;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Most segments, and most files. What does not fit is found by a walk or a sweep.
const ENTRIES_MAX: Limit<usize> = Limit { real: 65_536, small: 16 };

/// A file, and the number of a segment in it.
pub type SegmentRef = (Gfid, u32);

/// The agenda of a running coder, which owns it. The set only adds to it. Its lock is taken after the volume's, or alone.
#[derive(Default)]
pub struct OwnAgenda(Arc<Mutex<Agenda>>);

impl OwnAgenda {
    /// Runs `work` under the agenda's lock.
    pub fn with<T>(&self, work: impl FnOnce(&mut Agenda) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn inbox(&self) -> Inbox {
        Inbox(Arc::downgrade(&self.0))
    }
}

/// The set's way to that agenda. It leads nowhere once the coder has ended, and the next one begins with a walk and a sweep.
#[derive(Default)]
pub(super) struct Inbox(Weak<Mutex<Agenda>>);

impl Inbox {
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Agenda) -> T) -> Option<T> {
        self.0.upgrade().map(|agenda| OwnAgenda(agenda).with(work))
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    pub(super) fn leads_to(&self, agenda: &OwnAgenda) -> bool {
        self.0.ptr_eq(&Arc::downgrade(&agenda.0))
    }
}

/// See the module.
#[derive(Default)]
pub struct Agenda {
    /// When each segment has changed last.
    changed: BTreeMap<SegmentRef, Instant>,
    /// The segments, each by the time from which its idle time counts. A further change does not move it, so that a write
    /// costs one lookup. The segment that the coder has taken is not in here.
    order: BTreeSet<(Instant, SegmentRef)>,
    garbage: BTreeSet<Gfid>,
    has_dropped_segments: bool,
    has_dropped_garbage: bool,
    expects_garbage: bool,
    is_resting: bool,
}

impl Agenda {
    /// Notes a change of data.
    pub fn note_change(&mut self, segment: SegmentRef, now: Instant) {
        let is_full = self.changed.len() >= ENTRIES_MAX.get();
        match self.changed.get_mut(&segment) {
            Some(changed) => *changed = now,
            None if is_full => self.has_dropped_segments = true,
            None => self.add(segment, now),
        }
    }

    /// Whether a walk may add the segments of further files.
    pub fn has_room(&self) -> bool {
        self.changed.len() < ENTRIES_MAX.get() / 2
    }

    /// Adds a segment whose last change is not known, unless it waits already.
    pub fn add(&mut self, segment: SegmentRef, now: Instant) {
        if let Entry::Vacant(entry) = self.changed.entry(segment) {
            entry.insert(now);
            self.order.insert((now, segment));
        }
    }

    /// Takes a segment that has been idle for so long, with the time of its last change. `finish` or `postpone` must follow.
    pub fn take_idle(&mut self, now: Instant, idle: Duration) -> Option<(SegmentRef, Instant)> {
        while let Some(&(since, segment)) = self.order.first().filter(|(since, _)| *since + idle <= now) {
            self.order.pop_first();
            match self.changed.get(&segment) {
                Some(&changed) if changed > since => _ = self.order.insert((changed, segment)),
                Some(&changed) => return Some((segment, changed)),
                None => {}
            }
        }
        None
    }

    /// Forgets a segment that was taken, unless it has changed again.
    pub fn finish(&mut self, segment: SegmentRef, changed: Instant) {
        match self.changed.get(&segment) {
            Some(&later) if later > changed => _ = self.order.insert((later, segment)),
            _ => _ = self.changed.remove(&segment),
        }
    }

    /// Puts a segment back, to be taken one idle time after `from`.
    pub fn postpone(&mut self, segment: SegmentRef, from: Instant) {
        self.order.insert((from, segment));
    }

    /// Notes that a file may have fragments which it no longer needs.
    pub fn note_garbage(&mut self, gfid: Gfid) {
        if self.garbage.len() < ENTRIES_MAX.get() {
            self.garbage.insert(gfid);
        } else {
            self.has_dropped_garbage = true;
        }
    }

    /// Takes up to `max` such files.
    pub fn take_garbage(&mut self, max: usize) -> Vec<Gfid> {
        std::iter::from_fn(|| self.garbage.pop_first()).take(max).collect()
    }

    /// Notes that there may be garbage later which cannot be collected now.
    pub fn expect_garbage(&mut self) {
        self.expects_garbage = true;
    }

    /// Whether that has been noted since the last call.
    pub fn take_expected_garbage(&mut self) -> bool {
        std::mem::take(&mut self.expects_garbage)
    }

    /// Whether segments, and whether files with garbage, have been dropped since the last call.
    pub fn take_overflows(&mut self) -> (bool, bool) {
        (std::mem::take(&mut self.has_dropped_segments), std::mem::take(&mut self.has_dropped_garbage))
    }

    /// Notes whether the coder has ended its walk and its sweep, and is between steps.
    pub fn set_resting(&mut self, is_resting: bool) {
        self.is_resting = is_resting;
    }

    /// Whether the coder has nothing to do until something changes.
    pub fn is_idle(&self) -> bool {
        let has_work = self.has_dropped_segments || self.has_dropped_garbage || !self.changed.is_empty();
        self.is_resting && !has_work && self.garbage.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(60);
    const SEGMENT: SegmentRef = (Gfid([1; 16]), 0);

    #[test]
    fn a_segment_is_due_once_it_has_been_idle_and_stays_if_it_changes_while_it_is_coded() {
        let (mut agenda, start) = (Agenda::default(), Instant::now());
        agenda.note_change(SEGMENT, start);
        agenda.note_change(SEGMENT, start + IDLE / 2);
        assert_eq!(agenda.take_idle(start + IDLE, IDLE), None);
        assert_eq!(agenda.take_idle(start + 2 * IDLE, IDLE), Some((SEGMENT, start + IDLE / 2)));
        agenda.note_change(SEGMENT, start + 2 * IDLE);
        agenda.finish(SEGMENT, start + IDLE / 2);
        assert_eq!(agenda.take_idle(start + 3 * IDLE, IDLE), Some((SEGMENT, start + 2 * IDLE)));
        agenda.finish(SEGMENT, start + 2 * IDLE);
        assert_eq!(agenda.take_idle(start + 9 * IDLE, IDLE), None);
    }

    #[test]
    fn what_does_not_fit_is_reported_once() {
        let mut agenda = Agenda::default();
        (0..=ENTRIES_MAX.get() as u32).for_each(|number| agenda.note_change((SEGMENT.0, number), Instant::now()));
        assert_eq!([agenda.take_overflows(), agenda.take_overflows()], [(true, false), (false, false)]);
    }
}
