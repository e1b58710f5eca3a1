//! What is at a place: an object's name, the copy of a directory, a claim of the name, nothing.

use super::{PosixStore, check_place};
use crate::brick::effect::{Claim, Place};
use crate::brick::store::BrickStore as _;
use crate::brick::store::posix::{errno, handle_path, proc_path};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::AtFlags;
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd as _, OwnedFd};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EntryState {
    /// What has the physical name, and what it is.
    pub object: Option<([u8; 16], Kind)>,
    /// It is a directory of another set.
    pub is_copy: bool,
    pub claim: Option<Claim>,
}

impl PosixStore {
    pub(super) fn read_entry(&mut self, parent: &Gfid, name: &[u8]) -> Result<EntryState, Errno> {
        check_place(parent, name)?;
        let meta = self.entry(parent, name)?;
        let is_copy = meta.as_ref().is_some_and(|meta| meta.kind == Kind::Directory && meta.home != self.set);
        let object = meta.map(|meta| (meta.gfid.0, meta.kind));
        Ok(EntryState { object, is_copy, claim: self.claim(parent, name)? })
    }

    pub(super) fn take_entry(&mut self, parent: &Gfid, name: &[u8], wanted: &EntryState) -> Result<(), Errno> {
        check_place(parent, name)?;
        let place = Place { parent: parent.0, name: name.to_vec() };
        match &wanted.claim {
            Some(claim) => self.put_claim(&place, claim)?,
            None => self.drop_claim(&place)?,
        }
        self.seen.clear();
        let dir = self.any_dir(parent)?;
        match (wanted.object, dir) {
            (None, None) => {}
            (None, Some(dir)) => self.keeping_times(&dir, |store| store.take_out_physical(dir.as_fd(), name))?,
            (Some((gfid, _)), None) => return self.refuse(&place, &Gfid(gfid), "its directory is missing here"),
            (Some((gfid, Kind::Directory)), Some(dir)) => self.put_dir_name(&Gfid(gfid), &place, &dir)?,
            (Some((gfid, _)), Some(dir)) => self.put_file_name(&Gfid(gfid), &place, &dir)?,
        }
        self.changes.count(parent);
        Ok(())
    }

    /// The objects come before the names: who finds one missing has lost it since.
    fn refuse(&mut self, place: &Place, gfid: &Gfid, why: &str) -> Result<(), Errno> {
        let path = self.shown_path(&place.parent(), &place.name);
        self.report_damage(format!("{path}: cannot link it to object {gfid}, as on the primary: {why}"));
        Err(Errno::EIO)
    }

    /// A hard link of the handle: by its inode, since a damage may have left another file with this gfid.
    fn put_file_name(&mut self, gfid: &Gfid, place: &Place, dir: &OwnedFd) -> Result<(), Errno> {
        let (kept, source) = match self.file_is_orphan(gfid)? {
            Some(true) => (self.orphans.as_fd(), gfid.hex()),
            Some(false) => (self.handles.as_fd(), handle_path(gfid)),
            None => return self.refuse(place, gfid, "it is missing here"),
        };
        let inode = |dir, name: &[u8]| rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| stat.st_ino);
        let wanted = inode(kept, source.as_bytes()).map_err(errno)?;
        match inode(dir.as_fd(), &place.name) {
            Ok(here) if here == wanted => return Ok(()),
            Ok(_) | Err(Sys::NOENT) => {}
            Err(error) => return Err(errno(error)),
        }
        let is_orphan = self.file_is_orphan(gfid)? == Some(true);
        self.keeping_times(dir, |store| {
            store.take_out_physical(dir.as_fd(), &place.name)?;
            let kept = if is_orphan { &store.orphans } else { &store.handles };
            rustix::fs::linkat(kept, source.as_str(), dir, &place.name[..], AtFlags::empty()).map_err(errno)
        })
    }

    fn put_dir_name(&mut self, gfid: &Gfid, place: &Place, dir: &OwnedFd) -> Result<(), Errno> {
        let here = self.read_meta_at(&proc_path(dir.as_fd(), &place.name)).ok().flatten();
        if here.is_some_and(|meta| meta.gfid == *gfid) {
            return self.put_dir_handle(gfid, &place.parent(), &place.name);
        }
        if self.parked_dirs.contains(gfid) || self.any_dir(gfid)?.is_none() {
            return self.refuse(place, gfid, "it is missing here");
        }
        self.keeping_times(dir, |store| store.take_out_physical(dir.as_fd(), &place.name))?;
        self.dir_to_limbo(gfid)?;
        // A copy that lies above the place and below the directory goes to the limbo.
        if self.put_dir_at(gfid, place)? || (self.clear_way(gfid, &place.parent())? && self.put_dir_at(gfid, place)?) {
            return Ok(());
        }
        self.refuse(place, gfid, "another object has that name")
    }
}
