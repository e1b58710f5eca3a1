//! The images of snapshots in `.brickfs/snapshots/<number>`. Each is a brick of its own, with ordinary files.
//!
//! | module | job |
//! |---|---|
//! | `btrfs` | makes an image of a subvolume |
//! | `posix::copies::clone` | makes one of any other brick, file by file |
//! | `census` | lists its objects for a comparison |
//! | `held` | estimates the space that images take |
//! | `reservations` | lists the space that its files had reserved |
//! | `overwrite`, `paths` | replace the damaged blocks of a file, and find its path |
//! | `shared` | finds the ranges of a file that are equal in two images |
//! | `stubs` | records that it lacks files whose metadata was damaged |
//! | `swap` | replaces a brick's contents with a restored copy |

pub mod btrfs;
pub mod census;
pub mod held;
pub mod overwrite;
pub mod paths;
pub mod reservations;
pub mod shared;
pub mod stubs;
pub mod swap;

use crate::Space;
use crate::checksums::Unsaved;
use crate::format::{self, BrickIdentity, DOT_DIR};
use crate::fs::{self, File};
use crate::log::EffectLog;
use crate::posix::PosixStore;
use crate::posix::copies::clone::TreeClone;
use anyhow::anyhow;
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::SetId;
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_replication::space::Growth;
use rustix::fs::OFlags;
use std::io;
use std::path::{Path, PathBuf};

/// Where a brick builds the images that it copies from other bricks.
pub const HEALING_DIR: &str = ".brickfs/snapshots/healing";

/// What an image keeps of its brick's `.brickfs`.
const KEPT: [&str; 8] = ["ledger", "handles", "orphans", "limbo", "claims", "pending", "commits", "parked"];

/// Room that a copy leaves above the brick's reserve, so that it fails before programs do.
const MARGIN_BYTES: u64 = 32 << 20;
const MARGIN_INODES: u64 = 64;

/// Whether a copy has to stop for lack of space.
pub fn is_short(space: Space, reserve_percent: u8) -> bool {
    let margin = Growth { bytes: MARGIN_BYTES.min(space.total_bytes / 16), inodes: MARGIN_INODES };
    space.total_bytes > 0 && space.free(reserve_percent, true).is_short(margin)
}

/// The directory of a brick's image.
pub fn path_of(brick: &Path, number: u64) -> PathBuf {
    brick.join(IMAGES_DIR).join(number.to_string())
}

/// The entries of a directory whose names are numbers. None if it does not exist.
pub fn numbered(dir: PathBuf) -> io::Result<Vec<(u64, PathBuf)>> {
    if !fs::exists(&dir)? {
        return Ok(Vec::new());
    }
    let paths: Vec<_> = fs::read_dir(dir)?.collect::<io::Result<_>>()?;
    Ok(paths.into_iter().filter_map(|(path, _)| Some((path.file_name()?.to_str()?.parse().ok()?, path))).collect())
}

/// Deletes an image, or the contents that a restore has set aside. This needs no free space.
pub fn remove(path: &Path) -> io::Result<()> {
    if btrfs::is_subvolume(path) { btrfs::destroy(path) } else { Ok(fs::remove_tree(path)?) }
}

/// Creates an empty brick, and begins a clone into it.
pub fn create(path: &Path, identity: &BrickIdentity, now: Timestamp, has_checksums: bool) -> anyhow::Result<TreeClone> {
    fs::create_dir(path)?;
    format::initialise(path, identity, now)?;
    Ok(TreeClone::new(open_unsealed(path, identity.set)?, has_checksums)?)
}

/// Opens a sealed image for reading, also on a full or read-only disk.
pub fn open(path: &Path, set: SetId) -> anyhow::Result<PosixStore> {
    open_as(path, set, true)
}

/// Opens an image that is being built.
pub fn open_unsealed(path: &Path, set: SetId) -> anyhow::Result<PosixStore> {
    skip_recovery(path)?;
    open_as(path, set, false)
}

fn open_as(path: &Path, set: SetId, is_sealed: bool) -> anyhow::Result<PosixStore> {
    let access = if is_sealed { OFlags::RDONLY } else { OFlags::RDWR };
    let (log, _) = EffectLog::open_with(&path.join(DOT_DIR).join("log"), access)?;
    PosixStore::open_as(path, set, log, Default::default(), is_sealed)
        .map_err(|error| anyhow!("cannot open {}: {error}", path.display()))
}

/// An image has no unflushed changes that a power loss could take, and a recovery scan must never change it.
pub fn skip_recovery(path: &Path) -> io::Result<()> {
    fs::remove_file(path.join(DOT_DIR).join("mounted"))
        .or_else(|it| if it.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(it) })
}

/// Whether the file system of a brick can share blocks between files.
pub fn has_reflinks(brick: &Path) -> io::Result<bool> {
    use rustix::io::Errno;
    match try_reflink(brick) {
        Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::INVAL | Errno::XDEV) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Whether it is certain that it cannot. On a full disk, the test fails for another reason.
pub fn lacks_reflinks(brick: &Path) -> bool {
    matches!(has_reflinks(brick), Ok(false))
}

fn try_reflink(brick: &Path) -> rustix::io::Result<()> {
    let file =
        || fs::open(brick.join(DOT_DIR).join("tmp"), OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, 0o600.into());
    rustix::fs::ioctl_ficlone(file()?.as_linux()?, file()?.as_linux()?)
}

/// Turns the snapshot of a subvolume into an image: it keeps the files, and gets a log and an identity of its own.
pub fn adopt(path: &Path, identity: &BrickIdentity, checksums: Unsaved) -> anyhow::Result<()> {
    let dot = path.join(DOT_DIR);
    for (entry, kind) in fs::read_dir(dot.clone())?.collect::<io::Result<Vec<_>>>()? {
        match KEPT.iter().any(|kept| entry.ends_with(kept)) {
            true => {}
            false if kind.is_dir() => fs::remove_tree(&entry)?,
            false => fs::remove_file(&entry)?,
        }
    }
    ["tmp", "clients"].iter().try_for_each(|name| fs::create_dir(dot.join(name)))?;
    checksums.store(&dot)?;
    EffectLog::create(&dot.join("log"))?;
    format::write_format(&dot, identity)
}

/// Makes releases without erasure coding refuse an image, or the copy for a restore, if they refuse its brick.
pub fn note_coding(path: &Path, brick: &Path) -> anyhow::Result<()> {
    if format::Features::read(brick)?.has_fragments { format::note_fragments(path) } else { Ok(()) }
}

/// Makes a finished image durable.
pub fn seal(path: &Path) -> anyhow::Result<()> {
    skip_recovery(path)?;
    format::note_cluster_7(path)?;
    Ok(fs::flush_file_system(&File::open(path)?)?)
}
