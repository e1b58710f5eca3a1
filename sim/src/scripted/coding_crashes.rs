//! A node crashes at each store call of coding, thawing and collecting. The work must end later, and nothing may be lost.

use super::coding::{Sample, coded_volume};
use super::support::*;
use crate::cluster::Event;
use crate::manager;
use crate::oracle::coding::unrest;
use brickfs_volume::coding::Ask;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Crash {
    Kill,
    PowerLoss,
    /// All nodes lose power when the chosen one dies.
    Blackout,
}

/// A node that dies at a store call.
pub struct Victim<'a> {
    stage: &'a Stage<'a>,
    node: usize,
    crash: Crash,
    calls: usize,
}

impl Victim<'_> {
    /// Counts the calls from now on, and restarts what has crashed. Returns false if `is_done` came first.
    pub fn crash_before(&self, is_done: impl Fn() -> bool) -> bool {
        let (stage, nodes) = (self.stage, 0..self.stage.cluster.nodes.len());
        stage.crash_after(self.node, self.calls);
        stage.until(|| !stage.is_up(self.node) || is_done());
        if stage.is_up(self.node) {
            stage.cancel_crash(self.node);
            return false;
        }
        let loses_power =
            |node: &usize| self.crash == Crash::Blackout || self.crash == Crash::PowerLoss && *node == self.node;
        nodes.clone().filter(loses_power).for_each(|node| _ = stage.lose_power(node, Kept::Random));
        nodes.for_each(|node| stage.boot(node));
        true
    }
}

/// Plays a script for the primary, a backup, and a brick of the group's other set, with each crash at each store call.
pub fn sweep(script: impl Fn(&Stage, Victim) -> bool) {
    let mut crashes = 0;
    for (code, node, stride) in [("2+1", 0, 7), ("2+1", 1, 11), ("4+2", 4, 11)] {
        for crash in [Crash::Kill, Crash::PowerLoss, Crash::Blackout] {
            eprintln!("{code}: {crash:?} of node {node}");
            sample_calls(stride, |calls| {
                let scenario = Scenario { seed: calls as u64, ..coded_volume(code) };
                let has_crashed = play(scenario, |stage| script(stage, Victim { stage, node, crash, calls }));
                crashes += usize::from(has_crashed);
                has_crashed
            });
        }
    }
    assert!(crashes >= 6, "only {crashes} attempts have crashed");
}

#[test]
fn coding_survives_a_crash_at_every_store_call() {
    sweep(|stage, victim| {
        let sample = Sample::plain(stage);
        let has_crashed = victim.crash_before(|| sample.is_coded());
        sample.check();
        stage.until(|| sample.is_coded());
        sample.check();
        has_crashed
    });
}

#[test]
fn thawing_survives_a_crash_at_every_store_call() {
    sweep(|stage, victim| {
        let mut sample = Sample::coded(stage);
        let write = stage.begin(0, sample.overwrite());
        let has_crashed = victim.crash_before(|| !write.waits());
        assert_eq!(stage.errno(&write), None);
        assert!(stage.cluster.counted(Event::RowThawed) > 0);
        sample.check();
        stage.until(|| sample.is_coded());
        sample.check();
        has_crashed
    });
}

#[test]
fn a_write_back_that_is_interrupted_and_never_repeated_leaves_no_zeros_on_the_backups() {
    let crashes = sample_calls(1, |calls| {
        play(coded_volume("2+1"), |stage| {
            let sample = Sample::coded(stage);
            // The restarted primary has to learn that coding is on again before it would thaw the rows.
            stage.command(manager::option("coding-idle", "3000ms"));
            stage.command(manager::coding(None));
            let read = stage.hold(|it| {
                matches!(it.body, Body::PeerReply(PeerCall::Fragment(call), _) if matches!(call.ask, Ask::Read(..)))
            });
            stage.until(|| stage.hits(read) > 0);
            stage.crash_after(0, calls);
            stage.release(read);
            let is_thawed = || stage.cluster.counted(Event::RowThawed) > 0;
            stage.until(|| !stage.is_up(0) || is_thawed());
            let has_crashed = !stage.is_up(0);
            if !has_crashed {
                stage.cancel_crash(0);
            }
            stage.command(manager::coding(Some(stage.cluster.scenario.geometry())));
            stage.boot(0);
            stage.until(|| sample.is_coded());
            sample.check();
            has_crashed
        })
    });
    assert!(crashes > 2, "only {crashes} attempts have crashed");
}

#[test]
fn collecting_survives_a_crash_at_every_store_call() {
    sweep(|stage, victim| {
        let (kept, deleted) = (Sample::coded(stage), Sample::coded(stage));
        let removal = stage.begin(0, unlink(deleted.entry));
        let has_crashed = victim.crash_before(|| !removal.waits() && unrest(&stage.cluster).is_none());
        // After a blackout, the removal may run twice or be undone.
        assert!(stage.errno(&removal).is_none() || victim.crash == Crash::Blackout);
        if stage.find(deleted.entry).is_ok() {
            assert_eq!(victim.crash, Crash::Blackout);
            deleted.check();
        }
        kept.check();
        has_crashed
    });
}

#[test]
fn a_synced_write_to_a_coded_row_survives_a_blackout() {
    for code in ["2+1", "4+2"] {
        play(coded_volume(code), |stage| {
            let mut sample = Sample::coded(stage);
            stage.run(sample.overwrite());
            (0..stage.cluster.nodes.len()).for_each(|node| _ = stage.lose_power(node, Kept::Nothing));
            (0..stage.cluster.nodes.len()).for_each(|node| stage.boot(node));
            sample.check();
        });
    }
}
