//! The periodic work on a ledger: creating and deleting it, its backlog, and checkpoints. All of it waits for the disk.
//!
//! ```text
//! checkpoint: encode the changed tables ─▶ write them and the changed pages ─▶ flush the file system
//!             ─▶ rename the tables into place ─▶ delete the empty ones ─▶ retire intents
//! ```
//!
//! The flush precedes the renames, so a stored row never describes data that a power loss can still take. A part is
//! durably in place before its parent, which could otherwise refer to the remains of an interrupted split.

use super::directory::{Directory, LEDGER, UNFINISHED, is_transient};
use super::ledger::Ledger;
use super::rows::{DIRTY_BYTES, Encoded};
use super::table::PARTS_DIR;
use super::{Checksums, Mode, backlog, lock, sums};
use crate::files::Flush;
use crate::fs;
use crate::posix::errno;
use brickfs_common::errno::Errno;
use rustix::fs::{AtFlags, OFlags};
use std::time::Duration;
use tokio::time::Instant;

/// An unused intent outlasts so many periodic checkpoints, so a file that is overwritten regularly needs no further sync.
const INTENT_PERIODS: u64 = 3;
/// A ledger that repeatedly cannot store so many bytes of changed rows is given up.
const DIRTY_BYTES_MAX: u64 = 3 * DIRTY_BYTES;

/// Whether a round of upkeep ends with a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Checkpoint {
    /// Only if the changed rows take much memory.
    IfLarge,
    /// Yes.
    Periodic,
    /// Yes, and no crash can drop the checksums that exist now.
    Complete,
}

impl Checkpoint {
    /// The checkpoint of a round, if one is due `every` so many rounds.
    pub fn in_round(round: u64, every: u64) -> Checkpoint {
        if round.is_multiple_of(every) { Checkpoint::Periodic } else { Checkpoint::IfLarge }
    }
}

impl Checksums {
    /// Creates the ledger if there is none, works on its backlog for up to `budget`, and takes a checkpoint. `flush`
    /// flushes the brick. Failures show in `status`.
    pub fn keep_up(&self, budget: Duration, checkpoint: Checkpoint, flush: Flush) {
        if self.is_frozen() {
            return;
        }
        let _turn = lock(&self.0.upkeep);
        self.store_intents();
        match self.step(|ledger| ledger.activate().and_then(|()| ledger.header.write_changes())) {
            Err(error) if error != Errno::ENOSPC && !is_transient(error) => self.lock().give_up(error),
            _ => {}
        }
        let has_problem = self.lock().problem.is_some();
        if has_problem && checkpoint == Checkpoint::IfLarge {
            return;
        }
        if !self.is_on()
            && let Err(error) = self.create_ledger()
        {
            return self.lock().note_problem("cannot be created", error);
        }
        let dirty_memory = || self.with(|ledger| ledger.rows.dirty_memory()).unwrap_or(0);
        let begun = Instant::now();
        while begun.elapsed() < budget && backlog::work(self).is_ok_and(|it| !it.is_done && !it.must_wait) {}
        let has_long_log = self.with(|ledger| ledger.recent.needs_checkpoint()) == Some(true);
        if checkpoint == Checkpoint::IfLarge && dirty_memory() < DIRTY_BYTES && !has_long_log {
            return;
        }
        match self.checkpoint(checkpoint, flush) {
            Ok(()) => self.lock().problem = None,
            Err(error) if has_problem && dirty_memory() > DIRTY_BYTES_MAX => self.lock().give_up(error),
            Err(error) => self.lock().note_problem("cannot be saved", error),
        }
    }

    /// Allows the stored forms that release 0.3.0 cannot read.
    pub fn allow_extended_forms(&self) {
        let mut slot = self.lock();
        slot.may_extend = true;
        if let Mode::On(ledger) = &mut slot.mode {
            ledger.header.state.is_extended = true;
        }
    }

    /// Creates the ledger, if there is none.
    pub fn turn_on(&self) -> Result<(), Errno> {
        if self.is_on() {
            return Ok(());
        }
        let _turn = lock(&self.0.upkeep);
        if self.is_on() { Ok(()) } else { self.create_ledger() }
    }

    /// Deletes the ledger, if there is one.
    pub fn turn_off(&self) {
        let _turn = lock(&self.0.upkeep);
        self.lock().kept = Default::default();
        self.lock().kept_sizes = Default::default();
        match self.delete_ledger() {
            Ok(()) => self.lock().problem = None,
            Err(error) => self.lock().note_problem("cannot be deleted", error),
        }
    }

    /// Stores everything before the brick is closed.
    pub(crate) fn shut_down(&self, flush: Flush) {
        if self.is_frozen() {
            return;
        }
        let _turn = lock(&self.0.upkeep);
        backlog::finish_visits(self);
        if self.checkpoint(Checkpoint::Complete, flush).is_ok() {
            self.run(Ledger::deactivate).ok();
        }
    }

    fn delete_ledger(&self) -> Result<(), Errno> {
        self.lock().revoke()?;
        match fs::unlinkat(&self.0.dot, LEDGER, AtFlags::empty()).map_err(errno) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(_) => fs::remove_tree(fs::proc_path(&self.0.dot, LEDGER.as_bytes())).map_err(errno),
        }
    }

    fn create_ledger(&self) -> Result<(), Errno> {
        self.delete_ledger()?;
        let dot = self.0.dot.clone();
        fs::mkdirat(&dot, LEDGER, rustix::fs::Mode::RWXU).map_err(errno)?;
        let may_doubt = self.lock().may_doubt;
        // Files may change meanwhile, because a ledger without rows says nothing about them.
        let mut ledger = Ledger::create(Directory { id: fs::random(&dot) as u64, dot }, may_doubt)?;
        let mut slot = self.lock();
        if matches!(slot.mode, Mode::Off) {
            ledger.header.state.marks = std::mem::take(&mut slot.kept);
            ledger.header.state.wrong_sizes = std::mem::take(&mut slot.kept_sizes);
            ledger.header.state.is_extended = slot.may_extend || slot.may_doubt;
            ledger.header.state.doubts.is_on = slot.may_doubt;
            ledger.header.state.doubts.has_replicas = slot.epochs.is_some();
            ledger.epochs = slot.epochs.unwrap_or_default();
            ledger.save_before_next_change();
            slot.mode = Mode::On(Box::new(ledger));
        }
        Ok(())
    }

    /// Runs a step of a checkpoint. Its failure leaves the ledger valid.
    fn step<T>(&self, step: impl FnOnce(&mut Ledger) -> Result<T, Errno>) -> Result<T, Errno> {
        self.with(step).unwrap_or(Err(Errno::ESTALE))
    }

    /// Puts in doubt what a crash has outdated, where no use of the tables has done so yet. Whole tables can be too many for
    /// the memory, so it leaves them once the changed rows take `max_bytes`.
    pub(super) fn drop_outdated(&self, max_bytes: u64) -> Result<(), Errno> {
        let next = |Ledger { rows, .. }: &mut Ledger| {
            rows.outdated().filter(|_| !rows.has_tables_to_doubt() || rows.dirty_memory() < max_bytes)
        };
        while let Some(top) = self.with(next).flatten() {
            self.read_ahead(top);
            self.run(|ledger| ledger.rows.get(&top.first()).map(drop))?;
        }
        Ok(())
    }

    fn checkpoint(&self, checkpoint: Checkpoint, flush: Flush) -> Result<(), Errno> {
        self.drop_outdated(DIRTY_BYTES)?;
        let (dir, tables, pages) =
            self.step(|ledger| Ok((ledger.dir.clone(), ledger.begin_checkpoint()?, ledger.sums.dirty_pages())))?;
        dir.write_in_batches(&pages, |page| {
            self.step(|ledger| ledger.sums.write_page(*page)).map(|()| sums::file_name(&page.0))
        })?;
        if !tables.is_empty() {
            self.store_tables(&dir, &tables, flush)?;
        }
        if let Some(log) = self.step(|ledger| Ok(ledger.recent.with_carried()))? {
            log.sync_all()?;
        }
        let is_complete = checkpoint == Checkpoint::Complete;
        let header = self.step(|ledger| {
            ledger.end_checkpoint(&tables, if is_complete { 0 } else { INTENT_PERIODS })?;
            ledger.header.write_changes()
        })?;
        if is_complete { Ok(header.sync_data()?) } else { Ok(()) }
    }

    fn store_tables(&self, dir: &Directory, tables: &[Encoded], flush: Flush) -> Result<(), Errno> {
        // The brick may be closed and opened again meanwhile, so each checkpoint has its own names.
        let attempt = fs::random(&dir.dot) as u32;
        let mut written = Vec::new();
        for (index, (id, bytes)) in tables.iter().enumerate().rev() {
            written.extend(bytes.as_ref().map(|bytes| (*id, format!("{index}-{attempt:08x}{UNFINISHED}"), bytes)));
        }
        let store = || {
            if written.first().is_some_and(|(deepest, ..)| deepest.parent().is_some()) {
                self.step(|_| dir.open(PARTS_DIR, OFlags::DIRECTORY).map(drop).or_else(|_| dir.make_dir(PARTS_DIR)))?;
            }
            dir.write_in_batches(&written, |(_, name, bytes)| dir.write(name, 0, bytes).map(|_| name.clone()))?;
            flush()?;
            for level in written.chunk_by(|one, next| one.0.is_as_deep_as(next.0)) {
                level.iter().try_for_each(|(id, name, _)| self.step(|_| dir.rename(name, &id.name())))?;
                if level[0].0.parent().is_some() {
                    dir.sync(PARTS_DIR)?;
                }
            }
            // An empty part that a power loss brings back is not listed in its parent.
            let mut empty = tables.iter().filter(|(_, bytes)| bytes.is_none());
            empty.try_for_each(|(id, _)| self.step(|_| dir.remove(&id.name())))?;
            dir.sync(".")
        };
        store().inspect_err(|_| written.iter().for_each(|(_, name, _)| _ = dir.remove(name)))
    }
}
