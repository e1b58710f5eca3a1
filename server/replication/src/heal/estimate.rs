//! How far a heal has come and how long it still takes: by the steps that it consists of.

use crate::catch_up::PIECE_BYTES;
use crate::change_index::BLOCK_BYTES;
use crate::progress::{Left, Written};
use brickfs_common::ids::Gfid;

/// Before so many steps are done nothing is estimated.
const STEPS_MIN: u64 = 16;
/// A few files hold most data, so the median of their sizes is too low. But the mean of a smaller sample than this would jump.
const MEAN_FROM: usize = 32;

/// What is left, with the data of files that are healed to their ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Remaining {
    /// Bytes.
    pub bytes: u64,
    /// Steps of healing: an object, a name, a piece of data.
    pub steps: u64,
}

/// The length of a file, and the space that it takes. Both are 0 if there is no such file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileSize {
    /// Its length.
    pub size: u64,
    /// Its allocated bytes. A heal does not send holes.
    pub allocated: u64,
}

/// `size_of` is asked about the files that `left` names. The others are estimated from them.
pub fn compute_remaining(left: &Left, size_of: impl Fn(&Gfid) -> FileSize) -> Remaining {
    let written = left.bytes.saturating_sub(beyond_ends(left, &size_of));
    let bytes = written.saturating_add(in_tails(left, &size_of));
    Remaining { bytes, steps: left.names + left.objects + left.ranges + bytes / PIECE_BYTES }
}

/// The part of `Left::bytes` that lies beyond the ends of the files, or in holes.
fn beyond_ends(left: &Left, size_of: impl Fn(&Gfid) -> FileSize) -> u64 {
    let excess = |file: &Written| {
        let FileSize { size, allocated } = size_of(&file.gfid);
        file.end.saturating_sub(size).min(file.bytes).max(file.bytes.saturating_sub(allocated))
    };
    let sample: Vec<u64> = left.written.iter().map(excess).collect();
    // Rounding explains at most one block. A file that has shrunk by more says nothing about the others.
    let rounding = sample.iter().map(|bytes| BLOCK_BYTES.min(*bytes)).sum::<u64>() / sample.len().max(1) as u64;
    let others = rounding.saturating_mul(left.written_count.saturating_sub(sample.len() as u64));
    sample.into_iter().fold(others, u64::saturating_add)
}

/// The files outside the sample count without its largest, because a large file stays in the sample for much longer than a
/// small one.
fn in_tails(left: &Left, size_of: impl Fn(&Gfid) -> FileSize) -> u64 {
    let data_after = |file: FileSize, start: u64| file.size.saturating_sub(start).min(file.allocated);
    let mut tails: Vec<u64> = left.tails.iter().map(|(gfid, start)| data_after(size_of(gfid), *start)).collect();
    tails.sort_unstable();
    let typical = match &tails[..tails.len().saturating_sub(1)] {
        [] => 0,
        few if few.len() < MEAN_FROM => few[(few.len() - 1) / 2],
        many => many.iter().copied().fold(0, u64::saturating_add) / many.len() as u64,
    };
    let others = typical.saturating_mul(left.tails_count.saturating_sub(tails.len() as u64));
    tails.into_iter().fold(others, u64::saturating_add)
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

    fn dense(size: u64) -> FileSize {
        FileSize { size, allocated: size }
    }

    #[test]
    fn a_full_heal_counts_the_few_large_files_but_no_holes() {
        let tails = (0..200).map(|id| (Gfid([id; 16]), 0)).collect();
        let left = Left { tails, tails_count: 20_000, ..Left::default() };
        let mixed = compute_remaining(&left, |gfid| dense(if gfid.0[0] % 10 == 0 { 10 << 20 } else { 4096 }));
        assert!((18_000..=21_000).contains(&(mixed.bytes >> 20)), "{mixed:?}");
        assert_eq!(compute_remaining(&left, |_| FileSize { size: 1 << 40, allocated: 4096 }).bytes, 20_000 * 4096);
    }

    #[test]
    fn files_of_unknown_length_count_as_those_that_were_looked_at() {
        let tails = vec![(Gfid([1; 16]), 0), (Gfid([2; 16]), 0)];
        let left =
            Left { names: 3, objects: 2, ranges: 5, bytes: PIECE_BYTES, tails, tails_count: 4, ..Left::default() };
        let remaining = compute_remaining(&left, |_| dense(3 * PIECE_BYTES));
        assert_eq!(remaining, Remaining { bytes: 13 * PIECE_BYTES, steps: 3 + 2 + 5 + 13 });
        assert_eq!(compute_remaining(&Left::default(), |_| dense(0)), Remaining::default());
    }

    #[test]
    fn an_image_among_many_small_files_counts_once() {
        for sampled in [1, 2, 8] {
            let tails = (0..sampled).map(|id| (Gfid([id; 16]), 0)).collect();
            let left = Left { tails, tails_count: 100_000, ..Left::default() };
            let remaining = compute_remaining(&left, |gfid| dense(if gfid.0[0] == 0 { 1 << 30 } else { 4096 }));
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
