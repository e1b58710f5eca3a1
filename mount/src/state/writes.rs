//! Drives the queue of changes: puts writes into it, carries out its steps, and keeps the caches in line with its results.

use super::pages::Bypass;
use super::requests::Call;
use super::{Asked, Effect, Route, State};
use crate::changes::{Operation, Origin, Step};
use crate::kernel::{Told, Writing};
use crate::promise::{Pending, Promise, promise};
use brickfs_client::mistakes::Mistake;
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::{Answered, CROWDED_PIECE_BYTES, Change, Write};
use brickfs_common::attr::SetAttr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, ObjectRef, PIECE_BYTES, WriteFlags};
use brickfs_common::ids::Gfid;
use std::time::Duration;

/// What waits in the queue.
pub enum Waiter {
    /// An operation. The second field is set for a write that the kernel's pages do not show.
    Operation(Promise<u32>, Option<Bypass>),
    /// A request that conflicts with the backlog.
    Call(Box<Call>),
}

impl State {
    /// Whether a write may meet a full disk or quota. It must not be buffered then, because shells ignore the result of a close.
    fn is_near_limit(&self, file: ObjectRef, offset: u64, size: usize) -> bool {
        let (end, bytes) = (offset.saturating_add(size as u64), self.changes.unanswered_bytes() + size);
        !self.backend.has_room(file, end, bytes as u64) && !Mistake::BuffersNearLimit.is_planted()
    }

    /// Queues a write. It is answered at once, or with its own result if the descriptor asks for that or space is short.
    pub fn queue_write(&mut self, caller: Caller, write: Writing) -> Result<Pending<u32>, Errno> {
        let Writing { ino, handle, offset, is_writeback, is_append, .. } = write;
        if is_writeback {
            // The pages differ from the file even if this write is refused.
            self.tables.changed(ino);
            self.note_refused_pages(handle);
        }
        let file = self.usable_file(handle)?;
        if !is_writeback && self.backend.is_read_without_lease() {
            return Err(Errno::EROFS);
        }
        self.changes.check_write(handle)?;
        let (now, home, size) = (self.now(), file.object.home, write.data.len());
        let is_through = is_append
            || file.append
            || file.direct
            || file.sync
            || is_writeback
            || self.is_near_limit(file.object, offset, size);
        let sync = file.sync || write.is_sync && (file.append || file.direct);
        let is_split = size > CROWDED_PIECE_BYTES && self.backend.is_crowded(home);
        let (promise, written) = promise();
        let write = Write {
            ino,
            handle,
            object: file.object,
            // Dirty pages belong to every process that maps them, so killing the one that writes them back must not drop them.
            caller: if is_writeback { file.opener } else { caller },
            offset,
            flags: WriteFlags { append: is_append, kill_priv: write.kill_priv, sync },
            piece_bytes: if is_split { CROWDED_PIECE_BYTES } else { PIECE_BYTES },
            answered: match is_through {
                true => Answered::Done,
                // A brick on this host writes while the program sets the owner, the mode and the times.
                false if self.backend.is_near(home) => Answered::Queued,
                false if self.tables.may_plug(ino, handle, now) => Answered::Plugged,
                false => Answered::Queued,
            },
            answer: Waiter::Operation(promise, Bypass::of(&write, file)),
            data: write.data,
        };
        self.changes.queue_write(write, self.backend.path_bytes(home), now);
        self.pages.change(file.object.gfid, file.is_cached());
        let end = offset.saturating_add(size as u64);
        self.tables.reaches(ino, end);
        if is_through {
            self.tables.changed(ino);
        } else {
            self.tables.wrote(ino, end);
        }
        Ok(written)
    }

    /// Queues a change of the mode or the times of a file that this mount has created and is still writing. The close
    /// reports an error. The answer has no timeout, because only the brick knows the ctime.
    pub fn queue_attributes(&mut self, caller: Caller, ino: u64, set: SetAttr) -> Option<Told> {
        // The queue relies on the order of the stream, which does not hold for a moving file.
        if set.size.is_some() || self.backend.sources().is_moving {
            return None;
        }
        let (object, handle, attr) = self.tables.set_made(ino, (caller.uid, caller.pid), &set)?;
        if !self.changes.queue_attributes(Change { ino, handle, object, caller, set }) {
            self.tables.changed(ino);
            return None;
        }
        Some(Told { ino, attr, ttl: Duration::ZERO })
    }

    /// See `Changes::expedite`.
    pub fn expedite(&mut self, operation: Operation<'_>) -> bool {
        self.changes.expedite(operation, (&self.tables, &self.writeback.private), || self.host.now())
    }

    /// See `Changes::barrier`.
    pub fn barrier(&mut self, operation: Operation<'_>, pid: u32) -> Vec<Pending<u32>> {
        let (mut waits, now, files_move) = (Vec::new(), self.now(), self.backend.sources().is_moving);
        self.changes.barrier((operation, pid), (&self.tables, &self.writeback.private, files_move), now, || {
            let (promise, wait) = promise();
            waits.push(wait);
            Waiter::Operation(promise, None)
        });
        waits
    }

    /// Carries out the queue's steps.
    pub(super) fn advance_changes(&mut self) {
        while let Some(step) = self.changes.next_step() {
            match step {
                Step::Send(caller, fop, origin) => {
                    self.send_accesses();
                    let submission = self.begin(origin, Route::To(None), caller, fop);
                    self.effects.push(Effect::Submit(submission));
                }
                Step::SendQueued(caller, fop, origin, (set, queued)) => {
                    let submission = self.begin(origin, Route::Queued(set, queued), caller, fop);
                    self.effects.push(Effect::Submit(submission));
                }
                Step::Failed(entry, is_first) => self.take_failure(&entry, is_first),
                Step::Answer(Waiter::Call(call), result) => self.resume(*call, result.map(drop)),
                Step::Answer(Waiter::Operation(promise, Some(bypass)), result) => {
                    self.answer_bypass(bypass, result.is_ok(), promise.bind(result));
                }
                Step::Answer(Waiter::Operation(promise, None), result) => {
                    self.effects.push(Effect::Wake(promise.bind(result)))
                }
                Step::Invalidate(ino) => self.invalidate(ino),
            }
        }
    }

    /// Keeps the attributes in the reply to a queued change, for which no operation waits.
    pub(super) fn learn_from_queued(&mut self, origin: Origin, reply: &FopReply, asked: Asked) {
        if matches!(origin, Origin::Backlog { .. }) {
            return self.note_real_times(reply);
        }
        let (Origin::Write { ino, .. } | Origin::Attributes { ino, .. }) = origin else { return };
        match (&reply.result, &reply.attr, origin) {
            (Ok(_), Some(attr), _) => self.learn(Some(attr), asked),
            (Ok(_), None, Origin::Write { .. }) => self.tables.count_change(ino),
            _ => self.tables.changed(ino),
        }
    }

    /// If a file's changes are lost, what the mount and the kernel have cached of it is wrong.
    pub fn forget_lost(&mut self, file: Option<Gfid>) {
        if let Some(ino) = file.map(|file| self.tables.ino(&file)) {
            self.tables.changed(ino);
            self.invalidate(ino);
        }
    }
}
