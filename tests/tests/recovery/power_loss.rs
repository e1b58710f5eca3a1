//! The power goes while applications write: bricks on ext4 and XFS, on disks of their own and on one disk, and one disk
//! of several alone. What fsync acknowledged is there, everything else is whole or absent, bricks open by themselves,
//! and all of it can be removed afterwards.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::VOLUME;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::machine::{Machine, all_disks, the_disk};
use brickfs_tests::needs::{LOOP_MOUNT, is_soak};
use brickfs_tests::power::{MachineKind, Powered as _, lose_power_with_counts};
use brickfs_tests::tellers;
use std::fs;
use std::path::Path;

/// Rounds on each machine. The last one needs three, one for each choice of disks.
fn counts() -> [u64; 5] {
    if is_soak() { [30; 5] } else { [1, 2, 1, 1, 3] }
}

#[test]
fn disks_lose_power() {
    let kinds: [MachineKind<Machine>; 5] = [
        ("four ext4 disks", |case| Machine::with_disks(case, Kind::Ext4), all_disks),
        ("four XFS disks", |case| Machine::with_disks(case, Kind::Xfs), all_disks),
        ("one ext4 disk with all bricks and the state", |case| Machine::with_one_disk(case, Kind::Ext4), the_disk),
        ("one XFS disk with all bricks and the state", |case| Machine::with_one_disk(case, Kind::Xfs), the_disk),
        // PROTOCOL 8: sets roll back apart from each other.
        (
            "some of four disks",
            |case| Machine::with_disks(case, Kind::Ext4),
            |round| match round % 3 {
                0 => vec![0],
                1 => vec![1, 2],
                _ => vec![3],
            },
        ),
    ];
    case(LOOP_MOUNT, |case| lose_power_with_counts(case, &kinds, &counts(), tellers::rounds));
}

#[test]
fn an_idle_volume_is_there_after_power_loss() {
    case(LOOP_MOUNT, |case| {
        let mut machine = Machine::with_one_disk(case, Kind::Ext4)?;
        // Acknowledged commands of administration are flushed, whatever the file system had still to write.
        machine.cluster.brickctl(&["volume", "set", VOLUME, "comment", "kept"])?.ok()?;
        let mount = machine.mount()?;
        machine.lose_power(mount, &[0])?;
        machine.come_back(&[0])?;
        let comment = machine.cluster.brickctl(&["volume", "get", VOLUME, "comment", "-o", "json"])?.ok()?;
        ensure!(comment.contains("kept"), "an acknowledged option is lost: {comment}");
        let mount = machine.mount()?;
        ensure!(is_empty(mount.path())?, "a new volume is not empty");
        mount.unmount()
    });
}

fn is_empty(directory: &Path) -> anyhow::Result<bool> {
    Ok(fs::read_dir(directory).at(directory)?.next().is_none())
}
