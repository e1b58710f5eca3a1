//! Synced records of the effect log survive every fault, also while only the tail has them.

use super::*;
use crate::condition::BrickCondition as _;
use crate::files::FileStore as _;
use crate::format::{BrickIdentity, initialise};
use crate::log::{EffectLog, HEADER_BYTES, parse_records};
use crate::posix::PosixStore;
use crate::sim::disk::{Failure, SharedDisks, brick_path};
use crate::{BrickStore as _, WritableStore as _};
use brickfs_common::ids::{BrickId, ClusterId, SetId, VolumeId};
use brickfs_records::effect::Effect;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

struct Brick {
    disks: SharedDisks,
    store: PosixStore,
}

fn path(name: &str) -> PathBuf {
    brick_path(0, 0).join(".brickfs").join(name)
}

fn effect(request: u64) -> Effect {
    let (position, time, outcome) = Default::default();
    Effect { position, time, client: [7; 16], request, steps: Vec::new(), outcome }
}

fn effects(requests: Range<u64>) -> Vec<Effect> {
    requests.map(effect).collect()
}

fn carried() -> Option<Carried> {
    read(&File::open(path("log/tail")).unwrap()).unwrap()
}

fn recovered() -> Vec<Effect> {
    EffectLog::open(&path("log")).unwrap().1
}

impl Brick {
    fn before_upgrade() -> Brick {
        let disks = SharedDisks::new(0, 0, Default::default);
        disks.lock().mount(SetId(0), 0);
        let identity = BrickIdentity {
            cluster: ClusterId([1; 16]),
            volume: VolumeId([2; 16]),
            volume_name: "test".into(),
            brick: BrickId([3; 16]),
            incarnation: 1,
            set: SetId(0),
            is_root_home: true,
        };
        initialise(&brick_path(0, 0), &identity, Default::default()).unwrap();
        let (log, _) = EffectLog::open(&path("log")).unwrap();
        Brick { disks, store: PosixStore::open(&brick_path(0, 0), SetId(0), log, Default::default()).unwrap() }
    }

    /// A brick that has synced so many records, one by one.
    fn with_synced(count: u64) -> Brick {
        let mut brick = Brick::before_upgrade();
        brick.store.note_cluster_9();
        brick.sync_each(0..count);
        brick
    }

    fn sync_each(&mut self, requests: Range<u64>) {
        for effect in effects(requests) {
            self.store.append(&effect).and_then(|()| self.store.syncer(&[])()).unwrap();
        }
    }

    fn kill(&self) {
        self.disks.lock().process = Arc::default();
    }

    /// The disk keeps no unsynced page, and all or none of its uncommitted metadata.
    fn lose_power(&self, keeps_journal: bool) {
        let mut keeps = keeps_journal;
        self.disks.lock().lose_power(0, |count| if std::mem::take(&mut keeps) { count - 1 } else { 0 });
        self.kill();
    }
}

#[test]
fn most_syncs_leave_the_log_unwritten_and_a_power_loss_loses_no_record() {
    let mut unwritten = 0;
    for count in 1..=30 {
        Brick::with_synced(count).lose_power(count % 2 == 0);
        let mut in_segment = Vec::new();
        parse_records(&fs::read(path("log/0")).unwrap(), &mut in_segment);
        unwritten += usize::from(in_segment != effects(0..count));
        assert_eq!(recovered(), effects(0..count));
    }
    assert!((25..30).contains(&unwritten), "{unwritten}");
}

#[test]
fn a_brick_that_older_releases_may_open_has_no_tail() {
    Brick::before_upgrade().sync_each(0..3);
    assert!(!fs::exists(path("log/tail")).unwrap());
}

#[test]
fn a_brick_that_older_releases_may_open_has_plain_checksums() {
    let mut brick = Brick::before_upgrade();
    brick.store.turn_log(&[effect(0)]).unwrap();
    let (segment, body) = (fs::read(path("log/1")).unwrap(), postcard::to_vec(&effect(0)).unwrap());
    assert_eq!(segment[HEADER_BYTES as usize + 4..][..4], crc32c::crc32c(&body).to_le_bytes());
}

#[test]
fn a_flush_leaves_no_piece() {
    let brick = Brick::with_synced(3);
    assert!(carried().is_some());
    brick.store.flusher()().unwrap();
    assert!(carried().is_none());
}

#[test]
fn a_kill_keeps_the_unsynced_records_behind_the_tail() {
    let mut brick = Brick::with_synced(3);
    brick.store.append(&effect(3)).unwrap();
    brick.kill();
    assert_eq!(recovered(), effects(0..4));
}

#[test]
fn a_power_loss_at_any_call_of_the_recovery_loses_no_record() {
    for (lost_power_first, keeps_journal) in [(false, false), (false, true), (true, false), (true, true)] {
        let has_finished = |calls: &u64| {
            let brick = Brick::with_synced(4);
            if lost_power_first {
                brick.lose_power(false)
            } else {
                brick.kill()
            };
            brick.disks.lock().process.die_after(*calls);
            let has_finished = EffectLog::open(&path("log")).is_ok();
            brick.lose_power(keeps_journal);
            assert_eq!(recovered(), effects(0..4), "{lost_power_first} {keeps_journal} {calls}");
            has_finished
        };
        assert!((0..20).find(has_finished).unwrap() > 2);
    }
}

#[test]
fn a_recovery_whose_sync_has_failed_is_repeated_in_full() {
    let brick = Brick::with_synced(4);
    brick.disks.lock().fail(0, Some(Failure::Syncs));
    assert!(EffectLog::open(&path("log")).is_err());
    brick.disks.lock().fail(0, None);
    assert_eq!(recovered(), effects(0..4));
    brick.lose_power(true);
    assert_eq!(recovered(), effects(0..4));
}

#[test] // R8
fn the_tail_stays_after_a_failed_sync_of_the_log() {
    let brick = Brick::with_synced(4);
    brick.disks.lock().fail(0, Some(Failure::Syncs));
    assert!(brick.store.log_flusher()().is_err());
    brick.disks.lock().fail(0, None);
    let Brick { disks, mut store } = brick;
    (4..40).for_each(|request| store.append(&effect(request)).unwrap());
    assert!(store.syncer(&[])().is_err());
    Brick { disks, store }.lose_power(true);
    assert_eq!(recovered()[..4], effects(0..4));
}

#[test]
fn records_are_synced_across_rotations() {
    for count in 0..4 {
        let mut brick = Brick::with_synced(3);
        // The second segment is then filled again, over its old records.
        for first in [3, 10, 20] {
            brick.store.turn_log(&[]).unwrap();
            brick.sync_each(first..if first < 20 { first + 7 } else { first + count });
        }
        brick.store.syncer(&[])().unwrap();
        brick.lose_power(false);
        assert!(recovered().ends_with(&[effects(10..17), effects(20..20 + count)].concat()), "{count}");
    }
}

#[test]
fn a_record_of_a_segments_previous_use_is_not_taken_for_the_newest() {
    // The previous use may have been before the upgrade.
    for is_upgraded_first in [true, false] {
        let mut brick = if is_upgraded_first { Brick::with_synced(0) } else { Brick::before_upgrade() };
        brick.sync_each(0..3);
        let previous_use = fs::read(path("log/0")).unwrap();
        brick.store.note_cluster_9();
        for requests in [3..4, 4..6] {
            brick.store.turn_log(&[]).unwrap();
            brick.sync_each(requests);
        }
        brick.store.append(&effect(6)).unwrap();
        let segment = File::open_with(path("log/0"), rustix::fs::OFlags::RDWR).unwrap();
        // The disk gets the second record, but not the page that begins behind it.
        let end = parse_records(&previous_use, &mut Vec::new());
        let boundary = end - (end - HEADER_BYTES) / 3;
        segment.write_all_at(&previous_use[boundary as usize..][..4096], boundary).unwrap();
        brick.kill();
        assert_eq!(recovered(), effects(3..6), "{is_upgraded_first}");
    }
}

#[test]
fn the_tail_also_completes_the_older_segment() {
    let mut brick = Brick::with_synced(4);
    brick.store.turn_log(&[effect(4)]).unwrap();
    // A real disk can get the new segment without the old one. The simulated one always writes both.
    let (lost, older) = (carried().unwrap(), File::open_with(path("log/0"), rustix::fs::OFlags::RDWR).unwrap());
    older.write_all_at(&vec![0; lost.bytes.len()], lost.offset).unwrap();
    brick.store.log_head_flusher().unwrap()();
    brick.lose_power(false);
    assert_eq!(recovered(), effects(0..5));
}

#[test]
fn a_rotation_that_fails_does_not_change_the_generation_of_later_pieces() {
    let mut brick = Brick::with_synced(2);
    brick.disks.lock().fail(0, Some(Failure::ChangesAfter(1)));
    assert!(brick.store.turn_log(&[]).is_err());
    brick.disks.lock().fail(0, None);
    brick.sync_each(2..5);
    brick.lose_power(false);
    assert_eq!(recovered(), effects(0..5));
}

#[test]
fn a_refused_piece_makes_the_commit_write_the_pages() {
    let (tail, without_attributes) = (Tail::default(), File::open("/proc/self/status").unwrap());
    assert!(!tail.begin_commit(&without_attributes));
    tail.end_commit(&without_attributes);
    tail.note_append(0, 0, b"record");
    assert!(!tail.needs_pages() && !tail.begin_commit(&without_attributes));
}

#[test]
fn a_piece_keeps_its_golden_bytes_and_a_newer_one_is_refused() {
    let _brick = Brick::with_synced(0);
    let (tail, holder, mut value) = (Tail::default(), File::open(path("log/tail")).unwrap(), [0; 100]);
    for offset in [0x0100, 0x0102] {
        tail.note_append(3, offset, b"ab");
        assert_eq!(tail.begin_commit(&holder), offset > 0x0100);
        tail.end_commit(&holder);
    }
    let length = fs::fgetxattr(&holder, "trusted.brickfs.0", &mut value).unwrap();
    assert_eq!(value[..length], [1, 3, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, b'a', b'b']);
    value[0] = 2;
    fs::fsetxattr(&holder, "trusted.brickfs.0", &value[..length]).unwrap();
    assert!(EffectLog::open(&path("log")).is_err() && fs::exists(path("log/tail")).unwrap());
}
