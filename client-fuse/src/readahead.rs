//! Chooses the size of the kernel's read-ahead for a mount.
//!
//! The kernel keeps between one and two times this size in flight for a sequential reader, and replies to small requests
//! wait behind that data. It copies the size into each file at `open`, so the size cannot follow a running transfer.

use brickfs_common::stripes::Stripes;
use std::time::Duration;

/// The size on a short path.
const KIB_MIN: u64 = 1 << 10;
/// The size grows by this much for each millisecond of round trip, which sustains about 400 MB/s.
const KIB_PER_MS: u64 = 400;
/// The most for a long path. Twice this size fills a session's HTTP/2 window.
const DISTANT_KIB_MAX: u64 = 4 << 10;
/// In a striped volume the size covers one block of each set, up to this, so that one reader keeps all sets busy.
const STRIPED_KIB_MAX: u64 = 16 << 10;

/// The size in KiB. `round_trip` is `None` for a mount on a server's own host.
pub fn size_kib(stripes: Option<Stripes>, round_trip: Option<Duration>) -> u64 {
    let striped = stripes.map_or(0, |stripes| (u64::from(stripes.count) * stripes.block_bytes) >> 10);
    let distant = round_trip.map_or(0, |time| (time.as_millis() as u64).saturating_mul(KIB_PER_MS));
    // Whole MiB, so that the kernel's requests keep their full size.
    let distant = distant.min(DISTANT_KIB_MAX).next_multiple_of(KIB_MIN);
    striped.min(STRIPED_KIB_MAX).max(distant).max(KIB_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_grows_with_the_round_trip_up_to_a_limit() {
        let size = |us| size_kib(None, Some(Duration::from_micros(us)));
        assert_eq!([100, 2_900, 5_000, 10_000, 900_000].map(size), [1024, 1024, 2048, 4096, 4096]);
        assert_eq!(size_kib(None, None), 1024);
    }
}
