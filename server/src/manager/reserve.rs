//! Keeps the cluster store working when the file system of the state directory fills up.
//!
//! sled writes while it opens, and a write that fails then can make the store unreadable. So a node holds some space in the
//! file `reserve`, deletes that file when the disk is full, and never opens the store without room.

use anyhow::bail;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

const FILE: &str = "reserve";
const RESERVE_BYTES: u64 = 8 << 20;
/// The room that a start or a sync needs.
const NEEDED_BYTES: u64 = 2 << 20;
/// systemd gives up on a service after five starts in 10 s. This delay of a failed start keeps it trying until there is room.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);

/// Makes sure that there is room to open the store, and takes the reserve if there is room for that too.
pub fn prepare(state: &Path) -> anyhow::Result<()> {
    // Allocating is the only exact test: the free space that root may use differs between file systems.
    let path = state.join(FILE);
    if allocate(&path, RESERVE_BYTES + NEEDED_BYTES, RESERVE_BYTES) {
        return Ok(());
    }
    drop(fs::remove_file(&path));
    let has_room = allocate(&path, NEEDED_BYTES, 0);
    drop(fs::remove_file(&path));
    if !has_room {
        std::thread::sleep(REFUSAL_DELAY);
        bail!("the file system of {} is full: free at least 10 MiB there", state.display());
    }
    report_full(state);
    Ok(())
}

/// Succeeds if the disk has room for a start with the reserve, and stores a block. It gives up the reserve.
pub fn test_disk(state: &Path) -> io::Result<()> {
    let path = state.join(FILE);
    let result = match allocate(&path, RESERVE_BYTES + NEEDED_BYTES, 0) {
        true => File::create(&path).and_then(|mut file| file.write_all(&[1; 4_096]).and_then(|()| file.sync_all())),
        false => Err(io::ErrorKind::StorageFull.into()),
    };
    drop(fs::remove_file(&path));
    result
}

/// Gives up the reserve if the file system is nearly full. The next start takes it again.
pub fn release_if_needed(state: &Path) {
    let is_full = rustix::fs::statvfs(state)
        .is_ok_and(|space| space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < NEEDED_BYTES);
    if is_full && fs::remove_file(state.join(FILE)).is_ok() {
        report_full(state);
    }
}

fn report_full(state: &Path) {
    let state = state.display();
    tracing::error!(%state, "the file system of the state directory is full, and brickd is using its reserve: free some space");
}

/// Allocates `bytes` to a file and keeps `kept` of them. False only if space is lacking: other errors show up in the store.
fn allocate(path: &Path, bytes: u64, kept: u64) -> bool {
    let allocate = || -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        file.set_len(kept)
    };
    !matches!(allocate().err().and_then(|error| Errno::from_io_error(&error)), Some(Errno::NOSPC | Errno::DQUOT))
}
