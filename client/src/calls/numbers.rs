//! The request numbers of a client: one row for all its sessions, because a call that one node was asked for may have to
//! be asked for again at another one, under its number (R6; PROTOCOL 13).
//!
//! A node drops the results below the lowest number without an answer that it was told, and refuses changes below it.
//! What it is told must therefore not pass a call that it may be asked for later, whichever node that call waits for now.
//! Each session says here what its own lowest one is, and tells its node the lowest of its own and of those beside it.
//! With replicas these are all other sessions, because `replace-brick` can take a set to any node. Where sets have
//! one member no session has any beside it: what waits for one node does not keep others from dropping results.
//!
//! Whoever takes a number has said so before (`Row::next`), so that a later number is never told together with a lowest
//! one that passes an earlier. The order of `fetch_add` on the last number carries that from session to session.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Most sessions of a client: one for each node that has members of the volume's sets.
pub const LINKS_MAX: usize = 1024;
/// A session without calls that wait.
const NONE: u64 = u64::MAX;

/// See the file's head.
#[derive(Debug)]
pub struct Numbers {
    last: AtomicU64,
    /// By session: the lowest number without an answer, or less.
    lowest: Box<[AtomicU64]>,
}

impl Default for Numbers {
    fn default() -> Numbers {
        Numbers { last: AtomicU64::new(0), lowest: (0..LINKS_MAX).map(|_| AtomicU64::new(NONE)).collect() }
    }
}

impl Numbers {
    /// Numbers that continue after `last`.
    pub fn after(last: u64) -> Numbers {
        Numbers { last: AtomicU64::new(last), ..Numbers::default() }
    }

    /// The last number that was taken.
    pub fn last(&self) -> u64 {
        self.last.load(Ordering::Acquire)
    }
}

/// The part of one session.
#[derive(Default, Debug)]
pub struct Row {
    numbers: Arc<Numbers>,
    place: usize,
    beside: Vec<usize>,
}

impl Row {
    /// Of the session of that place, below `LINKS_MAX`.
    pub fn new(numbers: Arc<Numbers>, place: usize) -> Row {
        assert!(place < LINKS_MAX, "too many sessions to track request numbers");
        // A new session's thread may send its handshake before the router has called `set_beside`.
        Row { numbers, place, beside: (0..place).collect() }
    }

    /// The sessions whose calls may move to this one.
    pub fn set_beside(&mut self, beside: Vec<usize>) {
        self.beside = beside;
    }

    /// The next number, from 1, and the lowest one without an answer to be told with it. `first` is this session's own
    /// lowest one. Until `waits_for` says otherwise, the new number counts as waiting.
    pub fn next(&self, first: Option<u64>) -> (u64, u64) {
        if first.is_none() {
            // Before the number is taken: who takes a later one has to see it.
            self.own().store(self.last() + 1, Ordering::Release);
        }
        let request = self.numbers.last.fetch_add(1, Ordering::AcqRel) + 1;
        (request, self.lowest(first.unwrap_or(request)))
    }

    /// The lowest number without an answer, where `first` is this session's own lowest one.
    pub fn lowest_unanswered(&self, first: Option<u64>) -> u64 {
        // Read before the others' numbers: what is taken after it is higher.
        let next = self.numbers.last.load(Ordering::Acquire) + 1;
        self.lowest(first.unwrap_or(next))
    }

    fn lowest(&self, own: u64) -> u64 {
        let of = |place: &usize| self.numbers.lowest[*place].load(Ordering::Acquire);
        self.beside.iter().map(of).fold(own, u64::min)
    }

    /// This session's own lowest number is known, or that it has none.
    pub fn waits_for(&self, first: Option<u64>) {
        self.own().store(first.unwrap_or(NONE), Ordering::Release);
    }

    /// What `waits_for` has said last.
    pub fn told_lowest(&self) -> u64 {
        self.own().load(Ordering::Relaxed)
    }

    /// The last number that was taken.
    pub fn last(&self) -> u64 {
        self.numbers.last.load(Ordering::Acquire)
    }

    fn own(&self) -> &AtomicU64 {
        &self.numbers.lowest[self.place]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::sync::Mutex;
    use std::thread;

    #[test] // PROTOCOL 13
    fn a_node_is_told_of_what_it_may_be_asked_for_later() {
        let numbers = Arc::new(Numbers::default());
        let mut rows: Vec<Row> = (0..3).map(|place| Row::new(numbers.clone(), place)).collect();
        rows[0].set_beside(vec![1]);
        rows[1].set_beside(vec![0]);
        rows[2].set_beside(Vec::new());
        assert_eq!(rows[0].next(None), (1, 1));
        rows[0].waits_for(Some(1));
        assert_eq!(rows[1].next(None), (2, 1), "the first one may be asked for there");
        rows[1].waits_for(Some(2));
        assert_eq!(rows[2].next(None), (3, 3), "neither of them here");
        rows[2].waits_for(Some(3));
        assert_eq!(rows[0].next(Some(1)), (4, 1));
        rows[0].waits_for(Some(4));
        assert_eq!(rows[0].lowest_unanswered(Some(4)), 2);
        rows[1].waits_for(None);
        assert_eq!((rows[0].lowest_unanswered(Some(4)), rows[1].lowest_unanswered(None)), (4, 4));
        rows[0].waits_for(None);
        assert_eq!((rows[0].lowest_unanswered(None), rows[2].lowest_unanswered(Some(3))), (5, 3));
    }

    #[test] // PROTOCOL 13
    fn a_new_session_does_not_pass_a_waiting_call() {
        let numbers = Arc::new(Numbers::default());
        assert_eq!(Row::new(numbers.clone(), 0).next(None), (1, 1));
        assert_eq!(Row::new(numbers, 1).lowest_unanswered(None), 1);
    }

    #[test] // PROTOCOL 13
    fn no_session_passes_what_another_one_waits_for() {
        let numbers = Arc::new(Numbers::default());
        let waiting = Mutex::new(BTreeSet::new());
        thread::scope(|scope| {
            for place in 0..2 {
                let (numbers, waiting) = (numbers.clone(), &waiting);
                scope.spawn(move || {
                    let mut row = Row::new(numbers, place);
                    row.set_beside(vec![1 - place]);
                    for _ in 0..20_000 {
                        let (request, lowest) = row.next(None);
                        {
                            let mut waiting = waiting.lock().unwrap();
                            waiting.insert(request);
                            let first = *waiting.first().unwrap();
                            assert!(lowest <= first, "{request} is told with {lowest} while {first} waits");
                        }
                        row.waits_for(Some(request));
                        waiting.lock().unwrap().remove(&request);
                        row.waits_for(None);
                    }
                });
            }
        });
    }
}
