//! The disk's volatile write cache: all changes since the last flush. They can be applied any number of times, holes
//! first, and the writes do not overlap, so they can be sent in parallel.

use crate::kernel::loop_device::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::ops::Range;

const BLOCK: usize = BLOCK_BYTES as usize;
const BLOCKS_MAX: usize = (16 << 20) / BLOCK;
const HOLES_MAX: usize = 256;
/// Eight times the largest journal.
const UNFLUSHED_ENTRIES_MAX: usize = (512 << 20) / BLOCK;
/// The largest write that a mount sends as one request.
const RUN_BLOCKS_MAX: usize = (512 << 10) / BLOCK;

/// All offsets and lengths are multiples of the block size.
#[derive(Default)]
pub struct Cache {
    /// By offset. A block is newer than any hole that covers it.
    blocks: BTreeMap<u64, Box<[u8]>>,
    holes: Vec<Range<u64>>,
}

impl Cache {
    /// Whether there is nothing to flush.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.holes.is_empty()
    }

    /// Whether it must be flushed before it takes more.
    pub fn is_full(&self) -> bool {
        self.blocks.len() >= BLOCKS_MAX || self.holes.len() >= HOLES_MAX
    }

    /// Whether a cache that can never be flushed is within its limit.
    pub fn fits_in_memory(&self) -> bool {
        self.blocks.len() + self.holes.len() <= UNFLUSHED_ENTRIES_MAX
    }

    /// Records a write.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        self.blocks.extend((offset..).step_by(BLOCK).zip(data.chunks(BLOCK).map(Box::from)));
    }

    /// Records that a range reads as zeros.
    pub fn punch(&mut self, range: Range<u64>) {
        while let Some((&offset, _)) = self.blocks.range(range.clone()).next() {
            self.blocks.remove(&offset);
        }
        match self.holes.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.holes.push(range),
        }
    }

    /// Whether `patch` replaces the block at `offset`.
    pub fn covers(&self, offset: u64) -> bool {
        self.blocks.contains_key(&offset) || self.holes.iter().any(|hole| hole.contains(&offset))
    }

    /// Applies the changes to data that was read from the file.
    pub fn patch(&self, offset: u64, data: &mut [u8]) {
        for (offset, block) in (offset..).step_by(BLOCK).zip(data.chunks_mut(BLOCK)) {
            if let Some(newer) = self.blocks.get(&offset) {
                block.copy_from_slice(newer);
            } else if self.holes.iter().any(|hole| hole.contains(&offset)) {
                block.fill(0);
            }
        }
    }

    /// The ranges to deallocate.
    pub fn holes(&self) -> &[Range<u64>] {
        &self.holes
    }

    /// The writes, as offsets with consecutive blocks.
    pub fn runs(&self) -> Vec<(u64, Vec<&[u8]>)> {
        let mut runs: Vec<(u64, Vec<&[u8]>)> = Vec::new();
        for (&offset, block) in &self.blocks {
            match runs.last_mut() {
                Some((start, run)) if run.len() < RUN_BLOCKS_MAX && *start + (run.len() * BLOCK) as u64 == offset => {
                    run.push(block);
                }
                _ => runs.push((offset, vec![block])),
            }
        }
        runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt as _, SeedableRng as _};

    #[test]
    fn reads_and_flushes_match_a_plain_disk() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let (mut cache, mut file, mut expected) = (Cache::default(), vec![9; 32 * BLOCK], vec![9; 32 * BLOCK]);
        for step in 1..=250 {
            let start = random.random_range(0..24) * BLOCK;
            let range = start..start + random.random_range(1..8) * BLOCK;
            if random.random() {
                expected[range.clone()].fill(step);
                cache.write(start as u64, &expected[range]);
            } else {
                cache.punch(start as u64..range.end as u64);
                expected[range].fill(0);
            }
            let mut read = file[BLOCK..].to_vec();
            cache.patch(BLOCK as u64, &mut read);
            assert!(read == expected[BLOCK..], "read in step {step}");
            if step % 10 == 0 {
                cache.holes().iter().for_each(|hole| file[hole.start as usize..hole.end as usize].fill(0));
                for (offset, run) in cache.runs() {
                    file[offset as usize..][..run.len() * BLOCK].copy_from_slice(&run.concat());
                }
                assert!(file == expected, "flush in step {step}");
                cache = Cache::default();
            }
        }
    }
}
