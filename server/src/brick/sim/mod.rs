//! The parts of the simulator (`sim/`) that the brick's code calls. The unit tests use the disk too.

#![cfg_attr(test, allow(dead_code, clippy::unwrap_used, reason = "this is test code, and the simulator uses the rest"))]

pub mod disk;
pub mod mistakes;
pub mod rng;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Everything runs on one thread. The locks exist because the server's tasks must be `Send`, and none is held while
/// another part of the simulator or the server runs.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
