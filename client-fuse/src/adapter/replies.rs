//! fuser's replies as the closures that the file system answers into.

use super::convert::{file_attr, file_type, fuse_errno};
use brickfs_common::attr::{Attr, Kind, StatFs};
use brickfs_common::errno::Errno;
use brickfs_common::file_handles;
use brickfs_common::locks::{HeldLock, LockKind, LockRange};
use brickfs_mount::{Item, Listing, Opened, Told};
use bytes::Bytes;
use fuser::{
    FileAttr, FileHandle, FopenFlags, Generation, INodeNo, LockType, ReplyAttr, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::time::{Duration, SystemTime};

/// Size of the blocks that statfs(2) counts in, in bytes.
const STAT_BLOCK_BYTES: u32 = 4096;
/// Longest name, in bytes.
const NAME_MAX: u32 = 255;

/// Sends the answer to a request. It runs on any thread, and does not block.
pub trait Reply<T>: FnOnce(Result<T, Errno>) + Send + 'static {}

impl<T, F: FnOnce(Result<T, Errno>) + Send + 'static> Reply<T> for F {}

/// Keeps a file handle from leading to another object with the same inode number. The kernel gives the root 0.
fn generation(ino: u64, attr: &Attr) -> Generation {
    Generation(if INodeNo(ino) == INodeNo::ROOT { 0 } else { file_handles::generation(attr.gfid).into() })
}

pub fn entry(reply: ReplyEntry) -> impl Reply<Told> {
    move |result: Result<Told, Errno>| match result {
        Ok(told) => reply.entry(&told.ttl, &file_attr(told.ino, &told.attr), generation(told.ino, &told.attr)),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

/// The reply to a lookup, with the timeout of its attributes.
pub fn found(reply: ReplyEntry) -> impl Reply<(Duration, Told)> {
    move |result: Result<(Duration, Told), Errno>| match result {
        Ok((timeout, Told { ino, attr, ttl })) => {
            reply.entry_with_ttls(&timeout, &ttl, &file_attr(ino, &attr), generation(ino, &attr));
        }
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn attr(reply: ReplyAttr) -> impl Reply<Told> {
    move |result: Result<Told, Errno>| match result {
        Ok(told) => reply.attr(&told.ttl, &file_attr(told.ino, &told.attr)),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn empty(reply: ReplyEmpty) -> impl Reply<()> {
    move |result: Result<(), Errno>| match result {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn data(reply: ReplyData) -> impl Reply<Bytes> {
    move |result: Result<Bytes, Errno>| match result {
        Ok(data) => reply.data(&data),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn written(reply: ReplyWrite) -> impl Reply<u32> {
    move |result: Result<u32, Errno>| match result {
        Ok(count) => reply.written(count),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn copied(reply: ReplyCopyFileRange) -> impl Reply<u32> {
    move |result: Result<u32, Errno>| match result {
        Ok(count) => reply.copied(count.into()),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn offset(reply: ReplyLseek) -> impl Reply<u64> {
    move |result: Result<u64, Errno>| match result {
        Ok(found) => reply.offset(found),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

/// An xattr reply of at most `size` bytes; 0 asks for the length.
pub fn xattr(reply: ReplyXattr, size: u32) -> impl Reply<Bytes> {
    move |result: Result<Bytes, Errno>| match result {
        Ok(data) if size == 0 => reply.size(data.len() as u32),
        Ok(data) if data.len() > size as usize => reply.error(fuser::Errno::ERANGE),
        Ok(data) => reply.data(&data),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn space(reply: ReplyStatfs) -> impl Reply<StatFs> {
    move |result: Result<StatFs, Errno>| match result {
        Ok(s) => {
            let blocks = |bytes: u64| bytes / u64::from(STAT_BLOCK_BYTES);
            let (total, free, available) = (blocks(s.total_bytes), blocks(s.free_bytes), blocks(s.available_bytes));
            let (unit, inodes, free_inodes) = (STAT_BLOCK_BYTES, s.total_inodes, s.free_inodes);
            reply.statfs(total, free, available, inodes, free_inodes, unit, NAME_MAX, unit);
        }
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

/// The lock that is in the way, or F_UNLCK.
pub fn in_the_way(reply: ReplyLock) -> impl Reply<Option<HeldLock>> {
    move |result: Result<Option<HeldLock>, Errno>| match result {
        Ok(Some(lock)) => {
            let typ = match lock.kind {
                LockKind::Shared => LockType::Read,
                LockKind::Exclusive => LockType::Write,
            };
            reply.locked(lock.range.first(), lock.range.last(), typ, lock.pid);
        }
        Ok(None) => reply.locked(0, LockRange::END, LockType::Unlock, 0),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn opened(reply: ReplyOpen, maps_direct_files: bool) -> impl Reply<Opened> {
    move |result: Result<Opened, Errno>| match result {
        Ok(opened) => reply.opened(FileHandle(opened.handle), open_flags(&opened, maps_direct_files)),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

/// A file in a snapshot never changes, and needs no handle.
pub fn opened_in_snapshot(reply: ReplyOpen) -> impl Reply<()> {
    move |result: Result<(), Errno>| match result {
        Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH),
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

pub fn created(reply: ReplyCreate, maps_direct_files: bool) -> impl Reply<(Told, Opened)> {
    move |result: Result<(Told, Opened), Errno>| match result {
        Ok((told, opened)) => {
            let attr = file_attr(told.ino, &told.attr);
            reply.created(
                &told.ttl,
                &attr,
                generation(told.ino, &told.attr),
                FileHandle(opened.handle),
                open_flags(&opened, maps_direct_files),
            );
        }
        Err(errno) => reply.error(fuse_errno(errno)),
    }
}

/// Appends are written through, and what the kernel caches at its own idea of the end would be wrong
/// (PROTOCOL 31); O_DIRECT writes go side by side (7 times as many at depth 16). A reader of an appended file bypasses the
/// page cache too (`Opened::follows_appends`), unless the kernel would then refuse it a shared mapping.
fn open_flags(opened: &Opened, maps_direct_files: bool) -> FopenFlags {
    let keeps = if opened.keeps_pages { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() };
    keeps
        | match opened.file {
            file if file.append => FopenFlags::FOPEN_DIRECT_IO,
            file if file.direct => FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES,
            _ if opened.follows_appends && maps_direct_files => FopenFlags::FOPEN_DIRECT_IO,
            _ => FopenFlags::empty(),
        }
}

/// A listing of names.
pub struct Names(pub ReplyDirectory);

impl Listing for Names {
    fn add(&mut self, item: &Item<'_>) -> bool {
        self.0.add(INodeNo(item.ino), item.offset, file_type(item.kind), OsStr::from_bytes(item.name))
    }

    fn finish(self: Box<Self>, result: Result<(), Errno>) {
        match result {
            Ok(()) => self.0.ok(),
            Err(errno) => self.0.error(fuse_errno(errno)),
        }
    }
}

/// A listing of names with attributes.
pub struct NamesPlus(pub ReplyDirectoryPlus);

impl Listing for NamesPlus {
    fn add(&mut self, item: &Item<'_>) -> bool {
        let (attr, ttl) = match item.attr {
            Some((attr, ttl)) => (file_attr(item.ino, attr), ttl),
            None => (no_attr(item.ino, item.kind), Duration::ZERO),
        };
        let generation = item.attr.map_or(Generation(0), |(attr, _)| generation(item.ino, attr));
        self.0.add(item.offset, OsStr::from_bytes(item.name), &ttl, &attr, generation)
    }

    fn finish(self: Box<Self>, result: Result<(), Errno>) {
        match result {
            Ok(()) => self.0.ok(),
            Err(errno) => self.0.error(fuse_errno(errno)),
        }
    }
}

/// An entry without attributes. The mount counts a lookup for every entry, so `add_without_attr` would leak the inode. With
/// an impossible size, the kernel lists the name, takes no attributes (`fuse_invalid_attr`) and forgets that lookup.
fn no_attr(ino: u64, kind: Kind) -> FileAttr {
    let t = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(ino),
        size: u64::MAX,
        blocks: 0,
        atime: t,
        mtime: t,
        ctime: t,
        crtime: t,
        kind: file_type(kind),
        perm: 0,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: STAT_BLOCK_BYTES,
        flags: 0,
    }
}
