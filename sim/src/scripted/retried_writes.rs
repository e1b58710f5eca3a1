//! A client retries a write after a power loss on all replicas, while another client writes the same file (R6, PROTOCOL 19),
//! or after its data was damaged.

use super::repairs::{GOOD, checksummed, corrupt, make_file};
use super::support::*;
use crate::disk::content::Corruption::{BadSector, FlippedByte};
use brickfs_replication::message::{Message, ToMember};

/// Runs a change of client 1 to the first four bytes, loses its reply, and keeps the retry away during `meanwhile`.
/// Returns the retry's error and the file's contents.
fn retry(
    scenario: Scenario,
    change: fn(ObjectRef) -> Fop,
    meanwhile: impl FnOnce(&Stage, ObjectRef),
) -> (Option<Errno>, String) {
    play(scenario, |stage| {
        let file = stage.create((ROOT, "file"));
        stage.run(write(file, 0, b"......"));
        stage.rest();
        let reply =
            stage.hold(|it| it.to == Host::Client(1) && matches!(it.body, Body::Reply(fop, _) if fop.is_mutation()));
        let first = stage.begin(1, change(file));
        stage.until_caught(reply);
        stage.partition(&[Host::Client(1)]);
        stage.discard(reply);
        meanwhile(stage, file);
        assert!(first.waits());
        stage.reconnect();
        (stage.errno(&first), String::from_utf8(stage.read(file)).unwrap())
    })
}

fn overwrite(file: ObjectRef) -> Fop {
    write(file, 0, b"aaaa")
}

fn punch(object: ObjectRef) -> Fop {
    Fop::Fallocate { object, mode: libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, offset: 0, length: 4 }
}

fn outage(stage: &Stage, kept: Kept) {
    for node in 0..stage.cluster.nodes.len() {
        stage.lose_power(node, kept);
        stage.boot(node);
    }
}

#[test]
fn a_retry_does_not_overwrite_a_later_synced_write() {
    let eio = Some(Errno::EIO);
    type Change = fn(ObjectRef) -> Fop;
    let changes: [(Change, _, _); 3] =
        [(overwrite, eio, "aabbbb"), (punch, eio, "\0\0bbbb"), (|file| truncate(file, 2), None, "..bbbb")];
    for replicas in 1..=3 {
        for (change, errno, contents) in changes {
            let found = retry(volume(1, replicas), change, |stage, file| {
                stage.run(write(file, 2, b"bbbb"));
                stage.run(fsync(file));
                outage(stage, Kept::Nothing);
            });
            assert_eq!(found, (errno, contents.into()), "{replicas} replicas");
        }
    }
}

#[test]
fn a_retry_does_not_overwrite_a_write_that_followed_the_power_loss() {
    for (replicas, rotates) in [(1, false), (1, true), (2, false), (2, true)] {
        let scenario = Scenario { segment_records: rotates.then_some(40), ..volume(1, replicas) };
        let found = retry(scenario, overwrite, |stage, file| {
            outage(stage, Kept::Everything);
            stage.rest();
            stage.run(write_sync(file, 2, b"bbbb"));
            // The refusal outlasts the client's lease, log rotations, a restart and a change of the primary.
            stage.sleep(20_000);
            for _ in 0..if rotates { 100 } else { 0 } {
                stage.run(write(file, 5, b"b"));
            }
            (0..replicas).for_each(|node| stage.restart(node));
            stage.rest();
            if replicas > 1 {
                stage.promote(0, 1 - stage.primary(0));
            }
        });
        assert_eq!(found, (Some(Errno::EIO), "aabbbb".into()), "{replicas} replicas, rotates: {rotates}");
    }
}

#[test]
fn a_retry_runs_again_if_the_other_client_wrote_other_bytes() {
    for replicas in 1..=2 {
        let found = retry(volume(1, replicas), overwrite, |stage, file| {
            stage.run(write_sync(file, 4, b"bb"));
            outage(stage, Kept::Nothing);
        });
        assert_eq!(found, (None, "aaaabb".into()));
    }
}

/// Client 1 writes to a piece, and both nodes die before node 1 has the write. The client is cut off.
fn crash_during_write(stage: &Stage) -> (ObjectRef, Op) {
    let file = make_file(stage);
    let effects = stage.lose(body!(Replica(_, Message::ToMember(_, ToMember::Apply { .. }) | Message::Forwarded(_))));
    let first = stage.begin(1, write_sync(file, 0, b"new"));
    stage.until_caught(effects);
    // The last write before a crash has no stored result.
    start_waiting(stage, write(file, 8192, &GOOD[..9])).abandon();
    stage.partition(&[Host::Client(1)]);
    (0..2).for_each(|node| stage.kill(node));
    stage.discard(effects);
    (file, first)
}

#[test]
fn the_retry_of_a_write_fails_if_a_repair_undoes_it() {
    for how in [FlippedByte, BadSector] {
        for retries_before_repair in [false, true] {
            play(checksummed(2), |stage| {
                let (file, first) = crash_during_write(stage);
                corrupt(stage, 0, file, 50, how);
                stage.boot(0);
                stage.until(|| stage.in_sync(0) == [0]);
                if retries_before_repair {
                    stage.reconnect();
                    stage.sleep(3_000);
                }
                stage.boot(1);
                stage.until(|| stage.in_sync(0).len() == 2);
                assert!(stage.read(file) == GOOD, "{how:?}");
                stage.reconnect();
                assert_eq!(stage.errno(&first), Some(Errno::EIO), "{how:?}, {retries_before_repair}");
            });
        }
    }
}

/// After a repair of the first piece, client 1 writes to it and loses the reply. Returns the result of the retry.
fn retry_after_repair(switches_over: bool, meanwhile: impl FnOnce(&Stage, ObjectRef)) -> Option<Errno> {
    play(checksummed(2), |stage| {
        let (file, first) = crash_during_write(stage);
        corrupt(stage, 0, file, 50, FlippedByte);
        stage.boot(0);
        stage.until(|| stage.in_sync(0) == [0]);
        stage.boot(1);
        stage.until(|| stage.in_sync(0).len() == 2);
        assert!(stage.read(file) == GOOD);
        stage.reconnect();
        assert_eq!(stage.errno(&first), Some(Errno::EIO));

        let reply =
            stage.hold(|it| it.to == Host::Client(1) && matches!(it.body, Body::Reply(fop, _) if fop.is_mutation()));
        let second = stage.begin(1, write_sync(file, 0, b"newer"));
        stage.until_caught(reply);
        stage.partition(&[Host::Client(1)]);
        stage.discard(reply);
        if switches_over {
            stage.promote(0, 1);
            stage.rest();
        }
        meanwhile(stage, file);
        stage.reconnect();
        stage.errno(&second)
    })
}

#[test]
fn the_retry_of_a_write_that_followed_the_repair_succeeds() {
    assert_eq!(retry_after_repair(false, |stage, file| _ = stage.run(write(file, 0, b"other"))), None);
    assert_eq!(retry_after_repair(true, |stage, file| corrupt(stage, 1, file, 50, FlippedByte)), None);
}
