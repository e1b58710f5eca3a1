//! Descriptors, and the opens on the servers that stand behind them.
//!
//! A read-only open under a lease sends no request, but the file must outlive its last name. If another mount removes it,
//! the session reports the open with its acknowledgement of the recall. This mount's own removals and locks open it on the
//! server first (`Submission::opens`).

use super::{Answered, Effect, State};
use crate::kernel::Opened;
use crate::tables::cached::Heard;
use crate::tables::handles::OpenFile;
use crate::tables::holds::Releases;
use crate::tables::object_of;
use crate::tables::versions::Version;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CONTENT_MAX_BYTES, Fop, ObjectRef};
use brickfs_common::volume_spec::Atime;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroU64;
use std::time::Instant;

/// A read-only open that asks for nothing else.
pub fn plain_open(object: ObjectRef) -> Fop {
    Fop::Open { object, truncate: false, writes: false, wants_descriptor: false, wants_content: false }
}

/// How a file is opened that its server already counts as open.
pub enum Reopen {
    Done(Opened),
    /// Asking for its version may save reads.
    AskForVersion,
}

impl State {
    pub fn add_descriptor(&mut self, caller: Caller, object: ObjectRef, flags: i32) -> Opened {
        let (gfid, file) = (object.gfid, OpenFile::new(object, flags, caller.unattended()));
        self.contents.opened(&gfid, caller);
        self.revoke_timeout_of(self.tables.ino(&gfid));
        if file.is_cached() && self.pages.opened(gfid, self.holds.heard(&gfid)) {
            self.tables.trust_size(&gfid);
        }
        if file.append {
            self.appends.opened(gfid);
        }
        self.tables.count_descriptor(file, self.host.now());
        let handle = self.files.open(file);
        self.changes.open(handle, gfid);
        self.save_descriptor(handle, file, flags);
        let follows_appends = file.is_read_only && self.appends.is_open(&gfid);
        Opened { handle, file, keeps_pages: false, follows_appends }
    }

    /// Ends a descriptor whose writes are all answered.
    pub fn remove_descriptor(&mut self, ino: u64, handle: u64) {
        self.end_inherited(ino, handle);
        let Some(file) = self.files.close(handle) else { return };
        self.note_written(ino);
        let gfid = file.object.gfid;
        self.changes.release(ino, handle, gfid);
        self.copy_ups.end(&gfid);
        self.tables.uncount_descriptor(handle, file);
        if file.is_cached() {
            self.pages.closed(gfid);
        }
        if file.append {
            self.appends.closed(gfid);
        }
        if file.is_local {
            self.tables.cache().close_locally(gfid);
            self.effects.push(Effect::CloseLocally(file.object));
        }
        self.let_go(file.object);
    }

    /// Opens a file for which the cache has answered `plain_open`. `None` if the server has to open it after all.
    pub fn open_locally(
        &mut self,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        flags: i32,
        hit: &Answered,
    ) -> Option<Opened> {
        if self.is_written(object.gfid) || self.changes.is_busy(ino) || self.backend.must_see_reads() {
            return None;
        }
        let heard = self.hear(hit);
        self.holds.open_locally(object, heard).then_some(())?;
        if !self.tables.cache().open_locally(object, self.host.now()) {
            self.let_go(object);
            return None;
        }
        // Under the lock, so that no recall is acknowledged in between.
        self.backend.open_locally(object);
        let mut opened = self.add_descriptor(caller, object, flags);
        opened.file.is_local = true;
        *self.files.get_mut(opened.handle)? = opened.file;
        Some(self.with_version(ino, opened, heard.version))
    }

    /// Opens a file for cached reads after `Holds::open_again`.
    pub fn reopen(&mut self, caller: Caller, (ino, object): (u64, ObjectRef), flags: i32) -> Reopen {
        let content = self.contents.get(&object.gfid, self.now(), || self.backend.session());
        if let Some(version) = content.filter(|it| it.opener == Some(caller)).and_then(|it| it.version) {
            let opened = self.add_descriptor(caller, object, flags);
            return Reopen::Done(self.with_version(ino, opened, Some(version)));
        }
        let earlier = self.holds.heard(&object.gfid).version.filter(|it| self.tables.is_unchanged_since(ino, it.asked));
        let is_large = self.tables.kernel_size(&object.gfid).is_some_and(|size| size.told > CONTENT_MAX_BYTES.into());
        if (self.tables.has_known_pages(ino) || is_large && earlier.is_none()) && !self.backend.must_see_reads() {
            return Reopen::AskForVersion;
        }
        // This open drops the pages, so an outdated version only makes the next one drop them again.
        let opened = self.add_descriptor(caller, object, flags);
        Reopen::Done(Opened { keeps_pages: false, ..self.with_version(ino, opened, earlier) })
    }

    /// Opens a file with the attributes that its server has just sent. With `revalidates`, the kernel may keep its pages.
    pub fn open_as_answered(
        &mut self,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        flags: i32,
        (answered, revalidates): (&Answered, bool),
    ) -> Opened {
        self.learn(answered.reply.attr.as_ref(), answered.asked);
        let heard = self.hear(answered);
        self.holds.hear(object.gfid, heard);
        self.keep_content(caller, answered);
        let opened = self.add_descriptor(caller, object, flags);
        self.with_version(ino, opened, heard.version.filter(|_| revalidates))
    }

    /// A reply has opened a file, and the kernel is about to get its attributes.
    pub fn hold_with_entry(&mut self, object: ObjectRef, answered: &Answered) {
        let heard = Heard { others: answered.reply.others, is_size_told: true, version: self.version_of(answered) };
        self.holds.opened(object);
        self.holds.hear(object.gfid, heard);
    }

    /// Holds the file that a lookup has opened, for the open that will probably follow.
    pub fn hold_ahead(&mut self, answered: &Answered) {
        if let Some(object) = answered.reply.attr.as_ref().filter(|_| answered.reply.opened).map(object_of) {
            self.hold_with_entry(object, answered);
            let due = self.holds.closed(&object.gfid, self.host.now());
            self.release(due);
        }
    }

    /// A handshake also names the files whose releases wait.
    pub(super) fn update_open_limit(&mut self) {
        self.holds.set_limit(self.backend.open_files_max().saturating_sub(self.releases.waiting_files()));
    }

    /// ENFILE if no further object may be opened, even after the idle ones are released.
    pub fn make_room_to_open(&mut self) -> Result<(), Errno> {
        self.update_open_limit();
        if !self.holds.has_room() {
            self.release_idle();
        }
        if self.holds.has_room() { Ok(()) } else { Err(Errno::ENFILE) }
    }

    /// Ends one use of an open object.
    pub fn let_go(&mut self, object: ObjectRef) {
        self.contents.forget(&object.gfid);
        let due = self.holds.closed(&object.gfid, self.host.now());
        self.release(due);
    }

    /// Releases an object that is about to lose a name and is only held, so that its space is free at once. If the object is
    /// not known, releases all that are only held.
    pub(super) fn end_holds(&mut self, object: Option<ObjectRef>) {
        let Some(object) = object else { return self.release_idle() };
        (0..self.pins.take_file(object)).for_each(|_| self.let_go(object));
        let due = self.holds.take_idle_object(&object.gfid);
        self.release(due);
    }

    pub fn release_idle(&mut self) {
        let idle = self.holds.take_idle();
        self.release(idle);
    }

    pub(super) fn release(&mut self, releases: Releases) {
        for (object, count) in releases {
            (0..count).for_each(|_| self.release_once(object));
        }
    }

    pub(super) fn send_releases(&mut self) {
        while let Some(object) = self.releases.pop() {
            self.effects.push(Effect::Release(object));
        }
    }

    /// A release has been answered. After a failure the next tick sends more: calls that fail at once would recurse.
    pub fn end_release(&mut self, object: ObjectRef, has_succeeded: bool) {
        self.releases.answered(object.home);
        if has_succeeded {
            self.send_releases();
        }
    }

    pub fn expire_pins(&mut self, now: Instant) {
        self.pins.expire(now).into_iter().for_each(|object| self.let_go(object));
    }

    /// The version of the file that a reply describes (`tables::versions`). `None` if its pages must not be kept.
    ///
    /// The change counter alone detects a rewrite that restores size and mtime. The attributes add changes that bypass the
    /// server, and this mount's writes that were applied after they had timed out. The rest covers what no counter of the
    /// current home has seen: a power loss, and a stay on another set. A lease stands for all of these but the attributes.
    pub(super) fn version_of(&self, &Answered { ref reply, asked }: &Answered) -> Option<Version> {
        let is_tracked = reply.others != 0 || asked.lease.is_some();
        let attr = reply.attr.as_ref().filter(|_| is_tracked && !self.backend.must_see_reads())?;
        let mut hasher = DefaultHasher::new();
        (attr.size, [attr.mtime, attr.ctime].map(|time| (time.sec, time.nsec))).hash(&mut hasher);
        let mut counted = hasher.clone();
        (reply.others, reply.loss, attr.home, self.backend.sources().generation).hash(&mut counted);
        asked.lease.hash(&mut hasher);
        let hashes = [(counted, reply.others != 0), (hasher, asked.lease.is_some())]
            .map(|(hasher, is_known)| NonZeroU64::new(hasher.finish()).filter(|_| is_known));
        Some(Version { hashes, asked, has_old_atime: super::reads::has_old_atime(attr, self.host.unix_time()) })
    }

    /// Completes an open with the version that was fetched for it.
    fn with_version(&mut self, ino: u64, opened: Opened, version: Option<Version>) -> Opened {
        let kept = version.filter(|version| self.tables.open_version(ino, opened.handle, *version));
        if kept.is_some_and(|version| version.has_old_atime) && self.backend.atime() == Atime::Relatime {
            // No read may follow, and cleaners would take a file that is used every day for an unused one.
            self.note_access(opened.file.opener, opened.file.object);
        }
        Opened { keeps_pages: kept.is_some(), ..opened }
    }

    /// The kernel has sent a request through a descriptor, so its open is over.
    pub fn note_used(&mut self, ino: u64, handle: u64) {
        self.tables.cached_version(ino).into_iter().for_each(|cached| cached.used(handle));
    }
}
