//! Reads of small files that need no request. Under a lease, their data comes from the cache.
//!
//! Without a lease, a loose mount uses the data that came with an open for the reads that follow at once. It is dropped with
//! the read of its last byte, a close or another open, and when a change of data or a lock of this mount is answered.
//!
//! Who opens a file need not read it, so the brick leaves the access time alone. Where a read would have moved it, one byte is
//! read from the brick, which nobody waits for and which travels with the next call.

use super::caching::{self, Digest};
use super::{Asked, Fs, lock, revalidation};
use crate::tables::versions::Version;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::fop::{Answer, Fop, FopReply, Making, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::volume_spec::Atime;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Contents kept: one for each program that is between an open and its read.
const FILES_MAX: usize = 64;
/// For how long, from when the brick was asked.
const AGE_MAX: Duration = Duration::from_millis(100);
/// `relatime` moves an access time of this age in any case.
const DAY_S: i64 = 24 * 3600;

#[derive(Clone)]
struct Content {
    data: Bytes,
    attr: Attr,
    asked: Asked,
    /// `Backend::session` that it came over.
    session: u64,
    version: Option<Version>,
    /// The thread that it was asked for.
    opener: Caller,
    is_opened: bool,
}

impl Content {
    fn is_young(&self, fs: &Fs, now: Instant) -> bool {
        now.saturating_duration_since(self.asked.at) < AGE_MAX && self.session == fs.backend.session()
    }
}

/// See the file's head.
#[derive(Default)]
pub(super) struct Contents {
    files: VecDeque<Content>,
    /// What was asked for until then may be of before an own change.
    changed_at: Option<Instant>,
    /// Reads that bricks are to hear of. Each follows a call, and the next call takes them along.
    accessed: Vec<(Caller, ObjectRef)>,
    /// The last open was for reading: so will be that of the file that is looked up next.
    pub are_wanted: bool,
}

impl Contents {
    /// An operation that `outdates` them was answered.
    pub fn forget_all(&mut self, now: Instant) {
        self.files.clear();
        self.changed_at = self.changed_at.max(Some(now));
    }

    /// A file is opened. Its content is for one open: who opens it later may know of a close on another mount since.
    pub fn opened(&mut self, gfid: &Gfid, caller: Caller) {
        self.files.retain_mut(|content| {
            content.attr.gfid != *gfid || (content.opener == caller && !std::mem::replace(&mut content.is_opened, true))
        });
    }

    /// The brick is to hear of a read with the next call.
    pub fn note_access(&mut self, caller: Caller, object: ObjectRef) {
        if self.accessed.iter().all(|(_, other)| *other != object) {
            self.accessed.push((caller, object));
        }
    }

    /// A file was closed.
    pub fn forget(&mut self, gfid: &Gfid) {
        self.files.retain(|content| content.attr.gfid != *gfid);
    }
}

/// Whether reads after an operation have to show more than those before it.
pub(super) fn outdates(fop: &Fop) -> bool {
    match fop {
        Fop::Write { .. } | Fop::Fallocate { .. } | Fop::CopyRange { .. } | Fop::Lock { .. } => true,
        Fop::Open { truncate, .. } | Fop::Make { making: Making::File { truncate, .. }, .. } => *truncate,
        Fop::SetAttr { set, .. } => set.size.is_some(),
        _ => false,
    }
}

/// Whether `relatime` moves the access time with the next read.
fn is_access_due(attr: &Attr) -> bool {
    attr.atime <= attr.mtime.max(attr.ctime) || has_old_atime(attr)
}

pub(super) fn has_old_atime(attr: &Attr) -> bool {
    let now_s = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
    attr.atime.sec < now_s - DAY_S
}

/// Whether the server has to see this read of a leased file. Its reply then brings the new access time.
pub(super) fn takes_access(fs: &Fs, gfid: Gfid) -> bool {
    fs.backend.atime() != Atime::Noatime && lock(&fs.tables).cache().take_access(gfid, is_access_due)
}

/// Reads a file that has no writes queued from the cache.
pub(super) fn read_leased(fs: &Fs, caller: Caller, object: ObjectRef, (offset, size): (u64, u32)) -> Option<Bytes> {
    let read = Fop::Read { object, offset, size, wants_descriptor: false };
    let (reply, _) = caching::peek(fs, None, &read).filter(|_| !fs.backend.must_see_reads())?;
    let (Ok(Answer::Data(data)), Some(attr)) = (reply.result, reply.attr) else { return None };
    if offset.saturating_add(size.into()) >= attr.size {
        lock(&fs.tables).cache().drop_data(object.gfid);
    }
    if takes_access(fs, object.gfid) {
        lock(&fs.contents).note_access(caller.unattended(), object);
    }
    Some(data)
}

/// Keeps the content that came with a reply, unless the cache has it.
pub(super) fn keep_content(fs: &Fs, caller: Caller, reply: &FopReply, asked: Asked) {
    let (Ok(Answer::Data(data)), Some(attr), None) = (&reply.result, &reply.attr, asked.lease) else { return };
    if !lock(&fs.tables).is_loose() {
        return;
    }
    let (session, version) = (fs.backend.session(), revalidation::version_of(fs, reply, asked));
    let content =
        Content { data: data.clone(), attr: attr.clone(), asked, session, version, opener: caller, is_opened: false };
    let mut contents = lock(&fs.contents);
    contents.forget(&attr.gfid);
    if contents.files.len() == FILES_MAX {
        contents.files.pop_front();
    }
    if contents.changed_at < Some(asked.at) {
        contents.files.push_back(content);
    }
}

/// The version of the content that a thread's lookup has fetched for the open that it is making now.
pub(super) fn version_fetched_for(fs: &Fs, caller: Caller, gfid: &Gfid) -> Option<Version> {
    let content = lock(&fs.contents).files.iter().find(|content| content.attr.gfid == *gfid)?.clone();
    content.version.filter(|_| content.opener == caller && !content.is_opened && content.is_young(fs, Instant::now()))
}

/// Reads a file that has no writes queued from its content; `None`: the brick is to be asked.
pub(super) fn read_content(
    fs: &Fs,
    caller: Caller,
    object: ObjectRef,
    (offset, size): (u64, u32),
    now: Instant,
) -> Option<Bytes> {
    let content = lock(&fs.contents).files.iter().find(|content| content.attr.gfid == object.gfid)?.clone();
    let is_young = content.is_young(fs, now);
    let Content { data, attr, asked, version, .. } = content;
    // The kernel takes a short read for the end of the file, whatever size it has been told since.
    if !is_young || offset >= data.len() as u64 || !lock(&fs.tables).is_current(&attr, asked) {
        return None;
    }
    revalidation::note_filled(fs, object, version);
    let (start, mut contents) = (offset as usize, lock(&fs.contents));
    let end = data.len().min(start + size as usize);
    if end == data.len() {
        contents.forget(&object.gfid);
    }
    if is_access_due(&attr) {
        contents.note_access(caller.unattended(), object);
    }
    Some(data.slice(start..end))
}

/// Lets bricks hear of the reads that move access times.
pub(super) fn send_accesses(fs: &Arc<Fs>) {
    let accessed = std::mem::take(&mut lock(&fs.contents).accessed);
    for (caller, object) in accessed {
        let read = Fop::Read { object, offset: 0, size: 1, wants_descriptor: false };
        let done = caching::digesting(fs, None, &read, Digest::WithoutData, |_, _, _| ());
        fs.backend.submit(caller, read, done);
    }
}
