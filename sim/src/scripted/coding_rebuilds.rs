//! Bricks that lose their disks or single fragments, and get them back from the rest of their group.

use super::coding::{Sample, coded_volume};
use super::coding_snapshots::take_snapshot;
use super::support::*;
use crate::cluster::Event;
use crate::disk::{Failure, brick_path};
use crate::mistakes::Mistake;
use crate::oracle::coding::{self, Harm};
use crate::workload::coded::disks;
use brickfs_cluster::command::{BrickAt, ChangeSet, Command, SetAt};
use brickfs_common::coding::BrickCoding;
use brickfs_common::jobs::{JobKind, JobStatus};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::scrub::ScrubAction;
use brickfs_volume::coding::Ask;

fn is_rebuilt(stage: &Stage) -> bool {
    stage.cluster.manager.volume().rebuilding.is_empty() && stage.map().sets.iter().all(|set| set.is_whole())
}

/// Gives a node's brick a new, empty disk. Each node has one brick.
fn swap_disk(stage: &Stage, node: usize) {
    let set = (node / 3) as u16;
    assert!(disks::destroy(&stage.cluster, (node, SetId(set))));
    stage.replace_brick(set, node, node);
}

fn status(stage: &Stage, node: usize) -> BrickCoding {
    let Some(server) = stage.cluster.nodes[node].process().and_then(|it| it.server()) else {
        return BrickCoding::default();
    };
    server.volume.lock().bricks().next().map(|engine| brickfs_set::coding::describe(engine)).unwrap_or_default()
}

fn rebuild_job(stage: &Stage, node: usize) -> Option<JobStatus> {
    let server = stage.cluster.nodes[node].process()?.server()?;
    let jobs = server.volume.lock().bricks().next()?.jobs().list();
    jobs.into_iter().find(|job| job.kind == JobKind::Rebuild && job.subject.is_empty())
}

fn lost_count(stage: &Stage) -> usize {
    (0..stage.cluster.nodes.len()).map(|node| status(stage, node).lost_count).sum()
}

#[test]
fn the_data_survives_the_replacement_of_every_disk() {
    for (code, at_once) in [("2+1", 1), ("4+2", 2)] {
        play(coded_volume(code), |stage| {
            let sample = Sample::coded(stage);
            for first in 0..3 {
                (0..at_once).for_each(|set| swap_disk(stage, first + 3 * set));
                stage.until(|| is_rebuilt(stage));
            }
            sample.check();
        });
    }
}

#[test]
fn a_rebuild_that_is_interrupted_at_any_call_ends_with_durable_fragments() {
    let mut interrupted = 0;
    for calls in (0..).step_by(3) {
        let has_died = std::cell::Cell::new(false);
        play(coded_volume("4+2"), |stage| {
            let sample = Sample::coded(stage);
            let header = stage.hold(
                |it| matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Header(_))),
            );
            swap_disk(stage, 4);
            stage.until_caught(header);
            stage.crash_after(4, calls);
            stage.release(header);
            stage.until(|| !stage.is_up(4) || stage.cluster.manager.volume().rebuilding.is_empty());
            has_died.set(!stage.is_up(4));
            stage.lose_power(4, Kept::Nothing);
            stage.boot(4);
            stage.until(|| is_rebuilt(stage));
            [3, 5].into_iter().for_each(|node| stage.kill(node));
            sample.check();
        });
        if !has_died.get() {
            break;
        }
        interrupted += 1;
    }
    assert!(interrupted > 2, "{interrupted}");
}

#[test]
fn a_rebuild_waits_for_an_absent_brick_whose_fragments_it_needs() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        stage.kill(2);
        stage.until(|| stage.in_sync(0).len() == 2);
        [1, 4].into_iter().for_each(|node| swap_disk(stage, node));
        stage.sleep(20_000);
        assert_eq!((stage.cluster.manager.volume().rebuilding.len(), lost_count(stage)), (2, 0));
        stage.boot(2);
        stage.until(|| is_rebuilt(stage));
        sample.check();
    });
}

#[test]
fn a_working_brick_is_copied_to_its_replacement_even_if_nothing_else_could_restore_it() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        [1, 2].into_iter().for_each(|node| stage.kill(node));
        stage.replace_brick(1, 4, 0);
        stage.until(|| stage.map().sets[1].incoming.is_none());
        assert!(stage.cluster.manager.volume().rebuilding.is_empty());
        sample.check();
    });
}

/// The coder has read its group before the replacement begins, and stores its fragments after the new brick's pass.
#[test]
fn a_rebuild_that_misses_a_running_attempt_is_found() {
    let script = |stage: &Stage| {
        let sample = Sample::plain(stage);
        let writes = stage
            .hold(|it| matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Write(_))));
        let join = stage.hold(|it| matches!(it.body, Body::Membership(_, SetChange::JoinInSync { .. })));
        stage.until_caught(writes);
        stage.replace_brick(1, 4, 1);
        stage.until(|| stage.cluster.manager.volume().rebuilding.is_empty());
        stage.release(writes);
        stage.until(|| !coding::coded_rows(&stage.cluster, sample.file).is_empty());
        stage.release(join);
        stage.until(|| stage.map().sets[1].incoming.is_none());
        sample.check();
    };
    play(coded_volume("4+2"), script);
    let findings = Mistake::RebuildsWithoutFence.during(|| {
        play_unchecked(coded_volume("4+2"), |stage| {
            script(stage);
            stage.cluster.end().findings
        })
    });
    assert!(findings.iter().any(|finding| finding.contains(coding::FRAGMENT_IS_MISSING)), "{findings:#?}");
}

#[test]
fn a_reset_keeps_the_fragments_that_the_group_still_needs() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        let map = stage.map();
        for member in [&map.sets[0].members[2], &map.sets[1].members[0], &map.sets[1].members[2]] {
            stage.command(Command::RenewBrick(BrickAt { volume: map.id, brick: member.brick, now_ms: 0 }));
        }
        stage.until(|| is_rebuilt(stage));
        sample.check();
    });
}

#[test]
fn a_read_gets_bad_data_cells_restored_and_a_scrub_bad_parity() {
    for harm in [Harm::Deleted, Harm::FlippedByte(0), Harm::FlippedByte(-1)] {
        play(coded_volume("4+2"), |stage| {
            let sample = Sample::coded(stage);
            sample.harm([0, 1], harm);
            sample.check();
            stage.sleep(2_000);
            coding::require_restored(&stage.cluster);
            sample.harm([4, 5], harm);
            stage.block_on(disks::scrub(&stage.cluster));
            coding::require_restored(&stage.cluster);
        });
    }
}

#[test]
fn a_brick_that_has_lost_fragments_while_it_was_down_gets_them_back() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        stage.kill(1);
        let attempt = coding::coded_rows(&stage.cluster, sample.file)[&0];
        coding::harm(&stage.cluster, (1, SetId(0)), attempt, Harm::Deleted);
        stage.boot(1);
        stage.until(|| coding::fragments_on(&stage.cluster, (1, SetId(0))) == [attempt]);
    });
}

#[test]
fn a_scrub_reports_lost_data_across_restarts_until_its_file_is_deleted() {
    for (indexes, harm) in [(0..2, Harm::FlippedByte(-1)), (0..3, Harm::Deleted)] {
        play(coded_volume("2+1"), |stage| {
            let (sample, count) = (Sample::coded(stage), indexes.len());
            sample.harm(indexes.clone(), harm);
            stage.block_on(disks::scrub(&stage.cluster));
            assert_eq!(lost_count(stage), count);
            stage.sleep(1_000);
            (0..3).for_each(|node| stage.restart(node));
            stage.until(|| lost_count(stage) == count);
            stage.run(unlink(sample.entry));
            stage.until(|| lost_count(stage) == 0);
        });
    }
}

#[test]
fn the_bricks_count_their_fragments() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        let has = |bytes: usize| (0..3).all(|node| status(stage, node).fragment_bytes == Some(bytes as u64));
        assert!(has(sample.data.len() / 2));
        stage.restart(1);
        stage.until(|| has(sample.data.len() / 2));
        stage.run(unlink(sample.entry));
        stage.until(|| has(0));
    });
}

#[test]
fn a_rebuild_also_waits_for_a_fragment_that_only_a_snapshot_needs() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        let attempt = coding::coded_rows(&stage.cluster, sample.file)[&0];
        take_snapshot(stage, "kept");
        stage.run(unlink(sample.entry));
        let reads = stage
            .hold(|it| matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Read(..))));
        swap_disk(stage, 2);
        stage.sleep(60_000);
        assert!(stage.hits(reads) > 2 && !stage.cluster.manager.volume().rebuilding.is_empty());
        assert_eq!(rebuild_job(stage, 2).unwrap().done_ppm, None, "a rebuild that waits must not look complete");
        stage.discard(reads);
        stage.until(|| is_rebuilt(stage));
        assert!(coding::fragments_on(&stage.cluster, (2, SetId(0))) == [attempt]);
    });
}

#[test]
fn the_files_that_a_reset_has_set_aside_keep_their_fragments() {
    play(coded_volume("2+1"), |stage| {
        let (sample, map) = (Sample::coded(stage), stage.map());
        stage.command(Command::RenewBrick(BrickAt { volume: map.id, brick: map.sets[0].members[2].brick, now_ms: 0 }));
        stage.until(|| is_rebuilt(stage));
        stage.run(unlink(sample.entry));
        stage.sleep(40_000);
        assert_eq!(stage.cluster.counted(Event::FragmentCollected), 0);
        let former = brick_path(2, 0).join(".brickfs/former");
        stage.cluster.nodes[2].disks.as_operator(|| brickfs_store::fs::remove_tree(former)).unwrap();
    });
}

#[test]
fn lost_data_is_not_reported_once_only_a_file_that_is_set_aside_has_it() {
    play(coded_volume("2+1"), |stage| {
        let (sample, map) = (Sample::coded(stage), stage.map());
        stage.command(Command::RenewBrick(BrickAt { volume: map.id, brick: map.sets[0].members[2].brick, now_ms: 0 }));
        stage.until(|| is_rebuilt(stage));
        sample.harm(0..2, Harm::Deleted);
        stage.block_on(disks::scrub(&stage.cluster));
        assert_eq!(lost_count(stage), 2);
        stage.run(unlink(sample.entry));
        stage.until(|| lost_count(stage) == 0);
        stage.block_on(disks::scrub(&stage.cluster));
        assert_eq!(lost_count(stage), 0);
        let former = brick_path(2, 0).join(".brickfs/former");
        stage.cluster.nodes[2].disks.as_operator(|| brickfs_store::fs::remove_tree(former)).unwrap();
    });
}

#[test]
fn a_fragment_that_a_full_disk_refuses_holds_up_no_scrub_and_is_restored_later() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        let attempt = coding::coded_rows(&stage.cluster, sample.file)[&0];
        coding::harm(&stage.cluster, (1, SetId(0)), attempt, Harm::FlippedByte(-1));
        stage.fill_disk(1, 0, Some(0));
        stage.block_on(disks::scrub(&stage.cluster));
        assert!(status(stage, 1).is_incomplete);
        stage.fill_disk(1, 0, None);
        stage.until(|| !status(stage, 1).is_incomplete);
        coding::require_restored(&stage.cluster);
    });
}

#[test]
fn a_configuration_that_has_lost_its_code_gets_it_back_from_the_bricks() {
    play(coded_volume("4+2"), |stage| {
        let (sample, manager) = (Sample::coded(stage), &stage.cluster.manager);
        (0..6).for_each(|node| stage.kill(node));
        manager.forget_coding();
        stage.command(crate::manager::option("comment", "restored"));
        stage.cluster.nodes.iter().for_each(|node| *crate::cluster::lock(&node.map) = manager.map());
        (0..6).for_each(|node| stage.boot(node));
        stage.until(|| manager.volume().coding.is_some());
        assert_eq!(manager.volume().coding.unwrap().geometry, stage.cluster.scenario.geometry());
        sample.check();
    });
}

#[test]
fn a_count_asks_only_as_many_other_bricks_as_the_code_has_parity() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        stage.kill(1);
        let listings = stage.hold(|it| {
            it.to != Host::Node(1)
                && matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::List(..)))
        });
        stage.boot(1);
        stage.until_caught(listings);
        stage.sleep(50);
        assert_eq!(stage.hits(listings), 2);
        stage.release(listings);
        stage.until(|| status(stage, 1).fragment_bytes == Some(sample.data.len() as u64 / 4));
    });
}

#[test]
fn a_rebuild_that_has_passed_one_of_two_sets_is_half_done() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        let second_set = stage.hold(|it| {
            matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::List(SetId(1), _)))
        });
        swap_disk(stage, 4);
        stage.until_caught(second_set);
        assert_eq!(rebuild_job(stage, 4).unwrap().done_ppm, Some(500_000));
        stage.release(second_set);
        stage.until(|| is_rebuilt(stage));
        sample.check();
    });
}

#[test]
fn a_scrub_does_not_pass_over_a_row_map_for_lack_of_memory() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        sample.harm(0..3, Harm::Deleted);
        let disks = &stage.cluster.nodes[1].disks;
        disks.lock().error_code = Some(Errno::ENOMEM);
        disks.lock().damage_xattrs(sample.file.home, sample.entry.1);
        // The restart empties the caches, so the file's record has to be read from the disk.
        stage.restart(1);
        stage.until(|| is_rebuilt(stage));
        let (name, action) = (stage.map().name.clone(), ScrubAction::Start);
        stage.command(Command::Scrub { name, action, seen: None, now_ms: 1 });
        let pass = stage.cluster.manager.volume().scrub.unwrap().started_ms;
        let is_done = || {
            let server = stage.process(1).server().unwrap();
            brickfs_volume::coding::scrub(&server.volume, SetId(0), pass).unwrap().is_done
        };
        assert!(!is_done());
        stage.sleep(10_000);
        assert!(!is_done());
        disks.lock().repair_metadata();
        stage.until(is_done);
        assert_eq!(status(stage, 1).lost_count, 1);
        stage.run(unlink(sample.entry));
        stage.until(|| lost_count(stage) == 0);
    });
}

/// Deleted files leave such directories behind.
#[test]
fn a_scrub_gets_past_more_empty_handle_directories_than_one_step_reads() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        for bucket in 0..20 {
            let path = brick_path(1, 0).join(format!(".brickfs/handles/00/{bucket:02x}"));
            stage.cluster.nodes[1].disks.as_operator(|| brickfs_store::fs::create_dir_all(&path)).unwrap();
        }
        sample.harm(0..3, Harm::Deleted);
        stage.block_on(disks::scrub(&stage.cluster));
        assert_eq!(status(stage, 1).lost_count, 1);
        stage.run(unlink(sample.entry));
        stage.until(|| lost_count(stage) == 0);
    });
}

#[test]
fn a_dead_brick_that_returns_during_its_replacement_makes_up_for_further_losses() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        stage.kill(5);
        stage.until(|| stage.in_sync(1).len() == 2);
        let reads = stage
            .hold(|it| matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Read(..))));
        stage.replace_brick(1, 5, 0);
        stage.sleep(10_000);
        for node in [1, 2] {
            stage.kill(node);
            // The simulator's own commands have no times, which would not show that these losses have come later.
            let map = stage.map();
            let (brick, set) =
                (map.sets[0].members[node].brick, SetAt { volume: map.id, set: SetId(0), epoch: map.sets[0].epoch });
            let change = SetChange::RemoveMember { brick, reason: LeaveReason::Lost, successor: None };
            stage.command(Command::ChangeSet(ChangeSet { set, change, now_ms: 1 }));
        }
        stage.discard(reads);
        stage.sleep(10_000);
        assert!(stage.map().sets[1].incoming.is_some());
        stage.boot(5);
        stage.until(|| stage.cluster.manager.volume().rebuilding.is_empty());
        sample.check();
    });
}

#[test]
fn a_lost_segment_does_not_hold_up_the_replacement_of_two_dead_nodes() {
    // The oracle would report the fragments that cannot be restored.
    play_unchecked(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        let attempt = coding::coded_rows(&stage.cluster, sample.file)[&0];
        coding::harm(&stage.cluster, (1, SetId(0)), attempt, Harm::Deleted);
        [2, 5].into_iter().for_each(|node| stage.kill(node));
        stage.until(|| (0..2).all(|set| stage.in_sync(set).len() == 2));
        stage.replace_brick(0, 2, 3);
        stage.replace_brick(1, 5, 0);
        stage.until(|| is_rebuilt(stage) && stage.map().sets.iter().all(|set| set.incoming.is_none()));
        assert!(lost_count(stage) > 0);
        stage.run(unlink(sample.entry));
        stage.until(|| lost_count(stage) == 0);
    });
}

#[test]
fn a_fragment_is_not_lost_while_a_failed_disk_could_restore_it() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        let attempt = coding::coded_rows(&stage.cluster, sample.file)[&0];
        stage.fail_disk(1, 0, Some(Failure::Changes));
        stage.create((ROOT, "probe"));
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.fail_disk(1, 0, Some(Failure::AllReads));
        coding::harm(&stage.cluster, (2, SetId(0)), attempt, Harm::Deleted);
        stage.restart(2);
        stage.sleep(10_000);
        assert_eq!((lost_count(stage), status(stage, 2).is_incomplete), (0, true));
        stage.fail_disk(1, 0, None);
        stage.restart(1);
        stage.until(|| is_rebuilt(stage) && !status(stage, 2).is_incomplete);
        sample.check();
    });
}
