//! Opening, closing and flushing files.

use super::{
    Fs, Opened, Reply, Told, attr_of, caching, contents, dir_sync, local_opens, lock, losses, pages, revalidation,
};
use crate::tables::Asked;
use crate::tables::cached::Heard;
use crate::tables::handles::OpenFile;
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::Range;
use brickfs_common::attr::{Attr, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, Making, ObjectRef};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A file to create, as the kernel asks for it.
pub struct Creating<'a> {
    /// The directory.
    pub parent: u64,
    /// The name.
    pub name: &'a [u8],
    /// Permission bits asked for.
    pub perm: u32,
    /// The process's umask.
    pub umask: u32,
    /// Flags of open(2).
    pub flags: i32,
}

/// Whether a file that is opened with these flags is read through the page cache, and no more than that.
fn is_for_reading(flags: i32) -> bool {
    flags & (libc::O_ACCMODE | libc::O_DIRECT | libc::O_TRUNC) == libc::O_RDONLY
}

impl Fs {
    /// Opens a file: under its lease if it is only read, or else on its brick.
    pub fn open(self: &Arc<Self>, caller: Caller, ino: u64, flags: i32, done: Reply<Opened>) {
        let object = match self.object(ino) {
            Ok(object) => object,
            Err(errno) => return done(Err(errno)),
        };
        lock(&self.tables).opens(&object.gfid);
        lock(&self.contents).are_wanted = is_for_reading(flags);
        if !is_for_reading(flags) {
            return self.open_held(caller, (ino, object), flags, done);
        }
        caching::consult(self, None, &local_opens::plain_open(object), move |fs, found| {
            match found.and_then(|found| local_opens::open(fs, caller, (ino, object), flags, found)) {
                Some(opened) => done(Ok(opened)),
                None => fs.open_held(caller, (ino, object), flags, done),
            }
        });
    }

    /// Opens a file so that its brick counts it as open. If it does already, the file is at most checked for changes.
    fn open_held(self: &Arc<Self>, caller: Caller, (ino, object): (u64, ObjectRef), flags: i32, done: Reply<Opened>) {
        let truncate = flags & libc::O_TRUNC != 0;
        let is_written = !truncate && self.pages.is_written(object.gfid);
        let done = if is_written { pages::keeping_pages(self, caller, ino, done) } else { done };
        if !truncate && lock(&self.holds).open_again(&object.gfid) {
            let reads_pages =
                OpenFile::new(object, flags, caller).is_cached() && flags & libc::O_ACCMODE != libc::O_WRONLY;
            return if reads_pages && !is_written {
                revalidation::reopen(self, caller, (ino, object), flags, done)
            } else {
                done(Ok(self.opened(caller, object, flags)))
            };
        }
        if !self.has_room_to_open() {
            return done(Err(Errno::ENFILE));
        }
        if !truncate {
            return self.open_on_brick(caller, (ino, object), flags, !is_written, done);
        }
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| match waited {
            Err(errno) => done(Err(errno)),
            Ok(()) => {
                lock(&fs.tables).changed(ino);
                fs.open_on_brick(caller, (ino, object), flags, false, done);
            }
        });
    }

    fn open_on_brick(
        self: &Arc<Self>,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        flags: i32,
        revalidates: bool,
        done: Reply<Opened>,
    ) {
        let truncate = flags & libc::O_TRUNC != 0;
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let reads = flags & libc::O_ACCMODE != libc::O_WRONLY;
        let wants_descriptor = reads && lock(&self.holds).has_room_for_files();
        let wants_content = is_for_reading(flags) && lock(&self.tables).may_fetch_ahead(ino);
        let fop = Fop::Open { object, truncate, writes, wants_descriptor, wants_content };
        self.submit(caller, fop, move |fs, mut reply, asked| match reply.result {
            Ok(_) => {
                fs.learn(reply.attr.as_ref(), asked);
                lock(&fs.holds).opened(object);
                let heard = pages::heard(fs, &reply, asked);
                lock(&fs.holds).hear(object.gfid, heard);
                fs.keep_file(&object, &mut reply);
                contents::keep_content(fs, caller, &reply, asked);
                let opened = fs.opened(caller, object, flags);
                done(Ok(revalidation::with_version(fs, ino, opened, heard.version.filter(|_| revalidates))));
            }
            Err(errno) => {
                if errno == Errno::ESTALE {
                    lock(&fs.tables).gone(ino);
                }
                done(Err(errno));
            }
        });
    }

    /// Keeps the file that a lookup has brought open, for the open that will probably follow.
    pub(super) fn opened_ahead(&self, reply: &mut FopReply, asked: Asked) {
        let Some(attr) = reply.attr.as_ref().filter(|_| reply.opened) else { return };
        let object = ObjectRef { gfid: attr.gfid, home: attr.home };
        let due = lock(&self.holds).opened_ahead(object, Instant::now());
        self.hear_with_entry(object, reply, asked);
        self.keep_file(&object, reply);
        self.send_releases(due);
    }

    /// A reply has opened a file, and the kernel is about to be told its attributes.
    pub(super) fn hear_with_entry(&self, object: ObjectRef, reply: &FopReply, asked: Asked) {
        let version = revalidation::version_of(self, reply, asked);
        lock(&self.holds).hear(object.gfid, Heard { others: reply.others, is_size_told: true, version });
    }

    /// Whether another object may be open; ends the holds if not.
    fn has_room_to_open(&self) -> bool {
        let (has_room, idle) = {
            let mut holds = lock(&self.holds);
            let idle = if holds.has_room() { Vec::new() } else { holds.take_idle() };
            (holds.has_room(), idle)
        };
        self.send_releases(idle);
        has_room
    }

    pub(super) fn opened(&self, caller: Caller, object: ObjectRef, flags: i32) -> Opened {
        self.add_descriptor(caller, object, flags, false)
    }

    pub(super) fn add_descriptor(&self, caller: Caller, object: ObjectRef, flags: i32, is_local: bool) -> Opened {
        lock(&self.contents).opened(&object.gfid, caller);
        let file = OpenFile { is_local, ..OpenFile::new(object, flags, caller.unattended()) };
        if file.is_cached() {
            let heard = lock(&self.holds).heard(&object.gfid);
            if self.pages.opened(object.gfid, heard) {
                lock(&self.tables).trust_size(&object.gfid);
            }
        }
        let is_read_only = flags & libc::O_ACCMODE == libc::O_RDONLY;
        if file.append {
            lock(&self.appends).opened(object.gfid);
        }
        let follows_appends = is_read_only && lock(&self.appends).is_open(&object.gfid);
        Opened { handle: lock(&self.files).open(file), file, is_read_only, keeps_pages: false, follows_appends }
    }

    /// Makes a file, or opens the one that is there, and opens it.
    pub fn create(self: &Arc<Self>, caller: Caller, creating: Creating<'_>, done: Reply<(Told, Opened)>) {
        let Creating { parent, name, perm, umask, flags } = creating;
        if !self.has_room_to_open() {
            return done(Err(Errno::ENFILE));
        }
        let has = |flag: i32| flags & flag != 0;
        let making = Making::File { open: true, exclusive: has(libc::O_EXCL), truncate: has(libc::O_TRUNC) };
        self.make_with(caller, (parent, name), (making, perm, umask), move |fs, name, reply, asked| {
            if matches!(reply.result, Err(Errno::EEXIST)) && flags & libc::O_EXCL == 0 {
                // Another mount has made it. On this the kernel walks the path again, and checks who may open what it finds.
                lock(&fs.retries).note_stale(caller.pid);
                return done(Err(Errno::ESTALE));
            }
            fs.created(caller, (parent, name), (reply, asked), flags, done);
        });
    }

    /// Creates and opens a file without a name (O_TMPFILE). `creating.name` is not used.
    pub fn create_unnamed(self: &Arc<Self>, caller: Caller, creating: Creating<'_>, done: Reply<(Told, Opened)>) {
        let Creating { parent, perm, umask, flags, .. } = creating;
        // A random name spreads these files over the sets by their weights.
        let (parent, name) = match self.named(parent, RandomState::new().hash_one(parent).to_string().as_bytes()) {
            Ok(_) if !self.has_room_to_open() => return done(Err(Errno::ENFILE)),
            Ok(named) => named,
            Err(errno) => return done(Err(errno)),
        };
        let fop = Fop::Make { parent, name, making: Making::UnnamedFile, perm, umask };
        self.submit(caller, fop, move |fs, reply, asked| {
            done(attr_of(reply.clone()).map(|attr| {
                let object = ObjectRef { gfid: attr.gfid, home: attr.home };
                lock(&fs.holds).opened(object);
                fs.hear_with_entry(object, &reply, asked);
                lock(&fs.copy_ups).begin(object.gfid);
                let ino = lock(&fs.tables).enter_unnamed(&attr, asked);
                // The kernel subtracts one link from a new temporary file.
                let told = Told { ino, attr: Attr { nlink: 1, ..attr }, ttl: Duration::ZERO };
                (told, fs.opened(caller, object, flags))
            }));
        });
    }

    fn created(
        self: &Arc<Self>,
        caller: Caller,
        name: (u64, &[u8]),
        (reply, asked): (FopReply, Asked),
        flags: i32,
        done: Reply<(Told, Opened)>,
    ) {
        let object = reply.attr.as_ref().map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home });
        let object = object.filter(|_| reply.result.is_ok());
        if let Some(object) = object {
            lock(&self.holds).opened(object);
            self.hear_with_entry(object, &reply, asked);
        }
        let (fs, at) = (self.clone(), asked.at);
        let with_handle = move |told: Result<Told, Errno>| match (told, object) {
            (Ok(told), Some(object)) => {
                let opened = fs.opened(caller, object, flags);
                if opened.is_write_behind() {
                    let maker = (opened.handle, caller.pid);
                    lock(&fs.tables).made_file(told.ino, maker, told.attr.clone(), at);
                }
                done(Ok((told, opened)));
            }
            (Ok(_), None) => done(Err(Errno::EIO)),
            (Err(errno), object) => {
                if let Some(object) = object {
                    fs.let_go(object);
                }
                done(Err(errno));
            }
        };
        let late = object.filter(|_| flags & libc::O_TRUNC != 0).map(|object| lock(&self.tables).ino(&object.gfid));
        let Some(ino) = late.filter(|ino| self.is_busy(*ino)) else {
            return self.enter(caller, name, (reply, asked), Box::new(with_handle));
        };
        // Somebody else has given a file of ours this name just now, and what was written to it before may come to the
        // brick after this has cut it: it is cut once more.
        let (fs, parent, name) = (self.clone(), name.0, name.1.to_vec());
        let cut = SetAttr { size: Some(0), ..SetAttr::default() };
        let then = move |cut: Result<Told, Errno>| match cut {
            Ok(_) => fs.enter(caller, (parent, &name), (reply, asked), Box::new(with_handle)),
            Err(errno) => with_handle(Err(errno)),
        };
        self.set_attr(caller, ino, cut, Box::new(then));
    }

    /// A descriptor is gone.
    pub(super) fn let_go(&self, object: ObjectRef) {
        lock(&self.contents).forget(&object.gfid);
        let due = lock(&self.holds).closed(&object.gfid, Instant::now());
        self.send_releases(due);
    }

    /// A close by a process: answered when what was written is on the brick and the process's locks are given back,
    /// with the error that the descriptor has to report.
    pub fn flush(self: &Arc<Self>, caller: Caller, ino: u64, (handle, owner): (u64, u64), done: Reply<()>) {
        let object = lock(&self.files).get(handle).map(|file| file.object);
        lock(&self.tables).closed(ino, handle); // whoever has it still asks
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| {
            let Some(object) = object else { return done(waited) };
            match waited {
                Ok(()) => losses::look_for_loss(fs, caller, (ino, object), move |fs| {
                    let failed = lock(&fs.writes).show_error(handle);
                    let result = failed.map_or_else(|| lock(&fs.unsynced).end_close(handle), Err);
                    fs.end_locks_of(caller, (ino, object, owner), move || done(result));
                }),
                Err(errno) => {
                    // What the descriptor has to report stays with it, and the locks stay until all is written.
                    done(Err(errno));
                    fs.after_writes(ino, Range::ALL, 0, move |fs, _| {
                        fs.end_locks_of(caller, (ino, object, owner), || ())
                    });
                }
            }
        });
    }

    /// The last close of a descriptor.
    pub fn release(self: &Arc<Self>, ino: u64, handle: u64) {
        let Some(file) = lock(&self.files).get(handle) else { return };
        revalidation::note_used(self, ino, handle);
        self.after_writes(ino, Range::ALL, 0, move |fs, _| {
            lock(&fs.files).close(handle);
            lock(&fs.copy_ups).end(&file.object.gfid);
            if file.is_cached() {
                fs.pages.closed(file.object.gfid);
            }
            if file.append {
                lock(&fs.appends).closed(file.object.gfid);
            }
            if let Some(errno) = lock(&fs.writes).forget_handle(ino, handle) {
                tracing::error!(gfid = %file.object.gfid, "a write failed after its file was closed, so no program saw the error: {errno}");
            }
            lock(&fs.unsynced).forget_handle(&file.object.gfid, handle);
            fs.end_locks_through(ino, handle, file.object);
            if file.is_local {
 local_opens::close(fs, file.object);
 }
            fs.let_go(file.object);
        });
    }

    /// Makes durable what was written. It goes out right behind the writes, for they run in that order; were any calls sent
    /// a second time meanwhile, it is asked for again when all writes are done.
    pub fn fsync(self: &Arc<Self>, caller: Caller, (ino, handle): (u64, u64), data_only: bool, done: Reply<()>) {
        let Some(file) = lock(&self.files).get(handle) else { return done(Err(Errno::EBADF)) };
        let newest = lock(&self.writes).newest();
        let (fop, asked_again) = (Fop::Fsync { object: file.object, data_only }, self.backend.asked_again());
        self.behind_writes(ino, caller.pid, move |fs, waited| {
            if let Err(errno) = waited {
                return done(Err(errno));
            }
            fs.submit(caller, fop.clone(), move |fs, reply, _| {
                fs.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| {
                    if let Err(errno) = waited {
                        return done(Err(errno));
                    }
                    let failed = lock(&fs.writes).take_error(handle);
                    let finish = move |fs: &Arc<Fs>, reply: FopReply| {
                        let synced = losses::end_sync(fs, (ino, file.object), handle, newest, reply);
                        done(failed.map_or(synced, Err));
                    };
                    match fs.backend.asked_again() == asked_again {
                        true => finish(fs, reply),
                        false => fs.submit(caller, fop, move |fs, reply, _| finish(fs, reply)),
                    }
                });
            });
        });
    }

    /// Makes the names of a directory durable. The kernel lets nobody change them here meanwhile.
    pub fn fsync_dir(self: &Arc<Self>, caller: Caller, ino: u64, data_only: bool, done: Reply<()>) {
        let object = match self.object(ino) {
            Ok(object) => object,
            Err(errno) => return done(Err(errno)),
        };
        self.submit(caller, Fop::Fsync { object, data_only }, move |fs, reply, _| match reply.result {
            Ok(_) => dir_sync::check_for_loss(fs, caller, object, done),
            Err(errno) => done(Err(errno)),
        });
    }
}
