//! Brings a file's data on the target up to date, by writing the blocks that differ and punching the holes.

use super::files::{FileResult, Files, object_of, unless};
use super::meter::Meter;
use anyhow::Context as _;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, PIECE_BYTES, WriteFlags};
use bytes::{Bytes, BytesMut};
use rustix::fs::FallocateFlags;
use std::ops::Range;

/// The unit in which changed data travels.
const BLOCK_BYTES: u64 = 64 << 10;
/// The most data of one step.
const STEP_BYTES: u64 = 4 << 20;
const SEEK_DATA: i32 = 3;
const SEEK_HOLE: i32 = 4;

/// A file and the volume or snapshot that has it.
pub type Version<'a> = (&'a Files, &'a Attr);

/// What is to be done with a range.
pub enum Step {
    /// The base has a hole where the new file has data.
    Copy(Range<u64>),
    /// Both have data.
    Compare(Range<u64>),
    /// The base has data where the new file has a hole.
    Punch(Range<u64>),
}

impl Step {
    /// Its first byte.
    pub fn start(&self) -> u64 {
        let (Step::Copy(range) | Step::Compare(range) | Step::Punch(range)) = self;
        range.start
    }
}

/// A run of data or a hole.
#[derive(Clone, Copy, Default)]
struct Extent {
    end: u64,
    is_data: bool,
}

/// The extent that begins at an offset. A hole follows the end of the file.
fn extent_at((files, attr): Version<'_>, offset: u64) -> FileResult<Extent> {
    let seek =
        |whence| match unless(&[Errno::ENXIO], files.call(Fop::Seek { object: object_of(attr), offset, whence }))? {
            None => Ok(u64::MAX),
            Some(reply) => match reply.result {
                Ok(Answer::Offset(found)) => Ok(found),
                _ => Err(files.error(Errno::EPROTO)),
            },
        };
    if offset >= attr.size {
        return Ok(Extent { end: u64::MAX, is_data: false });
    }
    let hole = seek(SEEK_HOLE)?;
    if hole > offset {
        return Ok(Extent { end: hole.min(attr.size), is_data: true });
    }
    // The page cache of a brick can turn preallocated space into data between the two calls.
    let data = seek(SEEK_DATA)?;
    Ok(if data > offset { Extent { end: data, is_data: false } } else { Extent { end: attr.size, is_data: true } })
}

fn read((files, attr): Version<'_>, range: Range<u64>) -> FileResult<Bytes> {
    let (mut all, length) = (BytesMut::new(), (range.end - range.start) as usize);
    while all.len() < length {
        let (offset, size) = (range.start + all.len() as u64, (length - all.len()) as u32);
        match files.data(Fop::Read { object: object_of(attr), offset, size, wants_descriptor: false })? {
            data if data.len() == length => return Ok(data),
            data if data.is_empty() || data.len() > size as usize => return Err(files.error(Errno::EIO)),
            data => all.extend_from_slice(&data),
        }
    }
    Ok(all.freeze())
}

/// Splits a range at the multiples of `unit`.
fn aligned(Range { start, end }: Range<u64>, unit: u64) -> impl Iterator<Item = Range<u64>> {
    let from = move |start: u64| (start < end).then(|| start..(start - start % unit).saturating_add(unit).min(end));
    std::iter::successors(from(start), move |previous| from(previous.end))
}

/// One file.
pub struct Contents<'a> {
    /// What the copy is to have.
    pub new: Version<'a>,
    /// What the copy has, apart from blocks that are already up to date: the file in the old snapshot, or the copy itself.
    pub base: Version<'a>,
    /// The copy.
    pub target: Version<'a>,
    /// The cycle's progress.
    pub meter: &'a Meter,
}

impl Contents<'_> {
    /// Lists the steps from an offset on, in ascending order. A range that is a hole in both versions needs none.
    pub fn plan(&self, mut offset: u64, each: &mut dyn FnMut(Step) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (mut new, mut base) = (Extent::default(), Extent::default());
        while offset < self.new.1.size {
            for (extent, version) in [(&mut new, self.new), (&mut base, self.base)] {
                if extent.end <= offset {
                    *extent = extent_at(version, offset)?;
                }
            }
            let range = offset..new.end.min(base.end).min(self.new.1.size);
            offset = range.end;
            match (new.is_data, base.is_data) {
                (true, true) => aligned(range, STEP_BYTES).map(Step::Compare).try_for_each(&mut *each)?,
                (true, false) => aligned(range, STEP_BYTES).map(Step::Copy).try_for_each(&mut *each)?,
                (false, true) => each(Step::Punch(range))?,
                (false, false) => {}
            }
        }
        Ok(())
    }

    /// Carries out a step.
    pub fn apply(&self, step: Step) -> anyhow::Result<()> {
        let pieces = |range| aligned(range, PIECE_BYTES as u64);
        match step {
            Step::Copy(range) => pieces(range).try_for_each(|piece| self.write(piece.start, read(self.new, piece)?)),
            Step::Compare(range) => pieces(range).try_for_each(|piece| self.compare(piece)),
            Step::Punch(range) => self.punch(range),
        }
    }

    fn compare(&self, piece: Range<u64>) -> anyhow::Result<()> {
        let new = read(self.new, piece.clone())?;
        let travels = if std::ptr::eq(self.base.0, self.target.0) { new.len() } else { 0 };
        self.meter.admit(travels)?;
        let base = match read(self.base, piece.clone()) {
            // The copy is damaged, and writing repairs it.
            Err(error) if travels > 0 && error.errno == Errno::EIO => {
                return self.write(piece.start, new).context("its copy is damaged: delete that on the target");
            }
            base => base?,
        };
        self.meter.count(|counts| counts.received_bytes += travels as u64)?;
        let within = |block: Range<u64>| (block.start - piece.start) as usize..(block.end - piece.start) as usize;
        let mut runs: Vec<Range<usize>> = Vec::new();
        for block in aligned(piece.clone(), BLOCK_BYTES).map(within).filter(|it| new[it.clone()] != base[it.clone()]) {
            match runs.last_mut() {
                Some(run) if run.end == block.start => run.end = block.end,
                _ => runs.push(block),
            }
        }
        runs.into_iter().try_for_each(|run| self.write(piece.start + run.start as u64, new.slice(run)))
    }

    fn write(&self, mut offset: u64, mut data: Bytes) -> anyhow::Result<()> {
        let (files, copy) = self.target;
        self.meter.admit(data.len())?;
        while !data.is_empty() {
            let write =
                Fop::Write { object: object_of(copy), offset, data: data.clone(), flags: WriteFlags::default() };
            let count = match files.call(write)?.result {
                Ok(Answer::Written { count, .. }) if (1..=data.len()).contains(&(count as usize)) => count,
                _ => return Err(files.error(Errno::EIO).into()),
            };
            (offset, data) = (offset + u64::from(count), data.slice(count as usize..));
            self.meter.count(|counts| counts.sent_bytes += u64::from(count))?;
        }
        Ok(())
    }

    fn punch(&self, mut range: Range<u64>) -> anyhow::Result<()> {
        let (files, copy) = self.target;
        let mode = (FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE).bits().cast_signed();
        loop {
            let (offset, length) = (range.start, range.end - range.start);
            match files.call(Fop::Fallocate { object: object_of(copy), mode, offset, length })?.result {
                Ok(Answer::Written { count, .. }) if (1..length).contains(&count.into()) => {
                    range.start += u64::from(count)
                }
                _ => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::aligned;

    #[test]
    fn a_range_is_split_at_block_boundaries() {
        assert_eq!(aligned(5..25, 10).collect::<Vec<_>>(), [5..10, 10..20, 20..25]);
        assert_eq!(aligned(10..10, 10).count(), 0);
        assert_eq!(aligned(u64::MAX - 3..u64::MAX, 1 << 16).count(), 1);
    }
}
