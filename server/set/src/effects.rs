//! Applies effects to a brick. The primary and the backups use the same function, `apply`. They differ in where an
//! effect comes from and in what they do when the disk refuses it.
//!
//! ```text
//! primary: perform, perform_write order ─▶ log ─▶ apply ─▶ send to the backups     on failure: roll back
//! backup:  receive                decode ─▶ log ─▶ apply ─▶ acknowledge            on failure: leave the set
//! ```

use super::commit::Change;
use super::{Asker, SetEngine};
use crate::admission::rules::change_counters::count_change;
use crate::replication::payload::{Payload, decode_payload};
use crate::replication::{conflicts, resend, unreadable};
use crate::{Stop, coding};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Effect, Note, Step};
use brickfs_replication::conflict::is_missing;
use brickfs_replication::message::Ordered;
use brickfs_store::files::ShortWrite;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use bytes::Bytes;

/// Data for one range of a file.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    /// The file.
    pub gfid: Gfid,
    /// The first byte.
    pub offset: u64,
    /// The data.
    pub data: &'a Bytes,
    /// The client asked for an append, and `offset` is the file's size.
    pub is_append: bool,
}

impl Write<'_> {
    pub(super) fn step(&self) -> Step {
        Step::Write { gfid: self.gfid.0, offset: self.offset, length: self.data.len() as u32, append: self.is_append }
    }
}

/// Where an effect was decided.
#[derive(Clone, Copy)]
enum Origin {
    Here,
    /// On another replica, where a write left the file with this modification time.
    Primary(Option<Timestamp>),
}

/// The step at which an effect failed. The steps before it have been applied.
struct Failure<'a> {
    step: &'a Step,
    error: Errno,
    /// The bytes that a failed write has left.
    written: usize,
}

impl SetEngine {
    /// Applies the steps of a logged effect in order. `data` belongs to its write, if it has one.
    fn apply<'a>(&mut self, effect: &'a Effect, data: &[u8], origin: Origin) -> Result<(), Failure<'a>> {
        let at = effect.stamp();
        let is_alone = matches!(origin, Origin::Here) && !self.has_successor();
        let _last_copy = is_alone.then(|| self.store.checksums().as_last_copy());
        for step in &effect.steps {
            let failure = |error| Failure { step, error, written: 0 };
            if let Step::Write { gfid, offset, length, .. } = *step {
                let data = data.get(..length as usize).ok_or(failure(Errno::EPROTO))?;
                #[cfg(feature = "simulated")]
                let data = if Mistake::BackupDropsData.is_planted() && matches!(origin, Origin::Primary(_)) {
                    &[]
                } else {
                    data
                };
                let file = self.store.open_writable(&Gfid(gfid)).map_err(failure)?;
                file.write(offset, data).map_err(|ShortWrite { written, error }| Failure { step, error, written })?;
                if let Origin::Primary(Some(mtime)) = origin {
                    file.set_mtime(self.mtime_after(Gfid(gfid), effect.position, mtime)).map_err(failure)?;
                }
            } else if let Err(error) = self.store.apply(step, &at) {
                // The change that a touch counts has happened, and the directory's next change counts again.
                let may_skip = matches!((step, origin), (Step::TouchDir { .. }, Origin::Here))
                    && !(error.is_of_disk() && self.can_fail_over());
                if !may_skip {
                    return Err(failure(error));
                }
                tracing::warn!(set = %self.id, %error, "a step was skipped: {step}");
            }
        }
        Ok(())
    }

    /// Logs, applies and replicates an effect without data. If a step fails, the result is withdrawn, so that a retry
    /// runs as a new request.
    pub(super) fn perform(&mut self, change: Change) -> Result<Effect, Stop> {
        let asker = change.asker();
        let effect = self.log_change(change)?;
        let Err(Failure { step, error, .. }) = self.apply(&effect, &[], Origin::Here) else {
            self.count_applied(&effect.steps);
            self.replicate(&effect, None)?;
            return Ok(effect);
        };
        if let Step::Move { gfid, to, .. } = step
            && self.store.bears(&Gfid(*gfid), &to.parent(), &to.name) == Ok(true)
        {
            // The rename has begun and can only go forward, which the next start does (`redo_last`).
            self.fail("finishing a rename", error);
            return Err(self.leave_half_done(error));
        }
        self.take_back(&effect, asker, step, error);
        let is_clean = step == &effect.steps[0] && !error.is_of_disk();
        Err(if is_clean { error.into() } else { self.leave_half_done(error) })
    }

    /// Logs, applies and replicates a write. It does not count in `applied`, which tracks unflushed names.
    pub(super) fn perform_write(&mut self, change: Change, write: Write<'_>) -> Result<Effect, Stop> {
        let (asker, time) = (change.asker(), change.effect.time);
        let file = self.store.open_writable(&write.gfid)?;
        let effect = self.log_change(change)?;
        if let Err(Failure { step, error, written }) = self.apply(&effect, write.data, Origin::Here) {
            let restored = coding::undo_failed_write(&mut *self.store, &effect);
            // If the truncation fails too, part of the appended data stays, as on a local disk.
            let is_undone = written == 0 || (write.is_append && file.truncate(write.offset).is_ok());
            self.log_aborted(asker, time);
            // If only the `Step::Rows` has failed, this replica has data that the others lack.
            if restored.is_err() || matches!(step, Step::Rows { .. }) {
                return Err(self.leave_half_done(error));
            }
            if is_undone && !error.is_of_disk() {
                return Err(error.into());
            }
            let part = Write { data: &write.data.slice(..written), is_append: false, ..write };
            return Err(self.end_short_write(time, part, error));
        }
        self.replicate_write(&effect, &*file, write.data)?;
        Ok(effect)
    }

    /// Deletes an object without a name.
    pub fn delete_orphan(&mut self, now: Timestamp, gfid: &Gfid) -> Result<(), Stop> {
        if self.held().hands_over(gfid) || self.transit.is_sealed(gfid) {
            return Ok(());
        }
        if !self.store.is_orphan(gfid) {
            return Ok(());
        }
        self.commit_repeatable(now, Step::DeleteOrphan { gfid: gfid.0 })
    }

    /// Logs an effect of another replica and applies it. One that `is_dropped` is only logged, because a heal will bring
    /// its result.
    pub(super) fn receive(&mut self, ordered: &Ordered, is_dropped: bool) -> Result<Effect, Errno> {
        if self.has_failed() {
            return Err(Errno::EROFS);
        }
        let (Payload { effect, mtime, damaged }, data) = decode_payload(&ordered.payload.joined())?;
        if effect.position != ordered.position {
            return Err(Errno::EPROTO);
        }
        if is_dropped {
            let mut record = effect.clone();
            record.steps.insert(0, Step::Note(Note::Dropped));
            self.store.append(&record)?;
        } else {
            self.snapshots.note(&ordered.keys);
            conflicts::make_way(self, &effect, &ordered.keys)?;
            self.write_ahead(&effect)?;
        }
        self.note_position(effect.position);
        count_change(self, effect.client(), &effect);
        let data = resend::spare_own(self.store.checksums(), &effect, &damaged, data);
        if !is_dropped && let Err(Failure { error, .. }) = self.apply(&effect, &data, Origin::Primary(mtime)) {
            self.note(effect.position, Note::Void(Some(vec![effect.position])))?;
            tracing::error!(set = %self.id, %error, position = %effect.position, "this brick cannot apply a change that the primary applied");
            let error = unreadable::refusal(self, &ordered.keys, error);
            if is_missing(error) {
                conflicts::note(self);
            }
            return Err(error);
        }
        if !is_dropped {
            resend::mark_received(self.store.checksums(), &effect, &damaged)?;
        }
        self.count_unflushed();
        Ok(effect)
    }

    fn take_back(&mut self, effect: &Effect, asker: Option<Asker>, failed: &Step, error: Errno) {
        if let Step::Make { object, .. } = failed {
            self.store.undo_make(&Gfid(object.gfid), object.kind);
        }
        // A rename changes the claims of its own set first: without them the name that it was to get leads nowhere (N2).
        if matches!(failed, Step::Move { .. })
            && let Some(Step::Finish { tx, items, .. }) = effect.steps.iter().take_while(|step| *step != failed).last()
            && let Err(error) = self.store.apply(&Step::undo_claims(*tx, items.clone()), &effect.stamp())
        {
            tracing::error!(set = %self.id, %tx, "cannot restore the claims of a failed rename: {error}");
        }
        if let Some(Step::Commit { tx, .. }) = effect.steps.first()
            && let Err(error) = self.store.apply(&Step::Forget { tx: *tx }, &effect.stamp())
        {
            tracing::error!(set = %self.id, %tx, "cannot roll back a failed commit: {error}");
        }
        tracing::warn!(set = %self.id, %error, position = ?effect.position, "effect rolled back at {failed}");
        self.log_aborted(asker, effect.time);
    }
}
