//! The client's clock. It is the system's, except in a paused Tokio runtime such as the simulator's.

use std::time::{Duration, Instant};

pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}
