//! Deliberate bugs in the client and the mount, which the simulator switches on to show that it finds them. They exist
//! only with the feature `mistakes`.

/// One deliberate bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Mistake {
    /// fsync does not wait for queued writes.
    FsyncSkipsWrites,
    /// A request that is resent after a handshake gets a new number.
    RenumbersResends,
    /// No descriptor reports that a power loss has undone its writes.
    HidesPowerLoss,
    /// A restarted mount does not reclaim its locks.
    RestartForgetsLocks,
    /// After a restart, new descriptors share their pages with earlier writers.
    RestartSharesPages,
    /// A restarted mount does not know which changes are unsynced.
    RestartForgetsUnsynced,
    /// A recall is acknowledged, and the cache keeps the entry.
    IgnoresRecalls,
    /// A recalled permit is returned before the queued changes have arrived.
    ReturnsPermitEarly,
    /// Writes are buffered although a disk or quota is nearly full.
    BuffersNearLimit,
    /// A file that has lost a buffered write may replace another one.
    ForgetsLostWrite,
    /// A queued change does not tell the servers that its program has been answered.
    ForgoesOverdraft,
    /// A removal is queued while other mounts can see its name.
    RemovesInSharedDirectory,
    /// Files can be removed after a queued copy has failed.
    RemovesAfterFailedCopy,
    /// A queued removal does not check that its file is unchanged.
    RemovesChangedFile,
    /// fsync does not wait for the backlog.
    FsyncSkipsBacklog,
    /// A recall is acknowledged before the kernel's attributes are invalidated.
    AcknowledgesBeforeInvalidating,
    /// Attributes get a timeout before the kernel has stored them.
    TrustsFirstReply,
    /// A recall is acknowledged although the invalidation has not found its inode.
    IgnoresMissedInode,
    /// Attributes are invalidated after their term has ended.
    InvalidatesAfterTerm,
}

#[cfg(feature = "mistakes")]
thread_local! {
    /// A simulation runs on one thread, so other tests are not affected.
    static PLANTED: std::cell::Cell<Option<Mistake>> = const { std::cell::Cell::new(None) };
}

impl Mistake {
    /// Whether the code is to make this mistake.
    #[inline]
    pub fn is_planted(self) -> bool {
        #[cfg(feature = "mistakes")]
        return PLANTED.get() == Some(self);
        #[cfg(not(feature = "mistakes"))]
        false
    }

    /// Runs `work` with this mistake.
    #[cfg(feature = "mistakes")]
    pub fn during<R>(self, work: impl FnOnce() -> R) -> R {
        PLANTED.set(Some(self));
        let result = work();
        PLANTED.set(None);
        result
    }
}
