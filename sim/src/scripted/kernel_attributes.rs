//! The attributes that the kernel caches under a lease, with callers that wake up late (PROTOCOL 33).
//!
//! Each scenario returns the size that the mount shows after another client's write has returned.

use super::leases::{mount, mount_with};
use crate::cluster::Event;
use crate::mount::{Mount, Options, WakeUp};
use crate::script::*;
use brickfs_client::mistakes::Mistake;
use brickfs_mount::Consistency;
use std::time::Duration;
use tokio::time::sleep;

const FILE: Entry = (ROOT, "file");
const NEW: &[u8] = b"new";
/// Longer than a write and its recall take, and shorter than the kernel's timeout.
const SHORTLY: u64 = 15;

fn size(stage: &Stage, mount: &Mount, file: ObjectRef) -> u64 {
    stage.block_on(mount.stat(file)).unwrap().size
}

/// Repeats a stat, and returns whether the kernel has answered the last one.
fn warm_up(stage: &Stage, mount: &Mount, file: ObjectRef) -> bool {
    let hits = || stage.cluster.counted(Event::KernelHit);
    (0..4).for_each(|_| _ = size(stage, mount, file));
    let before = hits();
    size(stage, mount, file);
    hits() > before
}

/// A mount whose kernel has the attributes of an empty file.
fn cached_file(stage: &Stage) -> (Mount, ObjectRef) {
    let (mount, file) = (mount(stage), stage.create(FILE));
    stage.block_on(mount.look_up(FILE)).unwrap();
    assert!(warm_up(stage, &mount, file), "the kernel caches nothing");
    (mount, file)
}

async fn write_elsewhere(stage: &Stage<'_>, file: ObjectRef) {
    stage.clients[0].call(write(file, 0, NEW)).await.unwrap();
}

/// Looks the file up, and takes the reply after so many milliseconds.
async fn look_up_late(mount: &Mount, millis: u64) {
    mount.wake(WakeUp::NextAfter(Duration::from_millis(millis)));
    mount.look_up(FILE).await.unwrap();
}

/// Requires that a scenario shows the write, and that it does not with a mistake.
#[track_caller]
fn assert_needs(mistake: Mistake, scenario: impl Fn(&Stage) -> u64) {
    assert_eq!(play(volume(1, 1), &scenario), NEW.len() as u64, "the mount is stale");
    assert_eq!(mistake.during(|| play(volume(1, 1), &scenario)), 0, "{mistake:?} is not noticed");
}

#[test]
fn the_invalidation_precedes_the_acknowledgement() {
    assert_needs(Mistake::AcknowledgesBeforeInvalidating, |stage| {
        let (mount, file) = cached_file(stage);
        mount.delay_notifications(Duration::from_millis(100));
        stage.block_on(async { futures::join!(look_up_late(&mount, SHORTLY), write_elsewhere(stage, file)) });
        size(stage, &mount, file)
    });
}

#[test]
fn a_caller_that_wakes_after_the_term_of_a_partitioned_mount_stores_nothing() {
    assert_needs(Mistake::AcknowledgesBeforeInvalidating, |stage| {
        let (mount, file) = cached_file(stage);
        mount.delay_notifications(Duration::from_secs(5));
        stage.partition(&[mount.host()]);
        stage.block_on(async { futures::join!(look_up_late(&mount, 2_000), write_elsewhere(stage, file)) });
        stage.reconnect();
        size(stage, &mount, file)
    });
}

#[test]
fn a_recall_waits_for_a_lookup_that_creates_an_evicted_inode_again() {
    assert_needs(Mistake::IgnoresMissedInode, |stage| {
        let (mount, file) = cached_file(stage);
        mount.evict(file);
        stage.block_on(async { futures::join!(look_up_late(&mount, SHORTLY), write_elsewhere(stage, file)) });
        size(stage, &mount, file)
    });
}

#[test]
fn a_mount_that_was_stopped_does_not_discard_the_reply_that_shows_a_change() {
    assert_needs(Mistake::InvalidatesAfterTerm, |stage| {
        let (mount, file) = cached_file(stage);
        mount.pause(Duration::from_secs(3));
        stage.block_on(write_elsewhere(stage, file));
        size(stage, &mount, file)
    });
}

#[test]
fn an_invalidation_does_not_discard_the_first_replies_after_a_change() {
    assert_needs(Mistake::TrustsFirstReply, |stage| {
        let (mount, file) = cached_file(stage);
        stage.block_on(write_elsewhere(stage, file));
        // The file gets a lease again.
        stage.sleep(2_500);
        // Two threads are late together, and a tick passes meanwhile.
        let late_stat = async |start: u64| {
            sleep(Duration::from_millis(start)).await;
            mount.wake(WakeUp::NextAfter(Duration::from_millis(300)));
            mount.stat(file).await.unwrap().size
        };
        let (first, second) = stage.block_on(async { futures::join!(late_stat(0), late_stat(SHORTLY)) });
        first.min(second)
    });
}

#[test]
fn a_late_caller_does_not_hide_the_mount_s_own_change() {
    assert_needs(Mistake::AcknowledgesBeforeInvalidating, |stage| {
        let (mount, file) = cached_file(stage);
        mount.delay_notifications(Duration::from_millis(100));
        let change = async { mount.change(truncate(file, NEW.len() as u64)).await.unwrap() };
        stage.block_on(async { futures::join!(look_up_late(&mount, SHORTLY), change) });
        size(stage, &mount, file)
    });
}

#[test]
fn a_strict_mount_gives_the_kernel_no_timeout() {
    play(volume(1, 1), |stage| {
        let mount = mount_with(stage, Options { consistency: Consistency::Strict, ..Options::REMOTE });
        assert!(!warm_up(stage, &mount, stage.create(FILE)));
    });
}

#[test]
fn an_open_file_has_no_timeout() {
    play(volume(1, 1), |stage| {
        let (mount, file) = cached_file(stage);
        let (hits, open) = (stage.cluster.counted(Event::KernelHit), stage.block_on(mount.open(file, libc::O_RDONLY)));
        warm_up(stage, &mount, file);
        assert_eq!(stage.cluster.counted(Event::KernelHit), hits);
        stage.block_on(mount.close(open.unwrap())).unwrap();
        assert!(warm_up(stage, &mount, file));
    });
}

#[test]
fn no_timeout_is_outstanding_while_a_notification_is() {
    play(volume(1, 1), |stage| {
        let (mount, file) = cached_file(stage);
        let other = stage.create((ROOT, "other"));
        let [_reader, appender] = [libc::O_RDONLY, libc::O_WRONLY | libc::O_APPEND]
            .map(|flags| stage.block_on(mount.open(other, flags)).unwrap());
        mount.delay_notifications(Duration::from_millis(200));
        // The append drops the reader's pages before it returns.
        let hits = stage.cluster.counted(Event::KernelHit);
        let stats = async {
            sleep(Duration::from_millis(100)).await;
            for _ in 0..5 {
                mount.stat(file).await.unwrap();
            }
        };
        stage.block_on(async { futures::join!(mount.write(appender, 0, NEW), stats) }).0.unwrap();
        assert_eq!(stage.cluster.counted(Event::KernelHit), hits);
        assert!(warm_up(stage, &mount, file));
    });
}

#[test]
fn a_missed_inode_that_the_kernel_forgets_delays_a_change_only_until_the_next_tick() {
    play(volume(1, 1), |stage| {
        let (mount, file) = cached_file(stage);
        let (ino, start) = (mount.fs.count_lookup(file), stage.cluster.clock.elapsed());
        mount.evict(file);
        let forget = async {
            sleep(Duration::from_millis(SHORTLY)).await;
            mount.fs.forget(ino, u64::MAX);
        };
        stage.block_on(async { futures::join!(write_elsewhere(stage, file), forget) });
        let waited = (stage.cluster.clock.elapsed() - start).as_millis() as u64;
        assert!((SHORTLY..250 + 2 * SHORTLY).contains(&waited), "{waited} ms");
    });
}
