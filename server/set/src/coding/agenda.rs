//! The work that waits for a set's coder: segments that have changed, and files that may have left fragments behind. No I/O.

use brickfs_common::ids::Gfid;
use brickfs_store::limit::Limit;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Most segments, and most files. What does not fit is found by a walk or a sweep.
const ENTRIES_MAX: Limit<usize> = Limit { real: 65_536, small: 16 };

/// Less data than this stays replicated, because each fragment costs an inode and a header.
pub const CODED_BYTES_MIN: Limit<u64> = Limit { real: 1 << 20, small: 1 };
/// Even under pressure, a segment has to be idle for this long. Its writer would otherwise undo each attempt.
const QUIET: Duration = Duration::from_millis(100);
/// Writers wait for a coder that keeps failing for no longer than this.
const STALL_MAX: Duration = Duration::from_secs(10);
/// A new coder gets this long to find the plain data that its predecessor has left.
const FIRST_WALK_MAX: Duration = Duration::from_secs(2);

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

/// A segment that waits.
struct Entry {
    changed: Instant,
    /// Its place in `Agenda::order`.
    since: Instant,
    /// An estimate of its plain data.
    bytes: u64,
}

/// See the module.
#[derive(Default)]
pub struct Agenda {
    changed: BTreeMap<SegmentRef, Entry>,
    /// The segments, each by the time from which its idle time counts. A further change does not move it, so that a write
    /// costs one lookup. The segment that the coder has taken is not in here.
    order: BTreeSet<(Instant, SegmentRef)>,
    /// The segments whose coding is expected to free space, and the last of them that was taken early.
    large: BTreeSet<SegmentRef>,
    last_urgent: Option<SegmentRef>,
    /// Since when all attempts have failed.
    stalled_since: Option<Instant>,
    /// When the coder's first walk began, until its end.
    first_walk: Option<Instant>,
    garbage: BTreeSet<Gfid>,
    has_dropped_segments: bool,
    has_dropped_garbage: bool,
    expects_garbage: bool,
    is_resting: bool,
}

impl Agenda {
    /// Notes a change of data, with the bytes that it has written and the size of a segment.
    pub fn note_change(&mut self, segment: SegmentRef, (written, limit): (u64, u64), now: Instant) {
        let is_full = self.changed.len() >= ENTRIES_MAX.get();
        match self.changed.get_mut(&segment) {
            Some(entry) => {
                (entry.changed, entry.bytes) = (now, limit.min(entry.bytes + written));
                self.large.extend((written > 0 && entry.bytes >= CODED_BYTES_MIN.get()).then_some(segment));
            }
            None if is_full => self.has_dropped_segments = true,
            None => self.add(segment, written, now),
        }
    }

    /// Whether a walk may add the segments of further files.
    pub fn has_room(&self) -> bool {
        self.changed.len() < ENTRIES_MAX.get() / 2
    }

    /// Adds a segment with so much plain data, unless it waits already. Its last change is not known.
    pub fn add(&mut self, segment: SegmentRef, bytes: u64, now: Instant) {
        if let btree_map::Entry::Vacant(vacant) = self.changed.entry(segment) {
            vacant.insert(Entry { changed: now, since: now, bytes });
            self.order.insert((now, segment));
            self.large.extend((bytes >= CODED_BYTES_MIN.get()).then_some(segment));
        }
    }

    /// Takes a segment that has been idle for so long, with the time of its last change. `finish` or `postpone` must follow.
    pub fn take_idle(&mut self, now: Instant, idle: Duration) -> Option<(SegmentRef, Instant)> {
        while let Some(&(since, segment)) = self.order.first().filter(|(since, _)| *since + idle <= now) {
            self.order.pop_first();
            match self.changed.get(&segment).map(|entry| entry.changed) {
                Some(changed) if changed > since => self.postpone(segment, changed),
                Some(changed) => return Some((segment, changed)),
                None => {}
            }
        }
        None
    }

    /// The same without the idle time, for a segment that frees space. They take turns, so that a failing one blocks no other.
    pub fn take_urgent(&mut self, now: Instant) -> Option<(SegmentRef, Instant)> {
        let later = self.last_urgent.iter().flat_map(|last| self.large.range(last..).skip_while(move |it| *it == last));
        let mut entries = later.chain(&self.large).filter_map(|segment| Some((*segment, self.changed.get(segment)?)));
        let (segment, entry) = entries.find(|(_, entry)| entry.changed + QUIET <= now)?;
        let taken = (segment, entry.changed);
        self.order.remove(&(entry.since, segment));
        self.last_urgent = Some(segment);
        Some(taken)
    }

    /// Forgets a segment that was taken, unless it has changed again.
    pub fn finish(&mut self, segment: SegmentRef, changed: Instant) {
        self.large.remove(&segment);
        match self.changed.get_mut(&segment).filter(|entry| entry.changed > changed) {
            Some(entry) => {
                (entry.bytes, entry.since) = (0, entry.changed);
                self.order.insert((entry.since, segment));
            }
            None => _ = self.changed.remove(&segment),
        }
    }

    /// Puts a segment back, to be taken one idle time after `from`.
    pub fn postpone(&mut self, segment: SegmentRef, from: Instant) {
        if let Some(entry) = self.changed.get_mut(&segment) {
            entry.since = from;
            self.order.insert((from, segment));
        }
    }

    /// Notes that writers must not wait for a segment, because it cannot be coded now.
    pub fn give_up_hurry(&mut self, segment: SegmentRef) {
        self.large.remove(&segment);
    }

    /// Notes whether an attempt under pressure has failed.
    pub fn note_stall(&mut self, is_stalled: bool, now: Instant) {
        self.stalled_since = self.stalled_since.or(Some(now)).filter(|_| is_stalled);
    }

    /// Whether the coder works, and has at least so much plain data to hurry with.
    pub fn can_free(&self, bytes: u64, now: Instant) -> bool {
        let sizes = self.large.iter().filter_map(|segment| Some(self.changed.get(segment)?.bytes));
        let mut sums = sizes.scan(0, |sum, size| Some(*sum + size).inspect(|next| *sum = *next));
        self.stalled_since.is_none_or(|since| now < since + STALL_MAX) && sums.any(|sum| sum >= bytes)
    }

    /// Notes the start of the coder's first walk, or with `None` its end.
    pub fn note_first_walk(&mut self, began: Option<Instant>) {
        self.first_walk = began;
    }

    /// Whether the coder has only just started, and may not know all the data that it can free.
    pub fn is_young(&self, now: Instant) -> bool {
        self.first_walk.is_some_and(|began| now < began + FIRST_WALK_MAX)
    }

    /// Whether any segment waits.
    pub fn has_segments(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The plain data that is going to be coded.
    pub fn waiting_bytes(&self) -> u64 {
        self.changed.values().map(|entry| entry.bytes).filter(|bytes| *bytes >= CODED_BYTES_MIN.get()).sum()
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
    const WRITE: (u64, u64) = (1 << 20, 64 << 20);

    #[test]
    fn writers_wait_only_for_written_segments_and_not_for_a_coder_that_keeps_failing() {
        let (mut agenda, start) = (Agenda::default(), Instant::now());
        agenda.note_change(SEGMENT, (0, WRITE.1), start);
        assert!(!agenda.can_free(0, start));
        agenda.note_change(SEGMENT, WRITE, start);
        assert!(agenda.can_free(WRITE.0, start) && !agenda.can_free(WRITE.0 + 1, start));
        assert_eq!([agenda.take_urgent(start), agenda.take_urgent(start + QUIET)], [None, Some((SEGMENT, start))]);
        agenda.postpone(SEGMENT, start);
        agenda.note_stall(true, start);
        agenda.note_stall(true, start + STALL_MAX / 2);
        assert!(agenda.can_free(0, start + STALL_MAX / 2) && !agenda.can_free(0, start + STALL_MAX));
        agenda.take_urgent(start + QUIET).unwrap();
        agenda.finish(SEGMENT, start);
        assert_eq!((agenda.take_idle(start + IDLE, IDLE), agenda.waiting_bytes()), (None, 0));
    }

    #[test]
    fn a_segment_is_due_once_it_has_been_idle_and_stays_if_it_changes_while_it_is_coded() {
        let (mut agenda, start) = (Agenda::default(), Instant::now());
        agenda.note_change(SEGMENT, WRITE, start);
        agenda.note_change(SEGMENT, WRITE, start + IDLE / 2);
        assert_eq!(agenda.take_idle(start + IDLE, IDLE), None);
        assert_eq!(agenda.take_idle(start + 2 * IDLE, IDLE), Some((SEGMENT, start + IDLE / 2)));
        agenda.note_change(SEGMENT, WRITE, start + 2 * IDLE);
        agenda.finish(SEGMENT, start + IDLE / 2);
        assert_eq!(agenda.take_idle(start + 3 * IDLE, IDLE), Some((SEGMENT, start + 2 * IDLE)));
        agenda.finish(SEGMENT, start + 2 * IDLE);
        assert_eq!(agenda.take_idle(start + 9 * IDLE, IDLE), None);
    }

    #[test]
    fn what_does_not_fit_is_reported_once() {
        let mut agenda = Agenda::default();
        (0..=ENTRIES_MAX.get() as u32)
            .for_each(|number| agenda.note_change((SEGMENT.0, number), WRITE, Instant::now()));
        assert_eq!([agenda.take_overflows(), agenda.take_overflows()], [(true, false), (false, false)]);
    }
}
