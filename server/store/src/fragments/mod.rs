//! The fragments of erasure-coded files that a brick keeps, in `.brickfs/fragments`.
//!
//! ```text
//!            write                     seal
//!  absent ─────────▶ unsealed (NAME.new) ─────▶ sealed (NAME): verified and durable; only `repair` replaces it
//!     ▲                     │                     │
//!     └─────────────────────┴────── delete ───────┘
//! ```
//!
//! All functions block, and need no open store. They may run concurrently on any threads, and may be repeated or arrive late.
//! A thread changes, renames or removes an unsealed file only under that file's lock (`Unsealed`). It may take the lock of the
//! brick's format while it holds that one. Directories are never removed, so they need no lock.

mod listing;
mod names;
pub mod repair;
#[cfg(test)]
mod tests;

use crate::checksums::DAMAGED;
use crate::format::{self, DOT_DIR};
use crate::fs::{self, File};
use crate::images::btrfs;
use crate::posix::errno;
use brickfs_coding::FragmentKey;
use brickfs_coding::codec::Cells;
use brickfs_coding::header::{self, Header};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
pub use listing::{Listing, list, list_file};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::retry_on_intr;
use std::ops::Range;
use std::path::Path;

/// Where a brick keeps its fragments, below its directory.
pub const FRAGMENTS_DIR: &str = ".brickfs/fragments";
/// The most cell data in the answer to one read.
pub const READ_BYTES_MAX: usize = 4 << 20;
/// A thread that loses the race for an unsealed file so many times gives up with EAGAIN.
const LOCK_ATTEMPTS: usize = 16;

/// Stores whole cells in the unsealed file of a fragment, from the rank `first` on. It does nothing if the fragment is sealed.
///
/// It fails with EOPNOTSUPP on ext2, ext3 and ext4, whose extended attributes are too small for row maps.
pub fn write(brick: &Path, key: &FragmentKey, geometry: Geometry, first: usize, cells: &[u8]) -> Result<(), Errno> {
    let end = first.saturating_add(cells.len() / geometry.cell_bytes());
    if !cells.len().is_multiple_of(geometry.cell_bytes()) || end > usize::from(geometry.segment_rows()) {
        return Err(Errno::EINVAL);
    }
    let dot = open_dot(brick)?;
    check_file_system(&dot)?;
    let bucket = make_bucket(brick, dot, key)?;
    let is_sealed = || Ok::<_, Errno>(inode_at(&bucket, &names::sealed(key))?.is_some());
    if is_sealed()? {
        return Ok(());
    }
    let unsealed = Unsealed::lock(&bucket, key, OFlags::CREATE)?.ok_or(Errno::ENOENT)?;
    // A seal may have finished while this thread was waiting for the lock.
    if is_sealed()? {
        return unsealed.remove();
    }
    Ok(unsealed.file.write_all_at(cells, offset_of(geometry, first))?)
}

/// Fails with EOPNOTSUPP if a directory is on ext2, ext3 or ext4.
pub fn check_file_system(dir: &File) -> Result<(), Errno> {
    if fs::fstatfs(dir).map_err(errno)?.f_type == libc::EXT4_SUPER_MAGIC { Err(Errno::EOPNOTSUPP) } else { Ok(()) }
}

/// Verifies the written cells, and makes them a durable fragment with this header.
///
/// It fails with `DAMAGED` if a cell is wrong or missing, with EEXIST if the fragment is sealed with another header, and with
/// EINVAL if the header contradicts itself.
pub fn seal(brick: &Path, header: &Header) -> Result<(), Errno> {
    let (stored, key) = (header.encode().map_err(|_| Errno::EINVAL)?, &header.key);
    let dot = open_dot(brick)?;
    let bucket = open_bucket(&dot, key)?.ok_or(DAMAGED)?;
    let unsealed = Unsealed::lock(&bucket, key, OFlags::empty())?;
    match (open_sealed(&bucket, key)?, unsealed) {
        (None, None) => return Err(DAMAGED),
        (None, Some(unsealed)) => {
            unsealed.complete(header, &stored)?;
            prepare_brick(brick, &dot, key)?;
            let name = names::sealed(key);
            fs::renameat_with(&bucket, &unsealed.name, &bucket, name, RenameFlags::NOREPLACE).map_err(errno)?;
        }
        // Everything but the name was durable before the rename.
        (Some(sealed), surplus) => {
            surplus.map_or(Ok(()), Unsealed::remove)?;
            if read_header(&sealed, key)? != *header {
                return Err(Errno::EEXIST);
            }
        }
    }
    sync(&bucket)
}

/// Reads the cells of some consecutive rows, without verifying them. A cell that is unreadable or cut off becomes zeros, so
/// that the others are still served.
///
/// It fails with ENOENT if there is no sealed fragment, and with `DAMAGED` if its header is bad. It fails with EINVAL if the
/// fragment lacks one of the rows, or if they are none or exceed `READ_BYTES_MAX`.
pub fn read(brick: &Path, key: &FragmentKey, rows: Range<u16>) -> Result<Cells, Errno> {
    let bucket = open_bucket(&open_dot(brick)?, key)?.ok_or(Errno::ENOENT)?;
    let file = open_sealed(&bucket, key)?.ok_or(Errno::ENOENT)?;
    let header = read_header(&file, key)?;
    let (geometry, length) = (header.geometry, rows.len() * header.geometry.cell_bytes());
    let hashes = header.hashes_of(rows.clone()).filter(|_| (1..=READ_BYTES_MAX).contains(&length));
    let hashes = hashes.ok_or(Errno::EINVAL)?.to_vec();
    let (mut data, mut failure) = (vec![0; length], None);
    for (cell, rank) in data.chunks_mut(geometry.cell_bytes()).zip(header.rows.rank(rows.start)..) {
        if let Err(error) = file.read_exact_at(cell, offset_of(geometry, rank)) {
            cell.fill(0);
            failure = Some(error);
        }
    }
    if let Some(error) = failure {
        tracing::warn!(brick = %brick.display(), "cannot read a cell of the fragment {}: {error}", names::sealed(key));
    }
    Ok(Cells { index: header.index, hashes, data: data.into() })
}

/// Removes a fragment, whether it is sealed, unsealed or absent. It does not sync, so a power loss can bring the fragment back.
pub fn delete(brick: &Path, key: &FragmentKey) -> Result<(), Errno> {
    let Some(bucket) = open_bucket(&open_dot(brick)?, key)? else { return Ok(()) };
    // In this order, a concurrent seal cannot move the file from the name that is still to be removed to the other one.
    Unsealed::lock(&bucket, key, OFlags::empty())?.map_or(Ok(()), Unsealed::remove)?;
    if_present(fs::unlinkat(&bucket, names::sealed(key), AtFlags::empty())).map(drop)
}

/// The unsealed file of a fragment, with its lock. The file keeps its name until the holder changes that.
struct Unsealed<'a> {
    bucket: &'a File,
    name: String,
    file: File,
}

impl Unsealed<'_> {
    /// Waits for the lock. `None` if there is no such file, and `flags` do not create it.
    fn lock<'a>(bucket: &'a File, key: &FragmentKey, flags: OFlags) -> Result<Option<Unsealed<'a>>, Errno> {
        let name = names::unsealed(key);
        let flags = flags | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::CLOEXEC;
        for _ in 0..LOCK_ATTEMPTS {
            let Some(file) = if_present(fs::openat(bucket, &name, flags, Mode::RUSR | Mode::WUSR))? else {
                return Ok(None);
            };
            retry_on_intr(|| fs::flock(&file)).map_err(errno)?;
            // The previous holder may have sealed or removed this file.
            if inode_at(bucket, &name)? == Some(fs::fstat(&file).map_err(errno)?.st_ino) {
                return Ok(Some(Unsealed { bucket, name, file }));
            }
        }
        Err(Errno::EAGAIN)
    }

    fn remove(self) -> Result<(), Errno> {
        fs::unlinkat(self.bucket, &self.name, AtFlags::empty()).map_err(errno)
    }

    /// Verifies the cells, adds the header and syncs the file.
    fn complete(&self, header: &Header, stored: &[u8]) -> Result<(), Errno> {
        // After a failed sync, Linux can keep pages in its cache that no later sync writes. They would pass the verification.
        // So if an earlier attempt has come as far as the header, the cells are written again.
        let mut start = [0; 8];
        self.file.read_up_to(&mut start, 0)?;
        let is_retry = start != [0; 8];
        let mut cell = vec![0; header.geometry.cell_bytes()];
        for rank in 0..header.rows.len() {
            let offset = offset_of(header.geometry, rank);
            if self.file.read_up_to(&mut cell, offset)? < cell.len() || !header.matches(rank, &cell) {
                return Err(DAMAGED);
            }
            if is_retry {
                self.file.write_all_at(&cell, offset)?;
            }
        }
        self.file.write_all_at(stored, 0)?;
        // XFS allocates ahead of a growing file, and would keep those blocks for minutes. A truncation frees them.
        fs::ftruncate(&self.file, offset_of(header.geometry, header.rows.len())).map_err(errno)?;
        sync(&self.file)
    }
}

/// Makes the brick's feature durable, and the directories that lead to a fragment's bucket. A thread that finds them cannot
/// know whether their creator has synced them, so every seal does. Syncing an unchanged directory writes nothing.
fn prepare_brick(brick: &Path, dot: &File, key: &FragmentKey) -> Result<(), Errno> {
    format::note_fragments(brick).map_err(|error| {
        tracing::warn!(brick = %brick.display(), "cannot mark the brick for older releases to refuse: {error:#}");
        error.downcast::<std::io::Error>().map_or(Errno::EIO, Errno::from)
    })?;
    sync(dot)?;
    let bucket = names::bucket(key.set, &key.gfid);
    bucket.match_indices('/').try_for_each(|(end, _)| sync(&open_dir(dot, &bucket[..end])?.ok_or(Errno::ENOENT)?))
}

fn sync(file: &File) -> Result<(), Errno> {
    #[cfg(any(test, feature = "simulated"))]
    if crate::sim::mistakes::Mistake::SealsWithoutSync.is_planted() {
        return Ok(());
    }
    Ok(file.sync_all()?)
}

fn offset_of(geometry: Geometry, rank: usize) -> u64 {
    (header::stored_bytes(geometry) + rank * geometry.cell_bytes()) as u64
}

fn read_header(file: &File, key: &FragmentKey) -> Result<Header, Errno> {
    let mut stored = vec![0; header::BLOCK_BYTES];
    let mut length = file.read_up_to(&mut stored, 0)?;
    stored.resize(header::stored_bytes_of(&stored[..length]).map_err(|_| DAMAGED)?, 0);
    length += file.read_up_to(&mut stored[length..], length as u64)?;
    match Header::decode(&stored[..length]) {
        Ok(header) if header.key == *key => Ok(header),
        _ => Err(DAMAGED),
    }
}

/// Turns ENOENT, and no other error, into `None`.
fn if_present<T>(result: rustix::io::Result<T>) -> Result<Option<T>, Errno> {
    match result {
        Err(rustix::io::Errno::NOENT) => Ok(None),
        result => result.map(Some).map_err(errno),
    }
}

fn inode_at(bucket: &File, name: &str) -> Result<Option<u64>, Errno> {
    Ok(if_present(fs::statat(bucket, name, AtFlags::SYMLINK_NOFOLLOW))?.map(|stat| stat.st_ino))
}

/// A directory without `.brickfs` is an error. It says nothing about the fragments of the brick that should be there.
fn open_dot(brick: &Path) -> Result<File, Errno> {
    Ok(File::open_with(brick.join(DOT_DIR), OFlags::DIRECTORY | OFlags::NOFOLLOW)?)
}

fn open_dir(at: &File, path: &str) -> Result<Option<File>, Errno> {
    if_present(fs::open_beneath(at, path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME))
}

fn open_bucket(dot: &File, key: &FragmentKey) -> Result<Option<File>, Errno> {
    open_dir(dot, &names::bucket(key.set, &key.gfid))
}

fn open_sealed(bucket: &File, key: &FragmentKey) -> Result<Option<File>, Errno> {
    if_present(fs::open_beneath(bucket, names::sealed(key), OFlags::RDONLY | OFlags::NOATIME))
}

/// Opens a fragment's bucket, and creates the directories that are missing.
fn make_bucket(brick: &Path, dot: File, key: &FragmentKey) -> Result<File, Errno> {
    if let Some(bucket) = open_bucket(&dot, key)? {
        return Ok(bucket);
    }
    // A snapshot of the brick's subvolume leaves out the subvolumes in it. If this fails, each image has to delete its copies.
    if open_dir(&dot, "fragments")?.is_none() && btrfs::is_subvolume(brick) {
        btrfs::try_create(&brick.join(FRAGMENTS_DIR));
    }
    names::bucket(key.set, &key.gfid).split('/').try_fold(dot, |dir, name| match fs::mkdirat(&dir, name, Mode::RWXU) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => open_dir(&dir, name)?.ok_or(Errno::ENOENT),
        Err(error) => Err(errno(error)),
    })
}
