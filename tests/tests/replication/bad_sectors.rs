//! A real file system whose disk reports a medium error for a sector of inodes. Programs see the same whether or not the
//! kernel passes the disk's error code on.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::Need;
use brickfs_tests::run::shell;
use brickfs_tests::write_cache::WriteCache;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

const NEEDS: [Need; 6] =
    [Need::Root, Need::Fuse, Need::Loop, Need::Program("xfs_db"), Need::Program("debugfs"), Need::Program("rsync")];
const WITHIN: Duration = Duration::from_secs(60);
const FILES: usize = 100;

fn run_in(dir: &Path, script: &str) -> anyhow::Result<String> {
    shell(&format!(r#"set -e; PATH="$PATH:/usr/sbin:/sbin"; cd "$1"; {script}"#), &[&dir])?.ok()
}

fn ctl(copies: &Copies, action: &str) -> anyhow::Result<()> {
    copies.nodes.brickctl(3, &["volume", action, VOLUME])?.ok().map(drop)
}

/// Where a device has an inode.
fn offset_of(kind: Kind, device: &str, inode: u64) -> anyhow::Result<u64> {
    let script = match kind {
        Kind::Xfs => format!("echo $(($(xfs_db -r -c 'convert inode {inode} byte' {device} | cut -d' ' -f1)))"),
        _ => format!(
            "block=$(debugfs -R 'imap <{inode}>' {device} | sed -n 's/.*located at block \\([0-9]*\\).*/\\1/p')
             echo $((block * $(dumpe2fs -h {device} | sed -n 's/^Block size: *//p')))"
        ),
    };
    run_in(Path::new("/"), &script)?.trim().parse().context("the inode's offset")
}

/// A volume with a directory `d`, of which `backup` beside the bricks is a copy. The first brick cannot read the inodes
/// around `d/50`. All disks have been mounted again, so no cache has them and no replica is preferred.
fn start(case: &Case, kind: Kind, replica: usize) -> anyhow::Result<(Copies, Vec<(LoopFs, WriteCache)>)> {
    let dir = case.in_memory()?;
    let make = |node| LoopFs::make_with_cache(&dir, &format!("disk-{node}"), kind, 400);
    let disks = (1..=replica).map(make).collect::<anyhow::Result<Vec<_>>>()?;
    let copies = Copies::start_in(dir, 1, replica)?;
    let mount = copies.mount(3, "m")?;
    run_in(mount.path(), &format!("mkdir d; for f in $(seq {FILES}); do echo $f > d/$f; done; rsync -a d/ ../backup"))?;
    mount.unmount()?;
    let (inode, (first, device)) = (copies.members(0)[0].1.join("d/50").metadata()?.ino(), &disks[0]);
    ctl(&copies, "stop")?;
    for (disk, _) in &disks {
        eventually_ok("the brick is closed", WITHIN, || disk.mount_again())?;
    }
    first.while_unmounted(|path| {
        device.break_sector(offset_of(kind, path, inode)?, libc::ENODATA);
        // The page cache would turn the code into EIO. Older kernels refuse this, or do that anyway.
        run_in(Path::new("/"), &format!("losetup --direct-io=on {path} || true"))
    })?;
    ensure!(copies.members(0)[0].1.join("d/50").metadata().is_err(), "the inode is still readable");
    ctl(&copies, "start").map(|()| (copies, disks))
}

fn a_backup_keeps_what_the_only_brick_cannot_read(kind: Kind) {
    case(&NEEDS, |case| {
        let (copies, _disks) = start(case, kind, 1)?;
        let mount = copies.mount(3, "m")?;
        ensure!(std::fs::read_dir(mount.path().join("d"))?.collect::<Result<Vec<_>, _>>()?.len() == FILES);
        let error = std::fs::read(mount.path().join("d/50")).err().and_then(|error| error.raw_os_error());
        ensure!(error == Some(libc::EIO), "the unreadable file gives {error:?}");
        ensure!(run_in(mount.path(), "rsync -a --delete d/ ../backup").is_err(), "rsync has reported no error");
        ensure!(run_in(mount.path(), "ls ../backup")?.lines().count() == FILES, "rsync has deleted files");
        eventually_ok("the status reports the files", WITHIN, || {
            let status = copies.status(3)?.to_string();
            ensure!(status.contains("it has no readable copy of /d/"), "{status}");
            Ok(())
        })?;
        mount.unmount()
    });
}

#[test]
fn a_backup_keeps_what_the_only_xfs_cannot_read() {
    a_backup_keeps_what_the_only_brick_cannot_read(Kind::Xfs);
}

#[test]
fn a_backup_keeps_what_the_only_ext4_cannot_read() {
    a_backup_keeps_what_the_only_brick_cannot_read(Kind::Ext4);
}

#[test]
fn a_replica_serves_all_files_and_heals_the_primary() {
    case(&NEEDS, |case| {
        let (copies, _disks) = start(case, Kind::Xfs, 2)?;
        let mount = copies.mount(3, "m")?;
        run_in(mount.path(), "diff -r d ../backup")?;
        let compare = format!("diff -r {}/d ../backup", copies.members(0)[0].1.display());
        eventually_ok("the damaged brick has all files again", WITHIN, || run_in(mount.path(), &compare))?;
        copies.wait_whole(3)?;
        mount.unmount()
    });
}
