//! Read-only opens under a lease, which send no request.
//!
//! The file must outlive its last name while it is open. If another mount removes it, the session reports the open with its
//! acknowledgement of the recall. This mount's own removals and locks wait for a real open instead.

use super::{Asked, Fs, Opened, lock, pages, revalidation};
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use std::sync::Arc;
use std::time::Instant;

/// A read-only open that asks for nothing else.
pub(super) fn plain_open(object: ObjectRef) -> Fop {
    Fop::Open { object, truncate: false, writes: false, wants_descriptor: false, wants_content: false }
}

/// Opens a file for which the cache has answered `plain_open`. `None` if the server has to open it after all.
pub(super) fn open(
    fs: &Fs,
    caller: Caller,
    (ino, object): (u64, ObjectRef),
    flags: i32,
    (reply, asked): (FopReply, Asked),
) -> Option<Opened> {
    if fs.pages.is_written(object.gfid) || fs.is_busy(ino) || fs.backend.must_see_reads() {
        return None;
    }
    let heard = pages::heard(fs, &reply, asked);
    // The descriptor counts first, so that an open on the server lasts as long as the local one.
    lock(&fs.holds).open_locally(object, heard).then_some(())?;
    let mut tables = lock(&fs.tables);
    if !tables.cache().open_locally(object, Instant::now()) {
        drop(tables);
        fs.let_go(object);
        return None;
    }
    // Under the lock, so that no recall is acknowledged in between.
    fs.backend.open_locally(object);
    drop(tables);
    Some(revalidation::with_version(fs, ino, fs.add_descriptor(caller, object, flags, true), heard.version))
}

/// Ends a local open.
pub(super) fn close(fs: &Fs, object: ObjectRef) {
    lock(&fs.tables).cache().close_locally(object.gfid);
    fs.backend.close_locally(object);
}

/// The files that have to be opened on their servers before a request is sent.
pub(super) fn needed_for(fs: &Fs, fop: &Fop) -> Vec<ObjectRef> {
    let mut files = lock(&fs.tables).cache().opens_needed(fop);
    files.retain(|file| !lock(&fs.holds).is_open_on_brick(&file.gfid));
    files
}

/// Opens files on their servers for as long as they are open here, and then runs `then`.
pub(super) fn open_on_servers(
    fs: &Arc<Fs>,
    caller: Caller,
    mut files: Vec<ObjectRef>,
    then: impl FnOnce(&Fs, Result<(), Errno>) + Send + 'static,
) {
    let Some(file) = files.pop() else { return then(fs, Ok(())) };
    let theirs = fs.clone();
    let next = move |reply: FopReply| {
        match reply.result {
            Ok(_) => {
                lock(&theirs.holds).opened(file);
                theirs.let_go(file);
            }
            Err(Errno::ESTALE) => {}
            Err(errno) => return then(&theirs, Err(errno)),
        }
        open_on_servers(&theirs, caller, files, then);
    };
    fs.backend.submit(caller, plain_open(file), Box::new(next));
}
