//! Detects a file system whose journal was discarded, as by `xfs_repair -L`.
//!
//! The log's record of a barrier is file data, while the names that it covers may be only in the journal. So a replica also
//! stores each barrier as metadata, before the flush. A log that is ahead of this stamp claims changes that are lost.
//!
//! The stamp names the process that maintains it, so it is ignored after an older release has served the brick.

use crate::fs;
use brickfs_common::errno::Errno;
use brickfs_common::replicate::position::Position;
use rustix::io::Errno as Sys;
use std::path::Path;

/// On `.brickfs`: the process number, the epoch and the sequence number, little endian.
const XATTR: &str = "trusted.brickfs.barrier";

fn read(dot_dir: &Path, run: u64) -> Result<Option<Position>, Sys> {
    let mut bytes = [0; 20];
    let length = match fs::lgetxattr(dot_dir, XATTR, &mut bytes[..]) {
        Err(Sys::NODATA) => return Ok(None),
        read => read?,
    };
    let decode = || {
        let (epoch, seq) = bytes[..length].strip_prefix(&run.to_le_bytes())?.split_first_chunk()?;
        Some(Position { epoch: u32::from_le_bytes(*epoch), seq: u64::from_le_bytes(seq.try_into().ok()?) })
    };
    Ok(decode())
}

fn write(dot_dir: &Path, run: u64, Position { epoch, seq }: Position) -> Result<(), Sys> {
    fs::lsetxattr(dot_dir, XATTR, &[&run.to_le_bytes()[..], &epoch.to_le_bytes(), &seq.to_le_bytes()].concat())
}

/// Whether the metadata is older than the barrier that process `run` has logged.
pub fn is_behind(dot_dir: &Path, run: u64, logged: Position) -> bool {
    matches!(read(dot_dir, run), Ok(Some(stamp)) if stamp < logged)
}

/// Begins the stamp of a new process. A full brick must still open, so it goes without one.
pub fn begin(dot_dir: &Path, run: u64, logged: Position) {
    // Data cannot overtake metadata on btrfs or ZFS, and a full one could neither raise nor remove the stamp.
    let is_btrfs = |dir: &fs::File| fs::fstatfs(dir).is_ok_and(|it| it.f_type == libc::BTRFS_SUPER_MAGIC);
    if !fs::File::open(dot_dir).is_ok_and(|dir| is_btrfs(&dir) || dir.is_on_zfs()) {
        write(dot_dir, run, logged).ok();
    }
}

/// Call this before the flush that makes `mark` durable. After an error, that barrier must not be logged.
pub fn raise(dot_dir: &Path, run: u64, mark: Position) -> Result<(), Errno> {
    let raised = read(dot_dir, run).and_then(|stamp| match stamp {
        Some(stamp) if stamp < mark => write(dot_dir, run, mark),
        _ => Ok(()),
    });
    raised.or_else(|_| remove(dot_dir))
}

/// Turns the detection off until the next process.
pub fn remove(dot_dir: &Path) -> Result<(), Errno> {
    match fs::lremovexattr(dot_dir, XATTR) {
        Ok(()) | Err(Sys::NODATA | Sys::NOENT) => Ok(()),
        Err(error) => Err(Errno(error.raw_os_error())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_only_rises_and_counts_only_for_its_process() {
        let (dir, at) = (tempfile::tempdir().unwrap(), |seq| Position { epoch: 1, seq });
        write(dir.path(), 3, at(5)).unwrap();
        for (run, seq) in [(3, 7), (3, 6), (2, 9)] {
            raise(dir.path(), run, at(seq)).unwrap();
        }
        let behind = [(3, 7), (3, 8), (4, 8)].map(|(run, seq)| is_behind(dir.path(), run, at(seq)));
        assert_eq!(behind, [false, true, false]);
    }
}
