//! Directories by their gfids: how they are found and opened, and handles that a crash has left behind.

use super::apply::unless;
use super::copies::unreadable::register;
use super::records::{dir_handle_text, read_dir_handle};
use super::{PosixStore, dir_handle_path, errno, open_dir, own_names};
use crate::fs::{self, File};
use crate::walker::replace_handle;
use crate::{BrickStore as _, DEPTH_MAX};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_records::effect::Place;
use brickfs_records::meta::{META_XATTR, Meta};
use rustix::fs::AtFlags;
use rustix::io::Errno as Sys;
use std::sync::Arc;

/// How the name of a handle ends that waits in `tmp` for its directory to move.
const NEXT_HANDLE: &str = ".next";

impl PosixStore {
    /// An open descriptor of a directory: ENOENT if this brick has none of that gfid.
    pub fn dir(&mut self, gfid: &Gfid) -> Result<Arc<File>, Errno> {
        // Up to what is open, then down again.
        let (mut at, mut way) = (*gfid, Vec::new());
        let mut fd = loop {
            if at == Gfid::ROOT {
                break self.root.clone();
            }
            if self.parked_dirs.contains(&at) {
                return Err(Errno::ENOENT);
            }
            if let Some(fd) = self.dirs.get(&at) {
                break fd.clone();
            }
            let (parent, name) = self.dir_place(&at)?.ok_or(Errno::ENOENT)?;
            if way.len() >= DEPTH_MAX {
                return Err(Errno::ENOENT); // handles that a crash left leading in a circle
            }
            way.push((at, name));
            if parent == limbo_gfid() {
                break Arc::new(fs::dup(&self.limbo).map_err(errno)?);
            }
            at = parent;
        };
        for (gfid, name) in way.into_iter().rev() {
            let next = match open_dir(&fd, &name) {
                // A power loss has kept the handle without the name, and a file has got that name since.
                Err(Errno::ENOTDIR | Errno::ELOOP)
                    if matches!(self.read_meta_at(&super::proc_path(&fd, &name)), Ok(Some(_))) =>
                {
                    return Err(Errno::ENOENT);
                }
                opened => opened?,
            };
            let meta = read_meta_of_dir(&next)?;
            if meta.gfid != gfid {
                // It has moved, which a crash has kept from its handle: see `heal_dir_handle`.
                tracing::info!("handle of directory {gfid} leads to {} ({})", name.escape_ascii(), meta.gfid);
                return Err(Errno::ENOENT);
            }
            fd = Arc::new(next);
            self.metas.put(gfid, meta);
            self.dirs.put(gfid, fd.clone());
        }
        Ok(fd)
    }

    /// The same with `None` for a directory that this brick lacks. An unreadable one is reported.
    pub(super) fn dir_if_here(&mut self, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno> {
        match self.dir(gfid) {
            Err(Errno::ENOENT) => Ok(None),
            opened => register::note_object(self, gfid, opened).map(Some),
        }
    }

    /// A directory of ours or of the volume as the physical parent of an entry.
    pub(super) fn physical_dir(&mut self, parent: &Gfid) -> Result<Arc<File>, Errno> {
        if *parent == limbo_gfid() {
            return Ok(Arc::new(fs::dup(&self.limbo).map_err(errno)?));
        }
        self.dir(parent)
    }

    /// A directory whose handle a power loss left behind its name gets its handle back.
    pub(super) fn heal_dir_handle(&mut self, meta: &Meta, parent: &Gfid, name: &[u8]) -> Result<(), Errno> {
        if meta.kind != Kind::Directory || self.dirs.contains(&meta.gfid) {
            return Ok(());
        }
        let is_whole = self.dir_place(&meta.gfid)?.is_some_and(|(p, n)| p == *parent && n == name);
        if is_whole {
            return Ok(());
        }
        tracing::warn!(brick = %self.path.display(), gfid = %meta.gfid, "the handle of a directory was missing");
        self.doubt_usage();
        self.put_dir_handle(&meta.gfid, parent, name)
    }

    /// Moves directories by `rename`, and their handles behind them. The new handles lie in `tmp` before, so that a start
    /// finds where a directory went: after a loss of power the log need not tell.
    pub(super) fn move_dirs(
        &mut self,
        dirs: &[(Gfid, &Place)],
        rename: impl FnOnce(&mut Self) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let next = |gfid: &Gfid| format!("{}{NEXT_HANDLE}", gfid.hex());
        let remove =
            |store: &Self, gfid: &Gfid| unless(fs::unlinkat(&store.tmp, next(gfid), AtFlags::empty()), Sys::NOENT);
        for (gfid, to) in dirs {
            remove(self, gfid)?;
            fs::symlinkat(&self.tmp, next(gfid), &dir_handle_text(&to.parent(), &to.name)).map_err(errno)?;
        }
        if let Err(error) = rename(self) {
            // What stays misleads nobody, and goes at the next start.
            dirs.iter().try_for_each(|(gfid, _)| remove(self, gfid)).ok();
            return Err(error);
        }
        for (gfid, _) in dirs {
            self.make_bucket(gfid)?;
            replace_handle(gfid, || fs::renameat(&self.tmp, next(gfid), &self.handles, dir_handle_path(gfid)))
                .map_err(errno)?;
        }
        Ok(())
    }

    /// A crash may have come between the move of a directory and that of its handle: who is at the place that a handle in
    /// `tmp` names gets its handle by being looked at.
    pub(super) fn heal_moved(&mut self) -> Result<(), Errno> {
        for next in own_names(&self.tmp)?.into_iter().filter(|name| name.ends_with(NEXT_HANDLE.as_bytes())) {
            let text = fs::readlinkat(&self.tmp, next).ok();
            let place = text.and_then(|text| read_dir_handle(&text));
            let Some((parent, Ok(name))) = place.map(|(parent, name)| (parent, Name::new(name))) else { continue };
            if let Err(error) = self.entry(&parent, name.as_bytes()) {
                tracing::warn!(%parent, %name, "cannot locate a directory whose move was interrupted: {error}");
            }
        }
        Ok(())
    }

    /// Runs a step of a heal. One that fails, as on a full disk, can leave a directory in the limbo with its old handle, so the
    /// next one repairs that first.
    pub(super) fn heal_step(&mut self, step: impl FnOnce(&mut Self) -> Result<(), Errno>) -> Result<(), Errno> {
        if self.has_failed_heal {
            super::copies::unreadable::rebuild::finish(self)?;
            self.heal_limbo()?;
        }
        let result = step(self);
        self.has_failed_heal = result.is_err();
        result
    }

    /// A crash may have kept a copy's way into the limbo from its handle.
    pub(super) fn heal_limbo(&mut self) -> Result<(), Errno> {
        for name in own_names(&self.limbo)? {
            let gfid: Option<Gfid> = std::str::from_utf8(&name).ok().and_then(|name| name.parse().ok());
            let Some(gfid) = gfid else { continue };
            if self.dir_place(&gfid)? != Some((limbo_gfid(), name.clone())) {
                self.put_dir_handle(&gfid, &limbo_gfid(), &name)?;
            }
        }
        Ok(())
    }
}

pub fn read_meta_of_dir(fd: &File) -> Result<Meta, Errno> {
    super::decode_xattr(|bytes| fs::fgetxattr(fd, META_XATTR, bytes)).map_err(errno)?.map_err(|_| Errno::EIO)
}

/// The parent gfid that stands for `.brickfs/limbo`.
pub fn limbo_gfid() -> Gfid {
    Gfid([0xff; 16])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WritableStore as _;
    use crate::format::DOT_DIR;
    use crate::posix::mount_record::tests::{open, scratch};
    use brickfs_common::ids::SetId;
    use brickfs_records::effect::{CopyOf, Stamp, Step};

    fn copy(gfid: Gfid, place: Place) -> Step {
        let (home, position) = (SetId(1), Default::default());
        let copy = CopyOf { gfid: gfid.0, home, position, perm: 0o755, uid: 0, gid: 0, project: 0, default_acl: None };
        Step::Copy { place, copy }
    }

    #[test] // PROTOCOL 20, 26
    fn a_start_in_the_middle_of_a_move_finds_the_directory_without_the_log() {
        for has_moved in [false, true] {
            let brick = scratch("moving");
            let (dir, inner) = (Gfid([7; 16]), Gfid([8; 16]));
            let place = |parent: Gfid, name: &str| Place { parent: parent.0, name: name.into() };
            let at = Stamp { position: Default::default(), time: Default::default() };
            let mut store = open(&brick);
            store.apply(&copy(dir, place(Gfid::ROOT, "old")), &at).unwrap();
            store.apply(&copy(inner, place(dir, "inner")), &at).unwrap();
            let moved = store.move_dirs(&[(dir, &place(Gfid::ROOT, "new"))], |_| {
                if has_moved {
                    std::fs::rename(brick.join("old"), brick.join("new")).unwrap();
                }
                assert_eq!(open(&brick).has_dir(&inner), Ok(true), "moved: {has_moved}");
                assert_eq!(std::fs::read_dir(brick.join(DOT_DIR).join("tmp")).unwrap().count(), 0);
                Err(Errno::EINTR)
            });
            assert_eq!(moved, Err(Errno::EINTR));
            std::fs::remove_dir_all(&brick).unwrap();
        }
    }
}
