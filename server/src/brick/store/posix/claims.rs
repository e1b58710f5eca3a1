//! The claims of a brick: names whose object has its home on another set.
//!
//! `claims/<parent gfid>/<name>` is a symlink with the text `<gfid>@<home set>`.

use super::apply::{put_symlink, unless};
use super::records::{claim_text, read_claim};
use super::{errno, open_dir, own_names};
use crate::brick::effect::{Claim, Place};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno as Sys;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

/// The directory `.brickfs/claims`.
pub(super) struct Claims {
    dir: OwnedFd,
    tmp: Arc<OwnedFd>,
}

/// Relative path of a claim below `claims`.
fn claim_path(parent: &Gfid, name: &[u8]) -> Vec<u8> {
    let mut path = parent.hex().into_bytes();
    path.push(b'/');
    path.extend_from_slice(name);
    path
}

impl Claims {
    pub fn new(dir: OwnedFd, tmp: Arc<OwnedFd>) -> Claims {
        Claims { dir, tmp }
    }

    /// The directory itself, for scans.
    pub fn dir(&self) -> &OwnedFd {
        &self.dir
    }

    /// The claim of a name, if it has one.
    pub fn get(&self, parent: &Gfid, name: &[u8]) -> Result<Option<Claim>, Errno> {
        let text = match rustix::fs::readlinkat(&self.dir, claim_path(parent, name), Vec::new()) {
            Ok(text) => text.into_bytes(),
            Err(Sys::NOENT) => return Ok(None),
            Err(error) => return Err(errno(error)),
        };
        read_claim(&text).map(Some).ok_or(Errno::EIO)
    }

    /// Whether claims may exist for names in a directory.
    pub fn has_any(&self, dir: &Gfid) -> Result<bool, Errno> {
        match rustix::fs::statat(&self.dir, dir.hex(), AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Sys::NOENT) => Ok(false),
            Err(error) => Err(errno(error)),
        }
    }

    /// The claimed names in a directory.
    pub fn names(&self, dir: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        match open_dir(self.dir.as_fd(), dir.hex().as_bytes()) {
            Ok(claims) => own_names(claims.as_fd()),
            Err(Errno::ENOENT) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The directories that may have claims.
    pub fn parents(&self) -> Result<Vec<Gfid>, Errno> {
        let names = own_names(self.dir.as_fd())?;
        Ok(names.iter().filter_map(|name| std::str::from_utf8(name).ok()?.parse().ok()).collect())
    }

    /// Creates or replaces a claim atomically.
    pub fn put(&self, place: &Place, claim: &Claim) -> Result<(), Errno> {
        let dir = place.parent().hex();
        unless(rustix::fs::mkdirat(&self.dir, dir.as_str(), Mode::from_raw_mode(0o700)), Sys::EXIST)?;
        put_symlink(&self.tmp, self.dir.as_fd(), &claim_path(&place.parent(), &place.name), &claim_text(claim))
    }

    /// Removes a claim if it exists.
    pub fn remove(&self, place: &Place) -> Result<(), Errno> {
        let path = claim_path(&place.parent(), &place.name);
        match rustix::fs::unlinkat(&self.dir, path, AtFlags::empty()) {
            Ok(()) | Err(Sys::NOENT) => Ok(()),
            Err(error) => Err(errno(error)),
        }
    }

    /// Removes what claims are left for names of a directory that is going away.
    pub fn clear(&self, gfid: &Gfid) -> Result<(), Errno> {
        let name = gfid.hex();
        match rustix::fs::unlinkat(&self.dir, name.as_str(), AtFlags::REMOVEDIR) {
            Ok(()) | Err(Sys::NOENT) => return Ok(()),
            Err(Sys::NOTEMPTY | Sys::EXIST) => {}
            Err(error) => return Err(errno(error)),
        }
        let dir = open_dir(self.dir.as_fd(), name.as_bytes())?;
        for claim in own_names(dir.as_fd())? {
            unless(rustix::fs::unlinkat(&dir, &claim[..], AtFlags::empty()), Sys::NOENT)?;
        }
        unless(rustix::fs::unlinkat(&self.dir, name.as_str(), AtFlags::REMOVEDIR), Sys::NOENT)
    }
}
