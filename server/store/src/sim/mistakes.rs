//! Deliberate bugs in the server's code, which tests switch on to show that the simulator finds them.

use std::cell::Cell;

/// One deliberate bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// The primary replies before the backups have the effect (R1).
    RepliesEarly,
    /// A backup does not keep the result of a request (R6).
    BackupDropsResult,
    /// A backup logs a write and drops its data.
    BackupDropsData,
    /// A new primary ignores the committed transactions that its brick has records of.
    SkipsTransactions,
    /// A replica confirms an fsync without syncing the file.
    SkipsSync,
    /// A sync relies on a commit that began before its file was written back.
    SharesEarlierCommit,
    /// The redo after a crash counts an append as done although its data is not in the file.
    RedoTrustsAppend,
    /// A write does not recall the cache leases on its file.
    WriteRecallsNothing,
    /// A participant of a transaction does not recall the cache leases on what it holds.
    PrepareRecallsNothing,
    /// Data with stored checksums is overwritten without a write intent.
    SkipsIntent,
    /// A set lets writes go on while a snapshot is cut.
    ResumesEarly,
    /// A backup serves a read from whatever version of the file it has.
    BackupServesAnyVersion,
    /// After a crash, a piece that matches none of its candidates counts as written.
    TrustsDataAfterCrash,
    /// A heal copies damaged bytes without looking at those of the receiver.
    HealOverwritesGoodCopy,
    /// A listing leaves out the names whose inodes cannot be read.
    ListingOmitsUnreadable,
    /// A brick confirms a fragment that it has not synced.
    SealsWithoutSync,
    /// Coded rows are punched before their map is durable.
    PunchesBeforeSync,
    /// A thawed row is unmapped before its data is durable.
    UnmapsBeforeSync,
    /// Fragments are deleted before the removal of their last reference is durable.
    CollectsBeforeBarrier,
    /// A read that waits for the disk does not notice that its rows are punched meanwhile.
    IgnoresOvertakingPunch,
    /// A segment is mapped although it has changed since it was read.
    MapsChangedSegment,
    /// Coding and thawing leave a file with a new modification time.
    CodingChangesTimes,
    /// Nobody looks for the fragments that a former primary has left.
    SkipsSweep,
    /// A brick ends its rebuild without making sure that the primaries know it.
    RebuildsWithoutFence,
    /// Fragments are deleted although an image refers to them.
    CollectorIgnoresImages,
}

thread_local! {
    /// A simulation runs on one thread, so other tests are not affected.
    static PLANTED: Cell<Option<Mistake>> = const { Cell::new(None) };
}

impl Mistake {
    /// Whether the server is to make this mistake.
    pub fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    /// Runs `work` with this mistake in the server.
    pub fn during<R>(self, work: impl FnOnce() -> R) -> R {
        PLANTED.set(Some(self));
        let result = work();
        PLANTED.set(None);
        result
    }
}
