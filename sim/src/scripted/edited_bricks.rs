//! Changes through the volume that meet an edit which was made directly on one brick.

use crate::cluster::lock;
use crate::disk::brick_path;
use crate::script::*;
use brickfs_common::health::Cause;
use brickfs_common::membership::left::LeftReason;
use brickfs_replication::message::Message;
use brickfs_store::fs;
use brickfs_store::posix::handle_path;
use rustix::fs::{Mode, OFlags};

fn delete(stage: &Stage, node: usize, path: &str) {
    stage.cluster.nodes[node].disks.as_operator(|| fs::remove_tree(brick_path(node, 0).join(path))).unwrap();
}

/// Creates `d/f`.
fn make_file(stage: &Stage) -> (ObjectRef, ObjectRef) {
    let dir = stage.mkdir((ROOT, "d"));
    let file = stage.create((dir, "f"));
    stage.run(write(file, 0, b"kept"));
    stage.rest();
    (dir, file)
}

/// Runs a call during which the brick of this node has to leave, and no other.
fn call_evicting(stage: &Stage, node: usize, fop: Fop) -> Option<Errno> {
    let (op, replicas) = (stage.begin(0, fop), stage.cluster.scenario.replicas);
    stage.until(|| stage.in_sync(0).len() < replicas);
    assert_eq!(stage.in_sync(0), Vec::from_iter((0..replicas).filter(|other| *other != node)));
    assert!(stage.map().sets[0].left.values().all(|left| left.reason == LeftReason::Differs));
    stage.errno(&op)
}

#[test]
fn a_primary_that_would_replace_a_file_which_it_has_lost_leaves_and_gets_it_back() {
    for (replicas, loses_handle) in [(2, false), (2, true), (3, false), (3, true)] {
        play(volume(1, replicas), |stage| {
            let (dir, file) = make_file(stage);
            delete(stage, 0, "d/f");
            if loses_handle {
                delete(stage, 0, &format!(".brickfs/handles/{}", handle_path(&file.gfid)));
            }
            assert_eq!(call_evicting(stage, 0, create((dir, "f"))), Some(Errno::EEXIST));
            assert_eq!((stage.find((dir, "f")), stage.read(file)), (Ok(file), b"kept".into()));
        });
    }
}

#[test]
fn a_directory_that_is_empty_only_on_the_primary_is_not_removed() {
    play(volume(1, 3), |stage| {
        let (dir, _) = make_file(stage);
        delete(stage, 0, "d/f");
        assert_eq!(call_evicting(stage, 0, rmdir((ROOT, "d"))), Some(Errno::ENOTEMPTY));
        stage.run(unlink((dir, "f")));
    });
}

#[test]
fn a_backup_that_has_lost_a_directory_is_healed_without_blaming_its_disk() {
    play(volume(1, 3), |stage| {
        let (dir, _) = make_file(stage);
        delete(stage, 1, "d");
        assert_eq!(call_evicting(stage, 1, rename((dir, "f"), (dir, "g"))), None);
    });
}

#[test]
fn a_foreign_file_on_a_backup_makes_way() {
    play(volume(1, 2), |stage| {
        let plant = || fs::open(brick_path(1, 0).join("f"), OFlags::CREATE | OFlags::WRONLY, Mode::RUSR);
        stage.cluster.nodes[1].disks.as_operator(plant).unwrap();
        let epoch = stage.map().sets[0].epoch;
        stage.create((ROOT, "f"));
        assert_eq!(stage.map().sets[0].epoch, epoch);
        assert_eq!(stage.brick_on(1, 0).strays.len(), 1, "the file is kept");
        delete(stage, 1, ".brickfs/aside");
    });
}

#[test]
fn a_conflict_makes_the_volume_unhealthy_before_the_replicas_are_compared() {
    play_unchecked(volume(1, 2), |stage| {
        let plant = || fs::open(brick_path(1, 0).join("f"), OFlags::CREATE | OFlags::WRONLY, Mode::RUSR);
        stage.cluster.nodes[1].disks.as_operator(plant).unwrap();
        let request = stage.hold(body!(Replica(_, Message::Differed)));
        stage.create((ROOT, "f"));
        stage.until_caught(request);
        assert_eq!(*lock(&stage.cluster.stored_findings), [Cause::ReplicasDiffer]);
    });
}

#[test]
fn a_set_that_cannot_spare_its_primary_keeps_taking_changes_and_keeps_the_displaced_data() {
    play_unchecked(volume(1, 3), |stage| {
        let (dir, old) = make_file(stage);
        stage.kill(2);
        stage.until(|| stage.in_sync(0) == [0, 1]);
        delete(stage, 0, "d/f");
        stage.create((dir, "f"));
        assert!(stage.map().sets[0].held.is_empty());
        assert_eq!(stage.stored_data(1, 0, old), b"kept");
    });
}
