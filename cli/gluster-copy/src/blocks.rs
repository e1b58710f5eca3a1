//! Compares a range of two open files, and writes the blocks that differ.

use crate::mounts::Pair;
use crate::node::{Fault, Node};
use crate::report::Report;
use crate::throttle::Throttle;
use rustix::fs::{self, FallocateFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// The size of a read, and of the largest write.
const CHUNK: u64 = 1 << 20;
/// The unit in which differences and holes are found. It is the block size of the bricks' file systems.
const BLOCK: usize = 4096;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// What is known about the holes in a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Holes {
    /// The whole range is a hole.
    All,
    /// `SEEK_DATA` finds them, as on BrickFS.
    Seekable,
    /// Only reading finds them. GlusterFS refuses `SEEK_DATA` with shards, and in some releases asks the wrong brick.
    Hidden,
}

/// One side of a range.
#[derive(Clone, Copy)]
pub struct Opened<'a> {
    pub node: &'a Node,
    pub file: &'a File,
    pub holes: Holes,
}

impl Opened<'_> {
    /// The first offset from `offset` on that may have data.
    fn next_data(&self, offset: u64) -> Result<u64, Fault> {
        match self.holes {
            Holes::All => Ok(u64::MAX),
            // A small file takes one read, which is no slower than asking.
            Holes::Seekable if self.node.stat().size > CHUNK => match fs::seek(self.file, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => Ok(u64::MAX),
                result => self.node.check("find the holes of", result),
            },
            _ => Ok(offset),
        }
    }
}

/// Walks over a range of two files that are at least as long as it.
pub struct Blocks<'a> {
    pub files: Pair<Opened<'a>>,
    pub throttle: &'a Throttle,
    pub report: &'a Report,
}

impl Blocks<'_> {
    pub fn are_equal(&self, range: Range<u64>) -> Result<bool, Fault> {
        let mut are_equal = true;
        self.each_chunk(range, |_, source, target| {
            are_equal = source == target;
            Ok(are_equal)
        })?;
        Ok(are_equal)
    }

    /// Makes the target equal to the source. Returns the end of the last change, if there was any.
    pub fn copy(&self, range: Range<u64>) -> Result<Option<u64>, Fault> {
        let mut end = None;
        self.each_chunk(range, |offset, source, target| {
            for (change, run) in changes(source, target) {
                self.write(change, offset + run.start as u64, &source[run.clone()])?;
                end = Some(offset + run.end as u64);
            }
            Ok(true)
        })?;
        Ok(end)
    }

    /// Calls `visit` for the chunks in which either file may have data, until it returns false.
    fn each_chunk(
        &self,
        range: Range<u64>,
        mut visit: impl FnMut(u64, &[u8], &[u8]) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        let Pair { source, target } = &self.files;
        let mut offset = range.start;
        while offset < range.end {
            let data = Pair { source: source.next_data(offset)?, target: target.next_data(offset)? };
            offset = offset.max(data.source.min(data.target) / BLOCK as u64 * BLOCK as u64);
            if offset >= range.end {
                break;
            }
            let end = range.end.min(offset + CHUNK);
            self.throttle.wait(end - offset);
            let [mut wanted, mut found] = [(); 2].map(|()| vec![0; (end - offset) as usize]);
            if data.source < end {
                match source.file.read_exact_at(&mut wanted, offset) {
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(Fault::Vanished),
                    result => source.node.check("read", result)?,
                }
                self.report.count(|counts| counts.read += end - offset);
            }
            if data.target < end {
                target.node.check("read", target.file.read_exact_at(&mut found, offset))?;
            }
            if !visit(offset, &wanted, &found)? {
                break;
            }
            offset = end;
        }
        Ok(())
    }

    fn write(&self, change: Change, offset: u64, bytes: &[u8]) -> Result<(), Fault> {
        let (Opened { node, file, .. }, length) = (self.files.target, bytes.len() as u64);
        if change == Change::Hole {
            match fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
                Err(Errno::OPNOTSUPP) => {}
                result => return node.check("punch a hole in", result),
            }
        }
        node.check("write", file.write_all_at(bytes, offset))?;
        self.report.count(|counts| counts.written += length);
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Data,
    Hole,
}

/// The runs of blocks that turn `target` into `source`.
fn changes(source: &[u8], target: &[u8]) -> Vec<(Change, Range<usize>)> {
    let mut runs: Vec<(Change, Range<usize>)> = Vec::new();
    for (index, (wanted, found)) in source.chunks(BLOCK).zip(target.chunks(BLOCK)).enumerate() {
        if wanted != found {
            let change = if wanted == &ZEROS[..wanted.len()] { Change::Hole } else { Change::Data };
            let block = index * BLOCK..index * BLOCK + wanted.len();
            match runs.last_mut() {
                Some((last, run)) if *last == change && run.end == block.start => run.end = block.end,
                _ => runs.push((change, block)),
            }
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_changes_are_one_write_and_zeros_become_holes() {
        let file = |blocks: [u8; 7]| blocks.map(|byte| [byte; BLOCK]).concat()[..6 * BLOCK + 5].to_vec();
        let runs = changes(&file([1, 2, 3, 0, 0, 4, 5]), &file([0, 9, 3, 0, 9, 4, 0]));
        let (hole, tail) = (4 * BLOCK..5 * BLOCK, 6 * BLOCK..6 * BLOCK + 5);
        assert_eq!(runs, [(Change::Data, 0..2 * BLOCK), (Change::Hole, hole), (Change::Data, tail)]);
    }
}
