//! What a set does when its disk fails (R8; PROTOCOL 23). A replica leaves the set, and clients retry on its successor. A
//! brick without a successor stays, answers reads and refuses changes. `lifecycle::failed_disks` closes and reopens them.

use super::Replica;
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use brickfs_records::effect::Note;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Failed requests cause at most one test of a single brick's disk in this time, because the test writes.
const TEST_EVERY: Duration = Duration::from_millis(500);

/// The first disk error of a read, and the time of the latest. Clones share it, because reads run without the shard's lock.
#[derive(Clone, Default)]
pub struct ReadError(Arc<Mutex<Option<(Errno, Instant)>>>);

impl ReadError {
    fn lock(&self) -> MutexGuard<'_, Option<(Errno, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The error that was kept.
    pub fn first(&self) -> Option<Errno> {
        self.lock().map(|(error, _)| error)
    }

    /// Forgets the error if no read has failed for so long.
    pub fn forget_if_older(&self, age: Duration) {
        self.lock().take_if(|(_, at)| at.elapsed() > age);
    }

    /// Keeps the error if it comes from the disk.
    pub fn note(&self, error: Errno) {
        if error.is_of_disk() && error != Errno::ENXIO {
            self.lock().get_or_insert((error, Instant::now())).1 = Instant::now();
        }
    }
}

/// What has gone wrong with a brick's disk.
#[derive(Default)]
pub(super) struct Failures {
    /// Why the brick takes no more changes.
    pub fatal: Option<String>,
    /// The disk refused the last log record. A brick without a successor keeps trying.
    pub log: Option<Errno>,
    pub read: ReadError,
    tested_at: Option<Instant>,
    /// The set holds this replica for a failure from before it was opened.
    is_returning: bool,
}

impl SetEngine {
    /// Whether the disk may have lost changes, so that the brick takes no more.
    pub fn has_failed(&self) -> bool {
        self.replication.failures.fatal.is_some()
    }

    fn is_held_as_failed(&self) -> bool {
        self.replica().is_some_and(|it| it.member.map().held.get(&it.me) == Some(&LeaveReason::Failed))
    }

    fn is_recovered(&self) -> bool {
        !self.has_failed() && self.replica().is_some_and(|it| !it.is_to_be_made_good() && !it.torn.is_torn())
    }

    /// Whether only a reopening brings the brick back. A backup may know of its failure just from the map, because the primary
    /// judges the effects that it refuses.
    pub fn needs_reopening(&self) -> bool {
        self.has_failed() || self.is_held_as_failed() && self.is_recovered() && !self.replication.failures.is_returning
    }

    /// Call it once the replica has been started.
    pub fn note_opened(&mut self) {
        self.replication.failures.is_returning = self.is_held_as_failed();
    }

    /// Asks the cluster to end the hold on a reopened replica that has recovered. Call it regularly from cluster version 9.
    pub fn ask_to_return(&mut self) {
        let is_returning = self.replication.failures.is_returning && self.is_held_as_failed();
        self.replication.failures.is_returning = is_returning;
        if let Some(replica) = self.replica().filter(|_| is_returning && self.is_recovered()) {
            replica.around.ask(replica.member.map().epoch, SetChange::Recovered { brick: replica.me });
        }
    }

    /// Fails the brick if its own test confirms a failed probe. The last replica stays in service while it `is_readable`, so
    /// that it can be copied.
    pub fn confirm_failed_probe(&mut self, is_readable: bool) {
        if !self.has_failed()
            && (!is_readable || self.has_successor())
            && let Err(error) = self.store.check_disk()
        {
            self.leave("the disk", error);
        }
    }

    /// Where reads record their errors.
    pub fn read_error(&self) -> &ReadError {
        &self.replication.failures.read
    }

    pub(crate) fn has_successor(&self) -> bool {
        self.replica().is_some_and(Replica::has_successor)
    }

    /// Refuses a change on a failed brick.
    pub(crate) fn check_writable(&self) -> Result<(), Stop> {
        match self.has_failed() {
            true if self.has_successor() => Err(Stop::UNAVAILABLE),
            true => Err(Errno::EROFS.into()),
            false => Ok(()),
        }
    }

    /// Refuses work on a failed brick: with `error` if it is the only one, and otherwise with a retry.
    pub(super) fn check_disk_or(&self, error: Errno) -> Result<(), Stop> {
        if self.has_failed() { Err(self.replica().map_or(error.into(), |_| Stop::UNAVAILABLE)) } else { Ok(()) }
    }

    /// Stops taking changes.
    pub fn fail(&mut self, what: &str, error: Errno) {
        if !self.has_failed() {
            tracing::error!(set = %self.id, "{what} failed ({error}): this brick accepts no more changes");
            let reason = format!("{what} failed ({error}): read-only; check the disk");
            self.replication.failures.fatal = Some(reason);
        }
    }

    /// Stops taking changes, and asks to be taken out of the set.
    pub(super) fn leave(&mut self, what: &str, error: Errno) {
        self.fail(what, error);
        self.replica_mut().into_iter().for_each(|replica| replica.member.fail());
    }

    fn leave_to_successor(&mut self, what: &str, error: Errno) -> Stop {
        if !self.has_successor() {
            return error.into();
        }
        self.leave(what, error);
        Stop::UNAVAILABLE
    }

    /// Handles an error of this brick's store, and returns the answer for the client.
    pub fn disk_failed(&mut self, what: &str, error: Errno) -> Stop {
        if !error.is_of_disk() {
            return error.into();
        }
        // A file system that has shut down refuses every change, so no flush would follow that could notice it.
        if self.replica().is_none()
            && !self.has_failed()
            && let Err(error) = self.store.check_disk()
        {
            self.fail("the disk", error);
        }
        self.leave_to_successor(what, error)
    }

    /// Handles the error of an operation, which may also come from one damaged object or from another set.
    pub fn judge_error(&mut self, error: Errno) -> Stop {
        let failures = &mut self.replication.failures;
        let is_suspect = match &mut self.replication.replica {
            _ if !error.is_of_disk() => false,
            Some(replica) => failures.fatal.is_some() || !replica.is_disk_good(|| self.store.check_disk().is_ok()),
            // lseek(2) gives ENXIO at the end of a file.
            None => error != Errno::ENXIO && failures.tested_at.is_none_or(|at| at.elapsed() >= TEST_EVERY),
        };
        if !is_suspect {
            return error.into();
        }
        let answer = self.disk_failed("the disk", error);
        self.replication.failures.tested_at = Some(Instant::now());
        answer
    }

    /// The last effect stays half done here, so this replica differs from the others and leaves. If it is the only one in
    /// sync, its state counts. Returns the answer for the client.
    pub(crate) fn leave_half_done(&mut self, error: Errno) -> Stop {
        self.replica_mut().into_iter().for_each(Replica::half_done);
        self.leave_to_successor("an effect", error)
    }

    /// A flush has failed. The kernel may have dropped the pages, so a replica's next start treats it as a power loss.
    pub(super) fn fail_flush(&mut self, error: Errno) {
        if let Some((flushed, time)) = self.replica().filter(|_| !self.has_failed()).map(Replica::last_barrier)
            && let Err(error) = self.note_at(time, self.position, Note::LostPower(flushed))
        {
            tracing::error!(set = %self.id, "the effect log cannot be written: {error}");
        }
        self.replica_mut().into_iter().for_each(Replica::drop_replies);
        self.leave("a flush", error);
    }

    /// Whether a failed request has caused a test of the replica's disk.
    #[cfg(any(test, feature = "simulated"))]
    pub fn was_disk_checked(&self) -> bool {
        self.replica().is_some_and(|replica| replica.disk_check != Default::default())
    }
}
