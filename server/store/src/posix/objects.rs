//! Objects by their gfids: open descriptors, and what is read through them.

use super::copies::unreadable::register;
use super::{PosixStore, errno, gone, handle_path, open_beneath, proc_path};
use crate::BrickStore as _;
use crate::fs::{self, File, Stat};
use crate::posix::parts;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::Meta;
use rustix::fs::{AtFlags, OFlags};
use std::sync::Arc;

impl PosixStore {
    /// stat(2) of an object of this brick.
    pub(super) fn stat_raw(&mut self, gfid: &Gfid, meta: &Meta) -> Result<Stat, Errno> {
        if meta.kind == Kind::Directory {
            let dir = self.dir(gfid)?;
            return fs::fstat(&dir).map_err(errno);
        }
        if let Some(fd) = self.files.get(gfid) {
            return fs::fstat(fd).map_err(errno);
        }
        match fs::statat(&self.handles, handle_path(gfid), AtFlags::SYMLINK_NOFOLLOW) {
            Err(rustix::io::Errno::NOENT) => {
                let (dir, path) = parts::orphan_place(self, gfid);
                fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW).map_err(gone)
            }
            other => other.map_err(errno),
        }
    }

    /// An open descriptor of a regular file, for reading and writing. Reading through it does not change
    /// the access time: the volume's option decides that, not how the brick's disk is mounted.
    pub fn file(&mut self, gfid: &Gfid) -> Result<Arc<File>, Errno> {
        if let Some(fd) = self.files.get(gfid) {
            return Ok(fd.clone());
        }
        // A client may know the gfid from before a power loss. Its data would go into a file that nobody can reach.
        if !self.metas.contains(gfid) && self.is_unfinished_file(gfid)? {
            return Err(Errno::ESTALE);
        }
        let opened = self.open_object(gfid, OFlags::RDWR | OFlags::NOATIME);
        let fd = Arc::new(register::note_object(self, gfid, opened)?);
        self.syncing.close(self.files.put(*gfid, fd.clone()));
        Ok(fd)
    }

    pub(super) fn open_object(&self, gfid: &Gfid, flags: OFlags) -> Result<File, Errno> {
        let flags = flags | OFlags::NONBLOCK;
        match open_beneath(&self.handles, handle_path(gfid), flags) {
            Err(Errno::ENOENT) => {
                let (dir, path) = parts::orphan_place(self, gfid);
                fs::open_beneath(dir, path, flags).map_err(gone)
            }
            other => other,
        }
    }

    /// The path by which xattr calls reach an object.
    pub(super) fn object_path(&mut self, gfid: &Gfid) -> Result<Vec<u8>, Errno> {
        let meta = self.meta(gfid)?;
        if meta.kind == Kind::Directory {
            let dir = self.dir(gfid)?;
            return Ok(proc_path(&dir, b"."));
        }
        let path = handle_path(gfid);
        match fs::statat(&self.handles, path.as_str(), AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(proc_path(&self.handles, path.as_bytes())),
            Err(rustix::io::Errno::NOENT) => Ok(parts::orphan_path(self, gfid)),
            Err(error) => register::note_object(self, gfid, Err(errno(error))),
        }
    }
}
