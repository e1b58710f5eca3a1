//! Heals from and to a brick with unreadable inodes, directory blocks and records. Node 0 has the damage.

use super::heal_costs::reset_brick;
use super::*;
use crate::disk::{Failure, brick_path};
use brickfs_common::attr::SetAttr;
use brickfs_records::meta::{IS_STAND_IN, META_XATTR, Meta};
use brickfs_set::replication::unreadable;
use brickfs_store::fs;
use brickfs_store::posix::handle_path;

const SET: SetId = SetId(0);
pub(super) const FILES: [&str; 5] = ["a", "b", "c", "e", "f"];

/// Creates `d` with files that contain their names.
pub(super) fn fill(stage: &Stage) -> ObjectRef {
    let dir = stage.mkdir((ROOT, "d"));
    _ = FILES.map(|name| stage.run(write(stage.create((dir, name)), 0, name.as_bytes())));
    stage.rest();
    age(stage);
    stage.create((ROOT, "later"));
    age(stage);
    dir
}

pub(super) fn bad_inode(stage: &Stage, path: &str) {
    stage.cluster.nodes[0].disks.lock().damage_inode(SET, path);
}

pub(super) fn bad_block(stage: &Stage, path: &str) {
    stage.cluster.nodes[0].disks.lock().damage_entry(SET, path);
}

fn bad_record(stage: &Stage, path: &str) {
    stage.cluster.nodes[0].disks.as_operator(|| fs::lsetxattr(brick_path(0, 0).join(path), META_XATTR, b"")).unwrap();
}

/// Empties the caches of node 0, and replaces the disk of node 1.
pub(super) fn refill(stage: &Stage) {
    // The primary may meet its damage at once, and would then hand its role over.
    let promotions = stage.lose(body!(Membership(_, SetChange::PromotePrimary { .. })));
    stage.restart(0);
    until_whole(stage);
    stage.cluster.rules.end(promotions, false);
    assert_eq!(stage.primary(0), 0);
    reset_brick(stage, 1);
    until_healed(stage);
    until_whole(stage);
}

pub(super) fn until_whole(stage: &Stage) {
    stage.sleep(3_000);
    stage.until(|| stage.map().sets[0].is_whole());
    stage.sleep(1_500);
}

pub(super) fn faults(stage: &Stage, node: usize) -> String {
    let volume = stage.process(node).server().unwrap().volume;
    let mut state = volume.lock();
    let engine = state.brick(SET).unwrap();
    unreadable::faults(engine).into_iter().map(|fault| fault.message).chain(engine.disk().damage().to_vec()).collect()
}

fn error_of(stage: &Stage, fop: Fop) -> Option<Errno> {
    stage.errno(&stage.begin(0, fop))
}

fn list(directory: ObjectRef) -> Fop {
    Fop::ReadDir { directory, after: 0, limit: 100, plus: false }
}

#[track_caller]
pub(super) fn assert_intact(stage: &Stage, dir: ObjectRef, names: &[&str]) {
    names.iter().for_each(|name| assert_eq!(stage.read(stage.find((dir, name)).unwrap()), name.as_bytes()));
}

#[test]
fn unreadable_files_become_stand_ins_that_can_be_deleted_and_replaced() {
    for damage in [bad_inode, bad_record] {
        play_unchecked(volume(1, 2), |stage| {
            let dir = fill(stage);
            let lost = stage.find((dir, "a")).unwrap();
            stage.create((ROOT, "top"));
            stage.create((ROOT, "last"));
            age(stage);
            _ = ["d/a", "d/b", "top"].map(|path| damage(stage, path));
            refill(stage);
            assert_eq!((stage.primary(0), stage.find((dir, "a"))), (1, Ok(lost)));
            stage.restart(1);
            assert_intact(stage, dir, &FILES[2..]);
            for fop in [read(lost, 0, 1), write(lost, 0, b"x"), truncate(lost, 0)] {
                assert_eq!(error_of(stage, fop), Some(Errno::EIO));
            }
            assert_eq!(faults(stage, 1), "it has no readable copy of /d/a, /d/b, /top");
            for fop in [unlink((dir, "a")), rename((dir, "c"), (dir, "b")), unlink((ROOT, "top"))] {
                stage.run(fop);
                until_whole(stage);
            }
            assert_eq!([faults(stage, 0), faults(stage, 1)], ["", ""]);
            stage.kill(1);
            assert_eq!(stage.find((dir, "a")), Err(Errno::ENOENT));
            assert_eq!(stage.read(stage.find((dir, "b")).unwrap()), b"c");
            assert_intact(stage, dir, &FILES[3..]);
        });
    }
}

#[test]
fn an_intact_replica_becomes_the_source() {
    play_unchecked(volume(1, 3), |stage| {
        let file = stage.find((fill(stage), "a")).unwrap();
        bad_inode(stage, "d/a");
        refill(stage);
        assert_eq!(stage.stored_data(1, 0, file), b"a");
    });
}

#[test]
fn a_returning_replica_keeps_its_copies_and_serves_only_the_current_one() {
    play_unchecked(Scenario { checkpoint_ticks: Some(1), ..volume(1, 2) }, |stage| {
        let dir = fill(stage);
        let [current, outdated] = ["a", "b"].map(|name| stage.find((dir, name)).unwrap());
        stage.kill(1);
        stage.run(rename((dir, "a"), (dir, "moved")));
        stage.run(write(outdated, 0, b"B"));
        _ = ["d/moved", "d/b"].map(|path| bad_inode(stage, path));
        stage.boot(1);
        until_whole(stage);
        stage.kill(0);
        assert_eq!((stage.find((dir, "moved")), stage.read(current)), (Ok(current), b"a".into()));
        assert_eq!(error_of(stage, read(outdated, 0, 1)), Some(Errno::EIO));
        assert_eq!(stage.stored_data(1, 0, outdated), b"b");
    });
}

#[test]
fn an_unreadable_directory_does_not_look_empty_and_can_be_removed() {
    play_unchecked(volume(1, 2), |stage| {
        let dir = fill(stage);
        let lost = stage.mkdir((dir, "sub"));
        let file = stage.create((stage.mkdir((lost, "deep")), "f"));
        stage.run(write(file, 0, b"nameless"));
        stage.rest();
        bad_inode(stage, "d/sub");
        refill(stage);
        stage.until(|| stage.primary(0) == 1);
        assert_eq!(error_of(stage, list(lost)), Some(Errno::EIO));
        assert_eq!(stage.find((lost, "lost")), Err(Errno::EIO));
        assert_eq!(faults(stage, 1), "it has no readable copy of /d/sub/, /d/sub/deep/");
        assert_eq!(stage.stored_data(1, 0, file), b"nameless");
        for entry in [(lost, "deep"), (dir, "sub")] {
            stage.run(rmdir(entry));
            until_whole(stage);
        }
        assert_eq!([faults(stage, 0), faults(stage, 1)], ["", ""]);
        stage.kill(1);
        stage.mkdir((dir, "sub"));
        assert_intact(stage, dir, &FILES);
    });
}

#[test]
fn a_damaged_directory_keeps_its_readable_names_and_is_accepted_with_chmod() {
    for (damage, path) in [(bad_block as fn(&Stage, &str), "d/a"), (bad_record, "d")] {
        play_unchecked(volume(1, 2), |stage| {
            let dir = fill(stage);
            damage(stage, path);
            refill(stage);
            stage.kill(0);
            assert_intact(stage, dir, &FILES[1..]);
            assert_eq!(error_of(stage, list(dir)), Some(Errno::EIO));
            stage.run(Fop::SetAttr { object: dir, set: SetAttr { perm: Some(0o755), ..SetAttr::default() } });
            stage.run(list(dir));
            stage.until(|| faults(stage, 1).is_empty());
        });
    }
}

#[test]
fn objects_with_unreadable_handles_are_copied_by_their_names() {
    for (damage, length) in [(bad_inode as fn(&Stage, &str), 2), (bad_inode, 5), (bad_inode, 40), (bad_block, 40)] {
        play_unchecked(Scenario { checkpoint_ticks: Some(1), ..volume(1, 2) }, |stage| {
            let dir = fill(stage);
            damage(stage, &format!(".brickfs/handles/{}", &(handle_path(&dir.gfid) + ".d")[..length]));
            refill(stage);
            assert!(faults(stage, 0).contains("xfs_repair") && faults(stage, 1).is_empty());
            stage.kill(0);
            assert_intact(stage, stage.find((ROOT, "d")).unwrap(), &FILES);
        });
    }
}

#[test]
fn a_crash_while_a_directory_is_rebuilt_loses_no_name() {
    each_in_turn(|nth| {
        play_unchecked(volume(1, 2), |stage| {
            let dir = fill(stage);
            stage.promote(0, 1);
            _ = ["d/a", "d/b"].map(|path| bad_inode(stage, path));
            stage.restart(0);
            until_whole(stage);
            stage.crash_after(0, 4 * nth);
            stage.run(unlink((dir, "a")));
            stage.until(|| !stage.is_up(0) || stage.map().sets[0].is_whole());
            let has_crashed = !stage.is_up(0);
            stage.restart(0);
            until_whole(stage);
            stage.kill(1);
            assert_eq!(["a", "b"].map(|name| stage.find((dir, name))), [Err(Errno::ENOENT), Err(Errno::EIO)]);
            assert_intact(stage, dir, &FILES[2..]);
            has_crashed
        })
    });
}

#[test]
fn a_failed_disk_sends_no_stand_ins() {
    play_unchecked(volume(1, 2), |stage| {
        let file = stage.find((fill(stage), "a")).unwrap();
        let pages = stage.hold(to_backup!(ListPage { .. }));
        reset_brick(stage, 1);
        stage.until_caught(pages);
        bad_inode(stage, "d/a");
        stage.fail_disk(0, 0, Some(Failure::Changes));
        stage.release(pages);
        stage.sleep(5_000);
        assert!(stage.in_sync(0) == [0] && !stage.brick_on(1, 0).inodes.contains_key(&file.gfid));
    });
}

#[test]
fn the_scan_after_a_power_loss_continues_past_an_unreadable_inode() {
    play_unchecked(volume(1, 2), |stage| {
        let dir = fill(stage);
        stage.lose_power(0, Kept::Nothing);
        stage.cluster.nodes[0].remove_trails();
        bad_inode(stage, "d/a");
        stage.until(|| stage.in_sync(0) == [1]);
        stage.boot(0);
        until_whole(stage);
        stage.kill(1);
        assert_intact(stage, dir, &FILES[1..]);
    });
}

#[test]
fn a_replica_that_has_lost_power_and_the_record_of_a_changed_directory_is_healed() {
    play_unchecked(volume(1, 2), |stage| {
        let dir = fill(stage);
        stage.create((dir, "new"));
        // A restart may repeat the last effect.
        stage.create((ROOT, "last"));
        stage.cluster.nodes.iter().for_each(|node| node.remove_trails());
        // Only a source that has lost power asks for the replica's names, so here node 1 has the damage.
        let path = brick_path(1, 0).join("d");
        stage.cluster.nodes[1].disks.as_operator(|| fs::lremovexattr(path, META_XATTR)).unwrap();
        blackout(stage, [UNLOGGED, UNLOGGED]);
        until_whole(stage);
        stage.run(list(dir));
        assert_intact(stage, dir, &FILES);
    });
}

#[test]
fn a_replica_that_cannot_resend_a_write_is_healed_without_a_restart() {
    for (replicas, damage) in [(2, bad_inode as fn(&Stage, &str)), (3, bad_inode), (2, flag_as_stand_in)] {
        play_unchecked(volume(1, replicas), |stage| {
            let dir = fill(stage);
            let effects = stage.lose(to_backup!(Apply { .. }));
            // The last write before a crash is not resent.
            for file in ["a", "b"].map(|name| stage.find((dir, name)).unwrap()) {
                stage.start(write(file, 0, b"b")).abandon();
            }
            damage(stage, "d/a");
            stage.restart(0);
            stage.discard(effects);
            until_whole(stage);
            assert_intact(stage, dir, &FILES);
        });
    }
}

fn flag_as_stand_in(stage: &Stage, path: &str) {
    let (path, mut record) = (brick_path(0, 0).join(path), [0; 256]);
    stage.cluster.nodes[0].disks.as_operator(|| {
        let length = fs::lgetxattr(&path, META_XATTR, &mut record[..]).unwrap();
        let meta = Meta::decode(&record[..length]).unwrap();
        fs::lsetxattr(&path, META_XATTR, &Meta { flags: IS_STAND_IN, ..meta }.encode()).unwrap();
    });
}

#[test]
fn an_unreadable_inode_counts_as_a_difference_only_if_its_disk_works() {
    for failure in [None, Some(Failure::Changes)] {
        play_unchecked(volume(1, 3), |stage| {
            let file = stage.find((fill(stage), "a")).unwrap();
            let promotions = stage.lose(body!(Membership(_, SetChange::PromotePrimary { .. })));
            stage.restart(0);
            until_whole(stage);
            stage.cluster.rules.end(promotions, false);
            assert_eq!(stage.primary(0), 0);
            bad_inode(stage, "d/a");
            stage.fail_disk(0, 0, failure);
            // A request would test the disk after its error. Background jobs only read.
            let volume = stage.process(0).server().unwrap().volume;
            assert!(volume.lock().brick(SET).unwrap().store().meta(&file.gfid).is_err());
            stage.sleep(3_000);
            assert_eq!(crate::cluster::lock(&stage.cluster.stored_findings).is_empty(), failure.is_some());
        });
    }
}
