//! Tracks the writes that extend a file. They run in parallel on several sets, so one can fail while a later one succeeds,
//! and the size would then cover data that was never stored. A write is therefore answered only when all writes below it
//! have succeeded. After a failure, `rollback` removes the unanswered ones. No I/O.
//!
//! ```text
//!            a write fails             all have ended                  rollback ends
//!   growing ──────────────▶ draining ─────────────────▶ rolling back ────────────────▶ refusing ─▶ growing
//! ```

use crate::clock;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use futures::channel::oneshot;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// With this many files, the idle ones are forgotten.
const FILES_MAX: usize = 1 << 16;
/// Write-behind may still hold writes that the program issued before it heard of the error. They are refused until the
/// program syncs, truncates, closes or writes at the gap again, and for this long if it does none of that.
const REFUSE_FOR: Duration = Duration::from_secs(2);

/// The offset of a tracked write, and a number that tells writes at the same offset apart.
pub type Ticket = (u64, u64);

/// A write beyond the known end of its file.
pub struct Write {
    pub offset: u64,
    pub data: Bytes,
    /// `None` while it is in flight.
    pub result: Option<Result<(), Errno>>,
    /// Its caller waits for this. An error replaces its own result, and dropping the sender confirms that.
    pub verdict: Option<oneshot::Sender<Errno>>,
}

impl Write {
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.data.len() as u64)
    }

    pub fn error(&self) -> Option<Errno> {
        self.result?.err()
    }
}

/// A failed write, and all that were in flight beyond it.
pub struct Failure {
    pub errno: Errno,
    /// The size that the file had without them, as far as this client knows.
    pub size: u64,
    /// In ascending order. The first one has failed.
    pub writes: Vec<Write>,
}

#[derive(Default)]
struct Tail {
    size: u64,
    writes: BTreeMap<Ticket, Write>,
    next_number: u64,
    phase: Phase,
}

#[derive(Default)]
enum Phase {
    #[default]
    Growing,
    Draining {
        errno: Errno,
        from: u64,
    },
    RollingBack {
        errno: Errno,
        waiters: Vec<oneshot::Sender<()>>,
    },
    Refusing {
        errno: Errno,
        from: u64,
        until: Instant,
    },
}

impl Tail {
    fn is_idle(&self) -> bool {
        self.writes.is_empty() && !matches!(self.phase, Phase::RollingBack { .. })
    }
}

/// The ends of the files in use. Dropping a sender runs its waiter on the same thread, so that never happens under the lock.
#[derive(Default)]
pub struct Growth(Mutex<HashMap<Gfid, Tail>>);

impl Growth {
    fn lock(&self) -> MutexGuard<'_, HashMap<Gfid, Tail>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, gfid: Gfid, work: impl FnOnce(&mut Tail) -> T) -> T {
        let mut files = self.lock();
        if files.len() >= FILES_MAX {
            files.retain(|_, tail| !tail.is_idle());
        }
        work(files.entry(gfid).or_default())
    }

    /// Notes a size that the servers have reported, unless it may include unanswered writes.
    pub fn note_size(&self, gfid: Gfid, size: u64) {
        self.with(gfid, |tail| tail.size = if tail.is_idle() { size } else { tail.size });
    }

    /// The known sizes. `None` while a write or a rollback is under way.
    pub fn sizes(&self) -> Option<Vec<(Gfid, u64)>> {
        self.lock().iter().map(|(gfid, tail)| tail.is_idle().then_some((*gfid, tail.size))).collect()
    }

    /// All writes that were queued before a failure have been submitted by now.
    pub fn stop_refusing(&self, gfid: &Gfid) {
        if let Some(tail) = self.lock().get_mut(gfid).filter(|tail| tail.is_idle()) {
            tail.phase = Phase::Growing;
        }
    }

    /// Admits a write. `None` if it does not extend the file. `was_queued` if its program has been answered already.
    pub fn begin(&self, gfid: Gfid, offset: u64, data: &Bytes, was_queued: bool) -> Result<Option<Ticket>, Errno> {
        let write = Write { offset, data: data.clone(), result: None, verdict: None };
        self.with(gfid, |tail| {
            match tail.phase {
                _ if data.is_empty() || write.end() <= tail.size => return Ok(None),
                Phase::Draining { errno, from } if offset >= from => return Err(errno),
                Phase::RollingBack { errno, .. } => return Err(errno),
                Phase::Refusing { errno, from, until } if was_queued && offset >= from && clock::now() < until => {
                    return Err(errno);
                }
                Phase::Refusing { .. } => tail.phase = Phase::Growing,
                Phase::Growing | Phase::Draining { .. } => {}
            }
            tail.next_number += 1;
            tail.writes.insert((offset, tail.next_number), write);
            Ok(Some((offset, tail.next_number)))
        })
    }

    /// Takes the result of a write. Returns its verdict, and a failure if the caller has to roll it back now.
    pub fn end(
        &self,
        gfid: Gfid,
        ticket: Ticket,
        result: Result<(), Errno>,
    ) -> (oneshot::Receiver<Errno>, Option<Failure>) {
        let ((sender, verdict), mut confirmed) = (oneshot::channel(), Vec::new());
        let failure = self.with(gfid, |tail| {
            let write = tail.writes.get_mut(&ticket)?;
            (write.result, write.verdict) = (Some(result), Some(sender));
            if let Err(errno) = result
                && !matches!(tail.phase, Phase::Draining { from, .. } if from <= ticket.0)
            {
                tail.phase = Phase::Draining { errno, from: ticket.0 };
            }
            while let Some(first) = tail.writes.first_entry().filter(|first| first.get().result == Some(Ok(()))) {
                tail.size = tail.size.max(first.get().end());
                confirmed.push(first.remove());
            }
            let errno = tail.writes.values().next()?.error()?;
            tail.writes.values().all(|write| write.result.is_some()).then(|| {
                tail.phase = Phase::RollingBack { errno, waiters: Vec::new() };
                Failure { errno, size: tail.size, writes: std::mem::take(&mut tail.writes).into_values().collect() }
            })
        });
        drop(confirmed);
        (verdict, failure)
    }

    /// While the file is being rolled back: a receiver that ends with the current attempt.
    pub fn rollback_attempt(&self, gfid: &Gfid) -> Option<oneshot::Receiver<()>> {
        let mut files = self.lock();
        let Phase::RollingBack { waiters, .. } = &mut files.get_mut(gfid)?.phase else { return None };
        let (sender, receiver) = oneshot::channel();
        waiters.push(sender);
        Some(receiver)
    }

    /// An attempt has timed out, and another one follows.
    pub fn retry_rollback(&self, gfid: Gfid, errno: Errno) {
        self.enter(gfid, Phase::RollingBack { errno, waiters: Vec::new() });
    }

    /// The rollback is over. Queued writes from `refuse_from` on would leave a gap.
    pub fn end_rollback(&self, gfid: Gfid, errno: Errno, refuse_from: Option<u64>) {
        let until = clock::now() + REFUSE_FOR;
        self.enter(gfid, refuse_from.map_or(Phase::Growing, |from| Phase::Refusing { errno, from, until }));
    }

    fn enter(&self, gfid: Gfid, phase: Phase) {
        drop(self.with(gfid, |tail| std::mem::replace(&mut tail.phase, phase)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid([7; 16]);

    fn begin(growth: &Growth, offset: u64) -> Result<Option<Ticket>, Errno> {
        growth.begin(FILE, offset, &Bytes::from_static(&[1; 10]), true)
    }

    #[test]
    fn only_a_write_that_extends_the_file_waits_for_those_below_it() {
        let growth = Growth::default();
        growth.note_size(FILE, 10);
        assert_eq!(begin(&growth, 0), Ok(None));
        let [first, second] = [10, 20].map(|offset| begin(&growth, offset).unwrap().unwrap());
        let (mut verdict, _) = growth.end(FILE, second, Ok(()));
        assert_eq!(verdict.try_recv(), Ok(None));
        assert!(growth.end(FILE, first, Ok(())).1.is_none() && verdict.try_recv().is_err());
        assert_eq!(begin(&growth, 20), Ok(None));
    }

    #[test]
    fn writes_beyond_a_failed_one_are_refused_until_it_is_repeated() {
        let growth = Growth::default();
        let [first, second, third] = [0, 10, 20].map(|offset| begin(&growth, offset).unwrap().unwrap());
        assert!(growth.end(FILE, second, Err(Errno::ENOSPC)).1.is_none());
        assert_eq!(begin(&growth, 30), Err(Errno::ENOSPC));
        assert!(growth.end(FILE, first, Ok(())).1.is_none());
        growth.note_size(FILE, 30);
        let failure = growth.end(FILE, third, Ok(())).1.unwrap();
        assert_eq!((failure.size, failure.writes.len()), (10, 2));
        assert_eq!(growth.sizes(), None, "a mount must not be handed over during a rollback");
        growth.end_rollback(FILE, failure.errno, Some(20));
        assert_eq!(growth.sizes(), Some(vec![(FILE, 10)]));
        assert_eq!(begin(&growth, 30), Err(Errno::ENOSPC));
        assert!(begin(&growth, 10).is_ok() && begin(&growth, 20).is_ok());
    }
}
