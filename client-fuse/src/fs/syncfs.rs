//! syncfs(2) and sync(2): waits for the queued writes, then flushes every set.
//!
//! sync(2) visits all mounts of a host. A mount that has changed nothing since its last flush therefore answers at once,
//! also while its servers are down.

use super::{Fs, Reply, lock};
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::Range;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// What the next syncfs has to flush and to report.
#[derive(Default)]
pub(super) struct Unflushed {
    /// The changes that were sent, that were answered, and that a flush has covered.
    sent: u64,
    answered: u64,
    flushed: u64,
    /// `Backend::losses_count` before the oldest change that no flush has covered.
    losses_count: u64,
    /// The latest failure, the number of all, and the number that a syncfs has reported.
    error: Option<Errno>,
    failures: u64,
    reported: u64,
}

impl Unflushed {
    /// A change is about to be sent.
    pub fn begin_change(&mut self, losses_count: u64) {
        if self.sent == self.flushed {
            self.losses_count = losses_count;
        }
        self.sent += 1;
    }

    /// A change was answered.
    pub fn end_change(&mut self) {
        self.answered += 1;
    }

    /// A write has failed after its program was told that it succeeded.
    pub fn fail(&mut self, errno: Errno) {
        (self.error, self.failures) = (Some(errno), self.failures + 1);
    }

    /// All sets have flushed the first `covered` answered changes. A failure goes to every call that began before it
    /// was reported.
    fn end_flush(&mut self, covered: u64, reported_before: u64, losses_count: u64) -> Result<(), Errno> {
        if covered > self.flushed {
            self.flushed = covered;
            if std::mem::replace(&mut self.losses_count, losses_count) != losses_count {
                self.fail(Errno::EIO);
            }
        }
        self.reported = self.failures;
        self.error.filter(|_| self.failures > reported_before).map_or(Ok(()), Err)
    }
}

/// Makes everything durable that was changed through this mount.
pub fn sync_all(fs: &Arc<Fs>, caller: Caller, done: Reply<()>) {
    let reported = lock(&fs.unflushed).reported;
    let theirs = fs.clone();
    let report = move |covered| lock(&theirs.unflushed).end_flush(covered, reported, theirs.backend.losses_count());
    flush_all(fs, caller, Box::new(move |flushed| done(flushed.and_then(report))));
}

/// Serves [`brickfs_client::FLUSH_IOCTL`]. It leaves errors to be reported by syncfs, so that neither hides one from the other.
pub fn flush_and_count_losses(fs: &Arc<Fs>, caller: Caller, done: Reply<u64>) {
    let theirs = fs.clone();
    flush_all(fs, caller, Box::new(move |flushed| done(flushed.map(|_| theirs.backend.losses_count()))));
}

/// Answers how many changes the flush has covered.
fn flush_all(fs: &Arc<Fs>, caller: Caller, done: Reply<u64>) {
    let busy: Vec<u64> = lock(&fs.writes).busy().collect();
    let theirs = fs.clone();
    let flush = move |written: Result<(), Errno>| match written {
        Ok(()) => flush_sets(&theirs, caller, done),
        Err(errno) => done(Err(errno)),
    };
    let all = Join::new(Box::new(flush));
    for ino in busy {
        let all = all.clone();
        fs.after_writes(ino, Range::ALL, caller.pid, move |_, written| all.end(written));
    }
    all.end(Ok(()));
}

fn flush_sets(fs: &Arc<Fs>, caller: Caller, done: Reply<u64>) {
    let Unflushed { answered, flushed, .. } = *lock(&fs.unflushed);
    let all = Join::new(Box::new(move |result| done(result.map(|()| answered))));
    for set in fs.backend.sets_in_use().into_iter().filter(|_| answered > flushed) {
        let all = all.clone();
        fs.submit_at(Some(set), caller, Fop::SyncFs, move |_, reply, _| all.end(reply.result.map(drop)));
    }
    all.end(Ok(()));
}

/// Answers with the first error when every reference to it has ended.
struct Join {
    error: OnceLock<Errno>,
    done: Mutex<Reply<()>>,
}

impl Join {
    fn new(done: Reply<()>) -> Arc<Join> {
        Arc::new(Join { error: OnceLock::new(), done: Mutex::new(done) })
    }

    fn end(self: Arc<Self>, result: Result<(), Errno>) {
        if let Err(errno) = result {
            self.error.get_or_init(|| errno);
        }
        if let Some(Join { error, done }) = Arc::into_inner(self) {
            done.into_inner().unwrap_or_else(PoisonError::into_inner)(error.into_inner().map_or(Ok(()), Err));
        }
    }
}
