//! The requests that wait for a lock. They are the only ones that FUSE_INTERRUPT ends, see `brickfs_client::signals`.

use crate::fs::{Locking, Reply};
use brickfs_client::signals::InterruptedLockWait;
use fuser::{Request, RequestId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

struct Wait {
    thread: u32,
    interrupted: Option<InterruptedLockWait>,
}

/// The waits by request number. Each blocks a thread of a program, which limits their number.
#[derive(Clone, Default)]
pub struct LockWaits(Arc<Mutex<HashMap<u64, Wait>>>);

impl LockWaits {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Wait>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tracks a request until it is answered, if it may wait for a lock.
    pub fn track(&self, request: &Request, locking: &Locking, done: Reply<()>) -> Reply<()> {
        // The kernel sends 0 for every thread outside the mount's PID namespace.
        if !locking.waits || locking.kind.is_none() || request.pid() == 0 {
            return done;
        }
        let (waits, id) = (self.clone(), request.request_id().0);
        self.lock().insert(id, Wait { thread: request.pid(), interrupted: None });
        Box::new(move |result| {
            waits.lock().remove(&id);
            done(result);
        })
    }

    /// The thread of a request has received a signal. fuser reports it again if the request's handler was still running.
    pub fn interrupt(&self, id: RequestId) {
        if let Some(Wait { thread, interrupted }) = self.lock().get_mut(&id.0) {
            interrupted.get_or_insert_with(|| InterruptedLockWait::new(*thread));
        }
    }
}
