//! Checks at an open whether a file has changed since its pages were cached (see `tables::versions`).

use super::{Asked, Fs, Opened, Reply, contents, lock, pages};
use crate::tables::versions::Version;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CONTENT_MAX_BYTES, Fop, FopReply, ObjectRef};
use brickfs_common::volume_spec::Atime;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroU64;
use std::sync::Arc;

/// The version of the file that a reply describes. `None` if its pages must not be kept.
///
/// The change counter alone detects a rewrite that restores size and mtime. The attributes add changes that bypass the
/// server, and this mount's writes that were applied after they had timed out. The rest covers what no counter of the
/// current home has seen: a power loss, and a stay on another set. A lease stands for all of these but the
/// attributes.
pub(super) fn version_of(fs: &Fs, reply: &FopReply, asked: Asked) -> Option<Version> {
    let is_tracked = reply.others != 0 || asked.lease.is_some();
    let attr = reply.attr.as_ref().filter(|_| is_tracked && !fs.backend.must_see_reads())?;
    let mut hasher = DefaultHasher::new();
    (attr.size, [attr.mtime, attr.ctime].map(|time| (time.sec, time.nsec))).hash(&mut hasher);
    let mut counted = hasher.clone();
    (reply.others, reply.loss, attr.home, fs.backend.sources().generation).hash(&mut counted);
    asked.lease.hash(&mut hasher);
    let hashes = [(counted, reply.others != 0), (hasher, asked.lease.is_some())]
        .map(|(hasher, is_known)| NonZeroU64::new(hasher.finish()).filter(|_| is_known));
    Some(Version { hashes, asked, has_old_atime: contents::has_old_atime(attr) })
}

/// Completes an open with the version that was asked for on its behalf.
pub(super) fn with_version(fs: &Fs, ino: u64, opened: Opened, version: Option<Version>) -> Opened {
    let kept = version.filter(|version| lock(&fs.tables).open_version(ino, opened.handle, *version));
    if kept.is_some_and(|version| version.has_old_atime) && fs.backend.atime() == Atime::Relatime {
        // No read may follow, and cleaners would take a file that is used every day for an unused one.
        lock(&fs.contents).note_access(opened.file.opener, opened.file.object);
    }
    Opened { keeps_pages: kept.is_some(), ..opened }
}

/// Opens a file that is open on its brick already. The brick is asked if that can save reads.
pub(super) fn reopen(fs: &Arc<Fs>, caller: Caller, (ino, object): (u64, ObjectRef), flags: i32, done: Reply<Opened>) {
    if let Some(version) = contents::version_fetched_for(fs, caller, &object.gfid) {
        return done(Ok(with_version(fs, ino, fs.opened(caller, object, flags), Some(version))));
    }
    let mut earlier = lock(&fs.holds).heard(&object.gfid).version;
    let must_ask = {
        let mut tables = lock(&fs.tables);
        earlier = earlier.filter(|version| tables.is_unchanged_since(ino, version.asked));
        let is_large = tables.kernel_size(&object.gfid).is_some_and(|size| size.told > CONTENT_MAX_BYTES.into());
        tables.cached_version(ino).is_some_and(|cached| cached.is_known()) || is_large && earlier.is_none()
    };
    if !must_ask || fs.backend.must_see_reads() {
        // This open drops the pages, so an outdated version only makes the next one drop them again.
        let opened = with_version(fs, ino, fs.opened(caller, object, flags), earlier);
        return done(Ok(Opened { keeps_pages: false, ..opened }));
    }
    fs.submit(caller, Fop::GetAttr { object }, move |fs, reply, asked| {
        if let Err(errno @ (Errno::EIO | Errno::EINTR)) = reply.result {
            fs.let_go(object);
            return done(Err(errno));
        }
        fs.learn(reply.attr.as_ref(), asked);
        let heard = pages::heard(fs, &reply, asked);
        lock(&fs.holds).hear(object.gfid, heard);
        let opened = fs.opened(caller, object, flags);
        match fs.pages.is_written(object.gfid) {
            true => pages::keeping_pages(fs, caller, ino, done)(Ok(opened)),
            false => done(Ok(with_version(fs, ino, opened, heard.version))),
        }
    });
}

/// Pages are filled with data that may be older than the file's last open.
pub(super) fn note_filled(fs: &Fs, object: ObjectRef, version: Option<Version>) {
    let mut tables = lock(&fs.tables);
    let ino = tables.ino(&object.gfid);
    tables.cached_version(ino).into_iter().for_each(|cached| cached.fill_from(version));
}

/// The kernel has sent a request through a descriptor, so its open is over.
pub(super) fn note_used(fs: &Fs, ino: u64, handle: u64) {
    lock(&fs.tables).cached_version(ino).into_iter().for_each(|cached| cached.used(handle));
}
