//! fsync of a directory. Names that were answered and not synced are gone when all machines that had them lose power; an fsync
//! that succeeded after that would call a rename durable that has been undone. So it fails with EIO, once, as that of a file does
//! (`losses`). Names lie on all sets, so a loss of any set counts, from when the change was asked for: one that was on its way may
//! be answered from a record that reached the disk alone.

use super::{Fs, Reply, lock};
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Directories that are remembered; barriers have had the most time for the one that is forgotten.
const DIRS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 12).expect("not zero");

/// When the first change was asked for that no fsync has covered.
#[derive(Clone, Copy)]
struct Since {
    /// No power is lost within one.
    session: u64,
    losses_count: u64,
}

/// Directories whose names were changed here since they were synced.
pub(super) struct UnsyncedDirs(LruCache<Gfid, Since>);

impl Default for UnsyncedDirs {
    fn default() -> UnsyncedDirs {
        UnsyncedDirs(LruCache::new(DIRS_MAX))
    }
}

/// An operation is about to be submitted.
pub(super) fn note_changed_names(fs: &Fs, fop: &Fop) {
    let dirs = match fop {
        Fop::Make { parent, .. } | Fop::Unlink { parent, .. } | Fop::Rmdir { parent, .. } => [Some(parent), None],
        Fop::Link { new_parent, .. } => [Some(new_parent), None],
        Fop::Rename { parent, new_parent, .. } => [Some(parent), Some(new_parent)],
        _ => return,
    };
    let since = Since { session: fs.backend.session(), losses_count: fs.backend.losses_count() };
    for dir in dirs.into_iter().flatten() {
        lock(&fs.unsynced_dirs).0.get_or_insert(dir.gfid, || since);
    }
}

/// Completes a successful fsync of a directory. Fails it if a power loss may have undone changes that it covers.
pub(super) fn check_for_loss(fs: &Arc<Fs>, caller: Caller, directory: ObjectRef, done: Reply<()>) {
    let since = lock(&fs.unsynced_dirs).0.pop(&directory.gfid);
    match since.filter(|since| !fs.backend.reaches_all_sets() || since.session != fs.backend.session()) {
        Some(since) => hear_sets(fs, SetId(0), caller, directory, since, done),
        None => done(Ok(())),
    }
}

/// Has each set from this one on answer something, by which it names its last loss.
fn hear_sets(fs: &Arc<Fs>, set: SetId, caller: Caller, directory: ObjectRef, since: Since, done: Reply<()>) {
    if usize::from(set.0) == fs.backend.set_count() {
        if fs.backend.losses_count() == since.losses_count {
            return done(Ok(()));
        }
        tracing::error!(gfid = %directory.gfid, "the servers lost power: directory changes that were not synced may be lost");
        return done(Err(Errno::EIO));
    }
    let theirs = fs.clone();
    let heard = move |reply: FopReply| match reply.result {
        Ok(_) => hear_sets(&theirs, SetId(set.0 + 1), caller, directory, since, done),
        Err(errno) => {
            lock(&theirs.unsynced_dirs).0.put(directory.gfid, since);
            done(Err(errno));
        }
    };
    let nothing = Fop::ReadDir { directory, after: u64::MAX, limit: 1, plus: false };
    fs.backend.submit_to(set, caller, nothing, Box::new(heard));
}
