//! Decides which changes a mount with `-o writeback` answers at once, predicts their results and puts them into the backlog.
//! Each method returns `None` without any effect if the servers have to decide.

use super::{Answered, State};
use crate::changes::{Entry, Guard};
use crate::kernel::{Told, Writing};
use crate::tables::object_of;
use crate::tables::permit::growth_of;
use crate::tables::private::Private;
use brickfs_client::mistakes::Mistake;
use brickfs_client::volume::Caller;
use brickfs_common::acl::compute_inherited;
use brickfs_common::attr::{Attr, Kind, SetAttr, SetTime, Timestamp, without_suidgid};
use brickfs_common::fop::{Fop, FopReply, Making, ObjectRef, PIECE_BYTES, WriteFlags};
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_common::quota::Usage;
use brickfs_common::writeback::{Queued, complete_gfid};
use bytes::Bytes;
use std::time::Duration;

/// A larger file is written like any other, with many writes in flight, and its close waits for them.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Every supported file system stores a link target of this length, and the times in this range.
const TARGET_BYTES_MAX: usize = 1000;
const SECONDS: std::ops::Range<i64> = 0..1 << 31;
/// Objects on each set whose handles share a directory.
const BUCKET_OBJECTS: usize = 512;

/// The attributes of a new object, and its default ACL or link target, as the servers will decide them (PROTOCOL 27).
fn inherit(
    caller: Caller,
    parent: &Private,
    (making, perm, umask): (&Making, u32, u32),
) -> Option<(Attr, Option<Bytes>)> {
    let is_directory = *making == Making::Directory;
    let inherited = compute_inherited(parent.data.as_deref(), perm & 0o7777, umask, is_directory);
    let (setgid, has_acl) =
        (parent.attr.perm & libc::S_ISGID, inherited.access.is_some() || inherited.default.is_some());
    let attr = Attr {
        perm: inherited.perm,
        uid: caller.uid,
        gid: if setgid != 0 { parent.attr.gid } else { caller.gid },
        project: parent.attr.project,
        has_acl,
        ..Attr::empty(Gfid::ROOT, parent.attr.home, Kind::File)
    };
    match making {
        Making::File { .. } => Some((attr, None)),
        Making::Directory => {
            let attr =
                Attr { kind: Kind::Directory, perm: attr.perm | setgid, nlink: 2, size: parent.attr.size, ..attr };
            Some((attr, inherited.default.map(Bytes::from)))
        }
        Making::Symlink(target) if (1..=TARGET_BYTES_MAX).contains(&target.len()) => {
            let attr = Attr { kind: Kind::Symlink, perm: 0o777, size: target.len() as u64, has_acl: false, ..attr };
            Some((attr, Some(target.clone())))
        }
        Making::Symlink(_) | Making::Record(..) | Making::UnnamedFile => None,
    }
}

/// The time of an object's next change. The mount's estimate can lag behind a time that a server has given the object.
fn next_time(attr: &Attr, estimate: Timestamp) -> Timestamp {
    estimate.max(attr.ctime.after(Duration::from_nanos(1)))
}

/// A directory's attributes after a change of its entries.
fn touch(directory: &mut Attr, estimate: Timestamp, subdirs: i32) {
    let time = next_time(directory, estimate);
    (directory.mtime, directory.ctime) = (time, time);
    directory.nlink = directory.nlink.saturating_add_signed(subdirs);
}

/// A removal that may be queued.
pub struct Removal {
    pub directory: Attr,
    object: Attr,
    guard: Guard,
}

impl State {
    /// Whether a project can be below a quota. The map mentions a volume's first quota only after some seconds.
    pub fn may_have_quota(&self, project: u32) -> bool {
        project != 0 || self.backend.has_quotas()
    }

    /// Whether a change in a project may be queued now.
    fn admits(&mut self, growth: Usage, project: u32) -> bool {
        let (now, project) = (self.now(), self.may_have_quota(project).then_some(project));
        self.valid_permit().is_some() && self.writeback.permit.has_room(growth, project, now)
    }

    /// The attributes of an inode, if it is private.
    pub fn private_attr(&self, ino: u64) -> Option<Attr> {
        self.writeback
            .is_on
            .then(|| self.writeback.private.get(self.tables.object(ino)?.gfid))?
            .map(|it| it.attr.clone())
    }

    fn choose_gfid(&mut self, (parent, name): (Gfid, &Name), is_directory: bool) -> Option<Queued> {
        let tag = self.valid_permit()?;
        if self.writeback.bucket.1 == 0 {
            self.writeback.bucket = (self.host.random() as u16, BUCKET_OBJECTS * self.backend.set_count().max(1));
        }
        self.writeback.bucket.1 -= 1;
        let (prefix, time) =
            (tag.prefix(self.writeback.bucket.0, is_directory), self.writeback.permit.stamp(self.host.now()));
        Some(Queued { time, gfid: complete_gfid(prefix, (parent, name), time), ctime_max: None, is_answered: false })
    }

    /// The gfid for a mkdir that waits for its reply, if the new directory can be private.
    pub fn choose_private_top(&mut self, parent: ObjectRef, name: &Name) -> Option<Queued> {
        let has_room = self.writeback.permit.has_room(Usage::NONE, None, self.now());
        has_room.then(|| self.choose_gfid((parent.gfid, name), true))?
    }

    /// That mkdir has succeeded, and so has the request for the directory's default ACL if it has one.
    pub fn add_private_top(&mut self, name: (Gfid, Name), attr: &Attr, default_acl: Option<Bytes>) {
        if self.valid_permit().is_some_and(|tag| tag.has_directory(attr.gfid)) {
            self.writeback.private.add(name, Private::new(attr.clone(), None, default_acl));
        }
    }

    /// Creates an object in a private directory.
    pub fn queue_make(&mut self, caller: Caller, fop: &Fop) -> Option<Answered> {
        let Fop::Make { parent, ref name, ref making, perm, umask } = *fop else { return None };
        let directory =
            self.writeback.private.get(parent.gfid).filter(|_| self.writeback.private.lacks(parent.gfid, name))?;
        let (attr, data) = inherit(caller, directory, (making, perm, umask))?;
        let may_queue =
            !self.tables.has_locks(self.tables.ino(&parent.gfid)) && self.admits(growth_of(fop), attr.project);
        let is_directory = attr.kind == Kind::Directory;
        let Queued { time, gfid, .. } = may_queue.then(|| self.choose_gfid((parent.gfid, name), is_directory))??;
        let home = self.backend.dentry_set(parent.gfid, name);
        let attr = Attr { gfid, home, atime: time, mtime: time, ctime: time, btime: time, ..attr };
        let (private, entry) = (&mut self.writeback.private, (parent.gfid, name.clone()));
        touch(&mut private.get_mut(parent.gfid)?.attr, time, is_directory.into());
        private.add(entry.clone(), Private::new(attr.clone(), Some(entry), data));
        private.unsent_times.extend((!is_directory).then_some(gfid));
        // It must never open a file that another mount has created.
        let (making, open) = match *making {
            Making::File { open, .. } => (Making::File { open, exclusive: true, truncate: false }, open),
            ref other => (other.clone(), false),
        };
        let (fop, place) =
            (Fop::Make { parent, name: name.clone(), making, perm, umask }, self.place(parent.gfid, name));
        let (object, guard) = (object_of(&attr), self.guard_of(&attr));
        self.queue(Entry { caller: caller.unattended(), fop, object, time, guard, handle: None, place });
        if !open {
            self.queue_times(gfid);
        }
        let asked = self.tables.asked(self.now()).predicted();
        Some(Answered { reply: FopReply { attr: Some(attr), ..FopReply::done(0) }, asked })
    }

    /// Writes to a small private file through the page cache.
    pub fn queue_private_write(&mut self, caller: Caller, write: &Writing) -> Option<u32> {
        let Writing { ino, handle, offset, ref data, .. } = *write;
        let (file, attr) = (self.usable_file(handle).ok()?, self.private_attr(ino)?);
        let end = offset.saturating_add(data.len() as u64);
        let is_buffered = file.is_cached() && !(file.sync || write.is_sync || write.is_append || write.is_writeback);
        let is_small =
            end <= FILE_BYTES_MAX.min(self.backend.unstriped_bytes()) && (1..=PIECE_BYTES).contains(&data.len());
        let (object, flags) = (file.object, WriteFlags::default());
        let fop = Fop::Write { object, offset, data: data.clone(), flags };
        if !(is_buffered
            && is_small
            && without_suidgid(attr.perm).is_none()
            && self.admits(growth_of(&fop), attr.project))
        {
            return None;
        }
        let time = next_time(&attr, self.writeback.permit.stamp(self.host.now()));
        let Private { attr, name, .. } = self.writeback.private.get_mut(object.gfid)?;
        (attr.size, attr.mtime, attr.ctime) = (attr.size.max(end), time, time);
        attr.blocks = attr.size.next_multiple_of(4096) / 512;
        let (attr, (parent, name)) = (attr.clone(), name.clone()?);
        let guard = self.guard_of(&attr);
        self.writeback.private.unsent_times.insert(object.gfid);
        let place = self.place(parent, &name);
        self.queue(Entry { caller: caller.unattended(), fop, object, time, guard, handle: Some(handle), place });
        self.pages.change(object.gfid, true);
        self.tables.reaches(ino, end);
        self.tables.wrote(ino, end);
        Some(data.len() as u32)
    }

    /// Changes the mode, the owner or the times of an object in a private directory.
    pub fn queue_set_attr(&mut self, caller: Caller, ino: u64, set: SetAttr) -> Option<Told> {
        let private = self.writeback.private.get(self.tables.object(ino)?.gfid).filter(|it| it.name.is_some())?;
        let (before, changes_owner) = (private.attr.clone(), set.uid.is_some() || set.gid.is_some());
        let is_storable = |time: Option<SetTime>| !matches!(time, Some(SetTime::At(at)) if !SECONDS.contains(&at.sec));
        let is_plain = set.size.is_none()
            && is_storable(set.atime)
            && is_storable(set.mtime)
            && (before.uid != 0 || caller.uid == 0)
            && (before.kind != Kind::Symlink || set.perm.is_none())
            && (before.kind == Kind::Directory || !changes_owner || before.perm & 0o6000 == 0);
        if !(is_plain && self.admits(Usage::NONE, before.project)) {
            return None;
        }
        let time = next_time(&before, self.writeback.permit.stamp(self.host.now()));
        let fixed = |it: Option<SetTime>| it.map(|it| if it == SetTime::Now { SetTime::At(time) } else { it });
        let set = SetAttr { atime: fixed(set.atime), mtime: fixed(set.mtime), ..set };
        let attr = Attr { ctime: time, perm: set.perm.unwrap_or(before.perm), ..set.applied_to(&before) };
        self.writeback.private.get_mut(before.gfid)?.attr = attr;
        self.queue_private_attributes(caller, before.gfid, set);
        self.tables.expire_attributes(ino);
        let predicted = self.predict(&Fop::GetAttr { object: object_of(&before) })?;
        self.tell_attr(ino, predicted).ok()
    }

    /// What the mount knows about a name without asking, if that is enough to queue its removal.
    pub fn plan_removal(&mut self, fop: &Fop) -> Option<Removal> {
        let (Fop::Unlink { parent, name } | Fop::Rmdir { parent, name }) = fop else { return None };
        // SQLite commits by removing its journal.
        if !self.writeback.is_on || self.tables.has_locks(self.tables.ino(&parent.gfid)) {
            return None;
        }
        let mut current = |fop: Fop| {
            let found = self.look_in_cache(None, &fop).ok()??;
            found.reply.attr.filter(|_| found.asked.is_predicted || found.asked.lease.is_some())
        };
        let directory = current(Fop::GetAttr { object: *parent })?;
        let object = current(Fop::Lookup { parent: *parent, name: name.clone() })?;
        let (private, is_rmdir) = (self.writeback.private.get(object.gfid), matches!(fop, Fop::Rmdir { .. }));
        let is_removed = |name: &Name| self.changes.has_queued_name(object.gfid, name);
        let (may_queue, guard) = match (object.kind, private) {
            (Kind::Directory, Some(private)) => (is_rmdir && private.is_empty_directory(), Guard::None),
            (Kind::Directory, None) => {
                (is_rmdir && self.tables.cache_view().lists_only(object.gfid, self.now(), is_removed), Guard::None)
            }
            (_, Some(_)) => (!is_rmdir, self.guard_of(&object)),
            // The removal of one hard link changes the ctime of the others.
            (_, None) => {
                let is_written = self.changes.is_busy(self.tables.ino(&object.gfid));
                (!is_rmdir && object.nlink == 1 && !is_written, Guard::Unchanged(object.ctime))
            }
        };
        may_queue.then_some(Removal { directory, object, guard })
    }

    /// Removes a name that is private, or leased and in an exclusive directory.
    pub fn queue_removal(&mut self, caller: Caller, fop: &Fop) -> Option<()> {
        let (Fop::Unlink { parent, name } | Fop::Rmdir { parent, name }) = fop else { return None };
        let is_unseen = self.valid_permit()?.has_directory(parent.gfid)
            || self.writeback.exclusive.try_use(parent.gfid, self.host.now());
        (is_unseen || Mistake::RemovesInSharedDirectory.is_planted()).then_some(())?;
        let Removal { mut directory, object, guard } = self.plan_removal(fop)?;
        self.admits(Usage::NONE, directory.project).then_some(())?;
        let (time, place) = (self.writeback.permit.stamp(self.host.now()), self.place(parent.gfid, name));
        touch(&mut directory, time, -i32::from(object.kind == Kind::Directory));
        match self.writeback.private.get_mut(parent.gfid) {
            Some(private) => private.attr = directory,
            None => {
                self.writeback.predicted.insert(parent.gfid);
                self.tables.cache().predict(directory);
            }
        }
        self.writeback.private.remove(&(parent.gfid, name.clone()));
        self.writeback.private.forget(object.gfid);
        self.tables.cache().end_prediction(object.gfid);
        let key = self.tables.key(self.tables.ino(&parent.gfid), name.as_bytes());
        self.begin_removal(key);
        self.tables.unname(key);
        self.tables.unlinked(&Attr { nlink: 0, ..object.clone() });
        let guard = if Mistake::RemovesChangedFile.is_planted() { Guard::None } else { guard };
        let (caller, object) = (caller.unattended(), object_of(&object));
        self.queue(Entry { caller, fop: fop.clone(), object, time, guard, handle: None, place });
        Some(())
    }
}
