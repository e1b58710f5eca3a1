//! Reads the handles and the claims of a brick that no server has open, without writing to the brick.

use super::claims::Claims;
use super::records::read_dir_handle;
use super::{dir_handle_path, errno, handle_path, limbo_gfid};
use crate::DEPTH_MAX;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The path of a file's handle.
pub fn file_path(brick: &Path, gfid: &Gfid) -> PathBuf {
    brick.join(DOT_DIR).join("handles").join(handle_path(gfid))
}

/// The directory with the copies of directories that have no path on the brick.
pub fn limbo_path(brick: &Path) -> PathBuf {
    brick.join(DOT_DIR).join("limbo")
}

/// Where the handles say that a directory is, if they lead anywhere. After a crash, another directory may be there.
pub fn dir_path(brick: &Path, gfid: &Gfid) -> Result<Option<PathBuf>, Errno> {
    let (mut at, mut names) = (*gfid, Vec::new());
    while at != Gfid::ROOT && at != limbo_gfid() {
        let text = match fs::readlink(brick.join(DOT_DIR).join("handles").join(dir_handle_path(&at))).map_err(errno) {
            Err(Errno::ENOENT) => return Ok(None),
            text => text?,
        };
        let (parent, name) = read_dir_handle(&text).filter(|_| names.len() < DEPTH_MAX).ok_or(Errno::EIO)?;
        names.push(OsString::from_vec(name));
        at = parent;
    }
    let top = if at == Gfid::ROOT { brick.to_owned() } else { limbo_path(brick) };
    Ok(Some(names.iter().rev().fold(top, |path, name| path.join(name))))
}

/// The claimed names in a directory, each with the set that stores its object.
pub fn claims(brick: &Path, dir: &Gfid) -> Result<Vec<(OsString, SetId)>, Errno> {
    let dot = brick.join(DOT_DIR);
    let (claims, mut found) = (Claims::new(File::open(dot.join("claims"))?, Arc::new(File::open(dot)?)), Vec::new());
    for name in claims.names(dir)? {
        found.extend(claims.get(dir, &name)?.map(|claim| (OsString::from_vec(name), claim.home)));
    }
    Ok(found)
}
