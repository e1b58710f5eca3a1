//! What becomes of changes that were answered and not synced when all machines that had them have lost power, and this one
//! has not (see `tables::unsynced`).

use super::{Fs, lock};
use crate::tables::unsynced::Heard;
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::PieceId;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use std::sync::Arc;

/// A change of a file that is on its way to the brick.
#[derive(Clone, Copy)]
pub(super) struct Changing {
    ino: u64,
    object: ObjectRef,
    handle: Option<u64>,
    number: u64,
    session: u64,
}

impl Fs {
    /// A change is about to be submitted: through which descriptor, and as which piece of the write-behind queue, if so.
    pub(super) fn changing(
        &self,
        (ino, object): (u64, ObjectRef),
        handle: Option<u64>,
        piece: Option<PieceId>,
    ) -> Changing {
        let number = piece.map_or_else(|| lock(&self.writes).number_other(), |piece| piece.number());
        Changing { ino, object, handle, number, session: self.backend.session() }
    }

    /// A change was answered that is not on the disk yet.
    pub(super) fn note_unsynced(&self, changing: Changing, reply: &FopReply) {
        if reply.result.is_err() {
            return;
        }
        let Changing { ino, object, handle, number, session } = changing;
        let heard = Heard { loss: reply.loss, session };
        self.follow_home(object, reply);
        let lost = lock(&self.unsynced).changed(object.gfid, (handle, number), heard);
        // The first change of a file has no entry before.
        self.follow_home(object, reply);
        self.tell_lost((ino, object), lost);
    }

    /// What an fsync is answered that covers the changes up to this number.
    pub(super) fn end_sync(
        &self,
        (ino, object): (u64, ObjectRef),
        handle: u64,
        newest: u64,
        reply: FopReply,
    ) -> Result<(), Errno> {
        self.follow_home(object, &reply);
        reply.result?;
        let lost = lock(&self.unsynced).synced(&object.gfid, newest, reply.loss);
        self.tell_lost((ino, object), lost);
        lock(&self.unsynced).end_sync(&object.gfid, handle)
    }

    /// Runs `then` when it is known whether changes of a file are lost. The brick is asked where it may have lost power since
    /// it was last heard of.
    pub(super) fn look_for_loss(
        self: &Arc<Self>,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        then: impl FnOnce(&Arc<Fs>) + Send + 'static,
    ) {
        let session = self.backend.session();
        let is_in_doubt = lock(&self.unsynced).is_in_doubt(&object.gfid, session);
        if !is_in_doubt {
            return then(self);
        }
        self.submit(caller, Fop::GetAttr { object }, move |fs, reply, _| {
            if reply.result.is_ok() {
                fs.follow_home(object, &reply);
                let lost = lock(&fs.unsynced).heard(&object.gfid, Heard { loss: reply.loss, session });
                fs.tell_lost((ino, object), lost);
            }
            then(fs);
        });
    }

    fn follow_home(&self, object: ObjectRef, reply: &FopReply) {
        if let Some(set) = reply.answered_by {
            lock(&self.unsynced).follow(&object.gfid, (set, reply.loss), self.backend.losses_count());
        }
    }

    /// Changes are gone that these descriptors made: all that have the file open report it, and what the kernel has cached of
    /// it is wrong.
    fn tell_lost(&self, (ino, object): (u64, ObjectRef), lost: Option<Vec<u64>>) {
        let Some(writers) = lost else { return };
        tracing::error!(gfid = %object.gfid, "this file's servers lost power: data that was not synced may be lost");
        let open = lock(&self.files).numbers_of(|file| file.object.gfid == object.gfid);
        lock(&self.unsynced).lost(object.gfid, &writers, &open);
        lock(&self.tables).changed(ino);
        self.invalidations.ask(ino);
    }
}
