//! Brings a file's data on the target up to date, by writing the blocks that differ and punching the holes.

use super::files::{FileResult, Files, catch_damage, object_of, unless};
use super::gaps::{Aspect, Gap, Gaps};
use super::meter::Meter;
use super::sharing::{Sharing, run_at};
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, PIECE_BYTES, WriteFlags};
use brickfs_common::snapshot::queries::BLOCK_BYTES;
use bytes::{Bytes, BytesMut};
use rustix::fs::FallocateFlags;
use std::ops::Range;

/// The unit in which data is damaged.
const PAGE_BYTES: u64 = 4 << 10;
/// The most data of one step.
const STEP_BYTES: u64 = 4 << 20;
/// The `whence` of a seek for data.
pub const SEEK_DATA: i32 = 3;
const SEEK_HOLE: i32 = 4;

/// A file and the volume or snapshot that has it.
pub type Version<'a> = (&'a Files, &'a Attr);

/// What is to be done with a range.
pub enum Step {
    /// The base has a hole where the new file has data.
    Copy(Range<u64>),
    /// The same, but zeros are left out. A damaged file reports its holes as data, which could fill the target.
    CopySparse(Range<u64>),
    /// Both have data, and the base is the old snapshot.
    Compare(Range<u64>),
    /// Both have data, and the base is the copy.
    Verify(Range<u64>),
    /// The base has data where the new file has a hole.
    Punch(Range<u64>),
}

impl Step {
    /// Its first byte.
    pub fn start(&self) -> u64 {
        let (Step::Copy(range)
        | Step::CopySparse(range)
        | Step::Compare(range)
        | Step::Verify(range)
        | Step::Punch(range)) = self;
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
    /// The file in the old snapshot, which the copy equals apart from blocks that are up to date or stale. The new file is
    /// compared with this *base*, or else with the copy itself.
    pub old: Option<Version<'a>>,
    /// The ranges in which the copy is the base in any case, sorted by their starts.
    pub stale: Vec<Range<u64>>,
    /// Takes the ranges that cannot be copied.
    pub gaps: &'a Gaps<'a>,
    /// The file's path, for a message.
    pub path: String,
    /// The copy.
    pub target: Version<'a>,
    /// The cycle's progress.
    pub meter: &'a Meter,
}

impl Contents<'_> {
    /// Lists the steps from an offset on, in ascending order. A range that both versions share, or have as a hole, needs none.
    pub fn plan(&self, mut offset: u64, each: &mut dyn FnMut(Step) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let [mut new, mut old, mut copy] = [Extent::default(); 3];
        let mut hides_holes = false;
        let mut sharing = self.old.map(|old| Sharing::new(self.new, old));
        while offset < self.new.1.size {
            let (is_stale, end) = run_at(&self.stale, offset);
            let (is_shared, run_end) =
                sharing.as_mut().filter(|_| !is_stale).map_or(Ok((false, end)), |it| it.at(offset))?;
            if is_shared {
                offset = end.min(run_end);
                continue;
            }
            let trusted = self.old.filter(|_| !is_stale);
            let base = if trusted.is_some() { &mut old } else { &mut copy };
            if new.end <= offset {
                new = extent_at(self.new, offset)?;
                hides_holes = new.end - offset > self.new.1.blocks.saturating_mul(512);
            }
            if base.end <= offset {
                *base = extent_at(trusted.unwrap_or(self.target), offset)?;
            }
            let end = if new.is_data && base.is_data { end.min(run_end) } else { end };
            let range = offset..end.min(new.end).min(base.end).min(self.new.1.size);
            offset = range.end;
            match (new.is_data, base.is_data) {
                (true, true) if trusted.is_some() => {
                    aligned(range, STEP_BYTES).map(Step::Compare).try_for_each(&mut *each)?
                }
                (true, true) => aligned(range, STEP_BYTES).map(Step::Verify).try_for_each(&mut *each)?,
                (true, false) if hides_holes => {
                    aligned(range, STEP_BYTES).map(Step::CopySparse).try_for_each(&mut *each)?
                }
                (true, false) => aligned(range, STEP_BYTES).map(Step::Copy).try_for_each(&mut *each)?,
                (false, true) => each(Step::Punch(range))?,
                (false, false) => {}
            }
        }
        Ok(())
    }

    /// Carries out a step, and records the pieces that it cannot copy.
    pub fn apply(&self, step: Step) -> anyhow::Result<()> {
        let is_sparse = matches!(step, Step::CopySparse(_));
        let (range, base) = match step {
            Step::Copy(range) | Step::CopySparse(range) => (range, None),
            Step::Compare(range) => (range, self.old),
            Step::Verify(range) => (range, Some(self.target)),
            Step::Punch(range) => return self.punch(range),
        };
        for piece in aligned(range, PIECE_BYTES as u64) {
            if let Err(error) = catch_damage(self.update(piece.clone(), base, is_sparse))? {
                // Only a write of a whole page replaces a damaged one.
                let pages = piece.start - piece.start % PAGE_BYTES..piece.end.next_multiple_of(PAGE_BYTES);
                self.gaps.record(Gap(Aspect::Data, self.new.1.gfid, pages), &self.path, &error)?;
            }
        }
        Ok(())
    }

    fn update(&self, piece: Range<u64>, base: Option<Version<'_>>, is_sparse: bool) -> anyhow::Result<()> {
        match (catch_damage(read(self.new, piece.clone()))?, base) {
            (Ok(new), Some(base)) => self.compare(piece, new, base),
            (Ok(new), None) if is_sparse && new.iter().all(|byte| *byte == 0) => Ok(()),
            (Ok(new), None) => self.write(piece.start, new),
            (Err(error), _) => self.salvage(piece).and(Err(error)),
        }
    }

    /// Sends the readable pages of a damaged piece. The copy keeps what it has in the others.
    fn salvage(&self, piece: Range<u64>) -> anyhow::Result<()> {
        let (mut start, mut run) = (piece.start, BytesMut::new());
        for page in aligned(piece, PAGE_BYTES) {
            match catch_damage(read(self.new, page.clone()))? {
                Ok(data) => run.extend_from_slice(&data),
                Err(_) => self.write(std::mem::replace(&mut start, page.end), run.split().freeze())?,
            }
        }
        self.write(start, run.freeze())
    }

    fn compare(&self, piece: Range<u64>, new: Bytes, base: Version<'_>) -> anyhow::Result<()> {
        let travels = if std::ptr::eq(base.0, self.target.0) { new.len() } else { 0 };
        self.meter.admit(travels)?;
        // If the damaged base is the copy, writing repairs it.
        let Ok(base) = catch_damage(read(base, piece.clone()))? else { return self.write(piece.start, new) };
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
