//! Space that a layer keeps on the volume, so that its container can start and delete files when the volume is full.
//!
//! The ballast is the end of the layer's file, allocated with `fallocate`. It is thus on the layer's own bricks and in its
//! quota. ext4 may store data there as anywhere else: allocating changes no byte, and only zeros are ever deallocated.

use super::backing::{is_full, punch};
use crate::kernel::loop_device::BLOCK_BYTES;
use rustix::fs::FallocateFlags;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

/// The size of the ballast, except in very small layers.
pub const BALLAST_BYTES: u64 = 8 << 20;
const CHUNK: u64 = 512 << 10;
const ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

#[derive(PartialEq, Eq)]
enum State {
    Held,
    /// A discard has deallocated some of it.
    Incomplete,
    /// It was given up, because the run began on a full volume.
    Spent,
}

/// The ballast of one run. Errors only leave it smaller or larger than intended, so none is reported.
pub struct Ballast {
    range: Range<u64>,
    /// Just before `range`. Allocating it tests for room, because `statfs` does not show that one replica set is full.
    probe: Range<u64>,
    state: State,
}

impl Ballast {
    /// Allocates the ballast of a disk of `size` bytes, or gives it up if the volume has no room for a start.
    pub fn take_or_spend(file: &File, size: u64) -> Ballast {
        let (end, length) = (size / CHUNK * CHUNK, BALLAST_BYTES.min(size / 8 / (2 * CHUNK) * (2 * CHUNK)));
        let (range, probe) = (end - length..end, end - length - length / 2..end - length);
        let state = match allocate(file, &range).and_then(|()| allocate(file, &probe)) {
            Ok(()) => State::Held,
            Err(error) if is_full(&error) => State::Spent,
            Err(_) => State::Incomplete,
        };
        release_zeros(file, probe.start..if state == State::Spent { range.end } else { probe.end });
        Ballast { range, probe, state }
    }

    /// Whether the container lives on the ballast's space.
    pub fn is_spent(&self) -> bool {
        self.state == State::Spent
    }

    /// Cuts the ballast off holes where it already reads as zeros. Another writer could take its space before `repair`.
    pub fn spare(&self, file: &File, holes: &mut Vec<Range<u64>>) {
        for hole in holes.iter_mut().filter(|hole| !self.is_spent() && hole.end > self.range.start) {
            let start = hole.start.max(self.range.start);
            let mut data = vec![0; (hole.end - start) as usize];
            if file.read_exact_at(&mut data, start).is_ok() && data.chunks(ZEROS.len()).all(|block| block == ZEROS) {
                hole.end = start;
            }
        }
        holes.retain(|hole| !hole.is_empty());
    }

    /// Makes up for holes that have just been punched.
    pub fn repair(&mut self, file: &File, holes: &[Range<u64>]) {
        if !self.is_spent() && holes.iter().any(|hole| hole.end > self.range.start) {
            self.state = State::Incomplete;
            self.refill(file);
        }
    }

    /// Allocates what is missing, if the volume has room.
    pub fn refill(&mut self, file: &File) {
        match self.state {
            State::Incomplete if allocate(file, &self.range).is_ok() => self.state = State::Held,
            State::Held | State::Incomplete => {}
            State::Spent => {
                let blocks = || file.metadata().map(|meta| meta.blocks()).ok();
                let (both, before) = (self.probe.start..self.range.end, blocks());
                if allocate(file, &both).is_ok() {
                    self.state = State::Held;
                    release_zeros(file, self.probe.clone());
                } else if blocks() != before {
                    release_zeros(file, both); // a striped file can get a part of it
                }
            }
        }
    }
}

fn allocate(file: &File, range: &Range<u64>) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), range.start, range.end - range.start)?)
}

fn release_zeros(file: &File, range: Range<u64>) {
    let (mut data, mut holes) = (vec![0; CHUNK as usize], Vec::<Range<u64>>::new());
    for start in range.step_by(data.len()) {
        if file.read_exact_at(&mut data, start).is_err() {
            break;
        }
        let blocks = (start..).step_by(ZEROS.len()).zip(data.chunks(ZEROS.len()));
        for (offset, _) in blocks.filter(|(_, block)| *block == ZEROS) {
            let end = offset + u64::from(BLOCK_BYTES);
            match holes.last_mut() {
                Some(last) if last.end == offset => last.end = end,
                _ => holes.push(offset..end),
            }
        }
    }
    let _ = holes.iter().try_for_each(|hole| punch(file, hole));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releasing_frees_the_zeros_and_keeps_the_data_between_them() -> io::Result<()> {
        let (file, mut expected) = (tempfile::tempfile()?, vec![0; 4 * CHUNK as usize]);
        for offset in [0, 8191, CHUNK - 1, CHUNK, 4 * CHUNK - 1] {
            expected[offset as usize] = 1;
        }
        file.write_all_at(&expected, 0)?;
        release_zeros(&file, 0..4 * CHUNK);
        assert!(std::fs::read(crate::tree::path_of(&file))? == expected);
        assert!(file.metadata()?.blocks() * 512 < CHUNK);
        Ok(())
    }
}
