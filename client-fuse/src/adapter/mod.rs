//! The FUSE adapter: decodes, calls the file system, replies. fuser's types stop here.

mod convert;
mod file_handles;
mod lock_waits;
mod replies;
mod short_offsets;

use crate::cli::MountPlan;
use crate::consistency::Consistency;
use crate::fs::{BACKGROUND_MAX, Creating, End, Fs, Listing, Locking, Writing, sync_all};
use crate::shifts::Shifts;
use brickfs_client::volume::Volume;
use brickfs_common::attr::{Kind, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Making, PIECE_BYTES, RenameFlags};
use brickfs_common::locks::{LockKind, LockRange};
use bytes::Bytes;
use convert::{caller, checked_caller, creator, fuse_errno, set_time};
use file_handles::FileHandles;
use fuser::{
    BsdFileFlags, CopyFileRangeFlags, FileHandle, Filesystem, FopenFlags, Forget, INodeNo, InitFlags, IoctlFlags,
    KernelConfig, LockOwner, OpenFlags, Owner, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite,
    ReplyXattr, Request, RequestId, StatxMask, TimeOrNow,
};
use lock_waits::LockWaits;
use short_offsets::ShortOffsets;
use std::ffi::OsStr;
use std::io;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Readahead asked of the kernel in bytes.
const READAHEAD_BYTES: u32 = 1 << 20;
/// Asks the kernel to pass on syncfs(2) (protocol 7.47). fuser has no name for it yet.
const FUSE_HAS_SYNCFS: InitFlags = InitFlags::from_bits_retain(1 << 44);

/// A mounted volume.
pub struct Mount {
    /// What answers.
    fs: Arc<Fs>,
    /// What the threads do between two requests.
    shifts: Arc<Shifts>,
    /// Direct reads and writes of libaio go side by side (FUSE_ASYNC_DIO). The kernel then locks the pages that were read into in
    /// the thread that answers: where they are a mapping of this mount's, that thread may wait for itself, and no signal ends it.
    async_dio: bool,
    /// Allow ID-mapped bind mounts (FUSE_ALLOW_IDMAP). The kernel then names the caller only in requests that create a file.
    idmap: bool,
    /// The kernel allows shared mappings of files that bypass the page cache (Linux 6.6 and later).
    maps_direct_files: bool,
    /// With `enable-ino32`.
    short_offsets: Option<ShortOffsets>,
    /// O_DIRECT on a gateway. An NFS server does not open and close files when its clients do, so cached pages would stay
    /// stale, and the error of a buffered write could miss the descriptor that commits it.
    added_open_flags: i32,
    /// If the mount can be exported.
    file_handles: Option<Arc<FileHandles>>,
    lock_waits: LockWaits,
}

impl Mount {
    /// A mount that the kernel has not initialised yet.
    pub fn new(fs: Arc<Fs>, volume: &Volume, shifts: Arc<Shifts>, plan: &MountPlan) -> Mount {
        if plan.ino32 {
            fs.use_32_bit_inodes();
        }
        let short_offsets = plan.ino32.then(ShortOffsets::default);
        Mount {
            file_handles: FileHandles::new(&fs, volume, plan),
            fs,
            shifts,
            async_dio: plan.async_dio,
            idmap: plan.idmap,
            added_open_flags: if plan.consistency == Consistency::Gateway { libc::O_DIRECT } else { 0 },
            maps_direct_files: false,
            short_offsets,
            lock_waits: LockWaits::default(),
        }
    }

    fn list(&self, req: &Request, fh: FileHandle, (offset, plus): (u64, bool), reply: Box<dyn Listing>) {
        let fs = self.fs();
        let request = match (&self.short_offsets, &self.file_handles) {
            (Some(offsets), _) => offsets.translate(fh.0, offset, reply),
            (None, Some(handles)) => handles.intercept_listing(req.pid(), fh.0, plus, reply).map(|it| (offset, it)),
            (None, None) => Some((offset, reply)),
        };
        if let Some((offset, reply)) = request {
            fs.list(caller(req), fh.0, (offset, plus), reply);
        }
    }

    fn fs(&self) -> Attended<'_> {
        Attended(self)
    }
}

/// The file system for one request: at its end this thread sees to the sessions. Every request takes it, also one that is refused
/// here, for the thread may have left them for it.
struct Attended<'a>(&'a Mount);

impl Deref for Attended<'_> {
    type Target = Arc<Fs>;

    fn deref(&self) -> &Arc<Fs> {
        &self.0.fs
    }
}

impl Drop for Attended<'_> {
    fn drop(&mut self) {
        self.0.shifts.end_request();
    }
}

fn at(directory: INodeNo, name: &OsStr) -> (u64, &[u8]) {
    (directory.0, name.as_bytes())
}

fn locking(
    (ino, fh, owner): (INodeNo, FileHandle, LockOwner),
    (first, last): (u64, u64),
    typ: i32,
    pid: u32,
    waits: bool,
) -> Result<Locking, Errno> {
    let kind = match typ {
        libc::F_RDLCK => Some(LockKind::Shared),
        libc::F_WRLCK => Some(LockKind::Exclusive),
        libc::F_UNLCK => None,
        _ => return Err(Errno::EINVAL),
    };
    let range = LockRange::new(first, last)?;
    Ok(Locking { ino: ino.0, handle: fh.0, owner: owner.0, range, kind, pid, waits })
}

impl Filesystem for Mount {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Not FUSE_ATOMIC_O_TRUNC: with it the kernel has a file truncated by open(O_RDONLY | O_TRUNC) before it finds
        // that the file is a program that runs, and refuses only then.
        let mut wanted = InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
            | InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | FUSE_HAS_SYNCFS;
        wanted.set(InitFlags::FUSE_EXPORT_SUPPORT, self.file_handles.is_some());
        wanted.set(InitFlags::FUSE_NO_EXPORT_SUPPORT, self.file_handles.is_none());
        wanted.set(InitFlags::FUSE_ASYNC_DIO, self.async_dio);
        wanted.set(InitFlags::FUSE_ALLOW_IDMAP, self.idmap);
        for flag in wanted.iter() {
            if config.add_capabilities(flag).is_err() {
                tracing::info!("the kernel does not support {flag:?}");
            }
        }
        self.maps_direct_files = config.capabilities().contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        // Both answer with the nearest allowed value, which is what holds then.
        config.set_max_write(PIECE_BYTES as u32).ok();
        config.set_max_readahead(READAHEAD_BYTES).ok();
        config.set_max_background(BACKGROUND_MAX).ok();
        config.set_time_granularity(Duration::from_nanos(1)).ok();
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (fs, name, done) = (self.fs(), name.as_bytes(), replies::entry(reply));
        match &self.file_handles {
            Some(handles) => handles.look_up(caller(req), parent.0, name, done),
            None => fs.look_up(caller(req), parent.0, name, done),
        }
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> Result<(), fuser::Errno> {
        self.lock_waits.interrupt(request_id);
        // This thread may have left the sessions to read the interrupt.
        self.shifts.serve_sessions();
        Ok(())
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.fs().forget(ino.0, nlookup);
    }

    fn batch_forget(&self, _req: &Request, nodes: &[Forget]) {
        let fs = self.fs();
        nodes.iter().for_each(|node| fs.forget(node.ino().0, node.nlookup()));
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        self.fs().get_attr(caller(req), ino.0, replies::attr(reply));
    }

    /// The kernel then uses `getattr`. fuser's default does the same, but logs a warning.
    fn statx(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: Option<FileHandle>,
        _flags: u32,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let _fs = self.fs();
        reply.error(fuser::Errno::ENOSYS);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fs = self.fs();
        if size.is_some() && fh.is_some_and(|fh| fs.is_cut_off(fh.0)) {
            return reply.error(fuse_errno(Errno::EIO));
        }
        let set = SetAttr {
            perm: mode.map(|mode| mode & 0o7777),
            uid,
            gid,
            size,
            atime: atime.map(set_time),
            mtime: mtime.map(set_time),
            kill_suidgid: size.is_some() && kill_suid_gid,
        };
        fs.set_attr(checked_caller(req), ino.0, set, replies::attr(reply));
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.fs().read_link(caller(req), ino.0, replies::data(reply));
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let fs = self.fs();
        let making = match Kind::from_mode(mode) {
            Some(Kind::File) => Making::File { open: false, exclusive: true, truncate: false },
            Some(kind) => Making::Record(kind, rdev),
            None => return reply.error(fuse_errno(Errno::EINVAL)),
        };
        fs.make(creator(req, owner), at(parent, name), (making, mode & 0o7777, umask), replies::entry(reply));
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let making = (Making::Directory, mode & 0o7777, umask);
        self.fs().make(creator(req, owner), at(parent, name), making, replies::entry(reply));
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.fs().unlink(caller(req), parent.0, name.as_bytes(), replies::empty(reply));
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.fs().rmdir(caller(req), parent.0, name.as_bytes(), replies::empty(reply));
    }

    fn symlink(&self, req: &Request, parent: INodeNo, name: &OsStr, target: &Path, owner: Owner, reply: ReplyEntry) {
        let target = Bytes::copy_from_slice(target.as_os_str().as_bytes());
        self.fs().make(
            creator(req, owner),
            at(parent, name),
            (Making::Symlink(target), 0o777, 0),
            replies::entry(reply),
        );
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: fuser::RenameFlags,
        whiteout_owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let fs = self.fs();
        match RenameFlags::from_bits(flags.bits()) {
            Ok(flags) => {
                let (old, new) = (at(parent, name), at(newparent, newname));
                let caller = whiteout_owner.map_or_else(|| caller(req), |owner| creator(req, owner));
                fs.rename(caller, old, new, flags, replies::empty(reply));
            }
            Err(errno) => reply.error(fuse_errno(errno)),
        }
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        self.fs().link(caller(req), ino.0, at(newparent, newname), replies::entry(reply));
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let flags = flags.0 | self.added_open_flags;
        self.fs().open(caller(req), ino.0, flags, replies::opened(reply, self.maps_direct_files));
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let (parent, name) = at(parent, name);
        let flags = flags | self.added_open_flags;
        let creating = Creating { parent, name, perm: mode & 0o7777, umask, flags };
        self.fs().create(creator(req, owner), creating, replies::created(reply, self.maps_direct_files));
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let flags = flags | self.added_open_flags;
        let creating = Creating { parent: parent.0, name: b"", perm: mode & 0o7777, umask, flags };
        self.fs().create_unnamed(creator(req, owner), creating, replies::created(reply, self.maps_direct_files));
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // The kernel names a lock owner only in reads that bypass the page cache.
        let read = if lock_owner.is_some() { Fs::read_uncached } else { Fs::read_pages };
        read(&self.fs(), caller(req), ino.0, fh.0, (offset, size), replies::data(reply));
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: fuser::WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let kill_priv = write_flags.contains(fuser::WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let is_writeback = write_flags.contains(fuser::WriteFlags::FUSE_WRITE_CACHE);
        let is_append = !is_writeback && flags.0 & libc::O_APPEND != 0;
        let is_sync = flags.0 & libc::O_DSYNC != 0;
        let writing = Writing { ino: ino.0, handle: fh.0, offset, data, kill_priv, is_writeback, is_append, is_sync };
        self.fs().write(caller(req), writing, replies::written(reply));
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        self.fs().flush(caller(req), ino.0, (fh.0, lock_owner.0), replies::empty(reply));
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let fs = self.fs();
        match locking((ino, fh, lock_owner), (start, end), typ, pid, false) {
            Ok(locking) => fs.test_lock(caller(req), locking, replies::in_the_way(reply)),
            Err(errno) => reply.error(fuse_errno(errno)),
        }
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let fs = self.fs();
        match locking((ino, fh, lock_owner), (start, end), typ, pid, sleep) {
            Ok(locking) => {
                let (caller, done) = self.lock_waits.track(req, &locking, replies::empty(reply));
                fs.set_lock(caller, locking, done);
            }
            Err(errno) => reply.error(fuse_errno(errno)),
        }
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let fs = self.fs();
        match locking((ino, fh, lock_owner), (0, LockRange::END), typ, pid, sleep) {
            Ok(locking) => {
                let (caller, done) = self.lock_waits.track(req, &locking, replies::empty(reply));
                fs.flock(caller, locking, done);
            }
            Err(errno) => reply.error(fuse_errno(errno)),
        }
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        // Nobody waits for it: the kernel sends it in the background.
        reply.ok();
        self.fs().release(ino.0, fh.0);
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        self.fs().fsync(caller(req), (ino.0, fh.0), datasync, replies::empty(reply));
    }

    fn opendir(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let fs = self.fs();
        match fs.open_dir(ino.0) {
            Ok(handle) => {
                self.file_handles.iter().for_each(|handles| handles.note_open_dir(req.pid(), ino.0, flags.0, handle));
                reply.opened(FileHandle(handle), FopenFlags::empty());
            }
            Err(errno) => reply.error(fuse_errno(errno)),
        }
    }

    fn readdir(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        self.list(req, fh, (offset, false), Box::new(replies::Names(reply)));
    }

    fn readdirplus(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        self.list(req, fh, (offset, true), Box::new(replies::NamesPlus(reply)));
    }

    fn releasedir(&self, _req: &Request, _ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        reply.ok();
        if let Some(offsets) = &self.short_offsets {
            offsets.release(fh.0);
        }
        self.fs().release_dir(fh.0);
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        self.fs().fsync_dir(caller(req), ino.0, datasync, replies::empty(reply));
    }

    fn syncfs(&self, req: &Request, _ino: INodeNo, reply: ReplyEmpty) {
        sync_all(&self.fs(), caller(req), replies::empty(reply));
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.fs().stat_fs(caller(req), ino.0, replies::space(reply));
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let value = Some((value, flags as u32));
        self.fs().set_xattr(checked_caller(req), ino.0, name.as_bytes(), value, replies::empty(reply));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.fs().get_xattr(caller(req), ino.0, name.as_bytes(), replies::xattr(reply, size));
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.fs().list_xattr(checked_caller(req), ino.0, replies::xattr(reply, size));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.fs().set_xattr(checked_caller(req), ino.0, name.as_bytes(), None, replies::empty(reply));
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        self.fs().fallocate(caller(req), (ino.0, fh.0), (offset, length), mode, replies::empty(reply));
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let fs = self.fs();
        if !flags.is_empty() {
            return reply.error(fuser::Errno::EINVAL);
        }
        let from = End { ino: ino_in.0, handle: fh_in.0, offset: offset_in };
        let to = End { ino: ino_out.0, handle: fh_out.0, offset: offset_out };
        fs.copy_range(caller(req), from, to, len, replies::written(reply));
    }

    fn ioctl(
        &self,
        req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        let fs = self.fs();
        if cmd != brickfs_client::FLUSH_IOCTL {
            return reply.error(fuser::Errno::ENOTTY);
        }
        let answer = move |losses| match losses {
            Ok(losses) => reply.ioctl(i32::try_from(losses).unwrap_or(i32::MAX), &[]),
            Err(errno) => reply.error(convert::fuse_errno(errno)),
        };
        crate::fs::flush_and_count_losses(&fs, caller(req), Box::new(answer));
    }

    fn lseek(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        self.fs().seek(caller(req), (ino.0, fh.0), (offset, whence), replies::offset(reply));
    }
}
