//! Requests wait in the queue of their set, and keep their order. `HoldFile` is also the example of a complete rule.

use crate::manager::BLOCK_BYTES;
use crate::script::*;
use brickfs_common::fop::{Answer, WriteFlags};
use brickfs_set::admission::rules::{self, Verdict, wait_if};
use brickfs_set::commit::Change;
use brickfs_set::{SetEngine, Stop};
use brickfs_volume::rebalance::calls::Call as ElasticCall;
use brickfs_volume::stripes::pieces::Action;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// Holds the changes of one file until it is released.
struct HoldFile {
    file: ObjectRef,
    is_held: AtomicBool,
}

impl rules::Rule for HoldFile {
    fn check_change(&self, _: &mut SetEngine, change: &Change) -> Verdict {
        wait_if(self.is_held.load(Relaxed) && change.objects().any(|gfid| gfid == self.file.gfid))
    }
}

/// Adds the rule on the file's primary, and returns what releases the file.
pub(super) fn hold_file(stage: &Stage, file: ObjectRef) -> impl FnOnce() + use<> {
    let rule = Arc::new(HoldFile { file, is_held: true.into() });
    let volume = stage.process(stage.primary(file.home.0)).server().unwrap().volume;
    volume.lock().set(file.home).unwrap().add_rule(rule.clone());
    move || rule.is_held.store(false, Relaxed)
}

/// Counts the requests that go back to their clients from now on.
fn count_retries(stage: &Stage) -> impl Fn() -> usize + use<> {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    stage.lose(move |message| {
        let is_retry =
            matches!(message.body, Body::Reply(_, reply) if Stop::of_reply(reply).is_some_and(Stop::is_retry));
        counter.fetch_add(is_retry.into(), Relaxed);
        false
    });
    move || count.load(Relaxed)
}

fn append(object: ObjectRef, byte: u8) -> Fop {
    Fop::Write { object, offset: 0, data: vec![byte].into(), flags: WriteFlags { append: true, ..Default::default() } }
}

/// Starts writes that have to wait, and leave "abcd" only if they run in order.
fn start_overlapping_writes(stage: &Stage, file: ObjectRef) -> [Op; 4] {
    let writes = ["dddd", "ccc", "bb", "a"].map(|data| stage.start(write(file, 0, data.as_bytes())));
    assert!(writes.iter().all(Op::waits));
    writes
}

#[track_caller]
fn all_succeed(stage: &Stage, ops: &[Op]) {
    ops.iter().for_each(|op| assert_eq!(stage.errno(op), None));
}

#[test] // PROTOCOL 32
fn held_changes_of_a_file_run_in_order_with_one_replica_and_with_three() {
    for replicas in [1, 3] {
        play(volume(1, replicas), |stage| {
            let [file, other] = ["file", "other"].map(|name| stage.create((ROOT, name)));
            stage.run(write(file, 0, b"old"));
            let (release, retries) = (hold_file(stage, file), count_retries(stage));
            assert_eq!(stage.read(file), b"old");
            let requests = [
                (0, Fop::CopyRange { object: file, offset: 3, source: file, source_offset: 0, length: 3 }),
                (1, truncate(file, 4)),
                (0, append(file, b'1')),
                (1, append(file, b'2')),
                (0, read(file, 0, 100)),
                (1, append(file, b'3')),
            ];
            let held = requests.map(|(client, fop)| (stage.begin(client, fop), stage.settle()).0);
            stage.run(write(other, 0, b"not held"));
            let data = |op: &Op| stage.wait(op).unwrap().result;
            assert!(held.iter().all(Op::waits));
            release();
            // No rule holds this one, and it arrives before the others have been woken.
            stage.run(append(file, b'4'));
            all_succeed(stage, &held);
            assert_eq!(data(&held[4]), Ok(Answer::Data("oldo12".into())));
            assert_eq!((stage.read(file), retries()), (b"oldo1234".into(), 0));
        });
    }
}

#[test]
fn a_parked_request_goes_back_to_its_client_after_the_time_limit() {
    play(volume(1, 1), |stage| {
        let file = stage.create((ROOT, "file"));
        let (release, retries) = (hold_file(stage, file), count_retries(stage));
        let appends = stage.start(append(file, b'a'));
        stage.sleep(7_000);
        assert_eq!(retries(), 1);
        release();
        all_succeed(stage, &[appends]);
        assert_eq!(stage.read(file), b"a");
    });
}

#[test]
fn a_parked_rename_holds_no_names_and_no_reads_of_its_directory() {
    for replicas in [1, 3] {
        play(volume(2, replicas), |stage| {
            let [old, new] = stage.names(ROOT, [0, 1]);
            let file = stage.create(old);
            let (release, retries) = (hold_file(stage, file), count_retries(stage));
            let renames = stage.start(rename(old, new));
            all_succeed(stage, &[stage.begin(1, create(new))]);
            assert_eq!(stage.find(old), Ok(file));
            assert!(renames.waits());
            release();
            all_succeed(stage, &[renames]);
            assert_eq!((stage.find(new), retries()), (Ok(file), 0));
        });
    }
}

#[test] // R6
fn a_request_that_was_parked_on_a_former_primary_runs_once() {
    play(volume(1, 3), |stage| {
        let file = stage.create((ROOT, "file"));
        let release = hold_file(stage, file);
        let appends = stage.start(append(file, b'a'));
        stage.promote(0, 1);
        all_succeed(stage, &[appends]);
        stage.promote(0, 0);
        release();
        stage.settle();
        assert_eq!(stage.read(file), b"a");
    });
}

#[test]
fn writes_to_a_sealed_file_wait_in_order() {
    for replicas in [1, 3] {
        play(Scenario { nodes: 3, ..volume(1, replicas) }, |stage| {
            let file = stage.create((ROOT, "file"));
            stage.add_set();
            let sealed = stage.hold(peer!(Elastic(call) if matches!(**call, ElasticCall::Hold { .. })));
            stage.run_flushes(true);
            stage.start_rebalance(&[0]);
            stage.until_caught(sealed);
            let retries = count_retries(stage);
            let writes = start_overlapping_writes(stage, file);
            // This attempt to move the file fails.
            stage.discard(sealed);
            all_succeed(stage, &writes);
            assert_eq!(retries(), 0);
            stage.commit_removal(&[0]);
            assert_eq!(stage.read(file), b"abcd");
        });
    }
}

#[test]
fn writes_wait_in_order_for_the_truncation_of_a_striped_file() {
    for replicas in [1, 3] {
        play(Scenario { stripe: 2, ..volume(2, replicas) }, |stage| {
            let file = stage.create((ROOT, "file"));
            stage.run(truncate(file, 3 * BLOCK_BYTES));
            let resize = stage.hold(
                peer!(Stripe(call) if matches!(call.action, Action::Resize { .. } | Action::ResizeUnsynced { .. })),
            );
            stage.begin(1, truncate(file, 0));
            stage.until_caught(resize);
            let retries = count_retries(stage);
            let writes = start_overlapping_writes(stage, file);
            assert_eq!(retries(), 0);
            stage.release(resize);
            all_succeed(stage, &writes);
            assert_eq!(stage.read(file), b"abcd");
        });
    }
}

#[test]
fn a_held_change_that_another_set_asks_for_is_refused_and_repeated() {
    for replicas in [1, 3] {
        play(volume(2, replicas), |stage| {
            let entry = stage.name(ROOT, 0);
            let directory = stage.mkdir(entry);
            let mtime = || stage.stat(entry).unwrap().mtime;
            let (before, release) = (mtime(), hold_file(stage, directory));
            let refusal = stage.hold(body!(PeerReply(PeerCall::Touch { .. }, Err(Stop::Retry(_)))));
            stage.start(create(stage.name(directory, 1)));
            assert_eq!((stage.hits(refusal), mtime()), (1, before));
            release();
            stage.release(refusal);
            stage.rest();
            assert!(mtime() > before);
        });
    }
}
