//! A shorter client lease, for tests that wait until one has expired.
//!
//! It does not suit tests in which locks must survive a failover, which on a busy machine can take as long.

use std::sync::OnceLock;
use std::time::Duration;

/// A live mount renews this lease with more than 4 s to spare.
pub const SHORT: Duration = Duration::from_secs(7);

/// Each test has a process of its own.
static LEASE: OnceLock<Duration> = OnceLock::new();

/// Gives the programs of this test the `SHORT` lease. Call it before starting any.
pub fn shorten() {
    shorten_to(SHORT);
}

/// The same with another length.
pub fn shorten_to(lease: Duration) {
    assert_eq!(*LEASE.get_or_init(|| lease), lease, "all programs need the same lease");
}

/// What a program's environment needs for that.
pub fn environment() -> Option<(&'static str, String)> {
    LEASE.get().map(|lease| ("BRICKFS_TEST_CLIENT_LEASE", lease.as_secs().to_string()))
}
