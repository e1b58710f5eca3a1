//! Erasure coding with chosen races and losses. The oracle or a script must notice each of the planted mistakes.

use super::support::*;
use crate::cluster::Event;
use crate::mistakes::Mistake;
use crate::oracle::coding::{self, Attempt, Harm};
use crate::scenario::{CodingPlan, Loss};
use crate::workload::coded::model::{WRONG_DATA, pattern};
use crate::workload::coded::rewriter::{Appearance, IDLE_FILE_CHANGES};
use brickfs_common::coding::Geometry;
use brickfs_common::fop::Answer;
use brickfs_volume::coding::Ask;
use std::sync::atomic::Ordering;

pub const ROW: usize = 4096;
/// The rows of a segment, and of the scripts' files.
pub const ROWS: usize = 2;

/// A volume with one group, and a node for each brick. Set 0 has its primary on node 0.
pub fn coded_volume(code: &str) -> Scenario {
    let code = Geometry::parse(code).unwrap();
    let geometry = code.with_sizes(ROW as u32 / u32::from(code.data()), ROWS as u16).unwrap();
    Scenario {
        nodes: code.width().into(),
        checkpoint_ticks: Some(15),
        coding: Some(CodingPlan { geometry, loss: Loss::Nothing, has_usual_programs: false }),
        ..volume(code.sets_per_group().into(), code.replicas().into())
    }
}

/// A file of one segment on set 0, and the data that it should have.
pub struct Sample<'a> {
    stage: &'a Stage<'a>,
    pub entry: Entry<'static>,
    pub file: ObjectRef,
    pub data: Vec<u8>,
}

impl<'a> Sample<'a> {
    /// A file that is synced and not coded yet.
    pub fn plain(stage: &'a Stage<'a>) -> Sample<'a> {
        // A worker forgets what has changed before its start, and finds that by a walk.
        stage.until(|| coding::unrest(&stage.cluster).is_none());
        let entry = stage.name(ROOT, 0);
        let sample = Sample { stage, entry, file: stage.create(entry), data: pattern(0, ROWS * ROW) };
        _ = [write_sync(sample.file, 0, &sample.data), fsync(ROOT)].map(|fop| stage.run(fop));
        sample
    }

    /// A file that is coded, on disks without unsynced changes.
    pub fn coded(stage: &'a Stage<'a>) -> Sample<'a> {
        let sample = Sample::plain(stage);
        stage.until(|| sample.is_coded());
        stage.sync_disks();
        sample
    }

    /// Whether all rows are coded, and no work is left.
    pub fn is_coded(&self) -> bool {
        let cluster = &self.stage.cluster;
        coding::coded_rows(cluster, self.file).len() == ROWS && coding::unrest(cluster).is_none()
    }

    fn attempt(&self) -> Attempt {
        coding::coded_rows(&self.stage.cluster, self.file)[&0]
    }

    /// The call that changes a few bytes of the second row with O_SYNC.
    pub fn overwrite(&mut self) -> Fop {
        self.data[ROW + 10..][..4].fill(2);
        write_sync(self.file, ROW as u64 + 10, &[2; 4])
    }

    fn begin_read(&self) -> Op {
        self.stage.begin(0, read(self.file, 0, 2 * self.data.len() as u32))
    }

    fn check_read(&self, op: &Op) {
        let result = self.stage.wait(op).and_then(|reply| reply.result);
        if !matches!(&result, Ok(Answer::Data(data)) if *data == self.data) {
            self.stage.cluster.fail(format!("{WRONG_DATA}, or fails with {:?}", result.err()));
        }
    }

    pub fn check(&self) {
        self.check_read(&self.begin_read());
    }

    fn appearance(&self) -> Appearance {
        self.stage.block_on(Appearance::of(&self.stage.clients[0], self.file)).unwrap().0
    }

    /// Harms the fragments with these cell indexes.
    pub fn harm(&self, indexes: impl IntoIterator<Item = u8>, harm: Harm) {
        let (attempt, geometry) = (self.attempt(), self.stage.cluster.scenario.geometry());
        let group = coding::group(&self.stage.map(), geometry, self.file.home);
        for index in indexes {
            coding::harm(&self.stage.cluster, group[attempt.id.position_of(geometry, index)], attempt, harm);
        }
    }
}

/// Requires that a script passes, and that it ends in a finding with `symptom` if the servers make a mistake.
pub fn assert_caught(mistake: Mistake, symptom: &str, script: impl Fn(&Stage)) {
    for code in ["2+1", "4+2"] {
        play(coded_volume(code), &script);
        let findings = mistake.during(|| {
            play_unchecked(coded_volume(code), |stage| {
                script(stage);
                if stage.cluster.has_findings() { stage.cluster.end().findings } else { stage.findings() }
            })
        });
        assert!(findings.iter().any(|finding| finding.contains(symptom)), "{code}: {findings:#?}");
    }
}

/// Holds the answers to node 0 that its fragments are sealed, which is the last step before it commits the map.
fn hold_seals(stage: &Stage) -> Rule {
    let rule = stage.hold(|it| {
        it.to == Host::Node(0)
            && matches!(it.body, Body::PeerReply(PeerCall::Fragment(call), _) if matches!(call.ask, Ask::Seal(_)))
    });
    stage.until(|| stage.hits(rule) == stage.cluster.nodes.len() - 1);
    rule
}

#[test]
fn a_fragment_that_is_confirmed_without_a_sync_is_found() {
    assert_caught(Mistake::SealsWithoutSync, coding::FRAGMENT_IS_NOT_DURABLE, |stage| Sample::coded(stage).check());
}

#[test]
fn a_punch_before_the_map_is_durable_is_found() {
    assert_caught(Mistake::PunchesBeforeSync, coding::PUNCHED_EARLY, |stage| Sample::coded(stage).check());
}

#[test]
fn a_thaw_that_unmaps_before_the_data_is_durable_is_found() {
    assert_caught(Mistake::UnmapsBeforeSync, coding::UNMAPPED_EARLY, |stage| {
        let mut sample = Sample::coded(stage);
        stage.run(sample.overwrite());
        sample.check();
    });
}

#[test]
fn fragments_that_go_before_the_deletion_of_their_file_is_durable_are_found() {
    assert_caught(Mistake::CollectsBeforeBarrier, coding::FRAGMENT_IS_MISSING, |stage| {
        stage.run(unlink(Sample::coded(stage).entry));
        stage.until(|| stage.cluster.counted(Event::FragmentCollected) > 0);
    });
}

#[test]
fn a_read_that_misses_an_overtaking_punch_is_found() {
    assert_caught(Mistake::IgnoresOvertakingPunch, WRONG_DATA, |stage| {
        let (sample, node) = (Sample::plain(stage), &stage.cluster.nodes[0]);
        node.disks.lock().has_cold_cache = true;
        // Each of the reads waits for up to seven seconds. The coder starts later, on a fast disk.
        node.has_slow_disk.store(true, Ordering::Relaxed);
        let reads = [(); 8].map(|()| sample.begin_read());
        stage.sleep(10);
        node.has_slow_disk.store(false, Ordering::Relaxed);
        stage.until(|| sample.is_coded());
        assert!(reads.iter().any(Op::waits), "no read is overtaken");
        reads.iter().for_each(|op| sample.check_read(op));
    });
}

#[test]
fn a_map_of_a_segment_that_has_changed_is_found() {
    assert_caught(Mistake::MapsChangedSegment, WRONG_DATA, |stage| {
        let mut sample = Sample::plain(stage);
        let seals = hold_seals(stage);
        stage.run(sample.overwrite());
        stage.release(seals);
        stage.until(|| sample.is_coded());
        sample.check();
    });
}

#[test]
fn times_that_change_with_coding_or_thawing_are_found() {
    assert_caught(Mistake::CodingChangesTimes, IDLE_FILE_CHANGES, |stage| {
        let sample = Sample::plain(stage);
        let plain = sample.appearance();
        assert_eq!(stage.cluster.counted(Event::RowCoded), 0);
        stage.until(|| sample.is_coded());
        let coded = sample.appearance();
        stage.command(crate::manager::coding(None));
        stage.until(|| coding::unrest(&stage.cluster).is_none());
        let thawed = sample.appearance();
        if plain != coded || plain != thawed {
            stage.cluster.fail(format!("{IDLE_FILE_CHANGES}: {plain:?}, then {coded:?}, then {thawed:?}"));
        }
        sample.check();
    });
}

/// The primary has stored all fragments of a segment, and is deposed before it maps them. Its successor changes the segment
/// and codes it. Then the former primary gets the answers that it has waited for.
#[test]
fn attempts_before_and_after_a_failover_never_mix() {
    for (code, is_killed) in [("2+1", false), ("2+1", true), ("4+2", false), ("4+2", true)] {
        play(coded_volume(code), |stage| {
            let mut sample = Sample::plain(stage);
            let seals = hold_seals(stage);
            let abandoned = coding::fragments_on(&stage.cluster, (1, SetId(0)));
            if is_killed {
                stage.kill(0)
            } else {
                stage.promote(0, 1)
            }
            stage.until(|| stage.primary(0) != 0);
            stage.run(sample.overwrite());
            stage.boot(0);
            stage.until(|| coding::coded_rows(&stage.cluster, sample.file).len() == ROWS);
            stage.release(seals);
            assert!(abandoned.len() == 1 && abandoned[0] != sample.attempt());
            sample.check();
            // This read needs the parity, which must belong to the same attempt.
            sample.harm(0..stage.cluster.scenario.geometry().parity(), Harm::Deleted);
            sample.check();
        });
    }
}

#[test]
fn a_new_primary_that_leaves_the_fragments_of_an_abandoned_attempt_is_found() {
    assert_caught(Mistake::SkipsSweep, coding::GARBAGE_REMAINS, |stage| {
        let sample = Sample::plain(stage);
        let seals = hold_seals(stage);
        stage.kill(0);
        stage.discard(seals);
        // The file never gets a map, so nothing hints at its fragments.
        stage.run(truncate(sample.file, 0));
    });
}

#[test]
fn fragments_that_arrive_after_the_sweep_of_a_new_primary_are_collected() {
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::plain(stage);
        let writes = stage.hold(|it| {
            it.from == Host::Node(0)
                && matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Write(_)))
        });
        stage.until_caught(writes);
        stage.promote(0, 1);
        stage.until(|| sample.is_coded());
        stage.release(writes);
        sample.check();
    });
}

#[test]
fn a_fragment_that_is_stored_after_its_order_has_timed_out_is_collected() {
    play(coded_volume("2+1"), |stage| {
        let (sample, node) = (Sample::plain(stage), &stage.cluster.nodes[1]);
        // The sweep that follows the start of the primary must not hide the fault.
        stage.sleep(40_000);
        stage.run(write_sync(sample.file, 0, &sample.data));
        let mut is_first = true;
        let write = stage.hold(move |it| {
            it.to == Host::Node(1)
                && matches!(it.body, Body::Peer(_, PeerCall::Fragment(call)) if matches!(call.ask, Ask::Write(_)))
                && std::mem::take(&mut is_first)
        });
        stage.until_caught(write);
        stage.until(|| sample.is_coded());
        let written = node.disks.lock().counts.written_bytes;
        stage.release(write);
        assert!(node.disks.lock().counts.written_bytes > written && !sample.is_coded());
    });
}

#[test]
fn garbage_stays_while_files_are_set_aside_and_goes_after_them() {
    // Which node leads after the power loss is a matter of timing.
    let sets_aside = [0, 1, 2].map(|keeper| {
        play(coded_volume("2+1"), |stage| {
            let sample = Sample::coded(stage);
            // Only one node keeps the deletion, so the others cannot tell it from a loss.
            stage.run(unlink(sample.entry));
            (0..3).for_each(|node| {
                _ = stage.lose_power(node, if node == keeper { Kept::Everything } else { Kept::Nothing })
            });
            (0..3).for_each(|node| stage.boot(node));
            stage.sleep(50_000);
            assert_eq!(stage.cluster.counted(Event::FragmentCollected), 0);
            stage.cluster.nodes.iter().any(|node| node.disks.lock().has_path(SetId(0), coding::UNCONFIRMED))
        })
    });
    assert!(sets_aside.contains(&true));
}

#[test]
fn fragments_that_a_power_loss_brings_back_are_collected() {
    for (code, node) in [("2+1", 1), ("4+2", 4)] {
        play(coded_volume(code), |stage| {
            let sample = Sample::coded(stage);
            // The sweep that follows the start of the primary must not hide the fault.
            stage.sleep(40_000);
            stage.run(unlink(sample.entry));
            stage.until(|| stage.cluster.counted(Event::FragmentCollected) == stage.cluster.nodes.len() as u64);
            stage.until(|| coding::unrest(&stage.cluster).is_none());
            power_cycle(stage, node);
        });
    }
}

#[test]
fn too_few_fragments_give_eio_and_never_zeros() {
    // The first byte is in the header, and the last in the cell of the second row.
    let harms = [Harm::Deleted, Harm::FlippedByte(0), Harm::FlippedByte(-1)];
    for (code, harm) in ["2+1", "4+2"].into_iter().flat_map(|code| harms.map(|harm| (code, harm))) {
        play(coded_volume(code), |stage| {
            let (mut sample, parity) = (Sample::coded(stage), stage.cluster.scenario.geometry().parity());
            sample.harm(0..parity, harm);
            sample.check();
            sample.harm([parity], harm);
            assert_eq!(stage.errno(&sample.begin_read()), Some(Errno::EIO), "{code} {harm:?}");
            // A write must not thaw the row as zeros either.
            assert_eq!(stage.call(sample.overwrite()).err(), Some(Errno::EIO), "{code} {harm:?}");
            assert_eq!(stage.call(read(sample.file, ROW as u64, ROW as u32)).err(), Some(Errno::EIO));
            stage.run(unlink(sample.entry));
        });
    }
}

#[test]
fn a_read_waits_while_too_many_bricks_are_down() {
    play(coded_volume("4+2"), |stage| {
        let sample = Sample::coded(stage);
        (3..6).for_each(|node| stage.kill(node));
        let read = sample.begin_read();
        stage.sleep(5_000);
        assert!(read.waits());
        stage.boot(3);
        sample.check_read(&read);
    });
}
