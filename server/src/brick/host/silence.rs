//! Hides that a volume is closed only to be reopened, as it is when a lone brick gets replicas.
//!
//! Operations that are under way fail when the bricks close. So the volume first stops talking to clients and to other sets.
//! To them it has crashed: they retry, and the reopened volume recovers its transactions and stored results.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether one run of a volume has stopped talking. Check it after computing a result and before sending that.
#[derive(Clone, Default)]
pub struct Silence(Arc<AtomicBool>);

impl Silence {
    /// Call this before closing the bricks.
    pub(super) fn begin(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    /// Whether nothing may be sent any more.
    pub fn has_begun(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}
