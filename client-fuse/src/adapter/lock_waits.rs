//! The requests that wait for a lock. They are the only ones that FUSE_INTERRUPT ends, see `brickfs_client::signals`.

use super::convert::caller;
use super::replies::Reply;
use brickfs_client::signals::InterruptedLockWait;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_mount::Locking;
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

    /// Tracks a request until it is answered, if it may wait for a lock. Returns the caller and the reply to run it with.
    pub fn track<R: Reply<()>>(
        &self,
        request: &Request,
        locking: Option<&Locking>,
        done: R,
    ) -> (Caller, impl Reply<()> + use<R>) {
        let (mut caller, id) = (caller(request), request.request_id().0);
        let waits = locking.is_some_and(|it| it.waits && it.kind.is_some()).then(|| self.clone());
        if let Some(waits) = &waits {
            if caller.pid == 0 {
                // The thread is outside the mount's PID namespace. It gets a number that no real one has.
                caller.pid = (1 << 31) | id as u32;
            }
            waits.lock().insert(id, Wait { thread: caller.pid, interrupted: None });
        }
        let done = move |result: Result<(), Errno>| {
            waits.iter().for_each(|waits| drop(waits.lock().remove(&id)));
            done(result);
        };
        (caller, done)
    }

    /// The thread of a request has received a signal. fuser reports it again if the request's handler was still running.
    pub fn interrupt(&self, id: RequestId) {
        if let Some(Wait { thread, interrupted }) = self.lock().get_mut(&id.0) {
            interrupted.get_or_insert_with(|| InterruptedLockWait::new(*thread));
        }
    }
}
