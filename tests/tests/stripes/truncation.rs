//! Which truncations of a striped file wait for the disks.

use crate::striped::{BLOCK, Striped, must_contain, pattern};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Nodes;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

/// Sends what syncfs(2) sends, on any kernel.
#[allow(unsafe_code)]
fn flush_mount(file: &File) -> std::io::Result<()> {
    const FLUSH_IOCTL: libc::Ioctl = 0xBF01;
    // SAFETY: the request has no argument.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), FLUSH_IOCTL, 0) };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

#[test]
fn only_a_truncation_that_removes_synced_data_flushes_the_pieces() {
    case(MOUNT, |case| {
        const ROUNDS: usize = 200;
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        nodes.add(&["--log", "warn,brickfs_server::brick::volume::stripes=trace"])?;
        let volume = Striped::start_on(nodes, dir, (3, 1), &["--block-size=64K"])?;
        let flushes = || volume.nodes.log(1).matches("syncing a piece").count();
        let (mount, data) = (volume.mount("m")?, pattern(1, 6 * BLOCK));
        let path = mount.path().join("file");
        let file = File::create(&path)?;
        for size in (0..ROUNDS).map(|round| round * 77_777 % data.len()) {
            file.write_all_at(&data, 0).and_then(|()| file.set_len(size as u64))?;
            must_contain(&path, &data[..size])?;
        }
        ensure!(flushes() < 2 * ROUNDS, "{} flushes of 4 pieces in {ROUNDS} truncations", flushes());

        let through = File::options().write(true).custom_flags(libc::O_DSYNC | libc::O_DIRECT).open(&path)?;
        for promise in ["fsync", "O_DSYNC", "syncfs", "volume sync"] {
            file.set_len(0).and_then(|()| file.write_all_at(&data, 0)).and_then(|()| file.metadata())?;
            match promise {
                "fsync" => file.sync_data()?,
                "O_DSYNC" => through.write_all_at(&data[..4096], 2 * BLOCK as u64)?,
                "syncfs" => flush_mount(&file)?,
                _ => drop(volume.command("sync", &[])?.ok()?),
            }
            let before = flushes();
            file.set_len(0)?;
            ensure!(flushes() >= before + 4, "the truncation after {promise} was not synced");
        }
        drop((file, through));
        mount.unmount()
    });
}
