//! Orders requests against a loss of locks.
//!
//! A request is checked under the state's lock, but reaches the backend later. The client fails only the requests that it
//! has when the mount has been told of the loss. So each request must either arrive before that, or be checked again.

use std::cell::Cell;
use std::sync::{PoisonError, RwLock};

thread_local! {
    /// A request that fails at once can release the next one. A second read lock could deadlock with a waiting `raise`.
    static IS_PASSING: Cell<bool> = const { Cell::new(false) };
}

/// Holds whether the mount has ever lost locks. This lock comes before the state's.
#[derive(Default)]
pub(crate) struct LockFence(RwLock<bool>);

impl LockFence {
    /// Runs `submit`, and tells it whether it has to check its descriptor again.
    pub(crate) fn pass(&self, submit: impl FnOnce(bool)) {
        if IS_PASSING.replace(true) {
            return submit(true);
        }
        let is_raised = self.0.read().unwrap_or_else(PoisonError::into_inner);
        submit(*is_raised);
        IS_PASSING.set(false);
    }

    /// Waits for the requests that are passing. Call it after failing the descriptors.
    pub(crate) fn raise(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = true;
    }
}
