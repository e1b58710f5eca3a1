//! Attributes, extended attributes, link targets and space.

use super::{Asked, Fs, Reply, Told, caching, lock, losses, pages, revalidation};
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::{Change, Range};
use brickfs_common::attr::{Attr, Kind, SetAttr, StatFs};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, CONTENT_MAX_BYTES, Fop, FopReply, ObjectRef};
use brickfs_common::quota::report::{self as quota, Room};
use bytes::Bytes;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// What shows the mode, and more.
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// What a write takes away.
pub(super) const CAPABILITY: &[u8] = b"security.capability";

/// The UID and GID of a request whose caller the kernel does not name, on a mount with `-o idmap`.
pub const UNKNOWN_ID: u32 = u32::MAX;

/// A request names one group of its caller; /proc has the others.
fn is_of_group(caller: Caller, gid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", caller.pid)).unwrap_or_default();
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
    caller.gid == gid || groups.split_whitespace().any(|group| group.parse() == Ok(gid))
}

impl Fs {
    /// Attributes of an inode, from memory if they still hold there; all own writes show.
    pub fn get_attr(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<Told>) {
        let done = pages::behind_drops(self, done);
        let nameless = lock(&self.tables).nameless(ino);
        if let Some((attr, ttl)) = nameless {
            return done(Ok(Told { ino, attr, ttl }));
        }
        // git calls fstat between the write and the close of each new file. The reply to that write has the attributes.
        if self.is_busy(ino) && !self.is_new_and_small(ino) {
            return self.fetch_attr(caller, ino, done);
        }
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| match waited.and_then(|()| fs.object(ino)) {
            Err(errno) => done(Err(errno)),
            Ok(object) => caching::consult(fs, None, &Fop::GetAttr { object }, move |fs, found| match found {
                Some((reply, asked)) if !fs.is_busy(ino) && lock(&fs.tables).is_unchanged_since(ino, asked) => {
                    fs.tell_attr(ino, reply, asked, done);
                }
                _ => fs.fetch_attr(caller, ino, done),
            }),
        });
    }

    /// Whether a leased file has just been created, and all its data is in one queued write.
    fn is_new_and_small(&self, ino: u64) -> bool {
        let Some(bytes) = lock(&self.writes).plugged_bytes(ino) else { return false };
        let (tables, now) = (lock(&self.tables), Instant::now());
        let is_whole = |attr: &Attr| attr.size == bytes as u64 && attr.size <= CONTENT_MAX_BYTES.into();
        tables.just_made(ino, now).is_some_and(is_whole) && tables.is_leased(ino, now)
    }

    fn fetch_attr(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<Told>) {
        self.behind_writes(ino, caller.pid, move |fs, waited| {
            let object = match waited.and_then(|()| fs.object(ino)) {
                Ok(object) => object,
                Err(errno) => return done(Err(errno)),
            };
            fs.submit(caller, Fop::GetAttr { object }, move |fs, reply, asked| {
                let pinned = reply.result.is_err().then(|| lock(&fs.retries).link(object)).flatten();
                match pinned.filter(|_| reply.result == Err(Errno::ESTALE)) {
                    Some((attr, _)) => done(Ok(Told { ino, attr, ttl: Duration::ZERO })),
                    None => fs.tell_attr(ino, reply, asked, done),
                }
            });
        });
    }

    /// Tells the kernel what a reply says of an inode.
    fn tell_attr(&self, ino: u64, reply: FopReply, asked: Asked, done: Reply<Told>) {
        if let Some((filled, attr)) = self.gateway_pages.as_ref().zip(reply.attr.as_ref()) {
            let version = revalidation::version_of(self, &reply, asked).map(|version| version.hashes);
            filled.revalidate(&self.pages, attr.gfid, version.unwrap_or_default());
        }
        match (reply.result, reply.attr) {
            (Ok(_), Some(attr)) => {
                self.learn(Some(&attr), asked);
                let ttl = {
                    let mut tables = lock(&self.tables);
                    tables.told_of(ino, &attr);
                    tables.tell(ino, &attr, None, asked, Instant::now())
                };
                done(Ok(Told { ino, attr, ttl }));
            }
            (Ok(_), None) => done(Err(Errno::EIO)),
            (Err(errno), _) => {
                if errno == Errno::ESTALE {
                    lock(&self.tables).gone(ino);
                }
                done(Err(errno));
            }
        }
    }

    /// Changes attributes.
    pub fn set_attr(self: &Arc<Self>, caller: Caller, ino: u64, set: SetAttr, done: Reply<Told>) {
        if self.backend.is_read_without_lease() {
            return done(Err(Errno::EROFS));
        }
        if let Some(told) = self.set_made(caller, ino, set) {
            return done(Ok(told));
        }
        let then = move |fs: &Arc<Fs>, waited: Result<(), Errno>| {
            let object = match waited.and_then(|()| fs.object(ino)) {
                Ok(object) => object,
                Err(errno) => return done(Err(errno)),
            };
            lock(&fs.tables).changed(ino);
            let (set, restore) = lock(&fs.copy_ups).preserve(object, set);
            let cut = set.size.map(|_| losses::changing(fs, (ino, object), None, None));
            fs.submit(caller, Fop::SetAttr { object, set }, move |fs, reply, asked| {
                if let Some(cut) = cut {
                    losses::note_unsynced(fs, cut, &reply);
                }
                if let (Some(size), Ok(_)) = (set.size, &reply.result) {
                    lock(&fs.tables).reaches(ino, size);
                }
                match restore.filter(|_| reply.result.is_ok()) {
                    Some(fop) => fs.submit(caller, fop, move |fs, reply, asked| fs.tell_attr(ino, reply, asked, done)),
                    None => fs.tell_attr(ino, reply, asked, done),
                }
            });
        };
        // Where a write fails that the cut would have come behind, the file is not cut.
        match set.size {
            Some(_) => self.after_writes(ino, Range::ALL, caller.pid, then),
            None => self.behind_writes(ino, caller.pid, then),
        }
    }

    /// Changes mode or times of a file that this mount has made and that is being written still, through its
    /// write-behind queue: an error is reported by the close, as a write's is. What is told holds for no time, for only
    /// the brick knows the ctime.
    fn set_made(self: &Arc<Self>, caller: Caller, ino: u64, set: SetAttr) -> Option<Told> {
        // The queue relies on the order of the stream, which does not hold for a moving file.
        if set.size.is_some() || self.backend.sources().is_moving {
            return None;
        }
        let (object, handle, attr) = lock(&self.tables).set_made(ino, (caller.uid, caller.pid), &set)?;
        let actions = lock(&self.writes).change(Change { ino, handle, object, caller, set });
        let Some(actions) = actions else {
            lock(&self.tables).changed(ino); // no room: it is asked for
            return None;
        };
        self.perform(actions);
        Some(Told { ino, attr, ttl: Duration::ZERO })
    }

    /// The target of a symbolic link.
    pub fn read_link(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<Bytes>) {
        match self.object(ino).ok().and_then(|object| lock(&self.retries).link(object)) {
            Some((_, target)) => done(Ok(target)),
            None => self.about(caller, ino, |object| Fop::ReadLink { object }, done),
        }
    }

    /// An extended attribute's value. What a write takes away, it has taken before it is asked for.
    pub fn get_xattr(self: &Arc<Self>, caller: Caller, ino: u64, name: &[u8], done: Reply<Bytes>) {
        if name == CAPABILITY
            && let Ok(object) = self.object(ino)
        {
            lock(&self.copy_ups).clear(object.gfid);
        }
        // The kernel asks for capabilities before each write and each change of the owner.
        let is_new_without = |attr: &Attr| name == CAPABILITY && !attr.has_capability;
        let lacks_it = lock(&self.tables).just_made(ino, Instant::now()).is_some_and(is_new_without);
        if lacks_it {
            return done(Err(Errno::ENODATA));
        }
        let name = Bytes::copy_from_slice(name);
        if &*name == ACCESS_ACL {
            // A change of the mode changes it.
            return self.behind_writes(ino, caller.pid, move |fs, waited| match waited {
                Ok(()) => fs.about(caller, ino, |object| Fop::GetXattr { object, name }, done),
                Err(errno) => done(Err(errno)),
            });
        }
        if &*name != CAPABILITY {
            return self.about(caller, ino, |object| Fop::GetXattr { object, name }, done);
        }
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| match waited {
            Ok(()) => fs.about(caller, ino, |object| Fop::GetXattr { object, name }, done),
            Err(errno) => done(Err(errno)),
        });
    }

    /// The names of all extended attributes, each ended by a NUL. Those of `trusted` are for root alone, as on ext4.
    pub fn list_xattr(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<Bytes>) {
        let shown = move |names: Bytes| {
            let each = names.split_inclusive(|byte| *byte == 0);
            each.filter(|name| caller.uid == 0 || !name.starts_with(b"trusted.")).flatten().copied().collect()
        };
        let done: Reply<Bytes> = Box::new(move |names| done(names.map(shown)));
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| match waited {
            Ok(()) => fs.about(caller, ino, |object| Fop::ListXattr { object }, done),
            Err(errno) => done(Err(errno)),
        });
    }

    /// Sets an extended attribute, or removes it if there is no value. That changes the ctime, and a write that came
    /// before it must not take away the capability that it sets.
    pub fn set_xattr(
        self: &Arc<Self>,
        caller: Caller,
        ino: u64,
        name: &[u8],
        value: Option<(&[u8], u32)>,
        done: Reply<()>,
    ) {
        let name = Bytes::copy_from_slice(name);
        let value = value.map(|(value, flags)| (Bytes::copy_from_slice(value), flags));
        let lacks_setgid =
            lock(&self.tables).just_made(ino, Instant::now()).is_some_and(|attr| attr.perm & libc::S_ISGID == 0);
        if name != ACCESS_ACL || value.is_none() || lacks_setgid || (caller.uid == 0 && caller.gid != UNKNOWN_ID) {
            return self.send_xattr(caller, ino, (name, value), done);
        }
        let fs = self.clone();
        let then = move |dropped: Result<Told, Errno>| match dropped {
            Ok(_) => fs.send_xattr(caller, ino, (name, value), done),
            Err(errno) => done(Err(errno)),
        };
        self.drop_foreign_setgid(caller, ino, Box::new(then));
    }

    /// An access list can make a file a program. Like a chmod it takes setgid away if the caller is not of that group, which
    /// the kernel leaves to FUSE.
    fn drop_foreign_setgid(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<Told>) {
        let fs = self.clone();
        let then = move |told: Result<Told, Errno>| match told {
            // The caller may well be in the group, and a setgid directory grants no privilege.
            Ok(told) if caller.gid == UNKNOWN_ID && told.attr.kind == Kind::Directory => done(Ok(told)),
            Ok(Told { attr, .. }) if attr.perm & libc::S_ISGID != 0 && !is_of_group(caller, attr.gid) => {
                let set = SetAttr { perm: Some(attr.perm & !libc::S_ISGID), ..SetAttr::default() };
                fs.set_attr(caller, ino, set, done);
            }
            other => done(other),
        };
        self.get_attr(caller, ino, Box::new(then));
    }

    fn send_xattr(
        self: &Arc<Self>,
        caller: Caller,
        ino: u64,
        (name, value): (Bytes, Option<(Bytes, u32)>),
        done: Reply<()>,
    ) {
        // `cp -a` sets each file's mode through its ACL. Like a chmod, that can share a message with the writes. A leased
        // file has no stripes, so all of them go to one set.
        let follows_writes = name == ACCESS_ACL && lock(&self.tables).is_leased(ino, Instant::now());
        let send = move |fs: &Arc<Fs>, waited: Result<(), Errno>| {
            let object = match waited.and_then(|()| fs.object(ino)) {
                Ok(object) => object,
                Err(errno) => return done(Err(errno)),
            };
            let fop = match value {
                Some((value, flags)) => Fop::SetXattr { object, name, value, flags },
                None => Fop::RemoveXattr { object, name },
            };
            lock(&fs.tables).changed(ino);
            fs.submit(caller, fop, move |fs, reply, asked| {
                fs.learn(reply.attr.as_ref(), asked);
                done(reply.result.map(|_| ()));
            });
        };
        match follows_writes {
            true => self.behind_writes(ino, caller.pid, send),
            false => self.after_writes(ino, Range::ALL, caller.pid, send),
        }
    }

    /// Space of the volume.
    pub fn stat_fs(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<StatFs>) {
        let Some(object) = self.object(ino).ok().filter(|_| self.backend.has_quotas()) else {
            return self.stat_volume(caller, None, done);
        };
        let fs = self.clone();
        self.submit(caller, quota::query(object), move |_, reply, _| {
            fs.stat_volume(caller, data_of(reply).ok().and_then(|data| Room::decode(&data)), done);
        });
    }

    fn stat_volume(self: &Arc<Self>, caller: Caller, room: Option<Room>, done: Reply<StatFs>) {
        self.submit(caller, Fop::StatFs, move |_, reply, _| {
            done(match reply.result {
                Ok(Answer::Space(space)) => Ok(room.map_or(space, |room| room.restrict(space))),
                Ok(_) => Err(Errno::EIO),
                Err(errno) => Err(errno),
            });
        });
    }

    /// Asks something of an object that is answered with bytes.
    fn about(self: &Arc<Self>, caller: Caller, ino: u64, fop: impl FnOnce(ObjectRef) -> Fop, done: Reply<Bytes>) {
        match self.object(ino) {
            Ok(object) => caching::request(self, None, caller, fop(object), move |_, reply, _| done(data_of(reply))),
            Err(errno) => done(Err(errno)),
        }
    }
}

/// The bytes that a reply brings.
pub(super) fn data_of(reply: FopReply) -> Result<Bytes, Errno> {
    match reply.result {
        Ok(Answer::Data(data)) => Ok(data),
        Ok(_) => Err(Errno::EIO),
        Err(errno) => Err(errno),
    }
}
