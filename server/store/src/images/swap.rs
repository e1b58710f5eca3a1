//! Replaces a brick's contents with a copy that a restore has prepared among its images. It takes a few renames when the
//! brick is opened next. A crash may interrupt it anywhere, and the next attempt goes on from there.
//!
//! ```text
//! the copy becomes .brickfs-restore-<brick> ─▶ the brick's entries go to the copy's .brickfs/previous/<number>,
//!   .brickfs last ─▶ the copy's entries come out, .brickfs last ─▶ the empty directory is removed
//! ```

use super::numbered;
use crate::format::{self, BrickIdentity, DOT_DIR, read_identity};
use crate::fragments::FRAGMENTS_DIR;
use crate::fs::{self, File};
use brickfs_common::attr::Timestamp;
use brickfs_common::name::RESTORE_PREFIX;
use brickfs_common::snapshot::serving::IMAGES_DIR;
use rustix::fs::{Gid, Mode, Timespec, Timestamps, Uid};
use std::io;
use std::path::{Path, PathBuf};

/// Where a brick keeps the contents that restores have replaced.
pub const PREVIOUS_DIR: &str = ".brickfs/previous";
/// Marks a complete copy. It holds the restore's number, and has the times of the copy's root, which the swap disturbs.
const MARK: &str = ".brickfs/restored";
/// The longest value, and the longest list of names, of extended attributes.
const XATTR_BYTES_MAX: usize = 65_536;

fn copy_times(from: &Path, to: &Path) -> io::Result<()> {
    let (stat, time) = (fs::lstat(from)?, |tv_sec, nsec: u64| Timespec { tv_sec, tv_nsec: nsec as _ });
    let (last_access, last_modification) =
        (time(stat.st_atime, stat.st_atime_nsec), time(stat.st_mtime, stat.st_mtime_nsec));
    Ok(fs::lutimens(to, &Timestamps { last_access, last_modification })?)
}

fn flush(dir: &Path) -> io::Result<()> {
    fs::flush_file_system(&File::open(dir)?)
}

/// Marks a sealed copy as ready for the swap.
pub fn mark(copy: &Path, number: u64) -> io::Result<()> {
    let new = copy.join(DOT_DIR).join("tmp/mark");
    fs::replace(&new, number.to_string())?;
    copy_times(copy, &new)?;
    fs::rename(&new, copy.join(MARK))?;
    flush(copy)
}

/// Whether a copy is ready.
pub fn is_marked(copy: &Path) -> io::Result<bool> {
    fs::exists(copy.join(MARK))
}

fn staging_dir(brick: &Path, identity: &BrickIdentity) -> PathBuf {
    brick.join(format!("{RESTORE_PREFIX}{}", identity.brick))
}

/// Empties a brick that has missed the restore of this number, so that a heal can fill it. It keeps its images, and its
/// files become previous contents. Any other brick stays as it is.
pub fn empty_if_missed(brick: &Path, expected: &BrickIdentity, number: u64, now: Timestamp) -> anyhow::Result<()> {
    let staging = staging_dir(brick, expected);
    // An interrupted swap, perhaps of an earlier restore, may have moved the images there.
    if fs::exists(staging.join(MARK))?
        && let Some(staged) = read_identity(&staging)?
    {
        flush(brick)?;
        run_if_due(brick, &staged, true)?;
    }
    run_if_due(brick, expected, true)?;
    let has_missed = |found: BrickIdentity| {
        found.volume != expected.volume
            && found.incarnation < expected.incarnation
            && expected.is_of_brick(&BrickIdentity { volume: expected.volume, ..found })
    };
    if !read_identity(brick)?.is_some_and(has_missed) {
        return Ok(());
    }
    for unfinished in [&staging, &super::path_of(brick, number)] {
        if fs::exists(unfinished)? {
            fs::remove_tree(unfinished)?;
        }
    }
    fs::create_dir(&staging)?;
    format::initialise(&staging, expected, now)?;
    mark(&staging, number)?;
    run_if_due(brick, expected, false)
}

fn has_identity(path: &Path, expected: &BrickIdentity) -> anyhow::Result<bool> {
    Ok(read_identity(path)?.is_some_and(|it| it.is_of_brick(expected) && it.incarnation == expected.incarnation))
}

fn is_ready(copy: &Path, expected: &BrickIdentity) -> anyhow::Result<bool> {
    Ok(is_marked(copy)? && has_identity(copy, expected)?)
}

/// The prepared copy among a brick's images. An unreadable image matters only if no other one is the copy.
fn find_copy(brick: &Path, expected: &BrickIdentity) -> anyhow::Result<Option<PathBuf>> {
    let mut result = Ok(None);
    for (_, image) in numbered(brick.join(IMAGES_DIR))? {
        match is_ready(&image, expected) {
            Ok(true) => return Ok(Some(image)),
            Ok(false) => {}
            Err(error) => result = Err(error.context(format!("cannot read {}", image.display()))),
        }
    }
    result
}

/// Whether a swap has moved everything, and has only its last steps left.
fn is_nearly_done(brick: &Path, staging: &Path) -> io::Result<bool> {
    Ok(is_marked(brick)? && fs::exists(staging)? && fs::read_dir(staging.to_owned())?.next().transpose()?.is_none())
}

/// Makes the swap, if the brick has a copy with this identity, or finishes one that was interrupted. A brick that
/// `is_refilled` from other replicas can do without a copy that cannot be found.
pub fn run_if_due(brick: &Path, expected: &BrickIdentity, is_refilled: bool) -> anyhow::Result<()> {
    let staging = staging_dir(brick, expected);
    // A copy may replace a brick whose identity cannot be read. Without a copy, the caller meets that error.
    if !has_identity(brick, expected).unwrap_or(false) {
        if !is_ready(&staging, expected)? {
            let copy = match find_copy(brick, expected) {
                Err(error) if is_refilled => {
                    tracing::warn!(brick = %brick.display(), "no restored copy of the brick is used: {error:#}");
                    None
                }
                found => found?,
            };
            let Some(copy) = copy else { return Ok(()) };
            fs::rename(copy, &staging)?;
            flush(brick)?;
        }
        if fs::exists(brick.join(DOT_DIR))? {
            set_aside(brick, &staging)?;
        }
        copy_attributes(&staging, brick)?;
        move_entries(&staging, brick, &staging)?;
    } else if !is_nearly_done(brick, &staging).unwrap_or_else(|error| {
        // The brick is complete, so it is served despite a damaged directory.
        tracing::warn!(brick = %brick.display(), "cannot look for the remains of a restore: {error}");
        false
    }) {
        return Ok(());
    }
    fs::remove_tree(&staging)?;
    copy_times(&brick.join(MARK), brick)?;
    tracing::info!(brick = %brick.display(), "the brick has the contents of a snapshot now");
    Ok(flush(brick)?)
}

/// Deletes a closed brick's files, and keeps its identity and its images. Only a swap makes it usable again.
pub fn discard_contents(brick: &Path) -> io::Result<()> {
    // The log goes first. Without it, even an older cluster state cannot serve what is left.
    for name in ["log", "ballast", "spare", "ledger", "orphans", "handles"] {
        remove_entries(brick.join(DOT_DIR), |path| path.ends_with(name))?;
    }
    remove_entries(brick.to_owned(), |path| !path.ends_with(DOT_DIR))?;
    flush(brick)
}

fn remove_entries(dir: PathBuf, is_unwanted: impl Fn(&Path) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        match entry? {
            (path, _) if !is_unwanted(&path) => {}
            (path, rustix::fs::FileType::Directory) => fs::remove_tree(&path)?,
            (path, _) => fs::remove_file(path)?,
        }
    }
    Ok(())
}

fn set_aside(brick: &Path, staging: &Path) -> anyhow::Result<()> {
    if fs::exists(brick.join(FRAGMENTS_DIR))? {
        format::note_fragments(staging)?;
    }
    // The images share the fragments, and so do the files of the other sets in the brick's group.
    for kept in [IMAGES_DIR, PREVIOUS_DIR, FRAGMENTS_DIR] {
        if fs::exists(brick.join(kept))? {
            fs::rename(brick.join(kept), staging.join(kept))?;
        }
    }
    let number: u64 = fs::read_to_string(staging.join(MARK))?.parse().map_err(io::Error::other)?;
    let previous = staging.join(PREVIOUS_DIR).join(number.to_string());
    fs::create_dir_all(&previous)?;
    flush(brick)?;
    Ok(move_entries(brick, &previous, staging)?)
}

/// `.brickfs` goes last, and only once the other renames are durable.
fn move_entries(from: &Path, to: &Path, except: &Path) -> io::Result<()> {
    let entries: Vec<(PathBuf, _)> = fs::read_dir(from.to_owned())?.collect::<io::Result<_>>()?;
    for (path, _) in entries.iter().filter(|(path, _)| path != except && !path.ends_with(DOT_DIR)) {
        fs::rename(path, to.join(path.file_name().unwrap_or_default()))?;
    }
    flush(to)?;
    fs::rename(from.join(DOT_DIR), to.join(DOT_DIR))?;
    flush(to)
}

fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let mut buffer = vec![0; XATTR_BYTES_MAX];
    let mut names_of = |path: &Path| -> io::Result<Vec<Vec<u8>>> {
        let length = fs::llistxattr(path, &mut buffer)?;
        let names = buffer[..length].split(|byte| *byte == 0);
        Ok(names.filter(|name| !name.is_empty() && *name != b"security.selinux").map(<[u8]>::to_vec).collect())
    };
    let (old, new, stat) = (names_of(to)?, names_of(from)?, fs::lstat(from)?);
    for name in old.iter().filter(|name| !new.contains(name)) {
        // XFS shows an ACL under two names, which go together.
        fs::lremovexattr(to, &name[..]).or_else(|it| if it == rustix::io::Errno::NODATA { Ok(()) } else { Err(it) })?;
    }
    for name in new {
        let length = fs::lgetxattr(from, &name[..], &mut buffer)?;
        fs::lsetxattr(to, &name[..], &buffer[..length])?;
    }
    fs::lchown(to, Some(Uid::from_raw(stat.st_uid)), Some(Gid::from_raw(stat.st_gid)))?;
    Ok(fs::chmod(to, Mode::from_raw_mode(stat.st_mode & 0o7777))?)
}
