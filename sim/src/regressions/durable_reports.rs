//! What a brick has reported survives a restart of its node, and ends when the damage does. Node 0 has the damage.

use super::heal_costs::reset_brick;
use super::unreadable::{faults, fill, until_whole};
use super::*;
use crate::disk::{Failure, brick_path, notes_path};
use brickfs_common::ids::BrickId;
use brickfs_records::meta::META_XATTR;
use brickfs_set::SetEngine;
use brickfs_set::transactions::power_loss;
use brickfs_store::fs;
use brickfs_store::name_check::{Due, NameCheck};

/// Longer than the time between two saves.
const SAVED_AFTER_MS: u64 = 1_500;

fn with_engine<R>(stage: &Stage, work: impl FnOnce(&mut SetEngine) -> R) -> R {
    let volume = stage.process(0).server().unwrap().volume;
    work(volume.lock().brick(SetId(0)).unwrap())
}

fn brick(stage: &Stage) -> BrickId {
    stage.map().sets[0].members[0].brick
}

fn read_error(stage: &Stage) -> Option<Errno> {
    with_engine(stage, |engine| engine.read_error().first())
}

/// Overwrites a record in the node's state directory.
fn garble(stage: &Stage, kind: &str) {
    let (dir, name) = (notes_path(0).join(kind), brick(stage).to_string());
    let write = || fs::create_dir_all(&dir).and_then(|()| fs::replace(&dir.join(name), b"{\"due"));
    stage.cluster.nodes[0].disks.as_operator(write).unwrap();
}

#[test]
fn a_damaged_record_is_still_reported_after_a_crash_and_a_power_loss() {
    play_unchecked(volume(1, 1), |stage| {
        let dir = fill(stage);
        let garble = || fs::lsetxattr(brick_path(0, 0).join("d/a"), META_XATTR, b"");
        stage.cluster.nodes[0].disks.as_operator(garble).unwrap();
        stage.restart(0);
        assert_eq!(stage.find((dir, "a")), Err(Errno::EIO));
        let damage = || with_engine(stage, |engine| engine.disk().damage().concat());
        let reported = damage();
        assert!(reported.contains("d/a"), "{reported}");
        stage.sleep(SAVED_AFTER_MS);
        stage.restart(0);
        assert_eq!(damage(), reported);
        stage.lose_power(0, Kept::Nothing);
        stage.restart(0);
        assert!(damage().contains(&reported));
    });
}

#[test]
fn the_reports_of_a_replica_survive_a_restart_and_end_with_a_reset() {
    play_unchecked(volume(1, 2), |stage| {
        with_engine(stage, |engine| {
            engine.store().report_damage("a claim is damaged".to_owned());
            engine.store().note_needs_fsck();
            engine.read_error().note(Errno::EIO);
        });
        stage.sleep(SAVED_AFTER_MS);
        stage.restart(0);
        let reported = faults(stage, 0);
        assert!(reported.contains("a claim is damaged") && reported.contains("xfs_repair"), "{reported}");
        assert_eq!(read_error(stage), Some(Errno::EIO));
        until_whole(stage);
        reset_brick(stage, 0);
        until_whole(stage);
        for _ in 0..2 {
            assert_eq!((faults(stage, 0), read_error(stage)), (String::new(), None));
            stage.restart(0);
        }
    });
}

#[test]
fn damage_that_was_healed_does_not_return_with_a_restart() {
    play_unchecked(volume(1, 2), |stage| {
        with_engine(stage, |engine| engine.store().report_damage("a claim is damaged".to_owned()));
        stage.sleep(SAVED_AFTER_MS);
        stage.restart(0);
        assert_eq!(faults(stage, 0), "a claim is damaged");
        with_engine(stage, |engine| engine.store().forget_damage());
        stage.sleep(SAVED_AFTER_MS);
        stage.restart(0);
        assert_eq!(faults(stage, 0), "");
    });
}

#[test]
fn a_read_error_is_kept_only_if_the_rest_of_the_disk_works() {
    for (failure, kept) in [(None, Some(Errno::EIO)), (Some(Failure::Changes), None)] {
        play_unchecked(volume(1, 1), |stage| {
            stage.fail_disk(0, 0, failure);
            with_engine(stage, |engine| engine.read_error().note(Errno::EIO));
            stage.sleep(SAVED_AFTER_MS);
            stage.kill(0);
            stage.fail_disk(0, 0, None);
            stage.restart(0);
            assert_eq!(read_error(stage), kept);
        });
    }
}

#[test]
fn a_disk_that_has_failed_its_test_after_a_read_error_is_not_tested_every_second() {
    play_unchecked(volume(1, 1), |stage| {
        stage.fail_disk(0, 0, Some(Failure::Syncs));
        with_engine(stage, |engine| engine.read_error().note(Errno::EIO));
        stage.sleep(SAVED_AFTER_MS);
        assert!(stage.take_counts(0).written_bytes > 0);
        stage.sleep(20_000);
        assert_eq!(stage.take_counts(0).written_bytes, 0);
    });
}

#[test]
fn a_comparison_clears_only_what_it_has_disproved() {
    play_unchecked(volume(1, 2), |stage| {
        with_engine(stage, |engine| {
            engine.store().report_damage("a claim is damaged".to_owned());
            engine.store().report_lasting_damage("an image lacks files".to_owned());
            engine.store().note_needs_fsck();
        });
        stage.sleep(SAVED_AFTER_MS);
        let (reports, volume) = (stage.process(0).server().unwrap().ways.reports.clone(), stage.map().id);
        with_engine(stage, |engine| reports.clear(volume, engine, std::time::Duration::ZERO));
        assert_eq!(faults(stage, 0), "an image lacks files ('heal check' does not clear this)");
    });
}

#[test]
fn a_record_of_damage_that_cannot_be_decoded_is_damage() {
    play_unchecked(volume(1, 1), |stage| {
        garble(stage, "reports");
        for _ in 0..2 {
            stage.restart(0);
            assert!(faults(stage, 0).contains("earlier damage"), "{}", faults(stage, 0));
            stage.sleep(SAVED_AFTER_MS);
        }
    });
}

#[test]
fn a_record_of_name_checks_that_cannot_be_decoded_makes_a_check_due() {
    play_unchecked(volume(1, 1), |stage| {
        garble(stage, "names");
        let check = NameCheck::of(&notes_path(0), brick(stage));
        stage.cluster.nodes[0].disks.as_operator(|| {
            let due = check.read().unwrap().due.expect("a check is due");
            assert!(due.evidence.is_some());
            check.advance(due.id, None).unwrap();
            assert_eq!(check.read().unwrap().due, None);
        });
    });
}

#[test]
fn the_counts_of_a_recovery_last_until_the_names_are_checked() {
    play_unchecked(volume(1, 1), |stage| {
        let (check, disks) = (NameCheck::of(&notes_path(0), brick(stage)), &stage.cluster.nodes[0].disks);
        disks.as_operator(|| check.change(|record| record.due = Some(Due::default()))).unwrap();
        stage.restart(0);
        let counts = || with_engine(stage, |it| (power_loss::nameless(it).rescued, power_loss::nameless(it).removed));
        for count in 1..=2 {
            with_engine(stage, power_loss::note_rescued);
            with_engine(stage, power_loss::note_removed);
            stage.sleep(SAVED_AFTER_MS);
            stage.restart(0);
            assert_eq!(counts(), (count, count));
        }
        disks.as_operator(|| check.advance(0, None)).unwrap();
        stage.restart(0);
        assert_eq!(counts(), (0, 0));
    });
}
