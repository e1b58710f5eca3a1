//! Decodes each FUSE request, and starts its operation.

use super::convert::{
    caller, checked_caller, creator, fuse_errno, kind_of, lock_number, locking, permissions, set_time,
};
use super::lock_waits::LockRequest;
use super::{Mount, PAUSE_XATTR, replies};
use crate::snapshots::{DIRECTORY, ROOT_INO};
use brickfs_common::attr::{Kind, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Making, RenameFlags};
use brickfs_common::locks::LockRange;
use brickfs_mount::{Creating, End, Told, Writing};
use bytes::Bytes;
use fuser::{
    CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, Forget, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, StatxMask, Whence,
    XattrFlags,
};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

fn bytes(text: &OsStr) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

impl Filesystem for Mount {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.negotiate(config);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (caller, name, handles) = (caller(req), bytes(name), self.file_handles.clone());
        if let Some(node) = self.snapshot_node(parent) {
            return self.browse(replies::entry(reply), async move |it| it.look_up(caller, &node, &name).await);
        }
        let snapshots =
            (parent.0 == ROOT_INO && name == DIRECTORY && !self.hides_snapshots).then(|| self.snapshots.clone());
        let failed = self.failed_lookups.clone();
        self.run(replies::found(reply), async move |fs| {
            let found = match handles {
                Some(handles) => handles.look_up(caller, (parent.0, &name)).await,
                None => fs.look_up(caller, (parent.0, &name)).await,
            };
            if let (Err(Errno::ENOENT), Some(snapshots)) = (&found, snapshots) {
                return snapshots.look_up_top().map(|told| (told.ttl, told));
            }
            match (found, failed) {
                (Err(errno), Some(failed)) => Err(failed.translate(&fs, (parent.0, &name[..]), errno).await),
                (found, _) => found.map(|told| (fs.attribute_timeout(caller, &told), told)),
            }
        });
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> Result<(), fuser::Errno> {
        self.lock_waits.interrupt(request_id);
        // This thread may have left the sessions to read the interrupt.
        self.shifts.serve_sessions();
        Ok(())
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.snapshots.forget(ino.0, nlookup);
        self.shifts.end_request();
    }

    fn batch_forget(&self, _req: &Request, nodes: &[Forget]) {
        nodes.iter().for_each(|node| self.snapshots.forget(node.ino().0, node.nlookup()));
        self.shifts.end_request();
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        if let Some(node) = self.snapshot_node(ino) {
            return self.answer(replies::attr(reply), self.snapshots.get_attr(&node));
        }
        let caller = caller(req);
        self.run(replies::attr(reply), async move |fs| {
            let told = fs.get_attr(caller, ino.0).await?;
            Ok(Told { ttl: fs.attribute_timeout(caller, &told), ..told })
        });
    }

    /// The kernel then uses `getattr`. fuser's default does the same, but logs a warning.
    fn statx(&self, _req: &Request, _ino: INodeNo, _fh: Option<FileHandle>, _mask: StatxMask, reply: ReplyStatx) {
        reply.error(fuser::Errno::ENOSYS);
        self.shifts.end_request();
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fuser::SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let set = SetAttr {
            perm: mode.map(permissions),
            uid,
            gid,
            size,
            atime: atime.map(set_time),
            mtime: mtime.map(set_time),
            kill_suidgid: size.is_some() && kill_suid_gid,
        };
        let (caller, handle) = (checked_caller(req), fh.map(|fh| fh.0));
        self.change(ino, replies::attr(reply), async move |fs| fs.set_attr(caller, (ino.0, handle), set).await);
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let caller = caller(req);
        if let Some(node) = self.snapshot_node(ino) {
            return self.browse(replies::data(reply), async move |it| it.read_link(caller, &node).await);
        }
        self.run(replies::data(reply), async move |fs| fs.read_link(caller, ino.0).await);
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (entry, caller, name) = ((parent, name), creator(req, owner), bytes(name));
        self.add_name(entry, replies::entry(reply), async move |fs| {
            let making = match kind_of(kind) {
                Kind::File => Making::File { open: false, exclusive: true, truncate: false },
                kind => Making::Record(kind, rdev),
            };
            fs.make(caller, (parent.0, &name), (making, permissions(mode), permissions(umask))).await
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let entry = (parent, name);
        let (caller, name, making) =
            (creator(req, owner), bytes(name), (Making::Directory, permissions(mode), permissions(umask)));
        self.add_name(entry, replies::entry(reply), async move |fs| fs.make(caller, (parent.0, &name), making).await);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (caller, name) = (caller(req), bytes(name));
        self.change(parent, replies::empty(reply), async move |fs| fs.unlink(caller, (parent.0, &name)).await);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (caller, name) = (caller(req), bytes(name));
        self.change(parent, replies::empty(reply), async move |fs| fs.rmdir(caller, (parent.0, &name)).await);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let entry = (parent, name);
        let (caller, name, making) = (creator(req, owner), bytes(name), Making::Symlink(bytes(target.as_os_str())));
        self.add_name(entry, replies::entry(reply), async move |fs| {
            fs.make(caller, (parent.0, &name), (making, 0o777, 0)).await
        });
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
        if self.is_in_snapshots(parent) {
            return self.answer(replies::empty(reply), Err(Errno::EROFS));
        }
        let caller = whiteout_owner.map_or_else(|| caller(req), |owner| creator(req, owner));
        let (old, new) = (bytes(name), bytes(newname));
        self.add_name((newparent, newname), replies::empty(reply), async move |fs| {
            fs.rename(caller, (parent.0, &old), (newparent.0, &new), RenameFlags::from_bits(flags.bits())?).await
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        if self.is_in_snapshots(ino) && !self.is_in_snapshots(newparent) {
            return self.answer(replies::entry(reply), Err(Errno::EXDEV));
        }
        let (caller, name) = (caller(req), bytes(newname));
        self.add_name((newparent, newname), replies::entry(reply), async move |fs| {
            fs.link(caller, ino.0, (newparent.0, &name)).await
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let (caller, flags) = (caller(req), flags.0 | self.added_open_flags);
        if let Some(node) = self.snapshot_node(ino) {
            return self
                .browse(replies::opened_in_snapshot(reply), async move |it| it.open(caller, &node, flags).await);
        }
        self.run(replies::opened(reply, self.maps_direct_files), async move |fs| fs.open(caller, ino.0, flags).await);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (perm, umask) = (permissions(mode), permissions(umask));
        let creating = Creating { parent: parent.0, perm, umask, flags: flags.0 | self.added_open_flags };
        let entry = (parent, name);
        let (caller, name, done) = (creator(req, owner), bytes(name), replies::created(reply, self.maps_direct_files));
        self.add_name(entry, done, async move |fs| fs.create(caller, &name, creating).await);
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (perm, umask) = (permissions(mode), permissions(umask));
        let creating = Creating { parent: parent.0, perm, umask, flags: flags.0 | self.added_open_flags };
        let (caller, done) = (creator(req, owner), replies::created(reply, self.maps_direct_files));
        self.change(parent, done, async move |fs| fs.create_unnamed(caller, creating).await);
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
        let (caller, file, at, done) = (caller(req), (ino.0, fh.0), (offset, size), replies::data(reply));
        if let Some(node) = self.snapshot_node(ino) {
            return self.browse(done, async move |it| it.read(caller, &node, at).await);
        }
        // The kernel names a lock owner only in reads that bypass the page cache.
        match lock_owner {
            Some(_) => self.run(done, async move |fs| fs.read_uncached(caller, file, at).await),
            None => self.run(done, async move |fs| fs.read_pages(caller, file, at).await),
        }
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
        let (caller, data, is_sync) = (caller(req), Bytes::copy_from_slice(data), flags.0 & libc::O_DSYNC != 0);
        let writing = Writing { ino: ino.0, handle: fh.0, offset, data, kill_priv, is_writeback, is_append, is_sync };
        self.run(replies::written(reply), async move |fs| fs.write(caller, writing).await);
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        if self.is_in_snapshots(ino) {
            return self.answer(replies::empty(reply), Ok(()));
        }
        let caller = caller(req);
        self.run(replies::empty(reply), async move |fs| fs.flush(caller, (ino.0, fh.0), lock_owner.0).await);
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        if self.is_in_snapshots(ino) {
            return self.answer(replies::in_the_way(reply), Ok(None));
        }
        let (caller, locking) = (caller(req), locking((ino, fh, lock_owner), (start, end), lock_number(typ), 0, false));
        self.run(replies::in_the_way(reply), async move |fs| fs.test_lock(caller, locking?).await);
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.lock(ino, LockRequest::new(req, (ino, fh, lock_owner), [start, end], (typ, pid), false), sleep, reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.lock(
            ino,
            LockRequest::new(req, (ino, fh, lock_owner), [0, LockRange::END], (typ, pid), true),
            sleep,
            reply,
        );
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
        if self.is_in_snapshots(ino) {
            return self.answer(replies::empty(reply), Ok(()));
        }
        self.fs.note_released(fh.0);
        // Nobody waits for it: the kernel sends it in the background.
        reply.ok();
        self.run(drop, async move |fs| {
            fs.release(ino.0, fh.0).await;
            Ok(())
        });
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        if self.is_in_snapshots(ino) {
            return self.answer(replies::empty(reply), Ok(()));
        }
        let caller = caller(req);
        self.run(replies::empty(reply), async move |fs| fs.fsync(caller, (ino.0, fh.0), datasync).await);
    }

    fn opendir(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        match self.fs.open_dir(ino.0) {
            Ok(handle) => {
                self.file_handles.iter().for_each(|handles| handles.note_open_dir(req.pid(), ino.0, flags.0, handle));
                reply.opened(FileHandle(handle), FopenFlags::empty());
            }
            Err(errno) => reply.error(fuse_errno(errno)),
        }
        self.shifts.end_request();
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        self.fs.restore_dir(ino.0, fh.0);
        self.list(req, (ino, fh), (offset, false), Box::new(replies::Names(reply)));
    }

    fn readdirplus(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        self.fs.restore_dir(ino.0, fh.0);
        self.list(req, (ino, fh), (offset, true), Box::new(replies::NamesPlus(reply)));
    }

    fn releasedir(&self, _req: &Request, _ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        reply.ok();
        if let Some(offsets) = &self.short_offsets {
            offsets.release(fh.0);
        }
        self.fs.release_dir(fh.0);
        self.shifts.end_request();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        if self.is_in_snapshots(ino) {
            return self.answer(replies::empty(reply), Ok(()));
        }
        let caller = caller(req);
        self.run(replies::empty(reply), async move |fs| {
            if fs.is_inherited(fh.0) { Err(Errno::EIO) } else { fs.fsync_dir(caller, ino.0, datasync).await }
        });
    }

    fn syncfs(&self, req: &Request, _ino: INodeNo, reply: ReplyEmpty) {
        let caller = caller(req);
        self.run(replies::empty(reply), async move |fs| fs.sync_all(caller).await);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let (caller, ino) = (caller(req), if self.is_in_snapshots(ino) { INodeNo::ROOT } else { ino });
        self.run(replies::space(reply), async move |fs| fs.stat_fs(caller, ino.0).await);
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let (caller, name, value) =
            (checked_caller(req), bytes(name), (Bytes::copy_from_slice(value), flags.bits().cast_unsigned()));
        self.change(ino, replies::empty(reply), async move |fs| fs.set_xattr(caller, ino.0, name, Some(value)).await);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if name == PAUSE_XATTR {
            reply.error(fuse_errno(Errno::ENODATA));
            self.gate.pass();
            return self.shifts.end_request();
        }
        let (caller, name) = (caller(req), bytes(name));
        if let Some(node) = self.snapshot_node(ino) {
            return self.browse(replies::xattr(reply, size), async move |it| it.get_xattr(caller, &node, name).await);
        }
        self.run(replies::xattr(reply, size), async move |fs| fs.get_xattr(caller, ino.0, name).await);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let caller = checked_caller(req);
        if let Some(node) = self.snapshot_node(ino) {
            return self.browse(replies::xattr(reply, size), async move |it| it.list_xattr(caller, &node).await);
        }
        self.run(replies::xattr(reply, size), async move |fs| fs.list_xattr(caller, ino.0).await);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (caller, name) = (checked_caller(req), bytes(name));
        self.change(ino, replies::empty(reply), async move |fs| fs.set_xattr(caller, ino.0, name, None).await);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (caller, file) = (caller(req), (ino.0, fh.0));
        self.run(replies::empty(reply), async move |fs| {
            fs.fallocate(caller, file, (offset, length), mode.bits()).await
        });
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
        reply: ReplyCopyFileRange,
    ) {
        // The kernel then reads and writes the data.
        if self.is_in_snapshots(ino_in) {
            return self.answer(replies::copied(reply), Err(Errno::EOPNOTSUPP));
        }
        let from = End { ino: ino_in.0, handle: fh_in.0, offset: offset_in };
        let (caller, to) = (caller(req), End { ino: ino_out.0, handle: fh_out.0, offset: offset_out });
        self.run(replies::copied(reply), async move |fs| {
            if flags.is_empty() { fs.copy_range(caller, from, to, len).await } else { Err(Errno::EINVAL) }
        });
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        let (caller, is_flush) = (caller(req), cmd == brickfs_client::FLUSH_IOCTL);
        let answer = move |losses: Result<u64, Errno>| match losses {
            Ok(losses) => reply.ioctl(i32::try_from(losses).unwrap_or(i32::MAX), &[]),
            Err(errno) => reply.error(fuse_errno(errno)),
        };
        if self.is_in_snapshots(ino) {
            return self.answer(answer, Err(Errno(libc::ENOTTY)));
        }
        self.run(answer, async move |fs| match (fs.is_inherited(fh.0), is_flush) {
            // Unlike EIO, this tells brickctl that the mount has restarted.
            (true, _) => Err(Errno(libc::ECONNABORTED)),
            (false, true) => fs.flush_and_count_losses(caller).await,
            (false, false) => Err(Errno(libc::ENOTTY)),
        });
    }

    fn lseek(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let (caller, offset) = (caller(req), offset.cast_signed());
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };
        if let Some(node) = self.snapshot_node(ino) {
            return self.browse(replies::offset(reply), async move |it| it.seek(caller, &node, (offset, whence)).await);
        }
        self.run(replies::offset(reply), async move |fs| fs.seek(caller, (ino.0, fh.0), (offset, whence)).await);
    }
}
