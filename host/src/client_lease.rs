//! The length of a client's lease: how long a silent mount keeps its locks and open files.
//!
//! Tests can shorten it through the environment. It is not a setting for operators, because fencing is safe only if all
//! servers and container hosts use the same value. Mounts learn it in the session handshake.

use std::sync::LazyLock;
use std::time::Duration;

const VARIABLE: &str = "BRICKFS_TEST_CLIENT_LEASE";
const DEFAULT_S: u64 = 15;
/// Servers check leases once a second. With a shorter lease, they would take that interval for a stall.
const SHORTEST_S: u64 = 6;

/// The lease. An invalid variable counts as unset; `brickd` refuses to start with one.
pub fn client_lease() -> Duration {
    static LEASE: LazyLock<Duration> = LazyLock::new(|| from_environment().unwrap_or(Duration::from_secs(DEFAULT_S)));
    *LEASE
}

/// Reads and checks the variable.
pub fn from_environment() -> Result<Duration, String> {
    #[allow(clippy::disallowed_methods, reason = "a documented setting for tests")]
    let Some(text) = std::env::var_os(VARIABLE) else { return Ok(Duration::from_secs(DEFAULT_S)) };
    match text.to_str().and_then(|text| text.parse().ok()) {
        Some(seconds @ SHORTEST_S..=DEFAULT_S) => Ok(Duration::from_secs(seconds)),
        _ => Err(format!("{VARIABLE} must be from {SHORTEST_S} to {DEFAULT_S} seconds, not {text:?}")),
    }
}
