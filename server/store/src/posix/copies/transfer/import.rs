//! Builds an image from the batches of a transfer. After a crash it goes on from an earlier position, and writes everything
//! after that again.

use super::super::{PosixStore, check_place, place, take_over};
use super::{Batch, CELL_BYTES, Cursor, Digest, Item, Position, Query, digest_of};
use crate::checksums::{Checkpoint, Checksums, PIECE_BYTES, Sum, objects, sum_of};
use crate::feed::Edit;
use crate::files::DataFile as _;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::images::reservations::{self, Reservations};
use crate::images::stubs;
use crate::posix::apply::unless;
use crate::posix::{ranges, tracked};
use crate::{BrickStore as _, WritableFile as _};
use anyhow::{anyhow, ensure};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::{Key, TO_END};
use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// After a kill, the ledger may drop the checksums of a region of this size around a write.
const LEDGER_REGION_BYTES: u64 = 16 << 20;

/// A range with the digest of its data.
type Cell = (Range<u64>, Digest);

/// A sealed image on this brick, from which unchanged ranges are taken with their checksums.
pub struct Base {
    number: u64,
    dot: File,
    checksums: Checksums,
}

impl Base {
    /// `None` unless the image has checksums.
    pub fn open(image: &Path, number: u64) -> Option<Base> {
        let checksums = Checksums::of_image(image).ok().filter(Checksums::is_on)?;
        Some(Base { number, dot: File::open(image.join(DOT_DIR)).ok()?, checksums })
    }
}

/// An unfinished image. It always has a ledger, because nothing else could mark the damage that it receives.
pub struct Importer {
    image: PosixStore,
    base: Option<Base>,
    /// The base has failed, so the batch is asked for again without it.
    skips_base: bool,
    /// The `.brickfs` of each image or brick that may have equal data, the preferred one first.
    lenders: Vec<File>,
    cursor: Cursor,
    /// Nothing before it is missing.
    settled: Position,
    /// See `Item::Closing`. They wait for the wanted data.
    closings: Vec<(Gfid, Bytes)>,
    reservations: Reservations,
    has_new_reservations: bool,
    /// The objects and names, and the bytes, since `take_counts`.
    counts: (u64, u64),
}

impl Importer {
    /// Begins in an empty brick, or continues at a position that `checkpoint` has returned.
    pub fn new(mut image: PosixStore, saved: Option<Position>) -> anyhow::Result<Importer> {
        image.checksums.allow_extended_forms();
        let position = match saved {
            None => image.checksums.begin_clone().map(|()| Position::Start)?,
            Some(Position::Data(gfid, at)) if at != TO_END => Position::Data(gfid, at - at % LEDGER_REGION_BYTES),
            Some(position) => position,
        };
        image.is_redoing = true;
        let importer = Importer {
            reservations: Reservations::load(&image.path)?,
            has_new_reservations: false,
            image,
            base: None,
            skips_base: false,
            lenders: Vec::new(),
            settled: position.clone(),
            cursor: Cursor { position, ..Cursor::default() },
            closings: Vec::new(),
            counts: (0, 0),
        };
        importer.check_ledger().map(|()| importer)
    }

    /// Says where on this brick to look for data.
    pub fn share_with(&mut self, base: Option<Base>, lenders: &[PathBuf]) {
        self.base = base;
        self.lenders = lenders.iter().filter_map(|path| File::open(path.join(DOT_DIR)).ok()).collect();
    }

    /// What to ask for next. `None` once everything has arrived.
    pub fn query(&self) -> Option<Query> {
        let base = self.base.as_ref().filter(|_| !self.skips_base).map(|base| base.number);
        (self.settled != Position::End).then(|| Query { cursor: self.cursor.clone(), base, accepts_damage: false })
    }

    /// From 0 to 1.
    pub fn progress(&self) -> f64 {
        self.settled.progress()
    }

    /// The objects and names, and the bytes of data, that were added since the previous call.
    pub fn take_counts(&mut self) -> (u64, u64) {
        std::mem::take(&mut self.counts)
    }

    /// Applies the answer to `query`. After an error, the importer has to be opened again.
    pub fn apply(&mut self, Batch { items, next }: Batch) -> anyhow::Result<()> {
        let asked = std::mem::replace(&mut self.cursor, next);
        self.skips_base = false;
        for item in items {
            self.apply_item(item)?;
            if self.skips_base {
                (self.cursor, self.closings) = (asked, Vec::new());
                return Ok(());
            }
        }
        if self.cursor.wanted.is_empty() {
            for (gfid, state) in std::mem::take(&mut self.closings) {
                take_over(&mut self.image, &Key::Object { gfid }, &state)?;
                // This gives a file without data the row that a power loss may have taken.
                self.image.checksums.expected_size(&gfid);
            }
            self.settled = self.cursor.position.clone();
        }
        self.keep_up(Checkpoint::IfLarge)
    }

    fn apply_item(&mut self, item: Item) -> Result<(), Errno> {
        match item {
            // A name fails if an earlier holder has lost its file. The image is then built again, from this holder.
            Item::State(key, state) => {
                take_over(&mut self.image, &key, &state)?;
                self.counts.0 += 1;
            }
            Item::Closing(gfid, state) => self.closings.push((gfid, state)),
            Item::Unchanged(gfid, range, sums) => self.skips_base = self.take_unchanged(&gfid, range, sums).is_none(),
            Item::Digests(gfid, range, digests) => self.take_equal(gfid, range, digests)?,
            Item::Data(gfid, offset, data) => self.write(&gfid, offset, &data)?,
            Item::Damaged(gfid, pieces) => self.take_damaged(&gfid, pieces)?,
            Item::DamagedName(parent, name) => self.add_damaged_name(&parent, &name)?,
            Item::Reserved(gfid, range) => {
                self.reservations.add(gfid, range);
                self.has_new_reservations = true;
            }
            Item::Reservations(list) => {
                fs::replace(&self.image.path.join(reservations::FILE), list)?;
                self.reservations = Reservations::load(&self.image.path)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, gfid: &Gfid, offset: u64, data: &[u8]) -> Result<(), Errno> {
        self.counts.1 += data.len() as u64;
        tracked::open(&mut self.image, gfid)?.write(offset, data).map_err(|short| short.error)
    }

    /// No data is read, and the checksums come along, so damage in the base stays detectable.
    fn take_unchanged(&mut self, gfid: &Gfid, range: Range<u64>, sums: Option<u128>) -> Option<()> {
        let (base, length) = (self.base.as_ref()?, range.end.checked_sub(range.start)?);
        base.checksums.digest_of_range(gfid, range.clone()).filter(|own| sums.is_none_or(|sums| sums == *own))?;
        let (from, to) = (objects::open(&base.dot, gfid, OFlags::RDONLY).ok()??, self.image.file(gfid).ok()?);
        ranges::copy_range((&from, range.start), (&to, range.start), length).ok().filter(|it| *it == length)?;
        self.counts.1 += length;
        self.image.checksums.clone_range(&base.checksums, gfid, (&from, &to), range).ok()
    }

    /// The other versions of a file on this brick.
    fn versions(&self, gfid: &Gfid) -> Vec<File> {
        self.lenders.iter().filter_map(|dot| objects::open(dot, gfid, OFlags::RDONLY).ok()?).collect()
    }

    /// Takes the cells that this brick has already, and notes the others as wanted.
    fn take_equal(&mut self, gfid: Gfid, range: Range<u64>, digests: Vec<Digest>) -> Result<(), Errno> {
        let bounds = range.clone().step_by(CELL_BYTES.get()).map(|at| at..range.end.min(at + CELL_BYTES.get() as u64));
        let mut cells: Vec<Cell> = bounds.zip(digests).collect();
        for version in self.versions(&gfid) {
            let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();
            cells.retain(|(cell, digest)| {
                let data = version.read(cell.start, (cell.end - cell.start) as usize);
                let Some(data) = data.ok().filter(|data| digest_of(data) == *digest) else { return true };
                match runs.last_mut().filter(|(start, run)| *start + run.len() as u64 == cell.start) {
                    Some((_, run)) => run.extend_from_slice(&data),
                    None => runs.push((cell.start, data.to_vec())),
                }
                false
            });
            runs.iter().try_for_each(|(offset, data)| self.share(&gfid, &version, *offset, data))?;
        }
        let runs = cells.chunk_by(|one, next| one.0.end == next.0.start);
        self.cursor.wanted.extend(runs.map(|run| (gfid, run[0].0.start..run[run.len() - 1].0.end)));
        Ok(())
    }

    /// Stores data that was just read from another file, if possible in the same blocks.
    fn share(&mut self, gfid: &Gfid, from: &File, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let (disk, length) = (self.image.disk, data.len() as u64);
        self.counts.1 += length;
        tracked::open(&mut self.image, gfid)?.edit(Edit::Write(offset, data), |to| {
            // A live file may have changed since it was read, and may have a hole where the snapshot has zeros.
            let is_shared = ranges::copy_range((from, offset), (to, offset), length) == Ok(length)
                && disk.data_end(to, offset..offset + length) == Ok(offset + length)
                && to.read(offset, data.len()).is_ok_and(|copy| copy == data);
            if is_shared { Ok(()) } else { to.write_all_at(data, offset).map_err(Errno::from) }
        })
    }

    /// A piece stays damaged unless another version of the file has it with the right checksum.
    fn take_damaged(&mut self, gfid: &Gfid, pieces: Vec<(u64, Option<Sum>, Bytes)>) -> Result<(), Errno> {
        let (versions, size, mut damaged) = (self.versions(gfid), self.image.file(gfid)?.size()?, Vec::new());
        for (offset, sum, mut bytes) in pieces {
            let length = size.saturating_sub(offset).min(PIECE_BYTES) as usize;
            let mut candidates = versions.iter().filter_map(|version| version.read(offset, length).ok());
            match candidates.find(|data| data.len() == length && Some(sum_of(data)) == sum) {
                Some(good) => bytes = good,
                None => damaged.push((offset, sum)),
            }
            self.write(gfid, offset, &bytes[..length.min(bytes.len())])?;
        }
        self.check_ledger().map_err(|_| Errno::EIO)?;
        self.image.checksums.mark_damaged(gfid, &damaged)
    }

    /// A file without metadata gives EIO, as the name does on the source. Leaving it out would hide the loss.
    fn add_damaged_name(&mut self, parent: &Gfid, name: &[u8]) -> Result<(), Errno> {
        check_place(parent, name)?;
        let path = self.image.shown_path(parent, name);
        tracing::warn!("{path}: the other images of this snapshot have no readable metadata for it");
        let stub = stubs::path_in(&mut self.image, parent, name);
        stubs::record(&self.image.path, &stub)?;
        let dir = place::any_dir(&mut self.image, parent)?.ok_or(Errno::EIO)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        unless(fs::openat(&dir, name, flags, Mode::RUSR).map(drop), rustix::io::Errno::EXIST)
    }

    /// A ledger that has failed must not be rebuilt, because that would give damaged data valid checksums.
    fn check_ledger(&self) -> anyhow::Result<()> {
        ensure!(self.image.checksums.is_on(), "its checksums are lost");
        self.image.checksums.problem().map_or(Ok(()), |problem| Err(anyhow!(problem)))
    }

    fn keep_up(&self, checkpoint: Checkpoint) -> anyhow::Result<()> {
        self.check_ledger()?;
        self.image.checksums.keep_up(Duration::ZERO, checkpoint, self.image.flusher());
        self.check_ledger()
    }

    /// Makes the image durable up to the position that it returns.
    pub fn checkpoint(&mut self) -> anyhow::Result<Position> {
        if std::mem::take(&mut self.has_new_reservations) {
            self.reservations.save(&self.image.path)?;
        }
        self.keep_up(Checkpoint::Complete)?;
        self.image.flusher()()?;
        Ok(self.settled.clone())
    }

    /// Does some of the work that a crash has left to the ledger. Returns whether none is left.
    pub fn complete_ledger(&mut self) -> anyhow::Result<bool> {
        self.keep_up(Checkpoint::IfLarge)?;
        Ok(self.image.checksums.work()?.is_done)
    }

    /// Closes the complete image. Returns its damaged ranges.
    pub fn finish(mut self) -> anyhow::Result<Vec<(Gfid, Range<u64>)>> {
        self.checkpoint()?;
        self.image.checksums.shut_down(self.image.flusher());
        self.check_ledger()?;
        Ok(self.image.checksums.damaged())
    }
}
