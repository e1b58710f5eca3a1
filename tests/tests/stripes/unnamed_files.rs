//! A striped O_TMPFILE whose opener loses its lease.

use crate::striped::{BLOCK, PATIENCE, Striped, pattern};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually;
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::lease;
use brickfs_tests::needs::Need;
use brickfs_tests::run::shell;
use rustix::fs::{AtFlags, CWD, getxattr, linkat};
use rustix::io::Errno;
use rustix::process::Signal;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

fn record_of(head: &Path) -> Result<Vec<u8>, Errno> {
    let mut record = [0u8; 4096];
    let length = getxattr(head, "trusted.brickfs.meta", &mut record[..])?;
    Ok(record[..length].to_vec())
}

#[test]
fn an_unnamed_file_cannot_be_linked_once_its_deletion_has_begun() {
    lease::shorten();
    case(&[Need::Root, Need::Fuse, Need::Kernel(Feature::FuseTmpfile)], |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let mount = volume.mount("m")?;
        let file = File::options().write(true).custom_flags(libc::O_TMPFILE).open(mount.path())?;
        file.write_all_at(&pattern(1, 7 * BLOCK), 0).and_then(|()| file.sync_all())?;
        volume.command("sync", &[])?.ok()?;
        // Each part has two blocks, and the head one.
        let found = shell(
            r#"find "$1"/brick-*/.brickfs \( -path "*/orphans/*" -o -name "*.p" \) -type f -size 64k"#,
            &[&volume.dir],
        )?
        .ok()?;
        let head = Path::new(found.trim());
        let home = volume.sets.iter().position(|bricks| head.starts_with(&bricks[0])).context("no head")?;
        let (before, away) = (record_of(head)?, volume.node_of(home + 1));
        // Without this node the deletion cannot finish.
        volume.nodes.kill(away)?;
        let process = mount.process()?;
        process.signal(Signal::STOP)?;
        let marked = eventually("the head is marked", PATIENCE, || record_of(head).is_ok_and(|now| now != before));
        process.signal(Signal::CONT)?;
        volume.nodes.start(away)?;
        marked?;
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        let linked = linkat(CWD, source, CWD, mount.path().join("name"), AtFlags::SYMLINK_FOLLOW);
        ensure!(linked.is_err(), "a file that was being deleted has got a name");
        drop(file);
        mount.unmount()
    });
}
