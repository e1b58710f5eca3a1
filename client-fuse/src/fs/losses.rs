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

/// A change is about to be submitted: through which descriptor, and as which piece of the write-behind queue, if so.
pub(super) fn changing(
    fs: &Fs,
    (ino, object): (u64, ObjectRef),
    handle: Option<u64>,
    piece: Option<PieceId>,
) -> Changing {
    let number = piece.map_or_else(|| lock(&fs.writes).number_other(), |piece| piece.number());
    Changing { ino, object, handle, number, session: fs.backend.session() }
}

/// A change was answered that is not on the disk yet.
pub(super) fn note_unsynced(fs: &Fs, changing: Changing, reply: &FopReply) {
    if reply.result.is_err() {
        return;
    }
    let Changing { ino, object, handle, number, session } = changing;
    let heard = Heard { loss: reply.loss, session };
    follow_home(fs, object, reply);
    let lost = lock(&fs.unsynced).changed(object.gfid, (handle, number), heard);
    // The first change of a file has no entry before.
    follow_home(fs, object, reply);
    tell_lost(fs, (ino, object), lost);
}

/// What an fsync is answered that covers the changes up to this number.
pub(super) fn end_sync(
    fs: &Fs,
    (ino, object): (u64, ObjectRef),
    handle: u64,
    newest: u64,
    reply: FopReply,
) -> Result<(), Errno> {
    follow_home(fs, object, &reply);
    reply.result?;
    let lost = lock(&fs.unsynced).synced(&object.gfid, newest, reply.loss);
    tell_lost(fs, (ino, object), lost);
    lock(&fs.unsynced).end_sync(&object.gfid, handle)
}

/// Runs `then` when it is known whether changes of a file are lost. The brick is asked where it may have lost power since
/// it was last heard of.
pub(super) fn look_for_loss(
    fs: &Arc<Fs>,
    caller: Caller,
    (ino, object): (u64, ObjectRef),
    then: impl FnOnce(&Arc<Fs>) + Send + 'static,
) {
    let session = fs.backend.session();
    let is_in_doubt = lock(&fs.unsynced).is_in_doubt(&object.gfid, session);
    if !is_in_doubt {
        return then(fs);
    }
    fs.submit(caller, Fop::GetAttr { object }, move |fs, reply, _| {
        if reply.result.is_ok() {
            follow_home(fs, object, &reply);
            let lost = lock(&fs.unsynced).heard(&object.gfid, Heard { loss: reply.loss, session });
            tell_lost(fs, (ino, object), lost);
        }
        then(fs);
    });
}

fn follow_home(fs: &Fs, object: ObjectRef, reply: &FopReply) {
    if let Some(set) = reply.answered_by {
        lock(&fs.unsynced).follow(&object.gfid, (set, reply.loss), fs.backend.losses_count());
    }
}

/// Changes are gone that these descriptors made: all that have the file open report it, and what the kernel has cached of
/// it is wrong.
fn tell_lost(fs: &Fs, (ino, object): (u64, ObjectRef), lost: Option<Vec<u64>>) {
    let Some(writers) = lost else { return };
    tracing::error!(gfid = %object.gfid, "this file's servers lost power: data that was not synced may be lost");
    let open = lock(&fs.files).numbers_of(|file| file.object.gfid == object.gfid);
    lock(&fs.unsynced).lost(object.gfid, &writers, &open);
    lock(&fs.tables).changed(ino);
    fs.invalidations.ask(ino);
}
