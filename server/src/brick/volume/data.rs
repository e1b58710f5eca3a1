//! The data of files: open, read, write, flush.

use super::attrs::of;
use super::{Ask, State, Volume, done};
use crate::brick::effect::{Outcome, Step};
use crate::brick::set::Asker;
use crate::brick::store::BrickStore as _;
use crate::brick::store::posix::{PosixStore, errno};
use brickfs_common::attr::{Attr, Kind, Timestamp, without_suidgid};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, CONTENT_MAX_BYTES, Descriptor, FopReply, ObjectRef, WriteFlags};
use brickfs_common::ids::SetId;
use brickfs_common::volume_spec::{Atime, ReadCheck};
use brickfs_host::page_cache;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Least size of a file that a write may reach: what ext4 with 4 KiB blocks takes.
pub(super) const FILE_SIZE_MAX: u64 = brickfs_common::stripes::FILE_BYTES_MAX;

/// What a call is answered with: at once, or by work that may sleep and runs elsewhere.
#[allow(clippy::large_enum_variant)] // made and taken apart once a call: a box would cost more
pub enum Reply {
    /// The reply.
    Now(FopReply),
    /// Computes the reply; may sleep on the disk.
    Later(Box<dyn FnOnce() -> FopReply + Send>),
}

impl Reply {
    /// From a result that is there.
    pub fn of(request: u64, result: Result<FopReply, Errno>) -> Reply {
        Reply::Now(result.unwrap_or_else(|errno| FopReply::failed(request, errno)))
    }
}

impl State<PosixStore> {
    pub(super) fn open_file(
        &mut self,
        ask: &Ask,
        object: ObjectRef,
        truncate: bool,
        wants_descriptor: bool,
    ) -> Result<FopReply, Errno> {
        let engine = self.set(object.home)?;
        match engine.store.meta(&object.gfid)?.kind {
            Kind::File => {}
            Kind::Directory => return Err(Errno::EISDIR),
            Kind::Symlink => return Err(Errno::ELOOP),
            _ => return Err(Errno::ENXIO),
        }
        let descriptor = if wants_descriptor { self.descriptor(object) } else { None };
        if descriptor.is_none() {
            self.set(object.home)?.store.file(&object.gfid)?;
        }
        Ok(FopReply { descriptor, ..self.open_existing(ask, object, truncate)? })
    }

    /// Opens the file that was found: its client will probably ask for that next. One on this machine may get it along.
    pub(super) fn open_found(&mut self, ask: &Ask, found: FopReply, wants_content: bool) -> FopReply {
        let file = found.attr.as_ref().filter(|attr| attr.kind == Kind::File);
        let Some(object) = file.map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home }) else { return found };
        if self.set(object.home).is_ok_and(|engine| engine.transit.is_sealed(&object.gfid)) {
            return found;
        }
        // A small file's bytes may go by a ring, which a descriptor cannot.
        let is_sent_whole = wants_content && file.is_some_and(|attr| self.may_send_whole(ask, attr));
        let descriptor = if is_sent_whole { None } else { self.descriptor(object) };
        // Without it the client reads through this node, which keeps the file open for that.
        let can_open =
            descriptor.is_some() || self.set(object.home).is_ok_and(|engine| engine.store.file(&object.gfid).is_ok());
        if !can_open {
            return found;
        }
        self.clients.count_open(ask.asker.client, object.gfid, object.home, 1);
        FopReply { descriptor, opened: true, ..found }
    }

    /// Whether all of a file may be the answer to its open.
    fn may_send_whole(&self, ask: &Ask, attr: &Attr) -> bool {
        // Else each read is to be compared, or to be counted.
        let is_plain = self.read_check == ReadCheck::Off && self.atime != Atime::Strict;
        // The reply waits for the set that was asked, and for no other one (R5, R10).
        is_plain && attr.home == ask.set && (1..=u64::from(CONTENT_MAX_BYTES)).contains(&attr.size)
    }

    /// The reply to an open, with all of the file if that is small and in the page cache.
    pub(super) fn with_content(&mut self, ask: &Ask, reply: FopReply) -> FopReply {
        let is_fit = |attr: &&Attr| reply.descriptor.is_none() && self.may_send_whole(ask, attr);
        let content = reply.attr.as_ref().filter(is_fit).and_then(|attr| {
            let file = self.set(attr.home).ok()?.store.file(&attr.gfid).ok()?;
            // A lookup may have waited since it saw the size; one byte more shows a file that has grown.
            let data = read_cached(&file, 0, attr.size as usize + 1).ok()??;
            (data.len() as u64 == attr.size).then_some(data)
        });
        FopReply { result: Ok(content.map_or(Answer::Done, Answer::Data)), ..reply }
    }

    /// The file for a client on this machine to read from, where its reads leave the access time that the volume's
    /// option asks for.
    fn descriptor(&mut self, object: ObjectRef) -> Option<Descriptor> {
        let policy = self.atime;
        // Of several members, only who holds the lease may answer (R5).
        let engine = self.set(object.home).ok().filter(|engine| engine.replica.is_none())?;
        let file = engine.store.file_to_read(&object.gfid, policy).ok()??;
        Some(Descriptor(Arc::new(file)))
    }

    pub(super) fn release(&mut self, asker: Asker, object: ObjectRef) -> FopReply {
        let is_open = self.clients.by_id.get(&asker.client).is_some_and(|c| c.opens.contains_key(&object.gfid));
        if is_open {
            let is_last = self.clients.count_open(asker.client, object.gfid, object.home, -1);
            if !self.clients.by_id[&asker.client].opens.contains_key(&object.gfid) {
                self.locks.end_file(asker.client, object.gfid);
            }
            if is_last {
                self.delete_if_orphan(object);
            }
        }
        done(asker.request)
    }

    pub(super) fn read(
        &mut self,
        request: u64,
        object: ObjectRef,
        (offset, size): (u64, u32),
        wants_descriptor: bool,
    ) -> Reply {
        let opened = self.set(object.home).and_then(|engine| {
            let ctime = engine.store.meta(&object.gfid)?.ctime;
            Ok((engine.store.file(&object.gfid)?, ctime))
        });
        let (file, ctime) = match opened {
            Ok(opened) => opened,
            Err(error) => return Reply::Now(FopReply::failed(request, error)),
        };
        let descriptor = if wants_descriptor { self.descriptor(object) } else { None };
        let (atime, size) = (self.atime, size as usize);
        let read = move |file: &OwnedFd, data| {
            match &descriptor {
                Some(passed) => read_through(passed, offset),
                None => mark_read(file, atime, ctime),
            }
            FopReply { result: Ok(Answer::Data(data)), descriptor, ..done(request) }
        };
        match read_cached(&file, offset, size) {
            Ok(Some(data)) => Reply::Now(read(&file, data)),
            Ok(None) => Reply::Later(Box::new(move || match read_all(&file, offset, size) {
                Ok(data) => read(&file, data),
                Err(error) => FopReply::failed(request, error),
            })),
            Err(error) => Reply::Now(FopReply::failed(request, error)),
        }
    }

    pub(super) fn write(
        &mut self,
        asker: Asker,
        object: ObjectRef,
        offset: u64,
        data: &Bytes,
        flags: WriteFlags,
    ) -> Result<FopReply, Errno> {
        let file = self.set(object.home)?.store.file(&object.gfid)?;
        if let Err(full) = self.check_space(object.home, data.len() as u64)
            && (flags.append || !has_blocks(&file, offset, data.len() as u64)?)
        {
            return Err(full);
        }
        if flags.kill_priv {
            self.kill_priv(object, asker)?;
        }
        let offset = match flags.append {
            true => rustix::fs::fstat(&*file).map_err(errno)?.st_size as u64,
            false => offset,
        };
        if offset.saturating_add(data.len() as u64) > FILE_SIZE_MAX {
            return Err(Errno::EFBIG);
        }
        // Also where it fails: a part may stay.
        self.clients.changers.note(asker.client, &object.gfid);
        let length = data.len() as u32;
        let step = Step::Write { gfid: object.gfid.0, offset, length, append: flags.append };
        let outcome = Outcome { written: Some((length, offset)), ..of(object) };
        let time = self.now();
        self.check_reign(object.home, Some(asker))?;
        // Taken once: its log may be turned, and other effects ordered, whenever it is taken.
        let engine = self.set(object.home)?;
        let effect = engine.log(Some(asker), time, vec![step], outcome)?;
        if let (count, Some(error)) = write_some(&file, offset, data) {
            // If that fails too, part of the record stays, as on a local disk.
            let is_whole = count == 0 || (flags.append && rustix::fs::ftruncate(&*file, offset).is_ok());
            engine.log_aborted(Some(asker), time);
            return Err(match () {
                () if engine.replica.is_none() || (is_whole && !error.is_of_disk()) => error,
                () if error.is_of_disk() => engine.leave_half_done(error),
                // A full disk: the others get as much of it.
                () => {
                    let step = Step::Write { gfid: object.gfid.0, offset, length: count as u32, append: false };
                    let part = engine.log(None, time, vec![step], Outcome::default());
                    let sent = part
                        .and_then(|part| engine.replicate(&part, Some(mtime_of(&file)?), Some(&data.slice(..count))));
                    sent.map_or_else(|_| engine.leave_half_done(error), |()| error)
                }
            });
        }
        if engine.replica.is_some() {
            engine.has_written = true;
            engine.replicate(&effect, Some(mtime_of(&file)?), Some(data))?;
        }
        self.clients.remember(object.home, &effect);
        self.follow_stream(object.home, &effect);
        let answer = Answer::Written { count: length, offset };
        let attr = if flags.append { self.set(object.home)?.store.attr(&object.gfid).ok() } else { None };
        Ok(FopReply { result: Ok(answer), attr, ..done(asker.request) })
    }

    /// Drops setuid, setgid and capabilities before a write of somebody who may not keep them.
    pub(super) fn kill_priv(&mut self, object: ObjectRef, asker: Asker) -> Result<(), Errno> {
        self.drop_privileges(object).inspect_err(|error| {
            if *error == Errno::EHOSTDOWN
                && let Ok(engine) = self.set(object.home)
            {
                engine.refuse_call(asker, object.gfid);
            }
        })
    }

    pub(super) fn drop_privileges(&mut self, object: ObjectRef) -> Result<(), Errno> {
        let attr = self.attr_at_home(object)?;
        let time = self.now();
        let mut steps = Vec::new();
        if let Some(perm) = without_suidgid(attr.perm) {
            steps.push(Step::SetAttr {
                gfid: object.gfid.0,
                perm: Some(perm),
                uid: None,
                gid: None,
                size: None,
                atime: None,
                mtime: None,
            });
        }
        if attr.has_capability {
            steps.push(Step::Xattr { gfid: object.gfid.0, name: b"security.capability".to_vec(), value: None });
        }
        if !steps.is_empty() {
            self.commit(object.home, None, time, steps, Outcome::default())?;
        }
        Ok(())
    }
}

type Flusher = Box<dyn FnOnce() -> Result<(), Errno> + Send>;

/// What a flush of one object takes.
struct FlushPlan {
    own: Arc<OwnedFd>,
    is_directory: bool,
    /// File systems with effects that no barrier has passed, and that the object's fsync would not cover.
    others: Vec<DeviceFlush>,
}

/// The flush of one file system.
struct DeviceFlush {
    device: u64,
    /// Its sets with the counts of effects that the flush will have covered.
    covered: Vec<(SetId, u64)>,
    flush: Flusher,
}

impl Volume<PosixStore> {
    /// Flushes an object, and the file systems of other bricks on which its names depend (PROTOCOL 35).
    pub(super) fn fsync(self: &Arc<Self>, request: u64, object: ObjectRef, data_only: bool) -> Reply {
        let plan = match self.lock().plan_flush(object) {
            Ok(plan) => plan,
            Err(error) => return Reply::Now(FopReply::failed(request, error)),
        };
        let me = self.clone();
        Reply::Later(Box::new(move || match me.flush(plan, object, data_only) {
            Ok(()) => done(request),
            Err(error) => FopReply::failed(request, error),
        }))
    }

    fn flush(&self, plan: FlushPlan, object: ObjectRef, data_only: bool) -> Result<(), Errno> {
        for other in plan.others {
            let flushed = (other.flush)();
            let mut state = self.lock();
            for (set, applied) in other.covered {
                let engine = state.set(set)?;
                match flushed {
                    Ok(()) => engine.flushed = engine.flushed.max(applied),
                    Err(error) => engine.fail("a flush of the brick's file system", error),
                }
            }
            flushed?;
        }
        let flushed = if data_only { rustix::fs::fdatasync(&*plan.own) } else { rustix::fs::fsync(&*plan.own) };
        flushed.map_err(errno).inspect_err(|error| {
            if let Ok(engine) = self.lock().set(object.home) {
                engine.fail("a flush", *error);
            }
        })?;
        futures::executor::block_on(self.flush_elsewhere(object.home, plan.is_directory))
    }

    /// A write that is answered when it is on the disk.
    pub(super) fn write_through(
        self: &Arc<Self>,
        asker: Asker,
        object: ObjectRef,
        offset: u64,
        data: &Bytes,
        flags: WriteFlags,
    ) -> Reply {
        let (reply, plan) = {
            let mut state = self.lock();
            let written = state.write(asker, object, offset, data, flags);
            match written.and_then(|reply| Ok((reply, state.plan_flush(object)?))) {
                Ok(done) => done,
                Err(error) => return Reply::Now(FopReply::failed(asker.request, error)),
            }
        };
        let me = self.clone();
        Reply::Later(Box::new(move || match me.flush(plan, object, true) {
            Ok(()) => reply,
            Err(error) => FopReply::failed(reply.request, error),
        }))
    }

    /// The same of one that ran before: whoever ran it may not have come to flushing it.
    pub(super) fn write_through_again(self: &Arc<Self>, request: u64, object: ObjectRef, outcome: Outcome) -> Reply {
        let plan = {
            let mut state = self.lock();
            match state.plan_flush(object) {
                Ok(plan) => Some(plan),
                // The file has moved, which flushed it. A redirect would run the write a second time.
                Err(Errno::ESTALE) if state.map.has_moves() => None,
                Err(error) => return Reply::Now(FopReply::failed(request, error)),
            }
        };
        let me = self.clone();
        Reply::Later(Box::new(move || match plan.map_or(Ok(()), |plan| me.flush(plan, object, true)) {
            Ok(()) => futures::executor::block_on(me.reply_again(request, &outcome)),
            Err(error) => FopReply::failed(request, error),
        }))
    }
}

impl State<PosixStore> {
    fn plan_flush(&mut self, object: ObjectRef) -> Result<FlushPlan, Errno> {
        let engine = self.set(object.home)?;
        if engine.failed.is_some() {
            return Err(Errno::EIO);
        }
        let (own_device, commits_all) = (engine.store.device(), engine.store.fsync_commits_all_names());
        let kind = engine.store.meta(&object.gfid)?.kind;
        let own = match kind {
            Kind::Directory => engine.store.dir(&object.gfid)?,
            Kind::File => engine.store.file(&object.gfid)?,
            // Its name is all there is to it: the file system's journal is flushed.
            _ => engine.store.root_fd(),
        };
        let mut others: Vec<DeviceFlush> = Vec::new();
        for engine in self.open_sets().filter(|engine| engine.applied != engine.flushed) {
            // A name above the file may be among what its disk has lost.
            if engine.failed.is_some() {
                return Err(Errno::EIO);
            }
            let (device, covered) = (engine.store.device(), (engine.id, engine.applied));
            match others.iter_mut().find(|other| other.device == device) {
                Some(other) => other.covered.push(covered),
                None if device == own_device && (commits_all || engine.id == object.home) => {}
                None => {
                    let flush = engine.store.flusher();
                    others.push(DeviceFlush { device, covered: vec![covered], flush });
                }
            }
        }
        Ok(FlushPlan { own, is_directory: kind == Kind::Directory, others })
    }
}

/// Reads through a descriptor that is passed on, so that its kernel keeps the access time from this read on. Were it
/// set here, the ctime that moves with it would be the later one, and the next read through it would count again.
fn read_through(passed: &Descriptor, offset: u64) {
    // What cannot be read now has been read before, through another one.
    rustix::io::pread(&*passed.0, &mut [0; 1][..], offset).ok();
}

/// Changes a file's access time after a read, if the volume's option says so. The local ctime does not
/// count: setting the access time moves it.
pub(super) fn mark_read(file: &OwnedFd, policy: Atime, ctime: Timestamp) {
    const DAY_S: i64 = 24 * 3600;
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    let is_due = match policy {
        Atime::Noatime => false,
        Atime::Strict => true,
        Atime::Relatime => rustix::fs::fstat(file).is_ok_and(|stat| {
            let atime = (stat.st_atime, stat.st_atime_nsec);
            let changed = (ctime.sec, u64::from(ctime.nsec)).max((stat.st_mtime, stat.st_mtime_nsec));
            atime <= changed || stat.st_atime + DAY_S < now.tv_sec
        }),
    };
    if is_due {
        let omit = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT as _ };
        // A read is good also where its time cannot be kept: a full or read-only disk.
        rustix::fs::futimens(file, &rustix::fs::Timestamps { last_access: now, last_modification: omit }).ok();
    }
}

/// Reads what the page cache holds without sleeping; `None` if the disk must be asked.
pub(super) fn read_cached(file: &OwnedFd, offset: u64, size: usize) -> Result<Option<Bytes>, Errno> {
    let mut data = Vec::with_capacity(size);
    match page_cache::read(file, &mut data, offset) {
        Ok(n) => {
            let is_all = n >= size || offset + n as u64 >= rustix::fs::fstat(file).map_err(errno)?.st_size as u64;
            // The allocator may have given more room than was asked for.
            data.truncate(size);
            Ok(is_all.then(|| Bytes::from(data)))
        }
        Err(rustix::io::Errno::AGAIN) => Ok(None),
        // Without RWF_NOWAIT, only tmpfs is known to answer from memory.
        Err(rustix::io::Errno::OPNOTSUPP) => match rustix::fs::fstatfs(file).map_err(errno)?.f_type {
            libc::TMPFS_MAGIC => read_all(file, offset, size).map(Some),
            _ => Ok(None),
        },
        // A disk that has failed says so again to who may wait for it.
        Err(rustix::io::Errno::IO) => Ok(None),
        Err(error) => Err(errno(error)),
    }
}

/// Reads up to `size` bytes, fewer only at the end of the file.
pub(super) fn read_all(file: &OwnedFd, offset: u64, size: usize) -> Result<Bytes, Errno> {
    let mut data = Vec::with_capacity(size);
    while data.len() < size {
        let at = offset + data.len() as u64;
        match rustix::io::pread(file, spare_capacity(&mut data), at) {
            Ok(0) => break,
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(errno(error)),
        }
    }
    data.truncate(size);
    Ok(Bytes::from(data))
}

/// Whether a write stays within what a file without holes has already: it needs no room.
pub(super) fn has_blocks(file: &OwnedFd, offset: u64, length: u64) -> Result<bool, Errno> {
    let stat = rustix::fs::fstat(file).map_err(errno)?;
    let size = stat.st_size as u64;
    Ok(offset.saturating_add(length) <= size && stat.st_blocks as u64 * 512 >= size)
}

/// The file's mtime.
pub(super) fn mtime_of(file: &OwnedFd) -> Result<Timestamp, Errno> {
    let stat = rustix::fs::fstat(file).map_err(errno)?;
    Ok(Timestamp { sec: stat.st_mtime, nsec: stat.st_mtime_nsec as u32 })
}

/// Sets it.
pub(super) fn set_mtime(file: &OwnedFd, mtime: Timestamp) -> Result<(), Errno> {
    let omit = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT as _ };
    let mtime = rustix::fs::Timespec { tv_sec: mtime.sec, tv_nsec: i64::from(mtime.nsec) };
    let times = rustix::fs::Timestamps { last_access: omit, last_modification: mtime };
    rustix::fs::futimens(file, &times).map_err(errno)
}

/// Writes all, or as much as the disk takes; how much that was, and why not all.
fn write_some(file: &OwnedFd, offset: u64, data: &[u8]) -> (usize, Option<Errno>) {
    let mut written = 0;
    while written < data.len() {
        match rustix::io::pwrite(file, &data[written..], offset + written as u64) {
            Ok(0) => return (written, Some(Errno::EIO)),
            Ok(n) => written += n,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return (written, Some(errno(error))),
        }
    }
    (written, None)
}

pub(super) fn write_all(file: &OwnedFd, offset: u64, data: &[u8]) -> Result<(), Errno> {
    write_some(file, offset, data).1.map_or(Ok(()), Err)
}
