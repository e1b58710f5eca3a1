//! The fsync of a file with copies puts that file on every member's disk, and waits for nothing else that was written there
//! (PROTOCOL 35).

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::Copies;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// One set of two copies, each on a disk: that of node N is number N - 1.
fn start(case: &Case, kind: Kind, size_mib: u64) -> anyhow::Result<(Copies, [LoopFs; 2])> {
    let dir = case.in_memory()?;
    let disk = |node| LoopFs::make(&dir, &format!("disk-{node}"), kind, size_mib);
    let disks = [disk(1)?, disk(2)?];
    Ok((Copies::start_in(dir, 1, 2)?, disks))
}

/// Which of these texts begin a block of a node's disk.
fn on_disk<const N: usize>(safe: &Copies, node: usize, texts: [&str; N]) -> anyhow::Result<[bool; N]> {
    let image = safe.dir.join(format!("disk-{node}.img"));
    let bytes = fs::read(&image).at(&image)?;
    Ok(texts.map(|text| bytes.chunks(1024).any(|block| block.starts_with(text.as_bytes()))))
}

fn write_synced(path: &Path, offset: u64, text: &str) -> anyhow::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path).at(path)?;
    file.write_all_at(text.as_bytes(), offset).and_then(|()| file.sync_all()).at(path)
}

#[test]
fn what_others_have_written_to_the_disks_is_not_waited_for() {
    case(LOOP_MOUNT, |case| {
        let (safe, _disks) = start(case, Kind::Ext4, 64)?;
        let mount = safe.mount(3, "m")?;
        let mut left_alone = 0;
        for round in 0..5 {
            let (ours, theirs) = (format!("synced in round {round}"), format!("not synced in round {round}"));
            fs::write(mount.path().join(format!("theirs-{round}")), &theirs)?;
            write_synced(&mount.path().join(format!("ours-{round}")), 0, &ours)?;
            let [one, other] = [on_disk(&safe, 1, [&ours, &theirs])?, on_disk(&safe, 2, [&ours, &theirs])?];
            ensure!(one[0] && other[0], "what was synced is not on both disks");
            left_alone += usize::from(!one[1] && !other[1]);
        }
        // A barrier takes all along, every 5 s.
        ensure!(left_alone > 0, "each fsync has written another file too");
        mount.unmount()
    });
}

/// All lose power right behind the last fsync, and each member has by itself what was synced.
fn outlives_the_power(case: &Case, kind: Kind, size_mib: u64) -> anyhow::Result<()> {
    let (mut safe, disks) = start(case, kind, size_mib)?;
    let mount = safe.mount(3, "m")?;
    let at = |path: &str| mount.path().join(path);
    fs::create_dir_all(at("old/below"))?;
    write_synced(&at("old/below/file"), 0, "first")?;
    write_synced(&at("old/below/file"), 2, "NAL text")?;
    write_synced(&at("new.tmp"), 0, "saved")?;
    fs::rename(at("new.tmp"), at("saved"))?;
    fs::rename(at("old"), at("moved"))?;
    // Nothing of the file itself has changed since it was synced.
    File::open(at("moved/below/file"))?.sync_all()?;
    for (node, disk) in (1..).zip(&disks) {
        safe.nodes.kill(node)?;
        disk.lose_power()?;
    }
    let has_all = |root: &Path| {
        for (path, text) in [("moved/below/file", "fiNAL text"), ("saved", "saved")] {
            let path = root.join(path);
            ensure!(fs::read_to_string(&path).at(&path)? == text, "{} has other bytes", path.display());
        }
        Ok(())
    };
    disks.iter().try_for_each(LoopFs::mount_again)?;
    safe.members(0).iter().try_for_each(|(_, brick)| has_all(brick))?;
    (1..=2).try_for_each(|node| safe.nodes.start(node))?;
    safe.wait_whole(3)?;
    has_all(mount.path())?;
    mount.unmount()?;
    safe.members_are_equal()
}

#[test] // PROTOCOL 19, 35
fn a_synced_file_and_the_names_above_it_outlive_the_power_on_ext4() {
    case(LOOP_MOUNT, |case| outlives_the_power(case, Kind::Ext4, 64));
}

#[test] // PROTOCOL 19, 35
fn a_synced_file_and_the_names_above_it_outlive_the_power_on_xfs() {
    case(LOOP_MOUNT, |case| outlives_the_power(case, Kind::Xfs, 320));
}
