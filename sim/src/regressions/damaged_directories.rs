//! A bad directory block that a command meets before any client does. Node 0 has the damage.

use super::unreadable::{bad_block, faults, fill};
use super::*;
use crate::scripted::snapshots::{ask_for_snapshot, failure};
use brickfs_set::replication::comparison::{Ask, Purpose, Reply, SessionId};
use brickfs_set::replication::inspect::{Answer, Question, answer_heal};
use brickfs_volume::rebalance::inquiry;
use std::collections::BTreeSet;
use std::time::Duration;

fn is_reported(stage: &Stage) -> bool {
    faults(stage, 0).contains("damaged directories")
}

/// Node 0's part in a comparison that lists `dir` and finds the replicas equal. Returns its last reply.
fn compare(stage: &Stage, dir: ObjectRef) -> Reply {
    let (process, map) = (stage.process(0), stage.map());
    let server = process.server().unwrap();
    let step = |ask| {
        let question = Question::Step(SessionId { number: 1, purpose: Purpose::Check }, ask);
        match answer_heal(&server.volume, SetId(0), map.sets[0].members[0].brick, question) {
            Ok(Answer::Step(reply, _)) => reply,
            other => panic!("{other:?}"),
        }
    };
    stage.sleep(5_000);
    assert!((0..2).any(|_| matches!(step(Ask::List(dir.gfid, 0)), Reply::Names(_))));
    stage.sleep(1_000);
    server.ways.reports.clear(map.id, server.volume.lock().brick(SetId(0)).unwrap(), Duration::from_secs(2));
    step(Ask::End)
}

#[test]
fn no_comparison_clears_the_report_while_the_directory_cannot_be_listed() {
    play_unchecked(volume(1, 2), |stage| {
        let dir = fill(stage);
        bad_block(stage, "d/c");
        for _ in 0..2 {
            assert_eq!((compare(stage, dir), is_reported(stage)), (Reply::Unreadable, true));
        }
        stage.cluster.nodes[0].disks.lock().repair_metadata();
        assert_eq!((compare(stage, dir), is_reported(stage)), (Reply::Done, false));
    });
}

#[test]
fn a_snapshot_reports_the_directory_and_another_replica_takes_over() {
    play_unchecked(volume(1, 2), |stage| {
        fill(stage);
        bad_block(stage, "d/c");
        ask_for_snapshot(stage, true);
        assert!(failure(stage).is_some());
        assert!(is_reported(stage));
        stage.until(|| stage.primary(0) == 1);
    });
}

#[test]
fn the_survey_before_a_removal_reports_the_directory() {
    play_unchecked(volume(1, 1), |stage| {
        fill(stage);
        bad_block(stage, "d/c");
        let volume = stage.process(0).server().unwrap().volume;
        let surveyed = stage.block_on(inquiry::survey(&volume, &stage.map().layout, &BTreeSet::new()));
        assert!(surveyed.is_err());
        assert!(is_reported(stage));
    });
}
