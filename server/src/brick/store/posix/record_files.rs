//! Stores the transaction records below `pending` and `commits`; `records` defines their text.
//!
//! A record is a symlink if the file system accepts its length: up to 4,095 bytes on ext4 and tmpfs, 1,023 on XFS. A longer
//! record is a regular file with the same text. It is written in `tmp`, synced and then renamed, so it appears atomically, and
//! the journal orders it before later changes just like a symlink. The sync stalls the brick for one disk flush.

use super::apply::unless;
use super::{PosixStore, errno, open_beneath};
use crate::brick::log::RECORD_MAX_BYTES;
use brickfs_common::errno::Errno;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno as Sys;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::BorrowedFd;

/// Longest text. A record comes from one log record, and escaping at most doubles its length.
const TEXT_MAX_BYTES: u64 = 2 * RECORD_MAX_BYTES;
/// Name of the file in `tmp`. The brick stores one record at a time, and empties `tmp` when it is opened.
const STAGED: &str = "record";

/// The text of a record; `None` if the name does not exist. EINVAL if the entry cannot be a record.
pub(super) fn read_record(dir: BorrowedFd<'_>, name: &[u8]) -> Result<Option<Vec<u8>>, Errno> {
    match rustix::fs::readlinkat(dir, name, Vec::new()) {
        Ok(text) => return Ok(Some(text.into_bytes())),
        Err(Sys::NOENT) => return Ok(None),
        Err(Sys::INVAL) => {}
        Err(error) => return Err(errno(error)),
    }
    let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(errno)?;
    if !rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file() || stat.st_size as u64 > TEXT_MAX_BYTES {
        return Err(Errno::EINVAL);
    }
    let mut text = Vec::new();
    File::from(open_beneath(dir, name, OFlags::RDONLY)?).read_to_end(&mut text)?;
    Ok(Some(text))
}

impl PosixStore {
    /// Creates or replaces a record atomically.
    pub(super) fn put_record(&self, dir: BorrowedFd<'_>, name: &str, text: &[u8]) -> Result<(), Errno> {
        match self.put_symlink(dir, name.as_bytes(), text) {
            Err(Errno::ENAMETOOLONG) => {}
            done => return done,
        }
        if text.len() as u64 > TEXT_MAX_BYTES {
            return Err(Errno::EFBIG);
        }
        if read_record(dir, name.as_bytes()).is_ok_and(|old| old.as_deref() == Some(text)) {
            return Ok(());
        }
        let stored = self.stage(text).and_then(|()| rustix::fs::renameat(&self.tmp, STAGED, dir, name).map_err(errno));
        if stored.is_err() {
            unless(rustix::fs::unlinkat(&self.tmp, STAGED, AtFlags::empty()), Sys::NOENT)?;
        }
        stored
    }

    fn stage(&self, text: &[u8]) -> Result<(), Errno> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let staged = rustix::fs::openat(&self.tmp, STAGED, flags, Mode::RUSR | Mode::WUSR).map_err(errno)?;
        let mut file = File::from(staged);
        file.write_all(text)?;
        Ok(file.sync_all()?)
    }
}
