//! Reads of small files that need no request, and the access times that such reads have to move.

use super::{Answered, State};
use crate::tables::contents::Content;
use crate::tables::versions::Version;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::fop::{Answer, Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::volume_spec::Atime;
use bytes::Bytes;

/// Whether `relatime` moves an access time because of its age alone.
pub fn has_old_atime(attr: &Attr, unix_time: i64) -> bool {
    attr.atime.sec < unix_time - 24 * 3600
}

/// Whether `relatime` moves the access time with the next read.
fn is_access_due(attr: &Attr, unix_time: i64) -> bool {
    attr.atime <= attr.mtime.max(attr.ctime) || has_old_atime(attr, unix_time)
}

impl State {
    /// Reads a file that has no queued writes, if the mount has its data.
    pub fn read_from_memory(&mut self, caller: Caller, object: ObjectRef, at: (u64, u32)) -> Option<Bytes> {
        self.read_leased(caller, object, at).or_else(|| self.read_content(caller, object, at))
    }

    fn read_leased(&mut self, caller: Caller, object: ObjectRef, (offset, size): (u64, u32)) -> Option<Bytes> {
        let read = Fop::Read { object, offset, size, wants_descriptor: false };
        let reply = self.look_in_cache(None, &read).ok()?.filter(|_| !self.backend.must_see_reads())?.reply;
        let (Ok(Answer::Data(data)), Some(attr)) = (reply.result, reply.attr) else { return None };
        if offset.saturating_add(size.into()) >= attr.size {
            self.tables.cache().drop_data(object.gfid);
        }
        if self.takes_access(object.gfid) {
            self.note_access(caller.unattended(), object);
        }
        Some(data)
    }

    fn read_content(&mut self, caller: Caller, object: ObjectRef, (offset, size): (u64, u32)) -> Option<Bytes> {
        let Content { data, attr, asked, version, .. } =
            self.contents.get(&object.gfid, self.now(), || self.backend.session())?.clone();
        // The kernel takes a short read for the end of the file, whatever size it has been told since.
        if offset >= data.len() as u64 || !self.tables.is_current(&attr, asked) {
            return None;
        }
        self.note_filled(object.gfid, version);
        let end = data.len().min(offset as usize + size as usize);
        if end == data.len() {
            self.contents.forget(&object.gfid);
        }
        if is_access_due(&attr, self.host.unix_time()) {
            self.note_access(caller.unattended(), object);
        }
        Some(data.slice(offset as usize..end))
    }

    /// Keeps the data that came with an open, unless the cache has it.
    pub fn keep_content(&mut self, caller: Caller, answered @ &Answered { ref reply, asked }: &Answered) {
        if let (Ok(Answer::Data(data)), Some(attr), None) = (&reply.result, &reply.attr, asked.lease)
            && self.tables.is_loose()
        {
            let (session, version, opener) = (self.backend.session(), self.version_of(answered), Some(caller));
            self.contents.add(Content { data: data.clone(), attr: attr.clone(), asked, session, version, opener });
        }
    }

    /// Drops what the mount knows of a file that another mount has changed.
    pub fn outdate(&mut self, ino: u64, gfid: Gfid) {
        self.contents.forget(&gfid);
        self.tables.changed(ino);
    }

    /// Pages are filled with data that may be older than the file's last open.
    pub fn note_filled(&mut self, gfid: Gfid, version: Option<Version>) {
        self.tables.cached_version(self.tables.ino(&gfid)).into_iter().for_each(|cached| cached.fill_from(version));
    }

    /// Whether the server has to see this read of a leased file. Its reply then brings the new access time.
    pub fn takes_access(&mut self, gfid: Gfid) -> bool {
        let is_due = |attr: &Attr| is_access_due(attr, self.host.unix_time());
        self.backend.atime() != Atime::Noatime && self.tables.cache().take_access(gfid, is_due)
    }

    pub(super) fn note_access(&mut self, caller: Caller, object: ObjectRef) {
        if self.accesses.iter().all(|(_, other)| *other != object) {
            self.accesses.push((caller, object));
        }
    }
}
