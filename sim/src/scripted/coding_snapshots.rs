//! The fragments of erasure-coded files that only snapshots, previous contents or files set aside refer to. Each script gives
//! those up in the end, and the oracle then requires that no garbage remains.

use super::coding::{ROW, ROWS, Sample, coded_volume};
use super::support::*;
use crate::disk::brick_path;
use crate::manager::{self, VOLUME_NAME};
use crate::mistakes::Mistake;
use crate::oracle::coding::{self, Attempt};
use crate::process::node_index;
use brickfs_cluster::command::Command;
use brickfs_cluster::command::snapshot::SnapshotAction;
use brickfs_lifecycle::snapshots::stage_restore;
use brickfs_set::snapshots::Order;
use brickfs_store::format::Features;
use brickfs_store::fs;
use brickfs_store::images::{held, path_of};
use brickfs_store::posix::handle_path;
use brickfs_store::renew::find_brick;
use brickfs_volume::coding::Ask;
use brickfs_volume::snapshots::Call;

const FRAGMENT_IS_GONE: &str = "a fragment that has to be kept is gone";

fn order(stage: &Stage, action: SnapshotAction) {
    stage.command(manager::snapshot(&stage.cluster, action));
}

fn begin_snapshot(stage: &Stage, name: &str) {
    order(stage, SnapshotAction::Create { name: name.into(), series: None, allows_copy: true });
}

/// Returns the snapshot's number.
fn await_snapshot(stage: &Stage, name: &str) -> u64 {
    stage.until(|| stage.cluster.manager.volume().snapshots.creating.is_none());
    let snapshots = &stage.cluster.manager.volume().snapshots;
    snapshots.find(name).unwrap_or_else(|| panic!("{:?}", snapshots.failure)).number
}

pub fn take_snapshot(stage: &Stage, name: &str) -> u64 {
    begin_snapshot(stage, name);
    await_snapshot(stage, name)
}

fn delete_snapshot(stage: &Stage, name: &str) {
    order(stage, SnapshotAction::Delete { name: name.into() });
}

fn remove_file(stage: &Stage, node: usize, path: &str) {
    stage.cluster.nodes[node].disks.as_operator(|| fs::remove_file(brick_path(node, 0).join(path))).unwrap();
}

fn attempt_of(stage: &Stage, sample: &Sample) -> Attempt {
    coding::coded_rows(&stage.cluster, sample.file)[&0]
}

/// The number of bricks that have the fragment.
fn copies(stage: &Stage, attempt: Attempt) -> usize {
    let group = coding::group(&stage.map(), stage.cluster.scenario.geometry(), SetId(0));
    group.into_iter().filter(|brick| coding::fragments_on(&stage.cluster, *brick).contains(&attempt)).count()
}

/// Leaves time for collections and for all sweeps, so that none is pending afterwards.
fn must_keep(stage: &Stage, attempt: Attempt) {
    stage.sleep(40_000);
    if copies(stage, attempt) < stage.cluster.scenario.geometry().width().into() {
        stage.cluster.fail(FRAGMENT_IS_GONE.to_owned());
    }
}

#[track_caller]
fn must_collect_soon(stage: &Stage, attempt: Attempt) {
    stage.sleep(5_000);
    assert_eq!(copies(stage, attempt), 0);
}

/// Requires that a script passes, and that it notices a collector which ignores images.
fn assert_caught(script: impl Fn(&Stage)) {
    for code in ["2+1", "4+2"] {
        play(coded_volume(code), &script);
    }
    let findings = Mistake::CollectorIgnoresImages.during(|| {
        play_unchecked(coded_volume("2+1"), |stage| {
            script(stage);
            stage.cluster.end().findings
        })
    });
    assert!(findings.iter().any(|finding| finding.contains(FRAGMENT_IS_GONE)), "{findings:#?}");
}

/// Stops all nodes, and restores a snapshot on all bricks but those of one node. The bricks swap when they are opened.
fn stage_all(stage: &Stage, name: &str, absent: Option<usize>) {
    (0..stage.cluster.nodes.len()).for_each(|node| stage.kill(node));
    stage.command(Command::StopVolume { name: VOLUME_NAME.into() });
    order(stage, SnapshotAction::Restore { name: name.into() });
    let volume = stage.cluster.manager.volume();
    let restore = volume.snapshots.restoring.as_ref().unwrap();
    for (set, member) in volume.map.sets.iter().flat_map(|set| set.members.iter().map(move |member| (set, member))) {
        let (node, number, brick) = (node_index(member.node), restore.number, member.brick);
        if Some(node) == absent {
            order(stage, SnapshotAction::Skip { number, brick, reason: String::new() });
        } else {
            let copy = || stage_restore((&volume, restore), (set, member), || false);
            stage.cluster.nodes[node].disks.as_operator(copy).unwrap();
            order(stage, SnapshotAction::Staged { number, brick });
        }
    }
    stage.command(Command::StartVolume { name: VOLUME_NAME.into() });
}

fn restore(stage: &Stage, name: &str, absent: Option<usize>) {
    stage_all(stage, name, absent);
    for node in &stage.cluster.nodes {
        *crate::cluster::lock(&node.map) = stage.cluster.manager.map();
        stage.boot(node.index);
    }
    stage.until(|| stage.map().sets.iter().all(|set| set.is_whole()));
}

#[test]
fn fragments_stay_until_the_last_snapshot_that_has_their_file_is_deleted() {
    assert_caught(|stage| {
        let sample = Sample::coded(stage);
        let attempt = attempt_of(stage, &sample);
        _ = ["old", "middle", "new"].map(|name| take_snapshot(stage, name));
        stage.run(unlink(sample.entry));
        take_snapshot(stage, "without");
        for name in ["new", "old", "middle"] {
            must_keep(stage, attempt);
            delete_snapshot(stage, name);
        }
        must_collect_soon(stage, attempt);
    });
}

#[test]
fn fragments_that_only_a_snapshot_needs_count_as_its_space() {
    play(coded_volume("4+2"), |stage| {
        let (sample, number) = (Sample::coded(stage), take_snapshot(stage, "s"));
        let estimate = || held::estimate(&brick_path(0, 0), &[number], drop).unwrap().snapshot_bytes;
        let shared = stage.cluster.nodes[0].disks.as_operator(estimate);
        stage.run(unlink(sample.entry));
        stage.sleep(5_000);
        // Three replicas report one and a half times the data together.
        assert_eq!(stage.cluster.nodes[0].disks.as_operator(estimate) - shared, (ROWS * ROW / 2) as u64);
        delete_snapshot(stage, "s");
    });
}

#[test]
fn a_new_primary_learns_what_a_snapshot_keeps_although_it_cannot_remember_all_of_it() {
    assert_caught(|stage| {
        let samples = [(); 6].map(|()| Sample::coded(stage));
        let attempts = samples.each_ref().map(|sample| attempt_of(stage, sample));
        take_snapshot(stage, "s");
        samples.iter().for_each(|sample| _ = stage.run(unlink(sample.entry)));
        stage.promote(0, 1);
        must_keep(stage, attempts[0]);
        delete_snapshot(stage, "s");
        attempts.into_iter().for_each(|attempt| must_collect_soon(stage, attempt));
    });
}

#[test]
fn a_cut_that_is_captured_but_not_committed_keeps_the_fragments_of_a_row_that_is_thawed() {
    assert_caught(|stage| {
        let mut sample = Sample::coded(stage);
        let attempt = attempt_of(stage, &sample);
        let seal = stage.hold(peer!(Snapshot(Call::Image(_, _, Order::Seal))));
        begin_snapshot(stage, "s");
        stage.until_caught(seal);
        stage.run(sample.overwrite());
        stage.run(truncate(sample.file, 0));
        stage.sleep(3_000);
        stage.release(seal);
        await_snapshot(stage, "s");
        must_keep(stage, attempt);
        delete_snapshot(stage, "s");
        must_collect_soon(stage, attempt);
    });
}

#[test]
fn a_cut_between_the_question_and_the_deletion_captures_no_reference() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        let attempt = attempt_of(stage, &sample);
        let deletion = stage.hold(
            |it| matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Delete(_))),
        );
        stage.run(truncate(sample.file, 0));
        stage.until_caught(deletion);
        take_snapshot(stage, "s");
        stage.release(deletion);
        must_collect_soon(stage, attempt);
        restore(stage, "s", None);
        assert_eq!(stage.read(sample.file), b"");
    });
}

#[test]
fn a_segment_that_is_coded_and_thawed_while_its_images_are_prepared_is_restored() {
    for is_thawed in [false, true] {
        play(coded_volume("2+1"), |stage| {
            let mut sample = Sample::plain(stage);
            // Node 2 keeps the others from capturing, and their images follow the changes.
            let prepare = stage.hold(|it| {
                it.to == Host::Node(2) && matches!(it.body, Body::Peer(_, PeerCall::Snapshot(Call::Image(..))))
            });
            begin_snapshot(stage, "s");
            stage.until_caught(prepare);
            assert!(coding::coded_rows(&stage.cluster, sample.file).is_empty());
            stage.until(|| coding::coded_rows(&stage.cluster, sample.file).len() == ROWS);
            if is_thawed {
                stage.run(sample.overwrite());
            }
            stage.release(prepare);
            await_snapshot(stage, "s");
            stage.run(unlink(sample.entry));
            stage.sleep(5_000);
            restore(stage, "s", None);
            sample.check();
            delete_snapshot(stage, "s");
        });
    }
}

#[test]
fn the_only_image_that_still_has_a_file_keeps_its_fragments_while_its_brick_is_down() {
    assert_caught(|stage| {
        let sample = Sample::coded(stage);
        let (attempt, number) = (attempt_of(stage, &sample), take_snapshot(stage, "s"));
        let handle = format!(".brickfs/snapshots/{number}/.brickfs/handles/{}", handle_path(&sample.file.gfid));
        (0..2).for_each(|node| remove_file(stage, node, &handle));
        stage.kill(2);
        stage.run(unlink(sample.entry));
        must_keep(stage, attempt);
        stage.boot(2);
        must_keep(stage, attempt);
        delete_snapshot(stage, "s");
        must_collect_soon(stage, attempt);
    });
}

#[test]
fn a_dead_brick_holds_up_the_collector_only_until_it_is_replaced() {
    play(Scenario { nodes: 4, ..coded_volume("2+1") }, |stage| {
        take_snapshot(stage, "s");
        let sample = Sample::coded(stage);
        let attempt = attempt_of(stage, &sample);
        stage.kill(2);
        stage.run(unlink(sample.entry));
        must_keep(stage, attempt);
        stage.replace_brick(0, 2, 3);
        stage.until(|| stage.in_sync(0).contains(&3));
        must_collect_soon(stage, attempt);
    });
}

#[test]
fn an_image_that_is_healed_later_has_the_map_and_is_refused_by_older_releases() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        stage.kill(2);
        stage.until(|| stage.in_sync(0).len() == 2);
        let number = take_snapshot(stage, "s");
        stage.run(unlink(sample.entry));
        stage.boot(2);
        stage.until(|| stage.cluster.manager.volume().snapshots.all[0].holders[0].len() == 3);
        for node in &stage.cluster.nodes {
            let image = path_of(&brick_path(node.index, 0), number);
            assert!(node.disks.as_operator(|| Features::read(&image)).unwrap().has_fragments);
        }
        stage.promote(0, 2);
        restore(stage, "s", None);
        sample.check();
    });
}

#[test]
fn a_restore_brings_references_back_and_the_previous_contents_keep_theirs() {
    assert_caught(|stage| {
        let old = Sample::coded(stage);
        take_snapshot(stage, "s");
        let new = Sample::coded(stage);
        let attempts = [&old, &new].map(|sample| attempt_of(stage, sample));
        // This brick misses the restore, and has to keep its fragments all the same.
        restore(stage, "s", Some(stage.cluster.nodes.len() - 1));
        delete_snapshot(stage, "s");
        attempts.into_iter().for_each(|attempt| must_keep(stage, attempt));
        order(stage, SnapshotAction::DropPrevious {});
        must_collect_soon(stage, attempts[1]);
        old.check();
    });
}

#[test]
fn a_swap_that_is_interrupted_at_any_call_keeps_the_fragments_and_the_feature() {
    for absent in [None, Some(2)] {
        play_unchecked(coded_volume("2+1"), |stage| {
            let attempt = attempt_of(stage, &Sample::coded(stage));
            take_snapshot(stage, "s");
            stage_all(stage, "s", absent);
            let (volume, disks) = (stage.cluster.manager.volume(), &stage.cluster.nodes[2].disks);
            let (set, brick, [first, second, ..]) = (&volume.map.sets[0], brick_path(2, 0), attempt.gfid.0);
            let fragment = brick.join(format!(".brickfs/fragments/0/{first:02x}/{second:02x}/{attempt}"));
            let open = || find_brick(&volume.map, set, &set.members[2], volume.missed_restore, Default::default());
            for loses_power in [false, true] {
                each_in_turn(|calls| {
                    let go_back = disks.lock().snapshot();
                    let was_killed = disks.as_operator(|| {
                        disks.lock().process.die_after(calls as u64);
                        open().is_err()
                    });
                    if loses_power {
                        let device = disks.lock().device(set.id);
                        disks.lock().lose_power(device, |count| count / 2);
                    }
                    disks.as_operator(|| {
                        open().unwrap();
                        assert!(fs::exists(&fragment).unwrap() && Features::read(&brick).unwrap().has_fragments);
                    });
                    go_back(&mut disks.lock());
                    was_killed
                });
            }
        });
    }
}

#[test]
fn a_coded_file_that_is_set_aside_is_kept_apart_and_holds_only_its_own_fragments() {
    play(coded_volume("2+1"), |stage| {
        let [aside, other] = [(); 2].map(|()| Sample::coded(stage));
        let attempts = [&aside, &other].map(|sample| attempt_of(stage, sample));
        stage.kill(2);
        stage.until(|| stage.in_sync(0).len() == 2);
        // The other two replicas lose the file, as in a repair of their file systems.
        let handle = format!(".brickfs/handles/{}", handle_path(&aside.file.gfid));
        for node in 0..2 {
            stage.lose_power(node, Kept::Everything);
            [aside.entry.1, &handle].into_iter().for_each(|path| remove_file(stage, node, path));
        }
        (0..3).for_each(|node| stage.boot(node));
        must_keep(stage, attempts[0]);
        let has = |dir: &str| {
            stage.cluster.nodes[2].disks.lock().has_path(SetId(0), &format!("{}/{dir}", coding::UNCONFIRMED))
        };
        assert_eq!([&format!("coded-by-path/{}", aside.entry.1), "by-path", "by-id"].map(has), [true, false, false]);
        // A change of the file, unlike a sweep, would collect its fragments at once.
        let primary = stage.process(stage.primary(0)).server().unwrap().volume;
        primary.lock().brick(SetId(0)).unwrap().coding().note_garbage(aside.file.gfid);
        stage.run(unlink(other.entry));
        must_collect_soon(stage, attempts[1]);
        must_keep(stage, attempts[0]);
    });
}
