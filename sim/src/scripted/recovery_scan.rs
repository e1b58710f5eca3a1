//! Objects that a power loss leaves without a name go to `lost+found`, or are deleted if they are empty (N3; PROTOCOL 8, 19).

use super::support::*;
use crate::disk::brick_path;
use brickfs_common::fop::Making;
use brickfs_set::replication::status::needs_scan;
use brickfs_store::fs;
use brickfs_volume::PeerCall;
use brickfs_volume::rebalance::calls::Call;

/// Both bricks of the only node lose power, but only set 0 loses its unsynced changes. The node is booted again.
fn lose_set_0(stage: &Stage) {
    stage.sync_brick(0, 1);
    stage.lose_power(0, Kept::Nothing);
    stage.boot(0);
}

/// Creates a directory with a file, both on one set.
fn full_dir(stage: &Stage, parent: ObjectRef, set: u16) -> (Entry<'static>, ObjectRef) {
    let child = stage.name(stage.mkdir(stage.name(parent, set)), set);
    (child, stage.create(child))
}

/// Waits for the scan. Without `is_rescued`, there must be no `lost+found`.
#[track_caller]
fn assert_rescued(stage: &Stage, object: ObjectRef, is_rescued: bool) {
    stage.rest();
    if !is_rescued {
        assert!(!stage.brick(object.home.0).inodes.contains_key(&object.gfid));
        return assert_eq!(stage.find(LOST_AND_FOUND), Err(Errno::ENOENT));
    }
    let dir = stage.stat(LOST_AND_FOUND).unwrap();
    assert_eq!((dir.perm, dir.uid, dir.gid, dir.home.0), (0o700, 0, 0, stage.set_of(LOST_AND_FOUND)));
    assert_eq!(stage.find((object_of(dir), &object.gfid.to_string())), Ok(object));
}

#[test] // PROTOCOL 20
fn a_directory_whose_parent_was_lost_is_rescued_with_its_contents_despite_a_crash() {
    let calls = each_in_turn(|calls| {
        play(one_node(false), |stage| {
            let (child, file) = full_dir(stage, stage.mkdir(stage.name(ROOT, 0)), 1);
            lose_set_0(stage);
            stage.crash_after(0, calls);
            stage.settle();
            let has_died = !stage.is_up(0);
            stage.boot(0);
            stage.cancel_crash(0);
            assert_rescued(stage, child.0, true);
            assert_eq!(stage.find(child), Ok(file));
            has_died
        })
    });
    assert!(calls >= 5);
}

#[test]
fn a_file_is_rescued_only_if_it_has_data() {
    for has_data in [false, true] {
        play(one_node(false), |stage| {
            let file = stage.create(stage.name(stage.mkdir(stage.name(ROOT, 0)), 1));
            stage.run(truncate(file, has_data.into()));
            lose_set_0(stage);
            assert_rescued(stage, file, has_data);
            assert!(!has_data || stage.read(file) == [0]);
        });
    }
}

#[test] // N1
fn a_directory_whose_name_is_taken_is_rescued_only_if_it_has_entries() {
    for (scenario, is_full) in [(one_node(false), false), (one_node(false), true), (volume(2, 1), true)] {
        play(scenario, |stage| {
            // Another set has to make `lost+found`.
            let set = 1 - stage.set_of(LOST_AND_FOUND);
            let [old, taken] = stage.names(ROOT, [set, 1 - set]);
            let (dir, holder) = (stage.mkdir(old), stage.create(taken));
            if is_full {
                stage.create(stage.name(dir, set));
            }
            // As after a rename that the set of the new name has lost.
            stage.plant(set, Step::Move { gfid: dir.gfid.0, from: place(old), to: place(taken), replaced: None });
            stage.lose_power(stage.primary(set), Kept::Everything);
            stage.boot(stage.primary(set));
            assert_rescued(stage, dir, is_full);
            assert_eq!(stage.find(taken), Ok(holder));
        });
    }
}

#[test]
fn several_directories_are_rescued_and_can_be_removed() {
    play(one_node(false), |stage| {
        let outer = stage.mkdir(stage.name(ROOT, 0));
        let children = [1; 5].map(|set| full_dir(stage, outer, set).0);
        lose_set_0(stage);
        for child in children {
            assert_rescued(stage, child.0, true);
            stage.run(unlink(child));
            stage.run(rmdir((stage.find(LOST_AND_FOUND).unwrap(), &child.0.gfid.to_string())));
        }
        stage.run(rmdir(LOST_AND_FOUND));
    });
}

#[test]
fn nothing_is_moved_or_deleted_while_lost_and_found_is_not_a_private_directory() {
    for make in [mkdir, create] {
        play(one_node(false), |stage| {
            stage.run(make(LOST_AND_FOUND));
            stage.sync_disks();
            let (child, file) = full_dir(stage, stage.mkdir(stage.name(ROOT, 0)), 1);
            lose_set_0(stage);
            stage.settle();
            stage.run(rename(LOST_AND_FOUND, (ROOT, "mine")));
            stage.kill(0);
            let damage = [0, 1].map(|set| stage.take_damage(set)).concat();
            assert!(damage.iter().any(|line| line.contains(&child.0.gfid.to_string())), "{damage:?}");
            stage.restart(0);
            assert_rescued(stage, child.0, true);
            assert_eq!(stage.find(child), Ok(file));
        });
    }
}

#[test]
fn a_file_whose_rename_was_lost_is_rescued_if_its_old_name_is_taken() {
    for new_set in 0..2 {
        play(one_node(false), |stage| {
            let [first, old, new] = stage.names(ROOT, [0, 1, new_set]);
            let file = stage.create(first);
            _ = [write(file, 0, b"data"), rename(first, old)].map(|fop| stage.run(fop));
            stage.rest();
            stage.run(rename(old, new));
            let later = stage.create(old);
            lose_set_0(stage);
            assert_rescued(stage, file, true);
            assert_eq!(stage.find(old), Ok(later));
        });
    }
}

#[test] // N4
fn directories_that_are_left_inside_each_other_are_rescued() {
    play(one_node(false), |stage| {
        let [out, outer] = stage.names(ROOT, [0, 1]);
        let old = stage.name(stage.mkdir(outer), 0);
        let inner = stage.mkdir(old);
        stage.sync_disks();
        _ = [rename(old, out), rename(outer, stage.name(inner, 1))].map(|fop| stage.run(fop));
        lose_set_0(stage);
        assert_rescued(stage, inner, true);
    });
}

#[test]
fn an_unreachable_lost_and_found_is_not_reported_as_damage() {
    play(volume(3, 1), |stage| {
        let fop =
            Fop::Make { parent: ROOT, name: name("lost+found"), making: Making::Directory, perm: 0o700, umask: 0 };
        let dir = object_of(stage.run(fop).attr.unwrap());
        let [loses, keeps] = [1, 2].map(|nth| (dir.home.0 + nth) % 3);
        stage.sync_disks();
        let file = stage.create(stage.name(stage.mkdir(stage.name(ROOT, loses)), keeps));
        stage.run(write(file, 0, b"data"));
        let unreachable = stage.lose(peer!(GetAttr { gfid } if *gfid == dir.gfid));
        power_cycle(stage, loses.into());
        stage.scan(keeps.into());
        stage.release(unreachable);
        stage.scan(keeps.into());
        assert_rescued(stage, file, true);
    });
}

#[test]
fn a_scan_ends_while_names_keep_changing() {
    play(volume(2, 1), |stage| {
        let names = stage.names(ROOT, [0, 1, 1]);
        stage.lose_power(1, Kept::Nothing);
        stage.boot(1);
        stage.run_flushes(true);
        let making = Making::File { open: false, exclusive: false, truncate: false };
        let ends = |round: usize| {
            // A replaced file stays parked for some barriers.
            let (old, new) = (names[round % 3], names[(round + 1) % 3]);
            _ = [make(ROOT, old.1, making.clone()), rename(old, new)]
                .map(|fop| stage.wait(&stage.begin(0, fop)).unwrap());
            !stage.needs_scan(1)
        };
        assert!((0..1_500).any(ends));
    });
}

#[test]
fn a_name_in_a_lost_directory_goes_with_its_claim_on_a_set_that_is_not_scanned() {
    play(volume(3, 1), |stage| {
        let [old, new] = stage.names(stage.mkdir(stage.name(ROOT, 0)), [1, 2]);
        let file = stage.create(old);
        stage.run(rename(old, new));
        stage.sync_node(1);
        stage.sync_node(2);
        power_cycle(stage, 0);
        stage.rest();
        assert_eq!(stage.brick(2).claims.len(), 1);
        stage.scan(1);
        assert_rescued(stage, file, false);
        assert_eq!(stage.brick(2).claims, Default::default());
    });
}

#[test]
fn a_set_with_a_file_below_a_lost_directory_can_be_removed() {
    for is_nested in [false, true] {
        play(volume(3, 1), |stage| {
            let lost = stage.mkdir(stage.name(ROOT, 0));
            let dir = if is_nested { stage.mkdir(stage.name(lost, 1)) } else { lost };
            let entry = stage.name(dir, 2);
            let file = stage.create(entry);
            stage.run(write(file, 0, b"data"));
            (1..3).for_each(|node| stage.sync_node(node));
            power_cycle(stage, 0);
            stage.rest();
            stage.start_rebalance(&[2]);
            stage.commit_removal(&[2]);
            let (found, top) = (stage.find(LOST_AND_FOUND).unwrap(), if is_nested { dir } else { file });
            let top = stage.find((found, &top.gfid.to_string())).unwrap();
            assert_eq!(stage.read(if is_nested { stage.find((top, entry.1)).unwrap() } else { top }), b"data");
        });
    }
}

#[test]
fn no_directory_counts_as_lost_while_a_set_awaits_its_recovery_scan() {
    play(volume(3, 1), |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let file = stage.create(stage.name(dir, 2));
        (1..3).for_each(|node| stage.sync_node(node));
        power_cycle(stage, 0);
        stage.rest();
        let outbox = stage.lose(peer!(Outbox { .. }));
        power_cycle(stage, 1);
        let repair = || stage.ask(2, PeerCall::Elastic(Box::new(Call::RepairCopy { dir: dir.gfid }))).unwrap();
        repair();
        stage.sleep(1_000);
        assert!(stage.brick(2).has_file(&file.gfid));
        stage.discard(outbox);
        stage.rest();
        repair();
        assert_rescued(stage, file, false);
    });
}

#[test] // PROTOCOL 28
fn a_count_from_the_scan_does_not_replace_a_newer_one() {
    play(volume(2, 1), |stage| {
        let outer = stage.name(ROOT, 0);
        let dir = stage.mkdir(outer);
        copy_to(stage, dir, 1);
        let count = stage.hold(peer!(Touch { dir: it, subdirs: Some(0), .. } if *it == dir.gfid));
        stage.scan(1);
        stage.until_caught(count);
        stage.mkdir(stage.name(dir, 1));
        // The next pass of the scan would repair the count.
        let passes = stage.hold(peer!(GetAttr { gfid } if *gfid == dir.gfid));
        stage.release(count);
        stage.until_caught(passes);
        assert_eq!(stage.stat(outer).unwrap().nlink, 3);
        stage.release(passes);
    });
}

#[test]
fn a_synced_file_whose_name_a_repair_has_dropped_is_rescued_without_another_replica() {
    for replicas in 1..=2 {
        play_unchecked(volume(1, replicas), |stage| {
            let file = stage.create((ROOT, "file"));
            stage.run(write_sync(file, 0, b"synced"));
            stage.run_flushes(true);
            (1..replicas).for_each(|node| stage.kill(node));
            stage.until(|| stage.in_sync(0) == [0]);
            // A restart would repeat the last effect.
            stage.create((ROOT, "other"));
            stage.sleep(16_000);
            stage.kill(0);
            stage.cluster.nodes[0].disks.as_operator(|| fs::remove_file(brick_path(0, 0).join("file"))).unwrap();
            stage.lose_power(0, Kept::Everything);
            stage.boot(0);
            stage.sleep(30_000);
            assert_eq!(stage.find((stage.find(LOST_AND_FOUND).unwrap(), &file.gfid.to_string())), Ok(file));
            assert_eq!(stage.read(file), b"synced");
            let server = stage.process(0).server().unwrap().volume;
            assert!(!needs_scan(server.lock().brick(SetId(0)).unwrap()));
        });
    }
}
