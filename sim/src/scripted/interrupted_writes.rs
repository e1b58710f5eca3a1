//! A server dies during a late write of a mount with `-o writeback`. The first attempt has changed the file's ctime, which
//! the retry must not take for another mount's change.

use super::support::*;
use super::writeback::{hold_changes, mount, private_directory};
use crate::mount::{File, Mount};
use brickfs_replication::message::{Message, ToMember};

/// Queues two writes to a private file, and delays them by more than the slack of their guard. Node 0 dies after so many
/// store calls for the first, or else before anyone has heard of it. Returns the file, its descriptor, and whether the
/// calls have ended the process.
fn crash_during_late_writes(stage: &Stage, mount: &Mount, calls: usize) -> (ObjectRef, File, bool) {
    let directory = private_directory(stage, mount, (ROOT, "new"));
    let (attr, open) = stage.block_on(mount.create((directory, "file"))).unwrap();
    stage.settle();
    let held = hold_changes(stage, mount);
    stage.block_on(mount.write(open, 4, b"data")).unwrap();
    stage.block_on(mount.write(open, 0, b"late")).unwrap();
    stage.sleep(5_000);
    let results = stage.lose(|it| {
        it.from == Host::Node(0)
            && matches!(
                it.body,
                Body::Reply(Fop::Write { .. }, _)
                    | Body::Replica(_, Message::ToMember(_, ToMember::Apply { .. }) | Message::Forwarded(_))
            )
    });
    stage.crash_after(0, calls);
    stage.cluster.rules.end(held, true);
    stage.until(|| !stage.is_up(0) || stage.hits(results) > 0);
    let has_crashed = !stage.is_up(0);
    stage.kill(0);
    stage.cluster.rules.end(results, false);
    (object_of(attr), open, has_crashed)
}

#[test]
fn a_late_write_that_a_crash_has_interrupted_is_repeated() {
    for (replicas, restarts) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        let calls = each_in_turn(|calls| {
            play(volume(1, replicas), |stage| {
                let mount = mount(stage);
                let (file, open, has_crashed) = crash_during_late_writes(stage, &mount, calls);
                let retries = hold_changes(stage, &mount);
                (0..restarts).for_each(|_| stage.restart(0));
                stage.cluster.rules.end(retries, true);
                assert_eq!(stage.block_on(mount.close(open)).and(stage.block_on(mount.syncfs())), Ok(()), "{replicas}");
                assert_eq!((stage.read(file), mount.fs.late_failures().count), (b"latedata".to_vec(), 0));
                has_crashed
            })
        });
        assert!(calls > 1);
    }
}

#[test]
fn the_retry_of_an_interrupted_write_spares_what_another_client_has_written_since() {
    each_in_turn(|calls| {
        play(volume(1, 1), |stage| {
            let mount = mount(stage);
            let (file, open, has_crashed) = crash_during_late_writes(stage, &mount, calls);
            stage.partition(&[mount.host()]);
            stage.restart(0);
            // The mount outstays its lease.
            stage.sleep(20_000);
            stage.run(write(file, 0, b"its own data"));
            stage.reconnect();
            assert!(stage.block_on(mount.close(open)).and(stage.block_on(mount.syncfs())).is_err());
            assert_eq!(stage.read(file), b"its own data");
            has_crashed
        })
    });
}
