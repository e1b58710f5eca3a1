//! Trace events for round trips. With the log filter `brickfs::round_trips=trace`, mounts and servers log each wait for
//! another machine, with its start and end in microseconds since 1970. Waits that do not overlap are sequential.

use std::fmt::Debug;
use std::time::{SystemTime, UNIX_EPOCH};

/// The target of the events.
pub const TARGET: &str = "brickfs::round_trips";

/// Who is waited for.
#[derive(Clone, Copy, Debug)]
pub enum Leg {
    /// A client waits for a primary.
    Primary,
    /// A primary waits for its backups.
    Backups,
    /// A primary waits for the primary of another set.
    OtherSet,
}

/// A round trip that has started.
pub struct RoundTrip {
    leg: Leg,
    start_us: u128,
}

impl RoundTrip {
    /// Starts timing a round trip, if these events are logged.
    pub fn start(leg: Leg) -> Option<RoundTrip> {
        tracing::enabled!(target: TARGET, tracing::Level::TRACE).then(|| RoundTrip { leg, start_us: now_us() })
    }

    /// Logs the round trip.
    pub fn end(self, what: &dyn Debug) {
        tracing::trace!(target: TARGET, leg = ?self.leg, start_us = self.start_us, end_us = now_us(), ?what, "round trip");
    }
}

/// Waits for `reply`, and logs that as a round trip.
pub async fn traced<T>(leg: Leg, what: &(dyn Debug + Sync), reply: impl Future<Output = T>) -> T {
    let trip = RoundTrip::start(leg);
    let reply = reply.await;
    if let Some(trip) = trip {
        trip.end(what);
    }
    reply
}

fn now_us() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()
}
