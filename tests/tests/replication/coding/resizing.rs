//! Groups that are added to a dispersed volume and removed from it.

use super::dispersed::{Dispersed, VOLUME, path_of};
use super::volume::{MIB, WITHIN};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use serde_json::Value;

/// gluster/glusterfs 879
#[test]
fn all_contents_stay_visible_while_a_group_is_added_and_another_is_removed() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 3, &[1, 2, 3, 1, 2, 3])?;
        let (files, added) = (volume.add_files(case, 6)?, volume.new_disks("added", &[1, 1, 2, 2, 3, 3], 200)?);
        let (old, new) = (volume.bricks.clone(), Vec::from_iter(added.iter().map(String::as_str)));
        let old = Vec::from_iter(old.iter().map(String::as_str));
        volume.run("snapshot create", &["before", "--copy"])?.ok()?;
        volume.run("volume set", &["rebalance-throttle", "aggressive"])?.ok()?;
        let line = volume.run("volume add-brick", &new[..3])?.refused(1)?;
        ensure!(line.contains("whole groups of 6 bricks"), "{line}");

        let mount = volume.mount("m")?;
        files.use_during(mount.path(), || {
            volume.run("volume add-brick", &new)?.ok()?;
            let line = volume.run("volume remove-brick", &[&old[..3], &["start"]].concat())?.refused(1)?;
            ensure!(line.contains("whole groups") && line.contains(old[5]), "{line}");
            volume.run("volume remove-brick", &[&old[..], &["start"]].concat())?.ok()?;
            eventually_ok("the old group is empty", WITHIN, || {
                volume.run("volume remove-brick", &[&old[..], &["commit"]].concat())?.ok().map(drop)
            })
        })?;
        mount.unmount()?;
        volume.wait_coded(6 * 2 * MIB, &files.names)?;

        volume.nodes.kill(3)?;
        let line = volume.run("snapshot drop-brick", &[old[2]])?.refused(1)?;
        ensure!(line.contains("delete the snapshots that it serves"), "{line}");
        volume.check(&files)?;
        let snapshot = volume.mount_source(&format!("{VOLUME}@before"), "snapshot")?;
        files.check(snapshot.path())?;
        snapshot.unmount()?;

        let is_unreadable = |status: &Value| status["problems"].to_string().contains("too few bricks of its group");
        ensure!(!is_unreadable(&volume.json("volume status", &[])?), "the snapshot counts as unreadable");
        let third = path_of(old[0]);
        std::fs::rename(third, third.with_extension("gone"))?;
        volume.wait("the snapshot counts as unreadable", is_unreadable)
    });
}
