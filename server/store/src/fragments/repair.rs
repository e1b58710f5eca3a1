//! Examines a brick's own fragments, and replaces one by a restored copy.

use super::{
    Unsealed, check_file_system, make_bucket, names, offset_of, open_bucket, open_dot, open_sealed, prepare_brick,
    read_header, sync,
};
use crate::checksums::DAMAGED;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_coding::FragmentKey;
use brickfs_coding::header::{self, Header};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use rustix::fs::{AtFlags, OFlags, RenameFlags};
use std::io::ErrorKind;
use std::path::Path;

/// The file below `.brickfs` with the keys of the fragments that the brick could not restore, as postcard.
const FLAWS: &str = "fragment-flaws";

/// The error for a fragment whose code is not the volume's. Its position is unknown then, so it must not be replaced.
pub const OTHER_CODE: Errno = Errno(libc::EMEDIUMTYPE);

/// The size of the cells in a sealed fragment, which is not read. `None` if there is none.
pub fn cell_bytes(brick: &Path, key: &FragmentKey, geometry: Geometry) -> Result<Option<u64>, Errno> {
    let Some(bucket) = open_bucket(&open_dot(brick)?, key)? else { return Ok(None) };
    let stat = super::if_present(fs::statat(&bucket, names::sealed(key), AtFlags::SYMLINK_NOFOLLOW))?;
    Ok(stat.map(|stat| (stat.st_size as u64).saturating_sub(header::stored_bytes(geometry) as u64)))
}

fn open(brick: &Path, key: &FragmentKey) -> Result<File, Errno> {
    open_sealed(&open_bucket(&open_dot(brick)?, key)?.ok_or(Errno::ENOENT)?, key)?.ok_or(Errno::ENOENT)
}

/// The header of a sealed fragment. It fails with ENOENT if there is none.
pub fn header(brick: &Path, key: &FragmentKey) -> Result<Header, Errno> {
    read_header(&open(brick, key)?, key)
}

/// Reads a fragment from the disk, and returns the size of its cells. It fails with ENOENT if there is none, and with `DAMAGED`
/// unless it has the right cells for this index. A fragment of another code gives `OTHER_CODE`.
pub fn verify(brick: &Path, key: &FragmentKey, geometry: Geometry, index: u8) -> Result<u64, Errno> {
    let file = open(brick, key)?;
    // Without this, the check is only weaker: it may see the cache instead of the disk.
    fs::drop_cache(&file).ok();
    let header = read_header(&file, key)?;
    if header.geometry != geometry {
        return Err(OTHER_CODE);
    }
    let mut cell = vec![0; header.geometry.cell_bytes()];
    for rank in 0..header.rows.len() {
        let length = file.read_up_to(&mut cell, offset_of(header.geometry, rank))?;
        if header.index != index || length < cell.len() || !header.matches(rank, &cell) {
            return Err(DAMAGED);
        }
    }
    fs::drop_cache(&file).ok();
    Ok((header.rows.len() * cell.len()) as u64)
}

/// Verifies cells against their header, and makes them a durable fragment. A damaged one keeps its good cells until that moment.
/// Returns false if the brick has got a good fragment meanwhile.
pub fn restore(brick: &Path, header: &Header, cells: &[u8]) -> Result<bool, Errno> {
    let (stored, key) = (header.encode().map_err(|_| Errno::EINVAL)?, &header.key);
    let dot = open_dot(brick)?;
    check_file_system(&dot)?;
    let bucket = make_bucket(brick, open_dot(brick)?, key)?;
    let unsealed = Unsealed::lock(&bucket, key, OFlags::CREATE)?.ok_or(Errno::ENOENT)?;
    let is_needed = verify(brick, key, header.geometry, header.index).is_err();
    let fill = || {
        unsealed.file.write_all_at(cells, offset_of(header.geometry, 0))?;
        unsealed.complete(header, &stored)?;
        prepare_brick(brick, &dot, key)?;
        fs::renameat_with(&bucket, &unsealed.name, &bucket, names::sealed(key), RenameFlags::empty()).map_err(errno)
    };
    if !is_needed {
        unsealed.remove()?;
    } else if let Err(error) = fill() {
        // The next attempt or a sweep removes it otherwise.
        unsealed.remove().ok();
        return Err(error);
    }
    sync(&bucket).map(|()| is_needed)
}

/// The keys that `save_flaws` has stored.
pub fn load_flaws(brick: &Path) -> Result<Vec<FragmentKey>, Errno> {
    match fs::read(brick.join(DOT_DIR).join(FLAWS)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        stored => postcard::from_bytes(&stored?).map_err(|_| DAMAGED),
    }
}

/// Stores the keys of bad fragments, which only a scrub would find again after a restart.
pub fn save_flaws(brick: &Path, keys: &[FragmentKey]) -> Result<(), Errno> {
    Ok(fs::replace(&brick.join(DOT_DIR).join(FLAWS), postcard::to_vec(keys).map_err(|_| Errno::EINVAL)?)?)
}
