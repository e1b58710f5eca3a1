//! Syncs that share commits, overtake each other and span sets, each followed by a power loss on all nodes (PROTOCOL 35).

use super::support::*;
use crate::cluster::lock;
use crate::intercept::Tamper;
use crate::mistakes::Mistake;
use brickfs_replication::message::{Message, ToMember};

const DATA: &[u8] = b"synced";

fn written_file(stage: &Stage) -> ObjectRef {
    let file = stage.create(stage.name(ROOT, 0));
    stage.run(write(file, 0, DATA));
    file
}

fn blackout(stage: &Stage) {
    (0..stage.cluster.nodes.len()).for_each(|node| _ = stage.lose_power(node, Kept::Nothing));
}

/// Cuts the power once so many of eight concurrent syncs are answered. Returns whether all replicas have their files.
fn keeps_answered_syncs(replicas: usize, answers: usize) -> bool {
    play(Scenario { seed: answers as u64, ..volume(1, replicas) }, |stage| {
        let syncs = [(); 8].map(|()| written_file(stage)).map(|file| (file, stage.begin(0, fsync(file))));
        let answered = || syncs.iter().filter(|(_, sync)| !sync.waits());
        stage.until(|| answered().count() >= answers);
        blackout(stage);
        answered().all(|(file, _)| (0..replicas).all(|node| stage.stored_data(node, 0, *file) == DATA))
    })
}

#[test]
fn each_of_eight_concurrent_syncs_is_durable_when_it_is_answered() {
    for replicas in [1, 3] {
        (1..=8).for_each(|answers| assert!(keeps_answered_syncs(replicas, answers), "{replicas}, {answers}"));
    }
}

#[test]
fn a_sync_that_shares_an_earlier_commit_is_noticed() {
    assert!(!Mistake::SharesEarlierCommit.during(|| keeps_answered_syncs(3, 8)));
}

#[test]
fn a_sync_that_overtakes_another_does_not_answer_for_it() {
    play(volume(1, 2), |stage| {
        let [large, small] = [(); 2].map(|()| written_file(stage));
        let question = stage.lose(
            body!(Replica(_, Message::ToMember(_, ToMember::Sync { objects, .. })) if objects.contains(&large.gfid)),
        );
        let slow = start_waiting(stage, fsync(large));
        stage.run(fsync(small));
        assert!(slow.waits());
        stage.discard(question);
        assert_eq!((stage.errno(&slow), stage.in_sync(0).len()), (None, 2));
        blackout(stage);
        assert_eq!([large, small].map(|file| stage.stored_data(1, 0, file)), [DATA; 2]);
    });
}

/// Changes a directory on each of its three sets and syncs it, twice. Returns whether all names survive.
fn keeps_synced_entries(scenario: Scenario, tamper: Option<Tamper>) -> bool {
    play(scenario, |stage| {
        let (nodes, dir) = (0..stage.cluster.nodes.len(), stage.mkdir(stage.name(ROOT, 0)));
        let flushes = || nodes.clone().map(|node| stage.take_counts(node).flushes).sum::<u64>();
        *lock(&stage.cluster.rules.tamper) = tamper;
        flushes();
        let [first, second] = [[0, 1, 2]; 2].map(|sets| stage.names(dir, sets));
        for entries in [first, second] {
            _ = entries.map(|entry| stage.create(entry));
            stage.run(fsync(dir));
        }
        assert_eq!(flushes(), 0);
        blackout(stage);
        nodes.for_each(|node| stage.boot(node));
        first.into_iter().chain(second).all(|entry| stage.find(entry).is_ok())
    })
}

#[test]
fn the_fsync_of_a_directory_covers_all_sets_without_flushing_them() {
    for (replicas, nodes) in [(1, 1), (1, 3), (2, 2), (2, 3)] {
        assert!(keeps_synced_entries(Scenario { nodes, ..volume(3, replicas) }, None), "{replicas}, {nodes}");
    }
}

#[test]
fn a_set_that_does_not_sync_its_names_is_noticed() {
    let tamper: Tamper = |call| matches!(call, PeerCall::SyncNames).then_some(PeerReply::Done);
    assert!(!keeps_synced_entries(volume(3, 2), Some(tamper)));
}

/// Whether the fsync of a synced directory asks the backup for a commit after a change. The change gets the directory and
/// another one, each with the entry "file".
fn needs_commit_after(change: fn(ObjectRef, ObjectRef) -> Fop) -> bool {
    play(volume(1, 2), |stage| {
        let [dir, other] = [(stage.mkdir((ROOT, "above")), "dir"), (ROOT, "other")].map(|entry| stage.mkdir(entry));
        _ = [dir, other].map(|parent| stage.create((parent, "file")));
        stage.run(fsync(dir));
        stage.run(change(dir, other));
        stage.create((other, "later"));
        let question = stage.hold(body!(Replica(_, Message::ToMember(_, ToMember::Sync { .. }))));
        let sync = stage.start(fsync(dir));
        let needs_commit = sync.waits();
        // A skipped commit must not count for the directory that has changed.
        let second = start_waiting(stage, fsync(other));
        stage.release(question);
        assert_eq!([sync, second].map(|sync| stage.errno(&sync)), [None; 2]);
        blackout(stage);
        (0..stage.cluster.nodes.len()).for_each(|node| stage.boot(node));
        assert!(stage.find((other, "later")).is_ok());
        needs_commit
    })
}

#[test]
fn only_new_files_in_other_directories_let_a_synced_directory_skip_its_commit() {
    assert!(!needs_commit_after(|_, other| create((other, "new"))));
    assert!(needs_commit_after(|dir, _| create((dir, "new"))));
    assert!(needs_commit_after(|dir, _| unlink((dir, "file"))));
    assert!(needs_commit_after(|dir, other| rename((other, "file"), (dir, "new"))));
    assert!(needs_commit_after(|_, _| rename((ROOT, "above"), (ROOT, "moved"))));
}

#[test]
fn a_restart_recovers_the_records_that_only_the_tail_of_the_log_has() {
    play(volume(1, 2), |stage| {
        let file = stage.create(stage.name(ROOT, 0));
        stage.until(|| (0..2).all(|node| brickfs_store::fs::exists(tail_path(node)).unwrap()));
        (0..3).for_each(|offset| _ = stage.run(write_sync(file, offset, b"x")));
        let writes = |node: usize| {
            let log = stage.cluster.nodes[node].disks.lock().log(SetId(0));
            log.iter().filter(|effect| matches!(effect.steps[..], [Step::Write { .. }])).count()
        };
        blackout(stage);
        assert!(writes(0) < 3 && writes(1) < 3, "the simulated syncs do not use the tail");
        (0..stage.cluster.nodes.len()).for_each(|node| stage.boot(node));
        assert_eq!((stage.read(file), [0, 1].map(writes)), (b"xxx".to_vec(), [3; 2]));
    });
}

fn tail_path(node: usize) -> std::path::PathBuf {
    crate::disk::brick_path(node, 0).join(".brickfs/log/tail")
}
