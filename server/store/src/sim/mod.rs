//! The parts of the simulator (`sim/`) that the brick's code calls. The unit tests use the disk too.

#![allow(missing_docs, clippy::should_implement_trait, clippy::unwrap_used, reason = "this is test code")]

pub mod disk;
pub mod mistakes;
pub mod rng;
pub mod switch;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Everything runs on one thread. The locks exist because the server's tasks must be `Send`, and none is held while
/// another part of the simulator or the server runs.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
