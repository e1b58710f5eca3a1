//! Whether this client has any locks. Every node is told, so that a new primary need not wait for a dead client that had none.
//!
//! The state changes to "has locks" before a lock request is sent, and back only after a quiet period, so a program that
//! locks all the time causes no further messages.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long after the last lock request a client without locks says so.
const QUIET: Duration = Duration::from_secs(2);

/// Shared by all sessions of a client. No other mutex is taken while this one is held.
#[derive(Default)]
pub(crate) struct LockUse {
    /// When a lock was last requested or seen to be held; `None` once that is over.
    last: Mutex<Option<Instant>>,
}

impl LockUse {
    /// Whether the client may hold a lock, or wait for one.
    pub fn has_locks(&self) -> bool {
        self.lock().is_some()
    }

    /// A lock is about to be requested. Answers whether the nodes have to be told.
    pub fn begin(&self, now: Instant) -> bool {
        self.lock().replace(now).is_none()
    }

    /// Takes the result of a look at all sessions that began at `began`.
    pub fn update(&self, has_locks: bool, began: Instant) {
        let mut last = self.lock();
        *last = match has_locks {
            true => last.max(Some(began)),
            false => last.filter(|last| began.saturating_duration_since(*last) < QUIET),
        };
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
