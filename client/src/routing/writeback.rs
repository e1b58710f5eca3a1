//! The status of a mount with `-o writeback`, which every session tells its node. Its lock is taken last.

use brickfs_common::writeback::Status;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The status and the number of its changes. Other clients have none.
#[derive(Default)]
pub(crate) struct Writeback(Mutex<(Option<Status>, u64)>);

impl Writeback {
    fn lock(&self) -> MutexGuard<'_, (Option<Status>, u64)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set(&self, status: Status) {
        let (current, version) = &mut *self.lock();
        (*current, *version) = (Some(status), *version + 1);
    }

    pub fn version(&self) -> u64 {
        self.lock().1
    }

    /// The status for a message. `told` becomes its version.
    pub fn tell(&self, told: &mut u64) -> Option<Status> {
        let (status, version) = self.lock().clone();
        *told = version;
        status
    }
}
