//! Tests the disk at a brick's path. It keeps nothing open, and writes only to the brick that it expects there.

use crate::format::{DOT_DIR, read_identity};
use crate::fs::{self, File, anchors};
use brickfs_common::ids::BrickId;
use rustix::fs::{Mode, OFlags};
use std::io;
use std::path::Path;

/// Too large to be stored in an inode, or in the last blocks of a full disk.
const TEST_BYTES: usize = 64 << 10;

/// The result of a test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskState {
    /// It has stored new data.
    Working,
    /// It can be read, but is full, read-only or fails to write.
    Unwritable,
    /// It cannot be read, as after its file system has shut down.
    Dead,
    /// The brick is not at its path.
    Absent,
}

/// Reads the brick's identity from the device, and syncs a file without a name. It waits for the disk.
pub fn test_disk(path: &Path, brick: BrickId) -> DiskState {
    anchors::bypass(path, || test_at(path, brick))
}

fn test_at(path: &Path, brick: BrickId) -> DiskState {
    let dot = path.join(DOT_DIR);
    if let Ok(format) = File::open(dot.join("format")) {
        fs::drop_cache(&format).ok();
    }
    match read_identity(path).map(|found| found.is_some_and(|it| it.brick == brick)) {
        Err(_) => DiskState::Dead,
        Ok(false) => DiskState::Absent,
        Ok(true) if write_test_file(&dot).is_ok() => DiskState::Working,
        Ok(true) => DiskState::Unwritable,
    }
}

fn write_test_file(dot: &Path) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = fs::openat(&File::open(dot)?, c".", flags, Mode::RUSR | Mode::WUSR)?;
    file.write_all_at(&vec![1; TEST_BYTES], 0)?;
    file.sync_all()
}
