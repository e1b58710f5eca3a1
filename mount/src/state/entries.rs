//! The names and attributes that the kernel gets, and what this mount's changes of names do to them.

use super::{Answered, Asked, State};
use crate::kernel::Told;
use crate::ledger::marks;
use crate::tables::DentryKey;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CONTENT_MAX_BYTES, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::stripes::is_partial;
use std::time::Duration;

impl State {
    /// Keeps attributes that came with a reply, unless they may predate a write of this mount.
    pub fn learn(&mut self, attr: Option<&Attr>, asked: Asked) {
        if let Some(attr) = attr.filter(|attr| !is_partial(attr) && !self.is_busy(attr)) {
            self.tables.learn(attr, asked);
        }
    }

    fn is_busy(&self, attr: &Attr) -> bool {
        attr.kind == Kind::File && self.changes.is_busy(self.tables.ino(&attr.gfid))
            || self.changes.is_queued(attr.gfid)
    }

    /// Whether the attributes that came with a name may go to the kernel. They must not be older than a write of this
    /// mount or than what the kernel has, and must not lack a part of a striped file that is open.
    pub fn may_enter(&self, attr: &Attr, asked: Asked) -> bool {
        if asked.is_predicted {
            return attr.kind == Kind::Directory || self.tables.is_current(attr, asked);
        }
        let lacks_size = is_partial(attr) && self.files.all().any(|file| file.object.gfid == attr.gfid);
        !self.is_busy(attr) && !lacks_size && self.tables.is_current(attr, asked)
    }

    /// Counts the kernel's lookup of a name.
    pub fn enter(&mut self, (parent, name): (u64, &[u8]), attr: &Attr, asked: Asked) -> Told {
        let ino = self.tables.enter(self.tables.key(parent, name), attr, asked);
        let ttl = self.tables.tell(ino, attr, Some((parent, name)), asked, self.host.now());
        if is_partial(attr) {
            // It serves this one use of the name. A stat asks again, and waits for all parts.
            self.tables.changed(ino);
            return Told { ino, ttl: Duration::ZERO, attr: Attr { rdev: 0, ..attr.clone() } };
        }
        Told { ino, ttl, attr: self.tables.shown_times.show(ino, attr.clone()) }
    }

    /// The answer to a request for an inode's attributes.
    pub fn tell_attr(&mut self, ino: u64, answered: Answered) -> Result<Told, Errno> {
        self.revalidate_gateway_pages(&answered);
        let Answered { reply, asked } = answered;
        reply.result.inspect_err(|errno| self.note_failure(ino, *errno))?;
        let attr = reply.attr.ok_or(Errno::EIO)?;
        self.learn(Some(&attr), asked);
        self.tables.told_of(ino, &attr);
        let ttl = self.tables.tell(ino, &attr, None, asked, self.host.now());
        Ok(Told { ino, attr: self.tables.shown_times.show(ino, attr), ttl })
    }

    /// If an inode has turned out to be gone, its names have to be looked up again.
    pub fn note_failure(&mut self, ino: u64, errno: Errno) {
        if errno == Errno::ESTALE {
            self.tables.gone(ino);
        }
    }

    /// Whether a leased file has just been created, and all its data is in one queued write.
    pub fn is_new_and_small(&self, ino: u64) -> bool {
        let (Some(bytes), now) = (self.changes.plugged_bytes(ino), self.now()) else { return false };
        let is_whole = |attr: &Attr| attr.size == bytes as u64 && attr.size <= CONTENT_MAX_BYTES.into();
        self.tables.just_made(ino, now).is_some_and(is_whole) && self.tables.is_leased(ino, now)
    }

    /// A name is about to be removed. Returns its inode and that object's home, if they are known.
    pub fn begin_removal(&mut self, key: DentryKey) -> (Option<u64>, Option<SetId>) {
        let (target, object) = self.take_name(key);
        self.end_holds(object);
        (target, object.map(|object| object.home))
    }

    pub fn end_removal(&mut self, key: DentryKey, target: Option<u64>, Answered { reply, asked }: &Answered) {
        if reply.result.is_ok() {
            self.tables.unname(key);
            match (&reply.attr, target) {
                (Some(attr), _) => self.tables.unlinked(attr),
                (None, Some(ino)) => self.tables.changed(ino),
                (None, None) => {}
            }
        }
        self.learn(reply.parent.as_ref(), *asked);
        self.learn(reply.attr.as_ref(), *asked);
    }

    /// A rename is about to be sent. Returns the home of the object that moves, if that is known.
    pub fn begin_rename(&mut self, [old, new]: [DentryKey; 2]) -> Option<SetId> {
        let ((_, moved), (target, replaced)) = (self.take_name(old), self.take_name(new));
        if target.is_some() {
            self.end_holds(replaced);
        }
        moved.map(|object| object.home)
    }

    pub fn end_rename(&mut self, [old, new]: [DentryKey; 2], exchanges: bool, Answered { reply, asked }: &Answered) {
        // Attributes that were cached meanwhile may be outdated.
        for ino in [self.tables.find(old), self.tables.find(new)].into_iter().flatten() {
            if reply.attr.as_ref().is_none_or(|attr| self.tables.ino(&attr.gfid) != ino) {
                self.tables.changed(ino);
            }
        }
        if reply.result.is_ok() {
            self.tables.renamed(old, new, exchanges);
            [old, new].into_iter().for_each(|key| self.move_queued_changes(key));
        }
        [&reply.parent, &reply.new_parent, &reply.attr].into_iter().for_each(|attr| self.learn(attr.as_ref(), *asked));
    }

    /// Changes below a directory may have been queued while its rename to this name was in flight.
    fn move_queued_changes(&mut self, key: DentryKey) {
        let moved = self.tables.find(key).and_then(|ino| self.tables.object(ino));
        if let Some(moved) = moved.filter(|_| self.changes.backlog_len() > 0) {
            self.changes.note_move(moved.gfid, &self.tables.path_of(moved.gfid).1);
        }
    }

    /// Marks a name's directory and object as changed, and returns the object.
    fn take_name(&mut self, key: DentryKey) -> (Option<u64>, Option<ObjectRef>) {
        let ino = self.tables.find(key);
        ino.into_iter().for_each(|ino| self.tables.changed(ino));
        self.tables.takes_name(key.parent);
        (ino, ino.and_then(|ino| self.tables.object(ino)))
    }

    /// The kernel forgets `count` lookups of an inode. Returns whether that has freed much memory.
    pub fn forget(&mut self, ino: u64, count: u64) -> bool {
        let (before, object) = (self.tables.capacity(), self.tables.object(ino));
        let has_lost_writes = self.tables.inodes().has_marks(ino, marks::LOST_WRITES);
        let is_retired = self.is_retired(ino);
        // The kernel forgets an entry at once that a listing has given it without attributes, and looks it up next.
        let is_bare = self.tables.inodes().get(ino).is_some_and(|inode| !inode.was_told());
        self.tables.forget(ino, count);
        // The kernel is short of memory, or was told to drop its caches.
        if let Some(object) = object.filter(|_| self.tables.object(ino).is_none()) {
            self.revoke_timeout_of(ino);
            if !is_retired && !is_bare {
                self.tables.cache().forget(object.gfid);
            }
            if has_lost_writes {
                self.changes.keep_unreported(object.gfid);
            }
        }
        // A removal alone may lower the capacity by one. A table that shrinks loses at least half.
        let has_shrunk = self.tables.capacity() < before * 3 / 4;
        if has_shrunk {
            self.tables.shrink();
        }
        has_shrunk
    }
}
