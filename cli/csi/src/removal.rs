//! Deletes a tree that pods have made. It follows no symbolic link. Unlike `std::fs::remove_dir_all`, it needs only a
//! fixed amount of stack and descriptors, however deep the tree is.

use super::volume::open_below;
use rustix::fs::{AtFlags, Dir, renameat, unlinkat};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;

/// A directory at this depth is moved to the top of the tree, where the next pass finds it.
const DEPTH_MAX: usize = 16;

/// Deletes `name` and all below it. A name that is missing is no error.
pub fn remove_tree(parent: &OwnedFd, name: &str) -> Result<()> {
    let Some(top) = open_below(parent, name)? else { return unless_missing(unlinkat(parent, name, AtFlags::empty())) };
    while empty(&top, &top, 0)? {}
    unless_missing(unlinkat(parent, name, AtFlags::REMOVEDIR))
}

/// Returns whether it has moved a directory to `top`.
fn empty(top: &OwnedFd, directory: &OwnedFd, depth: usize) -> Result<bool> {
    let mut has_moved = false;
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match unlinkat(directory, name, AtFlags::empty()) {
            Err(Errno::ISDIR) if depth == DEPTH_MAX => {
                renameat(directory, name, top, format!("{:032x}", rand::random::<u128>()))?;
                has_moved = true;
            }
            Err(Errno::ISDIR) => {
                let Some(child) = open_below(directory, name)? else { continue };
                has_moved |= empty(top, &child, depth + 1)?;
                unless_missing(unlinkat(directory, name, AtFlags::REMOVEDIR))?;
            }
            result => unless_missing(result)?,
        }
    }
    Ok(has_moved)
}

fn unless_missing(result: Result<()>) -> Result<()> {
    if result == Err(Errno::NOENT) { Ok(()) } else { result }
}
