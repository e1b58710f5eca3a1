//! Removing the last link of a file. Whoever lets go of an inode last frees its pages and blocks, which for a large one takes
//! longer than a lease; so that is a thread of its own, and not the one that serves. The link is gone at once, and the file
//! system's journal frees what a crash leaves.

use crate::fs::{self, File};
use rustix::fs::{AtFlags, Mode, OFlags};
use std::sync::LazyLock;
use std::sync::mpsc::{self, SyncSender};

/// What takes this much of its disk is freed beside: some ten milliseconds of work.
const LARGE_BYTES: u64 = 64 << 20;
/// Files that wait to be freed; beyond it who removes one frees it.
const WAITING_MAX: usize = 64;

/// To the thread, which closes what it is sent. Where there is none, sending fails and closes.
static CLOSER: LazyLock<SyncSender<File>> = LazyLock::new(|| {
    let (sender, files) = mpsc::sync_channel(WAITING_MAX);
    let close_all = move || files.into_iter().for_each(drop);
    if let Err(error) = std::thread::Builder::new().name("brick-free".into()).spawn(close_all) {
        tracing::warn!("large files are freed in the foreground, which delays other requests: {error}");
    }
    sender
});

/// unlinkat(2) of a file of which no descriptor is kept any more. Its room may be free a moment later.
pub fn unlink_last(dir: &File, path: &str) -> rustix::io::Result<()> {
    if let Some(file) = unlink_and_hold(dir, path, LARGE_BYTES)? {
        CLOSER.try_send(file).ok();
    }
    Ok(())
}

/// Answers what keeps the inode, if it takes `large_bytes` or more.
fn unlink_and_hold(dir: &File, path: &str, large_bytes: u64) -> rustix::io::Result<Option<File>> {
    let stat = fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW);
    if stat.is_ok_and(|stat| stat.st_nlink > 1) {
        // A replica that is being healed still has a stale name of the file. The file must go with that name.
        let full = super::proc_path(dir, path.as_bytes());
        fs::lsetxattr(full, super::copies::GONE_XATTR, b"1").ok();
    }
    let hold = || fs::openat(dir, path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok();
    let held = stat.is_ok_and(|stat| stat.st_blocks as u64 * 512 >= large_bytes).then(hold).flatten();
    fs::unlinkat(dir, path, AtFlags::empty())?;
    Ok(held)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_goes_at_once_and_only_a_large_file_is_left_to_be_freed() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = File::open(temporary.path()).unwrap();
        for (bytes, is_held) in [(10, false), (1 << 20, true)] {
            std::fs::write(temporary.path().join("file"), vec![1; bytes]).unwrap();
            let held = unlink_and_hold(&dir, "file", 1 << 19).unwrap();
            let links = held.map(|file| fs::fstat(&file).unwrap().st_nlink);
            assert_eq!(links, is_held.then_some(0));
            assert_eq!(unlink_last(&dir, "file"), Err(rustix::io::Errno::NOENT));
        }
    }
}
