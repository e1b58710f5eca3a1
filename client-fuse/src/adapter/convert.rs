//! Domain types from and to fuser's.

use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, Kind, SetTime, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_mount::{Locking, UNKNOWN_ID};
use fuser::{FileAttr, FileHandle, FileType, INodeNo, LockOwner, LockType, Mode, Owner, Request, TimeOrNow};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Preferred size of I/O shown by stat(2), in bytes.
const BLOCK_BYTES: u32 = 4096;

/// The caller of a request.
pub fn caller(request: &Request) -> Caller {
    Caller { uid: request.uid().unwrap_or(UNKNOWN_ID), gid: request.gid().unwrap_or(UNKNOWN_ID), pid: request.pid() }
}

/// The caller of a request that creates an object.
pub fn creator(request: &Request, owner: Owner) -> Caller {
    Caller { uid: owner.uid, gid: owner.gid, pid: request.pid() }
}

/// The caller of a request that BrickFS grants to root alone in some cases. If the kernel names no caller (`Mount::idmap`),
/// its own permission check has to suffice. Other requests keep the unknown UID, so that they always clear setuid bits.
pub fn checked_caller(request: &Request) -> Caller {
    Caller { uid: request.uid().unwrap_or(0), ..caller(request) }
}

/// A lock or an unlock.
pub fn locking(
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

/// The number that the kernel uses for a type of lock.
pub fn lock_number(typ: LockType) -> i32 {
    match typ {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    }
}

/// The bits of a mode or a umask.
pub fn permissions(mode: Mode) -> u32 {
    mode.bits().into()
}

/// An errno as fuser has it.
pub fn fuse_errno(errno: Errno) -> fuser::Errno {
    fuser::Errno::from_i32(errno.0)
}

/// A file type as fuser has it.
pub fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
        Kind::Fifo => FileType::NamedPipe,
        Kind::Socket => FileType::Socket,
        Kind::CharDevice => FileType::CharDevice,
        Kind::BlockDevice => FileType::BlockDevice,
    }
}

/// The reverse of `file_type`.
pub fn kind_of(file_type: FileType) -> Kind {
    match file_type {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        FileType::NamedPipe => Kind::Fifo,
        FileType::Socket => Kind::Socket,
        FileType::CharDevice => Kind::CharDevice,
        FileType::BlockDevice => Kind::BlockDevice,
    }
}

fn system_time(t: Timestamp) -> SystemTime {
    let whole = Duration::from_secs(t.sec.unsigned_abs());
    let base = if t.sec >= 0 { UNIX_EPOCH.checked_add(whole) } else { UNIX_EPOCH.checked_sub(whole) };
    base.and_then(|base| base.checked_add(Duration::from_nanos(u64::from(t.nsec)))).unwrap_or(UNIX_EPOCH)
}

/// A time to set.
pub fn set_time(time: TimeOrNow) -> SetTime {
    let at = match time {
        TimeOrNow::Now => return SetTime::Now,
        TimeOrNow::SpecificTime(at) => at,
    };
    SetTime::At(match at.duration_since(UNIX_EPOCH) {
        Ok(after) => Timestamp { sec: after.as_secs() as i64, nsec: after.subsec_nanos() },
        Err(before) => {
            let nanos = -(before.duration().as_nanos() as i128);
            Timestamp { sec: nanos.div_euclid(1_000_000_000) as i64, nsec: nanos.rem_euclid(1_000_000_000) as u32 }
        }
    })
}

/// Attributes under the inode number that this mount shows.
pub fn file_attr(ino: u64, a: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(ino),
        size: a.size,
        // A brick holds only a part of a directory, and its blocks change when copies of subdirectories come and go.
        blocks: if a.kind == Kind::Directory { a.size.div_ceil(512) } else { a.blocks },
        atime: system_time(a.atime),
        mtime: system_time(a.mtime),
        ctime: system_time(a.ctime),
        crtime: system_time(a.btime),
        kind: file_type(a.kind),
        perm: a.perm as u16,
        nlink: a.nlink,
        uid: a.uid,
        gid: a.gid,
        rdev: a.rdev,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_keep_their_nanoseconds() {
        for t in
            [Timestamp { sec: -5, nsec: 250 }, Timestamp { sec: -1, nsec: 0 }, Timestamp { sec: 7, nsec: 999_999_999 }]
        {
            assert_eq!(set_time(TimeOrNow::SpecificTime(system_time(t))), SetTime::At(t));
        }
    }
}
