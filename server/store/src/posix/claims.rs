//! The claims of a brick: names whose object has its home on another set.
//!
//! `claims/<parent gfid>/<name>` is a symlink with the text `<gfid>@<home set>`.
//!
//! That takes an inode, as the file itself would. A brick that is short of inodes therefore makes its claims hard links to
//! a *pack*: a symlink with the text `*`, which holds the text of each of its claims in an extended attribute. The attribute
//! is set before the link is made, and the file system's journal keeps that order. A pack goes with its last claim.

use super::apply::{put_symlink, unless};
use super::records::{claim_text, read_claim};
use super::{errno, open_dir, own_names, proc_path};
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Claim, Place};
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno as Sys;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// The text of a pack.
const PACK: &[u8] = b"*";
/// Claims in one pack. Their attributes fit into one 4 KiB block of ext4.
const PACKED_MAX: usize = 40;
/// Claims are packed once less than a quarter of the inodes is free.
const SCARCE_DIVISOR: u64 = 4;
/// The name of a packed claim in `tmp`, before it is complete.
const STAGED: &str = "claim";

/// The directory `.brickfs/claims`.
pub(super) struct Claims {
    dir: File,
    tmp: Arc<File>,
    may_pack: bool,
    /// The path of the newest packed claim, and how many claims its pack has taken.
    last_packed: Option<(Vec<u8>, usize)>,
}

/// The extended attribute of a pack that holds the claim with this path.
fn packed_name(path: &[u8]) -> String {
    format!("trusted.brickfs.{:032x}", xxh3_128(path))
}

/// Relative path of a claim below `claims`.
fn claim_path(parent: &Gfid, name: &[u8]) -> Vec<u8> {
    let mut path = parent.hex().into_bytes();
    path.push(b'/');
    path.extend_from_slice(name);
    path
}

impl Claims {
    pub fn new(dir: File, tmp: Arc<File>) -> Claims {
        Claims { dir, tmp, may_pack: false, last_packed: None }
    }

    /// Lets claims share inodes when these are scarce. Releases before 0.3.0 cannot read such claims.
    pub fn allow_packs(&mut self) {
        self.may_pack = true;
    }

    /// The directory itself, for scans.
    pub fn dir(&self) -> &File {
        &self.dir
    }

    /// The claim of a name, if it has one.
    pub fn get(&self, parent: &Gfid, name: &[u8]) -> Result<Option<Claim>, Errno> {
        let path = claim_path(parent, name);
        let text = match fs::readlinkat(&self.dir, &path) {
            Ok(text) if text == PACK => {
                let (pack, mut text) = (proc_path(&self.dir, &path), [0; 64]);
                let length = fs::lgetxattr(pack, packed_name(&path), &mut text[..]).map_err(|_| Errno::EIO)?;
                text[..length].to_vec()
            }
            Ok(text) => text,
            Err(Sys::NOENT) => return Ok(None),
            Err(error) => return Err(errno(error)),
        };
        read_claim(&text).map(Some).ok_or(Errno::EIO)
    }

    /// Whether claims may exist for names in a directory.
    pub fn has_any(&self, dir: &Gfid) -> Result<bool, Errno> {
        match fs::statat(&self.dir, dir.hex(), AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Sys::NOENT) => Ok(false),
            Err(error) => Err(errno(error)),
        }
    }

    /// The claimed names in a directory.
    pub fn names(&self, dir: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        match open_dir(&self.dir, dir.hex().as_bytes()) {
            Ok(claims) => own_names(&claims),
            Err(Errno::ENOENT) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The directories that may have claims.
    pub fn parents(&self) -> Result<Vec<Gfid>, Errno> {
        let names = own_names(&self.dir)?;
        Ok(names.iter().filter_map(|name| std::str::from_utf8(name).ok()?.parse().ok()).collect())
    }

    /// Creates or replaces a claim atomically.
    pub fn put(&mut self, place: &Place, claim: &Claim) -> Result<(), Errno> {
        let dir = place.parent().hex();
        unless(fs::mkdirat(&self.dir, dir.as_str(), Mode::from_raw_mode(0o700)), Sys::EXIST)?;
        let (path, text) = (claim_path(&place.parent(), &place.name), claim_text(claim));
        let is_scarce = || fs::fstatvfs(&self.dir).is_ok_and(|fs| fs.f_ffree < fs.f_files / SCARCE_DIVISOR);
        if !self.may_pack || !is_scarce() {
            return put_symlink(&self.tmp, &self.dir, &path, &text);
        }
        let is_pack = |path: &[u8]| fs::readlinkat(&self.dir, path).is_ok_and(|it| it == PACK);
        let count = match self.last_packed.take().filter(|(last, count)| *count < PACKED_MAX && is_pack(last)) {
            // With small blocks a pack is full sooner.
            Some((last, count)) if self.put_packed(Some(&last), &path, &text).is_ok() => count + 1,
            _ => self.put_packed(None, &path, &text).map(|()| 1)?,
        };
        self.last_packed = Some((path, count));
        Ok(())
    }

    /// Adds a claim to the pack of the claim `beside`, or to a new one.
    fn put_packed(&self, beside: Option<&[u8]>, path: &[u8], text: &[u8]) -> Result<(), Errno> {
        let clean_up = || unless(fs::unlinkat(&self.tmp, STAGED, AtFlags::empty()), Sys::NOENT);
        clean_up()?;
        let staged = proc_path(&self.tmp, STAGED.as_bytes());
        let stored = match beside {
            Some(other) => fs::linkat(&self.dir, other, &self.tmp, STAGED),
            None => fs::symlinkat(&self.tmp, STAGED, PACK),
        }
        .and_then(|()| fs::lsetxattr(staged, packed_name(path), text))
        .and_then(|()| fs::renameat(&self.tmp, STAGED, &self.dir, path));
        // A rename onto another link of the same pack leaves both names.
        stored.map_err(errno).and(clean_up())
    }

    /// Removes a claim if it exists.
    pub fn remove(&self, place: &Place) -> Result<(), Errno> {
        let path = claim_path(&place.parent(), &place.name);
        match fs::unlinkat(&self.dir, path, AtFlags::empty()) {
            Ok(()) | Err(Sys::NOENT) => Ok(()),
            Err(error) => Err(errno(error)),
        }
    }

    /// Removes what claims are left for names of a directory that is going away.
    pub fn clear(&self, gfid: &Gfid) -> Result<(), Errno> {
        let name = gfid.hex();
        match fs::unlinkat(&self.dir, name.as_str(), AtFlags::REMOVEDIR) {
            Ok(()) | Err(Sys::NOENT) => return Ok(()),
            Err(Sys::NOTEMPTY | Sys::EXIST) => {}
            Err(error) => return Err(errno(error)),
        }
        let dir = open_dir(&self.dir, name.as_bytes())?;
        for claim in own_names(&dir)? {
            unless(fs::unlinkat(&dir, &claim[..], AtFlags::empty()), Sys::NOENT)?;
        }
        unless(fs::unlinkat(&self.dir, name.as_str(), AtFlags::REMOVEDIR), Sys::NOENT)
    }
}
