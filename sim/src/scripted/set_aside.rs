//! Heals from a primary that lacks files: those that it has lost are set aside, and ordinary events raise no alarm.

use super::support::*;
use crate::disk::brick_path;
use brickfs_common::health::{BrickStatus, Cause};
use brickfs_set::replication::status::describe;
use brickfs_store::fs;
use brickfs_store::posix::handle_path;

fn delete(stage: &Stage, node: usize, path: &str) {
    stage.cluster.nodes[node].disks.as_operator(|| fs::remove_tree(brick_path(node, 0).join(path))).unwrap();
}

/// The contents of a file that node 1 has set aside.
fn kept(stage: &Stage, path: &str) -> Option<String> {
    let path = brick_path(1, 0).join(".brickfs/aside").join(path);
    stage.cluster.nodes[1].disks.as_operator(|| fs::read_to_string(path)).ok()
}

/// Whether a brick raises the alarm, and its notices.
fn status(stage: &Stage, node: usize) -> (bool, String) {
    let volume = stage.process(node).server().unwrap().volume;
    let named = BrickStatus::new(SetId(0), &stage.map().sets[0].members[node]);
    let status = describe(volume.lock().brick(SetId(0)).unwrap(), named);
    (status.faults.iter().any(|fault| fault.cause == Cause::FilesSetAside), status.notices.concat())
}

/// Creates `a/b/file`, and stops the backup once that is durable.
fn make_tree_and_stop_backup(stage: &Stage) -> [ObjectRef; 3] {
    let a = stage.mkdir((ROOT, "a"));
    let b = stage.mkdir((a, "b"));
    let file = stage.create((b, "file"));
    stage.run(write_sync(file, 0, b"synced"));
    stage.run_flushes(true);
    stage.sleep(16_000);
    stage.kill(1);
    stage.until(|| stage.in_sync(0) == [0]);
    [a, b, file]
}

/// Removes that tree from the primary, as a repair of its file system might.
fn lose_tree(stage: &Stage, tree: [ObjectRef; 3]) {
    // A restart would repeat the last effect.
    stage.create((ROOT, "other"));
    stage.sleep(16_000);
    stage.kill(0);
    delete(stage, 0, "a");
    for (object, suffix) in tree.iter().zip([".d", ".d", ""]) {
        delete(stage, 0, &format!(".brickfs/handles/{}{suffix}", handle_path(&object.gfid)));
    }
}

fn heal(stage: &Stage) {
    (0..2).for_each(|node| stage.boot(node));
    stage.until(|| stage.in_sync(0).len() == 2);
}

#[test]
fn a_heal_from_the_index_keeps_lost_files_and_alarms_until_the_operator_removes_them() {
    play_unchecked(volume(1, 2), |stage| {
        let tree = make_tree_and_stop_backup(stage);
        stage.create((tree[0], "makes-the-directory-dirty"));
        lose_tree(stage, tree);
        heal(stage);
        assert_eq!(kept(stage, "lost/by-path/a/b/file").as_deref(), Some("synced"));
        stage.restart(1);
        stage.sleep(3_000);
        assert_eq!(status(stage, 1), (true, String::new()));
        delete(stage, 1, ".brickfs/aside/lost");
        stage.until(|| !status(stage, 1).0);
    });
}

#[test]
fn a_full_heal_keeps_files_with_a_notice_until_their_space_is_needed() {
    // The order of the gfids decides whether the file goes before its directories.
    for seed in 0..6 {
        play_unchecked(Scenario { seed, ..volume(1, 2) }, |stage| {
            lose_tree(stage, make_tree_and_stop_backup(stage));
            stage.lose_power(0, Kept::Everything);
            heal(stage);
            assert_eq!(kept(stage, "unconfirmed/by-path/a/b/file").as_deref(), Some("synced"));
            assert!(
                matches!(status(stage, 1), (false, notice) if notice.contains(": 1 (") && !notice.contains("limit"))
            );
            stage.fill_disk(1, 0, Some(1 << 20));
            stage.until(|| status(stage, 1).1.contains("the limit was reached"));
            assert_eq!(kept(stage, "unconfirmed/by-path/a/b/file"), None);
        });
    }
}

#[test]
fn a_file_that_was_deleted_during_an_absence_is_not_kept() {
    play(volume(1, 2), |stage| {
        let [a, b, _] = make_tree_and_stop_backup(stage);
        stage.run(unlink((b, "file")));
        stage.run(rmdir((a, "b")));
        stage.restart(0);
        heal(stage);
        assert_eq!(status(stage, 1), (false, String::new()));
    });
}

#[test]
fn an_unsynced_file_that_a_common_power_loss_takes_raises_no_alarm() {
    play(volume(1, 2), |stage| {
        stage.run(write(stage.create((ROOT, "file")), 0, b"unsynced"));
        stage.lose_power(0, Kept::Nothing);
        stage.lose_power(1, Kept::Everything);
        heal(stage);
        assert_eq!(stage.find((ROOT, "file")), Err(Errno::ENOENT));
        stage.rest();
        assert!(!status(stage, 0).0 && !status(stage, 1).0);
    });
}
