//! Counters and a latency histogram for one kind of file operation.

use crate::fop::{Fop, Making};
use serde::{Deserialize, Serialize};

/// Buckets of the histogram. Their bounds double from 16 µs to 34 s, and the last bucket has none.
pub const BUCKETS: usize = 23;
const FIRST_BOUND_US: u64 = 16;

/// The name under which an operation is counted. Lease renewals are not counted.
pub fn name_of(fop: &Fop) -> Option<&'static str> {
    Some(match fop {
        Fop::Lookup { .. } | Fop::LookupOpen { .. } => "lookup",
        Fop::GetAttr { .. } => "getattr",
        Fop::SetAttr { .. } => "setattr",
        Fop::ReadLink { .. } => "readlink",
        Fop::Make { making: Making::File { .. } | Making::UnnamedFile, .. } => "create",
        Fop::Make { making: Making::Directory, .. } => "mkdir",
        Fop::Make { making: Making::Symlink(_), .. } => "symlink",
        Fop::Make { making: Making::Record(..), .. } => "mknod",
        Fop::Unlink { .. } => "unlink",
        Fop::Rmdir { .. } => "rmdir",
        Fop::Rename { .. } => "rename",
        Fop::Link { .. } => "link",
        Fop::Open { .. } => "open",
        Fop::Release { .. } => "release",
        Fop::Read { .. } => "read",
        Fop::Write { .. } => "write",
        Fop::Fallocate { .. } => "fallocate",
        Fop::CopyRange { .. } => "copy_range",
        Fop::Seek { .. } => "seek",
        Fop::Fsync { .. } | Fop::SyncFs => "fsync",
        Fop::ReadDir { .. } => "readdir",
        Fop::StatFs => "statfs",
        Fop::SetXattr { .. } => "setxattr",
        Fop::GetXattr { .. } => "getxattr",
        Fop::ListXattr { .. } => "listxattr",
        Fop::RemoveXattr { .. } => "removexattr",
        Fop::Lock { .. } | Fop::TestLock { .. } | Fop::CancelLock { .. } => "lock",
        Fop::Renew => return None,
    })
}

/// The longest latency that a bucket counts, in microseconds.
pub fn bound_us(bucket: usize) -> u64 {
    FIRST_BOUND_US << bucket
}

/// What is counted of one operation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationStats {
    /// Requests that failed with EIO or ENOSPC.
    pub errors: u64,
    /// File data that was read.
    pub read_bytes: u64,
    /// File data that was written.
    pub written_bytes: u64,
    /// The sum of all latencies.
    pub total_us: u64,
    /// The requests by latency.
    pub buckets: [u64; BUCKETS],
}

impl OperationStats {
    /// Counts a request.
    pub fn record(&mut self, latency_us: u64) {
        let bucket = latency_us.div_ceil(FIRST_BOUND_US).next_power_of_two().trailing_zeros() as usize;
        self.buckets[bucket.min(BUCKETS - 1)] += 1;
        self.total_us += latency_us;
    }

    /// The number of requests.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Estimates a percentile by interpolating within its bucket, so it can be off by up to a factor of two.
    pub fn percentile_us(&self, percent: u64) -> u64 {
        let mut rank = self.count() as f64 * percent as f64 / 100.0;
        for (bucket, count) in self.buckets.iter().map(|count| *count as f64).enumerate() {
            if count > 0.0 && rank <= count {
                let low = bucket.checked_sub(1).map_or(0, bound_us);
                return low + ((bound_us(bucket) - low) as f64 * rank / count) as u64;
            }
            rank -= count;
        }
        0
    }

    /// What was counted after an earlier reading of the same counters.
    pub fn since(&self, earlier: &OperationStats) -> OperationStats {
        OperationStats {
            errors: self.errors.saturating_sub(earlier.errors),
            read_bytes: self.read_bytes.saturating_sub(earlier.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(earlier.written_bytes),
            total_us: self.total_us.saturating_sub(earlier.total_us),
            buckets: std::array::from_fn(|bucket| self.buckets[bucket].saturating_sub(earlier.buckets[bucket])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_counted_in_the_first_bucket_that_covers_it() {
        for (latency_us, bucket) in [(0, 0), (16, 0), (17, 1), (32, 1), (33, 2), (1 << 50, BUCKETS - 1)] {
            let mut stats = OperationStats::default();
            stats.record(latency_us);
            assert_eq!(stats.buckets[bucket], 1, "{latency_us}");
        }
    }

    #[test]
    fn percentiles_lie_in_the_buckets_of_the_true_values() {
        let mut stats = OperationStats::default();
        assert_eq!(stats.percentile_us(50), 0);
        (0..98).for_each(|_| stats.record(100));
        let fast = stats.clone();
        (0..2).for_each(|_| stats.record(50_000));
        assert!((64..=128).contains(&stats.percentile_us(90)));
        assert!((32_768..=65_536).contains(&stats.percentile_us(99)));
        assert_eq!((stats.since(&fast).count(), stats.since(&fast).total_us), (2, 100_000));
    }
}
