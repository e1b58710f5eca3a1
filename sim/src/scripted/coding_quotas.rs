//! Coded rows count for a quota exactly as plain data does, between all steps of coding and after crashes.

use super::coding::{ROW, ROWS, Sample, coded_volume};
use super::coding_crashes::sweep;
use super::coding_limits::punch;
use super::quotas::set_quota;
use super::support::*;

/// The rows of a sample, and a block far behind them. Only a sparse file shows rows that are counted twice.
const LIMIT: usize = (ROWS + 1) * ROW;
const TAIL_AT: usize = 20 * ROW;

/// A file that fills the volume's quota, and is not coded yet.
fn sparse_sample<'a>(stage: &'a Stage<'a>) -> Sample<'a> {
    set_quota(stage, 1, ROOT, Some(LIMIT as u64), None);
    let mut sample = Sample::plain(stage);
    stage.run(write_sync(sample.file, TAIL_AT as u64, b"tail"));
    sample.data.resize(TAIL_AT, 0);
    sample.data.extend(b"tail");
    sample
}

/// Requires that each replica which runs and is not recounting has this usage. Returns whether all three are such replicas.
#[track_caller]
fn check_usage(stage: &Stage, bytes: usize) -> bool {
    let mut exact_count = 0;
    for (number, node) in stage.cluster.nodes.iter().enumerate().take(3) {
        let server = node.process().and_then(|process| process.server());
        let usage = server.and_then(|it| it.volume.lock().brick(SetId(0)).map(|engine| engine.store().usage()));
        // Measuring may have been the store call at which the node dies.
        if let Some((totals, true)) = usage.filter(|_| !node.disks.lock().process.is_dead()) {
            assert_eq!(totals.get(&1).map_or(0, |it| it.bytes), bytes as u64, "on node {number}");
            exact_count += 1;
        }
    }
    exact_count == 3
}

#[test]
fn a_full_quota_allows_overwrites_of_coded_rows_and_gets_back_what_is_freed() {
    play(coded_volume("2+1"), |stage| {
        let mut sample = sparse_sample(stage);
        let (file, hole) = (sample.file, (ROWS * ROW) as u64);
        stage.until(|| check_usage(stage, LIMIT) && sample.is_coded());
        assert_eq!(stage.call(write(file, hole, b"x")).err(), Some(Errno::EDQUOT));
        let writing = stage.begin(0, sample.overwrite());
        stage.until(|| check_usage(stage, LIMIT) && !writing.waits());
        assert_eq!(stage.errno(&writing), None);
        stage.until(|| check_usage(stage, LIMIT) && sample.is_coded());

        punch(stage, &mut sample, 0..ROW);
        assert!(check_usage(stage, LIMIT - ROW));
        // The second row is void until it is unmapped, and must not count again when the file grows.
        for size in [ROW, TAIL_AT] {
            stage.run(truncate(file, size as u64));
            assert!(check_usage(stage, 0));
        }
        stage.run(write(file, 0, &[1; LIMIT]));
    });
}

#[test]
fn the_usage_survives_crashes_while_rows_are_coded() {
    sweep(|stage, victim| {
        let sample = sparse_sample(stage);
        let has_crashed = victim.crash_before(|| sample.is_coded());
        stage.until(|| check_usage(stage, LIMIT) && sample.is_coded());
        has_crashed
    });
}

#[test]
fn the_usage_survives_crashes_while_rows_are_thawed() {
    sweep(|stage, victim| {
        let mut sample = sparse_sample(stage);
        stage.until(|| sample.is_coded());
        let writing = stage.begin(0, sample.overwrite());
        let has_crashed = victim.crash_before(|| !writing.waits());
        stage.until(|| check_usage(stage, LIMIT) && !writing.waits() && sample.is_coded());
        assert_eq!(stage.errno(&writing), None);
        has_crashed
    });
}

#[test]
fn a_replica_that_has_missed_a_thaw_and_a_punch_has_the_same_usage_after_its_heal() {
    play(coded_volume("2+1"), |stage| {
        let mut sample = sparse_sample(stage);
        stage.until(|| sample.is_coded());
        // A partition causes no recount, so the heal itself has to be counted.
        stage.partition(&[Host::Node(2)]);
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.run(sample.overwrite());
        punch(stage, &mut sample, 0..ROW);
        stage.reconnect();
        stage.until(|| stage.in_sync(0).len() == 3);
        stage.until(|| check_usage(stage, LIMIT - ROW));
    });
}
