//! How far a heal has come and how long it still takes: by the steps that it consists of.

use crate::catch_up::PIECE_BYTES;
use crate::progress::Left;
use brickfs_common::ids::Gfid;

/// Before so many steps are done nothing is estimated.
const STEPS_MIN: u64 = 16;

/// What is left, with the data of files that are healed to their ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Remaining {
    /// Bytes.
    pub bytes: u64,
    /// Steps of healing: an object, a name, a piece of data.
    pub steps: u64,
}

/// `size_of` is asked about the files that `Left::tails` names. The others count as their median without the largest, because
/// a large file stays in that sample for much longer than a small one.
pub fn compute_remaining(left: &Left, size_of: impl Fn(&Gfid) -> u64) -> Remaining {
    let mut tails: Vec<u64> = left.tails.iter().map(|(gfid, start)| size_of(gfid).saturating_sub(*start)).collect();
    tails.sort_unstable();
    let typical = tails.len().checked_sub(2).map_or(0, |last| tails[last / 2]);
    let others = typical.saturating_mul(left.tails_count.saturating_sub(tails.len() as u64));
    let bytes = tails.into_iter().chain([others]).fold(left.bytes, u64::saturating_add);
    Remaining { bytes, steps: left.names + left.objects + left.ranges + bytes / PIECE_BYTES }
}

/// The share that is done in percent, and the milliseconds that are left if it goes on as until now.
pub fn estimate(steps_left: u64, steps_done: u64, for_ms: u64) -> (u8, Option<u64>) {
    if steps_left == 0 {
        return (100, Some(0));
    }
    let share = u128::from(steps_done) * 100 / u128::from(steps_done + steps_left);
    let left_ms =
        (steps_done >= STEPS_MIN).then(|| u128::from(for_ms) * u128::from(steps_left) / u128::from(steps_done));
    (share as u8, left_ms.map(|ms| u64::try_from(ms).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_unknown_length_count_as_those_that_were_looked_at() {
        let tails = vec![(Gfid([1; 16]), 0), (Gfid([2; 16]), 0)];
        let left = Left { names: 3, objects: 2, ranges: 5, bytes: PIECE_BYTES, tails, tails_count: 4 };
        let remaining = compute_remaining(&left, |_| 3 * PIECE_BYTES);
        assert_eq!(remaining, Remaining { bytes: 13 * PIECE_BYTES, steps: 3 + 2 + 5 + 13 });
        assert_eq!(compute_remaining(&Left::default(), |_| 0), Remaining::default());
    }

    #[test]
    fn an_image_among_many_small_files_counts_once() {
        for sampled in [1, 2, 8] {
            let tails = (0..sampled).map(|id| (Gfid([id; 16]), 0)).collect();
            let left = Left { tails, tails_count: 100_000, ..Left::default() };
            let remaining = compute_remaining(&left, |gfid| if gfid.0[0] == 0 { 1 << 30 } else { 4096 });
            assert_eq!(remaining.bytes >> 30, 1, "{sampled}");
        }
    }

    #[test]
    fn the_time_that_is_left_follows_from_what_is_done() {
        assert_eq!(estimate(300, 100, 1_000), (25, Some(3_000)));
        assert_eq!(estimate(100, 3, 1_000), (2, None), "too early");
        assert_eq!(estimate(0, 0, 5), (100, Some(0)));
        assert_eq!(estimate(u64::MAX / 2, 16, u64::MAX).1, Some(u64::MAX));
    }
}
