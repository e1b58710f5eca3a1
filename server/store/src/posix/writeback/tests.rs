//! Write-back against modelled disks.

use super::*;
use brickfs_replication::pace::Pacer;
use std::sync::mpsc;

const MIB: u64 = 1 << 20;
const FILE: Gfid = Gfid([7; 16]);

fn cost(batch: &Batch) -> u64 {
    batch.values().flatten().map(cost_of).sum()
}

#[test]
fn rewritten_and_synced_ranges_are_not_written_twice() {
    let (mut backlog, synced) = (Backlog::default(), Gfid([8; 16]));
    for range in [0..MIB, 2 * MIB..3 * MIB, 5..9, MIB..2 * MIB, 5 * MIB..6 * MIB, 0..MIB, 9 * MIB..9 * MIB] {
        backlog.add(FILE, range.clone());
        backlog.add(synced, range);
    }
    backlog.forget(synced);
    let batch = backlog.begin_batch(Duration::from_secs(1));
    assert_eq!(batch, Some(Batch::from([(FILE, vec![0..3 * MIB, 5 * MIB..6 * MIB])])));
}

/// Each writer sends `piece` bytes every millisecond unless its reply is delayed, `stride` bytes apart. The disk takes 6 ms for
/// a seek. Returns the longest batch, the longest backlog and the idle time of the last 10 s, in milliseconds.
fn saturate(writers: u8, (piece, stride): (u64, u64), bytes_per_ms: u64) -> [u64; 3] {
    let (mut backlog, mut pacer) = (Backlog::default(), Pacer::default());
    let mut files = Vec::from_iter((0..writers).map(|number| (Gfid([number; 16]), 0u64, 0u64)));
    let (mut running, mut worst) = (None::<(u64, u64, u64)>, [0u64; 3]);
    for now_ms in 0..30_000 {
        for (gfid, offset, due_ms) in files.iter_mut().filter(|file| file.2 <= now_ms) {
            backlog.add(*gfid, *offset..*offset + piece);
            let delay = backlog.pace(false).and_then(|pace| pacer.charge(now_ms, pace, *gfid, piece));
            (*offset, *due_ms) = (*offset + stride, now_ms + delay.unwrap_or_default().as_millis() as u64);
        }
        if let Some((_, took_ms, cost)) = running.take_if(|(began_ms, took_ms, _)| *began_ms + *took_ms <= now_ms) {
            backlog.end_batch(cost, Duration::from_millis(took_ms));
        }
        if running.is_none()
            && let Some(batch) = backlog.begin_batch(BATCH_TIME)
        {
            let took_ms: u64 = batch.values().flatten().map(|range| 6 + (range.end - range.start) / bytes_per_ms).sum();
            running = Some((now_ms, took_ms, cost(&batch)));
        }
        if now_ms >= 20_000 {
            worst[0] = worst[0].max(running.map_or(0, |batch| batch.1));
            worst[1] = worst[1].max(backlog.pace(false).map_or(0, |pace| pace.backlog_ms.into()));
            worst[2] += u64::from(running.is_none());
        }
    }
    worst
}

#[test]
fn a_saturated_disk_stays_busy_with_a_short_queue_and_a_short_backlog() {
    let (sequential, random) = ((MIB / 2, MIB / 2), (4096, MIB));
    for (writers, writes, bytes_per_ms) in [
        (1, sequential, 100_000),
        (1, sequential, 20_000),
        (64, sequential, 100_000),
        (1, random, 100_000),
        (32, random, 100_000),
    ] {
        let found @ [batch_ms, backlog_ms, idle_ms] = saturate(writers, writes, bytes_per_ms);
        assert!(batch_ms <= 200 && backlog_ms <= 2_500 && idle_ms <= 100, "{writers} writers of {writes:?}: {found:?}");
    }
}

#[test]
fn a_flush_is_preceded_by_small_batches() {
    let (sender, batches) = mpsc::channel();
    let writeback = Writeback::new(move |batch| {
        sender.send(cost(&batch)).unwrap();
        // The measured rate must not grow.
        0
    });
    lock(&writeback.0.as_ref().unwrap().state).backlog.add(FILE, 0..64 * MIB);
    writeback.drain();
    drop(writeback);
    let costs = Vec::from_iter(batches);
    assert!(costs.iter().all(|cost| *cost < 5 * MIB) && costs.iter().sum::<u64>() >= 60 * MIB, "{costs:?}");
}

#[test]
fn batches_are_smaller_beside_a_sync() {
    let first_batch = |has_sync: bool| {
        let writeback = Writeback::new(|_| 0);
        let shared = writeback.0.as_ref().unwrap();
        lock(&shared.state).backlog.add(FILE, 0..64 * MIB);
        cost(&if has_sync { writeback.foreground(|| shared.begin_batch()) } else { shared.begin_batch() }.unwrap())
            / MIB
    };
    assert_eq!([false, true].map(first_batch), [4, 2]);
}

#[test] // PROTOCOL 38
fn a_disk_that_hangs_slows_no_writer() {
    let writeback = Writeback::new(|_| 0);
    let state = &writeback.0.as_ref().unwrap().state;
    lock(state).backlog.add(FILE, 0..64 * MIB);
    assert!(writeback.pace().is_some());
    lock(state).batch_began = Instant::now().checked_sub(HUNG_AFTER);
    assert_eq!(writeback.pace(), None);
}

#[test]
fn batches_of_deleted_files_slow_no_writer() {
    let mut backlog = Backlog::default();
    for _ in 0..1_000 {
        backlog.add(FILE, 0..2 * MIB);
        backlog.begin_batch(BATCH_TIME).unwrap();
        backlog.end_batch(0, Duration::from_millis(10));
    }
    backlog.add(FILE, 0..3 * MIB);
    assert_eq!(backlog.pace(false), None);
}
