//! The checksums of a brick's file data, and the *ledger* that stores them. `docs/internals/checksums.md` describes them.
//!
//! | Module | Job |
//! |---|---|
//! | `edits`, `verify` | update the checksums with each change, and compare them with each read |
//! | `doubts`, `candidates` | judge the pieces that a crash may have changed |
//! | `exchange` | passes such pieces, and damaged ones, between replicas |
//! | `retries` | checks that a retried write has outlasted their repair |
//! | `bad_blocks` | lets a change pass a block that the disk cannot read |
//! | `patches`, `proofs` | the changes of damaged pieces, which a heal applies to a good copy |
//! | `cloning` | copies checksums to the image of a snapshot, and from there to a restored brick |
//! | `frozen`, `samples` | verify and repair the files of a sealed image |
//! | `offline` | verifies the files of a brick that no server has open |
//! | `unsaved` | completes the ledger in the snapshot of a subvolume |
//! | `upkeep`, `backlog`, `walk` | checkpoints, and the background work that completes the ledger |
//! | `ledger` | the open ledger and its recovery |
//! | `rows`, `intents` | the cache of tables, and the write intents in the header |
//! | `table`, `sums`, `header`, `journal`, `recent` | its five kinds of files |
//!
//! The order of locks is: the shard's, `Shared::upkeep`, `Shared::intents`, `Shared::slot`.

mod backlog;
mod bad_blocks;
mod candidates;
mod cloning;
mod directory;
mod doubts;
mod edits;
mod exchange;
pub mod frozen;
mod header;
mod intents;
mod journal;
mod ledger;
mod marks;
pub(super) mod objects;
pub mod offline;
mod patches;
mod pieces;
mod proofs;
pub mod received;
mod recent;
mod retries;
mod rows;
pub mod samples;
mod sums;
mod table;
#[cfg(test)]
mod tests;
mod unsaved;
mod upkeep;
mod verify;
mod walk;

use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::images::btrfs;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
pub use doubts::Epochs;
pub(crate) use doubts::provisional;
pub use exchange::Inspected;
pub(crate) use exchange::Received;
use header::Header;
use ledger::Ledger;
pub use ledger::Verdict;
use marks::{Marks, WrongSizes};
pub use patches::{Patch, ResentWrite};
use pieces::ALL;
pub use pieces::{PIECE_BYTES, Sum, bytes_of, pieces_of, sum_of};
use proofs::ProvenCopies;
pub use retries::Fate;
use rustix::fs::{AtFlags, OFlags};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
pub use unsaved::Unsaved;
pub use upkeep::Checkpoint;

/// The error for data that does not match its checksums. Unlike EIO, it does not mean that the disk has failed.
pub const DAMAGED: Errno = Errno(libc::EILSEQ);

/// The offset of a damaged piece, and the checksum that it should have if that is known.
pub type DamagedPiece = (u64, Option<Sum>);

/// The state of a brick's checksums.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The brick has a ledger.
    pub is_on: bool,
    /// The figures do not include all files yet.
    pub is_rebuilding: bool,
    /// Why the ledger cannot be used or saved.
    pub problem: Option<String>,
    /// The files that have had data.
    pub files: u64,
    /// The sum of their sizes.
    pub data_bytes: u64,
    /// The part of it that has checksums.
    pub covered_bytes: u64,
    /// The pieces that were found damaged since the ledger was opened.
    pub found_pieces: u64,
    /// The pieces that were repaired in that time.
    pub repaired_pieces: u64,
}

/// A handle of one brick's checksums. It works without the shard's lock. Ranges are in bytes.
#[derive(Clone)]
pub struct Checksums(Arc<Shared>);

struct Shared {
    dot: Arc<File>,
    /// Held for a round of upkeep, or a batch of background work.
    upkeep: Mutex<()>,
    /// Held by `store_intents`.
    intents: Mutex<()>,
    /// Also held while file data changes, so its holder sees data and checksums agree.
    slot: Mutex<Slot>,
    /// See `as_last_copy`.
    is_last_copy: AtomicBool,
}

/// ```text
/// Off ── created ─▶ On ── turned off, or failed ─▶ Revoking ── the stamp is gone ─▶ Off        any ─▶ Closed
/// ```
enum Mode {
    Off,
    On(Box<Ledger>),
    /// The disk may have a valid ledger that nobody maintains, so no data may change.
    Revoking,
    /// The store is gone, and another may have opened the brick.
    Closed,
}

/// The place of a ledger, which decides what its failures mean.
struct Slot {
    brick: PathBuf,
    dot: Arc<File>,
    mode: Mode,
    /// The marks of a ledger that was given up. They stay in force, and the next ledger takes them over.
    kept: Marks,
    /// The same for its wrong sizes.
    kept_sizes: WrongSizes,
    /// See `Checksums::allow_extended_forms`.
    may_extend: bool,
    /// See `Checksums::allow_doubts`.
    may_doubt: bool,
    /// `None` without replicas.
    epochs: Option<Epochs>,
    proven: ProvenCopies,
    problem: Option<String>,
}

impl Slot {
    /// Works on the ledger; `None` if there is none. A ledger that fails is given up, and only a transient error is returned.
    fn run<T>(&mut self, work: impl FnOnce(&mut Ledger) -> Result<T, Errno>) -> Result<Option<T>, Errno> {
        let Mode::On(ledger) = &mut self.mode else { return Ok(None) };
        match work(ledger) {
            Err(error) if !directory::is_transient(error) && !ledger.is_frozen() => {
                self.give_up(error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// The same, but it also fails if data must not change.
    fn before_change<T>(&mut self, work: impl FnOnce(&mut Ledger) -> Result<T, Errno>) -> Result<Option<T>, Errno> {
        if matches!(&self.mode, Mode::On(ledger) if ledger.is_frozen()) {
            return Err(Errno::EROFS);
        }
        let result = self.run(work)?;
        if matches!(self.mode, Mode::Revoking) {
            self.revoke()?;
        }
        Ok(result)
    }

    fn revoke(&mut self) -> Result<(), Errno> {
        match self.mode {
            Mode::Off => Ok(()),
            Mode::Closed => Err(Errno::ESTALE),
            Mode::On(_) | Mode::Revoking => {
                self.mode = Mode::Revoking;
                header::revoke(&self.dot).map(|()| self.mode = Mode::Off)
            }
        }
    }

    fn give_up(&mut self, error: Errno) {
        if let Mode::On(ledger) = &mut self.mode {
            self.kept = std::mem::take(&mut ledger.header.state.marks);
            self.kept_sizes = std::mem::take(&mut ledger.header.state.wrong_sizes);
            self.mode = Mode::Revoking;
            self.note_problem("has failed and will be rebuilt", error);
        }
    }

    fn note_problem(&mut self, what: &str, error: Errno) {
        let problem = format!("the checksum ledger {what}: {}", std::io::Error::from_raw_os_error(error.0));
        if self.problem.is_none() && !matches!(self.mode, Mode::Closed) {
            tracing::warn!(brick = %self.brick.display(), "{problem}");
        }
        self.problem = Some(problem);
    }
}

/// The store's own handle. Dropping it detaches all others from the brick.
pub(super) struct Owner(Checksums);

impl Owner {
    /// `dot` is the brick's `.brickfs`. Call `load` next.
    pub fn new(brick: &Path, dot: Arc<File>) -> Owner {
        Owner(Checksums::new(brick, dot))
    }

    /// Opens the brick's ledger, if it has one. A transient error is returned, because a new ledger would accept all damage.
    pub fn load(&self, lost_power: bool) -> Result<(), Errno> {
        let slot = &mut *self.lock();
        let Some(header) = Header::read(&slot.dot)? else {
            if header::has_stamp(&slot.dot) || fs::statat(&slot.dot, directory::LEDGER, AtFlags::empty()).is_ok() {
                tracing::warn!(brick = %slot.brick.display(), "discarding an incomplete, damaged or outdated checksum ledger");
            } else {
                slot.mode = Mode::Off;
            }
            return Ok(());
        };
        let known_damage = (header.state.marks.clone(), header.state.wrong_sizes.clone());
        match Ledger::open(header, lost_power) {
            Ok(ledger) => slot.mode = Mode::On(Box::new(ledger)),
            Err(error) if directory::is_transient(error) => return Err(error),
            Err(error) => {
                tracing::warn!(brick = %slot.brick.display(), "discarding a checksum ledger that does not open: {error}");
                (slot.kept, slot.kept_sizes) = known_damage;
            }
        }
        Ok(())
    }
}

impl std::ops::Deref for Owner {
    type Target = Checksums;

    fn deref(&self) -> &Checksums {
        &self.0
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.lock().mode = Mode::Closed;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Checksums {
    fn new(brick: &Path, dot: Arc<File>) -> Checksums {
        let slot = Mutex::new(Slot {
            brick: brick.to_owned(),
            dot: dot.clone(),
            mode: Mode::Revoking,
            kept: Marks::default(),
            kept_sizes: WrongSizes::default(),
            may_extend: false,
            may_doubt: false,
            epochs: None,
            proven: ProvenCopies::default(),
            problem: None,
        });
        let (upkeep, intents, is_last_copy) = Default::default();
        Checksums(Arc::new(Shared { dot, upkeep, intents, slot, is_last_copy }))
    }

    /// The frozen checksums of a sealed image, which may be open elsewhere too.
    pub fn of_image(image: &Path) -> Result<Checksums, Errno> {
        let checksums = Checksums::new(image, Arc::new(File::open(image.join(DOT_DIR))?));
        checksums.load_frozen().map(|()| checksums)
    }

    /// Opens the ledger of a sealed image, if it was made with one. See `Ledger::frozen`.
    pub(super) fn load_frozen(&self) -> Result<(), Errno> {
        let Slot { brick, dot, mode, .. } = &mut *self.lock();
        let has_files = fs::exists(brick.join(DOT_DIR).join(directory::LEDGER))?;
        // Release 0.3.0 deleted the ledger in the image of a subvolume, and left its stamp.
        *mode = match has_files || (header::has_stamp(dot) && !btrfs::is_subvolume(brick)) {
            true => Mode::On(Box::new(Ledger::frozen(Header::frozen(dot)?)?)),
            false => Mode::Off,
        };
        Ok(())
    }

    fn is_frozen(&self) -> bool {
        self.with(|ledger| ledger.is_frozen()) == Some(true)
    }

    /// What a snapshot of the brick's subvolume will lack of the ledger. No data may change until that is taken.
    pub fn unsaved(&self) -> Result<Unsaved, Errno> {
        self.drop_outdated(u64::MAX)?;
        Ok(self.with(Unsaved::of).transpose()?.unwrap_or_default())
    }

    fn lock(&self) -> MutexGuard<'_, Slot> {
        lock(&self.0.slot)
    }

    fn run<T>(&self, work: impl FnOnce(&mut Ledger) -> Result<T, Errno>) -> Result<Option<T>, Errno> {
        self.lock().run(work)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> Option<T> {
        self.run(|ledger| Ok(work(ledger))).ok()?
    }

    /// Opens a file, unless there is no ledger to compare it with.
    fn open(&self, gfid: &Gfid) -> Result<Option<File>, Errno> {
        if self.is_on() { objects::open(&self.0.dot, gfid, OFlags::empty()) } else { Ok(None) }
    }

    /// The parts of a range that are in `Slot::kept`.
    fn kept_marks(&self, gfid: &Gfid, range: &Range<u64>) -> Vec<Range<u64>> {
        self.lock().kept.within(gfid, pieces_of(range)).iter().map(bytes_of).collect()
    }

    /// Why the ledger cannot be used, saved or completed.
    pub fn problem(&self) -> Option<String> {
        self.status().problem
    }

    /// Whether the brick has a ledger.
    pub fn is_on(&self) -> bool {
        matches!(self.lock().mode, Mode::On(_))
    }

    /// Whether the brick has no ledger, not even an unusable one.
    pub fn is_absent(&self) -> bool {
        matches!(self.lock().mode, Mode::Off)
    }

    /// The present state.
    pub fn status(&self) -> Status {
        let slot = self.lock();
        let problem = slot.problem.clone();
        let Mode::On(ledger) = &slot.mode else { return Status { problem, ..Status::default() } };
        let totals = ledger.rows.totals();
        Status {
            is_on: true,
            is_rebuilding: !backlog::is_complete(ledger) && !ledger.backlog.is_stuck(),
            problem: problem.or(ledger
                .backlog
                .is_stuck()
                .then(|| "the checksum ledger is incomplete: some files cannot be opened".into())),
            files: totals.files,
            data_bytes: totals.bytes,
            covered_bytes: totals.bytes.saturating_sub(totals.unknown_bytes),
            found_pieces: ledger.found_pieces,
            repaired_pieces: ledger.repaired_pieces,
        }
    }

    /// The pieces that repairs have replaced or confirmed since the ledger was opened.
    pub fn repaired_pieces(&self) -> u64 {
        self.with(|ledger| ledger.repaired_pieces + ledger.confirmed_pieces).unwrap_or(0)
    }

    /// The ranges that are marked as damaged, unreadable or unconfirmed, in ascending order.
    pub fn damaged(&self) -> Vec<(Gfid, Range<u64>)> {
        let mut all = Vec::new();
        self.with(|ledger| {
            for gfid in BTreeSet::from_iter(
                ledger
                    .header
                    .state
                    .marks
                    .files()
                    .chain(ledger.header.state.unreadable.files())
                    .chain(ledger.unconfirmed.files()),
            ) {
                all.extend(ledger.marked(&gfid, ALL).all().iter().map(|pieces| (gfid, bytes_of(pieces))));
            }
        });
        all
    }

    /// The ranges that have been marked since the last call, even if they are repaired by now.
    pub fn take_found(&self) -> Vec<(Gfid, Range<u64>)> {
        let found = self.with(|ledger| std::mem::take(&mut ledger.found)).unwrap_or_default();
        let ranges = |gfid: Gfid| found.within(&gfid, ALL).into_iter().map(move |pieces| (gfid, bytes_of(&pieces)));
        found.files().flat_map(ranges).collect()
    }

    /// Whether any part of a range is marked.
    pub fn is_damaged(&self, gfid: &Gfid, range: Range<u64>) -> bool {
        self.with(|ledger| !ledger.marked(gfid, pieces_of(&range)).is_empty()) == Some(true)
    }

    /// Whether all of a range has checksums.
    pub fn covers(&self, gfid: &Gfid, range: Range<u64>) -> bool {
        let covers = |row: &table::Row| row.unknown.within(pieces_of(&range)).next().is_none();
        self.run(|ledger| Ok(ledger.rows.get(gfid)?.is_some_and(covers))) == Ok(Some(true))
    }

    /// The size that a file should have, if the ledger knows it.
    pub fn expected_size(&self, gfid: &Gfid) -> Option<u64> {
        let file = self.open(gfid).ok()??;
        self.run(|ledger| ledger.size_for_reader(gfid, &file)).ok()??
    }

    /// The size to report for a file of this `actual` size. If a file that was truncated on the brick looked short, nobody
    /// would read the missing part and notice the damage.
    pub(super) fn size_of(&self, gfid: &Gfid, actual: u64) -> u64 {
        let mut slot = self.lock();
        let size = slot.run(|ledger| {
            Ok(ledger.known_size(gfid, || actual)?.unwrap_or(ledger.header.corrected_size(gfid, actual)))
        });
        size.ok().flatten().unwrap_or_else(|| slot.kept_sizes.correct(gfid, actual))
    }

    /// The checksum that the piece at an offset should have, if that is known.
    pub fn known_sum(&self, gfid: &Gfid, offset: u64) -> Option<Sum> {
        self.run(|ledger| ledger.right_sum(gfid, offset / PIECE_BYTES)).ok()??
    }
}
