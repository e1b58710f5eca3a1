//! Erasure coding beside heals, differing replicas, full disks and changes of attributes.

use super::coding::{ROW, ROWS, Sample, coded_volume};
use super::support::*;
use crate::cluster::Event;
use crate::disk::content::Corruption::FlippedByte;
use crate::oracle::coding::{coded_rows, fragments_on, unrest};
use crate::workload::coded::model::pattern;
use brickfs_common::attr::SetAttr;
use brickfs_common::coding::Geometry;
use brickfs_common::fop::Answer;
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, ToMember};
use brickfs_store::checksums::Checkpoint;
use brickfs_volume::coding::Ask;
use std::ops::Range;
use std::time::Duration;

/// The default reserve is 1% of a disk, and a simulated disk has 1 TiB.
const RESERVE_BYTES: u64 = (1 << 40) / 100;
/// The coder makes several attempts in this time.
const SEVERAL_ATTEMPTS_MS: u64 = 3_000;

/// A file of three segments, all of which are coded.
fn three_segments<'a>(stage: &'a Stage<'a>) -> Sample<'a> {
    let mut sample = Sample::plain(stage);
    sample.data = pattern(1, 3 * ROWS * ROW);
    stage.run(write_sync(sample.file, 0, &sample.data));
    stage.until(|| coded_rows(&stage.cluster, sample.file).len() == 3 * ROWS && unrest(&stage.cluster).is_none());
    sample
}

/// Leaves so many bytes on each brick of set 0, and waits until the servers have measured that.
fn fill_set(stage: &Stage, free_bytes: Option<u64>) {
    (0..3).for_each(|node| stage.fill_disk(node, 0, free_bytes));
    stage.sleep(2_500);
}

/// Punches a range. Like a mount, it asks again for the rest if the server has punched only a part.
pub fn punch(stage: &Stage, sample: &mut Sample, range: Range<usize>) {
    let (object, mode) = (sample.file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
    let (mut offset, end) = (range.start as u64, range.end as u64);
    while let Ok(Answer::Written { count, .. }) =
        stage.run(Fop::Fallocate { object, mode, offset, length: end - offset }).result
    {
        offset += u64::from(count);
    }
    sample.data[range].fill(0);
}

/// The numbers of the rows that thaws have written back on set 0.
fn rows_written_back(stage: &Stage) -> Vec<usize> {
    let rows = stage.log(0).into_iter().flat_map(|effect| match effect.steps[..] {
        [Step::Write { offset, length, .. }, Step::Rows { .. }] => {
            offset as usize / ROW..(offset as usize + length as usize).div_ceil(ROW)
        }
        _ => 0..0,
    });
    rows.collect()
}

#[test]
fn a_heal_of_a_file_gives_way_to_the_thaw_that_a_write_waits_for() {
    const PIECES: u64 = 24;
    /// The pieces are so far apart that each needs a step of the heal.
    const STRIDE: u64 = 256 << 10;
    play(coded_volume("2+1"), |stage| {
        let mut sample = Sample::coded(stage);
        // The tail stays plain. A replica without any data of the file would get all pieces in a single step.
        stage.run(write(sample.file, (PIECES + 1) * STRIDE, b"tail"));
        stage.rest();
        stage.kill(2);
        stage.until(|| stage.in_sync(0).len() == 2);
        (1..=PIECES).for_each(|piece| _ = stage.run(write(sample.file, piece * STRIDE, b"missed")));
        let steps = Vec::from_iter((1..=PIECES).map(|piece| {
            stage.hold(body!(
                Replica(_, Message::ToMember(_, ToMember::Heal { key: Key::Data { start, .. }, .. }))
                    if *start / STRIDE == piece
            ))
        }));
        stage.boot(2);
        stage.until_caught(steps[0]);
        let writing = start_waiting(stage, sample.overwrite());
        // The steps end one by one, so the file is never free unless the heal begins no further ones.
        let mut steps_before_answer = 0;
        for step in steps {
            stage.until(|| stage.hits(step) > 0 || !writing.waits());
            if writing.waits() {
                steps_before_answer += 1;
                stage.sleep(50);
            }
            stage.cluster.rules.end(step, true);
        }
        assert_eq!(stage.errno(&writing), None);
        // Each of the two effects of the thaw may wait for the four steps that are under way.
        assert!(steps_before_answer <= 12, "the write has waited for {steps_before_answer} of {PIECES} steps");
        stage.run(truncate(sample.file, sample.data.len() as u64));
        sample.check();
    });
}

/// The primary's copy of a file has rotted while its brick had no checksums. It may have got new ones since.
fn rot_on_primary(gets_checksums: bool) {
    play(coded_volume("2+1"), |stage| {
        let (sample, checksums) = (Sample::plain(stage), stage.checksums_on(0, 0));
        let (file, size) = (sample.file, sample.data.len() as u64);
        let flip_byte = || {
            checksums.turn_off();
            stage.cluster.nodes[0].disks.lock().corrupt(file.home, file.gfid, 5, FlippedByte);
        };
        flip_byte();
        if gets_checksums {
            checksums.keep_up(Duration::from_secs(1), Checkpoint::Complete, Box::new(|| Ok(())));
            assert!(checksums.covers(&file.gfid, 0..size));
        }
        for _ in 0..SEVERAL_ATTEMPTS_MS {
            stage.sleep(1);
            if !gets_checksums {
                // The server's upkeep would create a new ledger.
                checksums.turn_off();
            }
        }
        assert!(coded_rows(&stage.cluster, file).is_empty(), "the primary's wrong data is coded");
        assert_eq!([0, 1, 2].map(|node| stage.stored_data(node, 0, file) == sample.data), [false, true, true]);
        // Nothing but the difference has kept the segment plain.
        flip_byte();
        stage.until(|| sample.is_coded());
        sample.check();
    });
}

#[test]
fn a_differing_copy_without_checksums_is_not_coded() {
    rot_on_primary(false);
}

#[test]
fn a_differing_copy_that_matches_its_own_checksums_is_not_coded() {
    rot_on_primary(true);
}

#[test]
fn a_punch_of_whole_coded_rows_works_on_a_full_volume_and_frees_their_fragments() {
    play(coded_volume("2+1"), |stage| {
        let mut sample = three_segments(stage);
        fill_set(stage, Some(1 << 20));
        assert_eq!(stage.call(write(sample.file, 6 * ROW as u64, b"more")).err(), Some(Errno::ENOSPC));
        // The first punch leaves a row in each of the outer segments.
        for (range, fragments) in [(ROW..5 * ROW, 2), (0..6 * ROW, 0)] {
            punch(stage, &mut sample, range);
            sample.check();
            stage.until(|| (0..3).all(|node| fragments_on(&stage.cluster, (node, SetId(0))).len() == fragments));
            sample.check();
        }
        assert_eq!(rows_written_back(stage), [0; 0]);
        fill_set(stage, None);
    });
}

#[test]
fn a_punch_that_is_refused_for_its_last_row_has_changed_nothing() {
    play(coded_volume("2+1"), |stage| {
        let sample = three_segments(stage);
        fill_set(stage, Some(1 << 20));
        let (object, mode) = (sample.file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
        let punch = Fop::Fallocate { object, mode, offset: 0, length: 5 * ROW as u64 + 1 };
        assert_eq!(stage.call(punch).err(), Some(Errno::ENOSPC));
        sample.check();
        fill_set(stage, None);
    });
}

#[test]
fn a_punch_thaws_only_the_rows_that_it_cuts() {
    play(coded_volume("2+1"), |stage| {
        let mut sample = three_segments(stage);
        punch(stage, &mut sample, 10..6 * ROW - 10);
        assert_eq!(rows_written_back(stage), [0, 5]);
        sample.check();
    });
}

/// Requires that the first attempt to code a file succeeds although a call changes the file just before its rows are mapped.
fn assert_attempt_survives(change: impl Fn(&Stage, &Sample) -> Fop) {
    play(coded_volume("2+1"), |stage| {
        let (sample, fragments) = (Sample::plain(stage), || fragments_on(&stage.cluster, (1, SetId(0))));
        let sealed = stage.hold(|it| {
            it.from == Host::Node(1)
                && matches!(it.body, Body::PeerReply(PeerCall::Fragment(call), _) if matches!(call.ask, Ask::Seal(_)))
        });
        stage.until_caught(sealed);
        let first = fragments();
        stage.run(change(stage, &sample));
        stage.release(sealed);
        stage.until(|| sample.is_coded());
        assert!(first.len() == 1 && fragments() == first, "a later attempt has coded the file");
        sample.check();
    });
}

#[test]
fn a_chmod_does_not_abort_a_coding_attempt() {
    let set = || SetAttr { perm: Some(0o600), ..SetAttr::default() };
    assert_attempt_survives(|_, sample| Fop::SetAttr { object: sample.file, set: set() });
}

#[test]
fn a_rename_does_not_abort_a_coding_attempt() {
    assert_attempt_survives(|stage, sample| rename(sample.entry, stage.name(ROOT, 0)));
}

#[test]
fn a_truncation_inside_a_coded_row_may_use_only_half_of_the_reserve() {
    play(coded_volume("2+1"), |stage| {
        let mut sample = three_segments(stage);
        let mut truncate_to = |size: usize| {
            let result = stage.call(truncate(sample.file, size as u64)).map(|_| sample.data.truncate(size));
            sample.check();
            result
        };
        fill_set(stage, Some(RESERVE_BYTES / 2 + (1 << 20)));
        assert_eq!(truncate_to(5 * ROW + 10), Ok(()));
        fill_set(stage, Some(RESERVE_BYTES / 2 - (1 << 20)));
        assert_eq!(truncate_to(3 * ROW + 10), Err(Errno::ENOSPC));
        // A truncation between two rows needs no space.
        assert_eq!(truncate_to(3 * ROW), Ok(()));
        fill_set(stage, None);
    });
}

#[test]
fn a_thaw_that_the_disk_refuses_halfway_keeps_the_time_and_the_capabilities() {
    const NAME: &[u8] = b"security.capability";
    const VALUE: [u8; 20] = [1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    play(coded_volume("2+1"), |stage| {
        let sample = Sample::coded(stage);
        let object = sample.file;
        stage.run(Fop::SetXattr { object, name: NAME.into(), value: VALUE.to_vec().into(), flags: 0 });
        let mtime = || stage.run(Fop::GetAttr { object }).attr.unwrap().mtime;
        let before = mtime();
        let read = stage.hold(
            |it| matches!(it.body, Body::PeerReply(PeerCall::Fragment(call), _) if matches!(call.ask, Ask::Read(..))),
        );
        // The write needs both rows. The primary's disk fills up after its free space was measured, and takes only one.
        let writing = stage.begin(0, write(object, ROW as u64 - 1, b"xx"));
        stage.until(|| stage.hits(read) > 0);
        stage.fill_disk(0, 0, Some(ROW as u64));
        stage.release(read);
        // The coder soon punches that row again, which would also restore the capabilities on the backups.
        for node in 0..3 {
            stage.until(|| stage.stored_data(node, 0, object)[..ROW] == sample.data[..ROW]);
            let xattrs = &stage.brick_on(node, 0).inodes[&object.gfid].xattrs;
            assert_eq!(xattrs.get(NAME), Some(&VALUE.to_vec()), "on node {node}");
        }
        assert_eq!(stage.errno(&writing), Some(Errno::ENOSPC));
        stage.fill_disk(0, 0, None);
        assert_eq!((stage.primary(0), mtime()), (0, before));
        stage.until(|| sample.is_coded());
        sample.check();
    });
}

/// The name of an attribute that takes so many bytes in the list of names, which ends each with a zero.
fn attribute_name(number: usize, bytes: usize) -> String {
    format!("user.{number:0width$}", width = bytes - "user.\0".len())
}

fn set_attribute(object: ObjectRef, number: usize, bytes: usize) -> Fop {
    Fop::SetXattr { object, name: attribute_name(number, bytes).into(), value: "v".into(), flags: 0 }
}

/// Fills the 63 KiB for a file's attribute names, except for the first page of a row map and the returned number of bytes.
fn fill_attribute_names(stage: &Stage, file: ObjectRef) -> usize {
    (1..(63 << 10) / 256).for_each(|number| _ = stage.run(set_attribute(file, number, 256)));
    256 - "trusted.brickfs.rows.1023\0".len()
}

#[test]
fn the_attribute_names_of_a_coded_file_leave_room_for_its_map() {
    play(coded_volume("2+1"), |stage| {
        let file = Sample::coded(stage).file;
        let room = fill_attribute_names(stage, file);
        assert_eq!(stage.call(set_attribute(file, 0, room + 1)).err(), Some(Errno::ENOSPC));
        stage.run(set_attribute(file, 0, room));
    });
}

#[test]
fn a_file_whose_attribute_names_leave_no_room_for_a_map_is_not_coded() {
    play(coded_volume("2+1"), |stage| {
        let object = stage.create((ROOT, "file"));
        let room = fill_attribute_names(stage, object);
        stage.run(set_attribute(object, 0, room + 1));
        stage.run(write_sync(object, 0, &pattern(0, ROWS * ROW)));
        stage.sleep(SEVERAL_ATTEMPTS_MS);
        assert!(coded_rows(&stage.cluster, object).is_empty(), "the file is coded");
        stage.run(Fop::RemoveXattr { object, name: attribute_name(0, room + 1).into() });
        stage.run(set_attribute(object, 0, room));
        stage.until(|| coded_rows(&stage.cluster, object).len() == ROWS);
    });
}

#[test]
fn a_write_to_a_full_set_waits_for_a_coder_that_is_about_to_start() {
    // Coding frees space only if a fragment is larger than a page.
    let geometry = Geometry::new(4, 2).and_then(|it| it.with_sizes(4096, 4)).unwrap();
    let segment = geometry.segment_bytes() as usize;
    for delay_ms in (0..2_400).step_by(300) {
        let mut scenario = coded_volume("4+2");
        scenario.coding.iter_mut().for_each(|plan| plan.geometry = geometry);
        play(scenario, |stage| {
            stage.command(crate::manager::option("coding-idle", "1h"));
            let file = Sample::plain(stage).file;
            let write_segment = |number: usize| {
                stage.run(write_sync(file, (number * segment) as u64, &pattern(number as _, segment)));
            };
            (0..3).for_each(write_segment);
            // The old coder ends when it learns of this, and the next one has not seen the file.
            stage.command(crate::manager::option("coding-idle", "2h"));
            stage.sleep(delay_ms);
            (0..3).for_each(|node| stage.fill_disk(node, 0, Some(RESERVE_BYTES + 2 * ROW as u64)));
            write_segment(3);
            fill_set(stage, None);
            stage.command(crate::manager::option("coding-idle", "100ms"));
        });
    }
}

#[test]
fn the_fragments_that_an_absent_replica_refers_to_stay_until_it_returns_or_the_disks_fill() {
    for is_full in [false, true] {
        play(coded_volume("2+1"), |stage| {
            let mut sample = Sample::coded(stage);
            stage.kill(2);
            stage.until(|| stage.in_sync(0).len() == 2);
            sample.data = pattern(2, ROWS * ROW);
            stage.run(write_sync(sample.file, 0, &sample.data));
            stage.sleep(20_000);
            assert_eq!(stage.cluster.counted(Event::FragmentCollected), 0);
            match is_full {
                true => fill_set(stage, Some(RESERVE_BYTES + ROW as u64)),
                false => stage.boot(2),
            }
            stage.until(|| stage.cluster.counted(Event::FragmentCollected) > 0);
            if is_full {
                fill_set(stage, None);
                stage.boot(2);
            }
            sample.check();
        });
    }
}
