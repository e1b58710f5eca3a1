//! A scrub finds damage that no read meets, and does not pass for complete if it has left something unchecked.

use super::support::*;
use crate::disk::content::Corruption::{BadSector, FlippedByte};
use brickfs_common::health::BrickStatus;
use brickfs_common::scrub::Cursor;
use brickfs_set::scrub::{Batch, Reader, describe};
use brickfs_store::checksums::Checkpoint;
use std::time::Duration;

/// Less than a page, so writing it again does not replace a bad sector.
const GOOD: [u8; 100] = [7; 100];

#[test]
fn a_scrub_that_is_interrupted_by_a_restart_verifies_each_file_of_a_backup_once() {
    play(Scenario { checkpoint_ticks: Some(1), ..volume(1, 2) }, |stage| {
        let mut files: Vec<_> = (0..36).map(|number| stage.create((ROOT, number.to_string().as_str()))).collect();
        files.sort_by_key(|file| file.gfid);
        for file in &files {
            stage.run(write(*file, 0, &GOOD));
        }
        stage.rest();
        stage.sleep(6_000);
        let damaged = [(files[0], BadSector), (files[35], FlippedByte)];
        for (file, how) in damaged {
            stage.cluster.nodes[1].disks.lock().corrupt(file.home, file.gfid, 1, how);
        }
        let step = |cursor| {
            let server = stage.cluster.nodes[1].process().unwrap().server().unwrap();
            Reader::new(cursor).step(&server.volume, files[0].home).unwrap()
        };
        let first = step(Cursor::default());
        stage.sleep(3_000);
        stage.restart(1);
        stage.rest();
        let second = step(first.next.unwrap());
        assert_eq!((first.files + second.files, second.next, first.error.or(second.error)), (36, None, None));
        assert!(first.found_damage && second.found_damage);
        stage.until(|| damaged.iter().all(|(file, _)| stage.stored_data(1, 0, *file) == GOOD));
    });
}

/// Runs a script on a single brick with one file. The brick has no ledger until the script calls `keep_up`.
fn with_file(script: impl FnOnce(&Stage, ObjectRef)) {
    play_unchecked(volume(1, 1), |stage| {
        allow_checksums(stage);
        let file = stage.create((ROOT, "file"));
        stage.run(write(file, 0, &GOOD));
        script(stage, file);
    });
}

/// Does all the work on the ledger that is due, without a checkpoint.
fn keep_up(stage: &Stage) {
    stage.checksums_on(0, 0).keep_up(Duration::from_secs(1), Checkpoint::IfLarge, Box::new(|| Ok(())));
}

fn next_batch(stage: &Stage, reader: &mut Reader) -> Option<Batch> {
    reader.step(&stage.process(0).server().unwrap().volume, SetId(0))
}

fn fail_opens(stage: &Stage, file: ObjectRef, error: Option<Errno>) {
    stage.cluster.nodes[0].disks.lock().fail_opens(file.home, file.gfid, error);
}

#[test]
fn a_shortage_of_descriptors_repeats_a_batch_instead_of_failing_the_scrub() {
    with_file(|stage, file| {
        keep_up(stage);
        let mut reader = Reader::new(Cursor::default());
        fail_opens(stage, file, Some(Errno::EMFILE));
        assert!(next_batch(stage, &mut reader).is_none());
        fail_opens(stage, file, None);
        let batch = next_batch(stage, &mut reader).unwrap();
        assert_eq!((batch.files, batch.error, batch.next), (1, None, None));
    });
}

#[test]
fn a_scrub_fails_while_the_ledger_has_a_problem() {
    with_file(|stage, _| {
        let flush = Box::new(|| Err(Errno::ENOSPC));
        stage.checksums_on(0, 0).keep_up(Duration::from_secs(1), Checkpoint::Periodic, flush);
        let batch = next_batch(stage, &mut Reader::new(Cursor::default())).unwrap();
        assert!(batch.error.as_ref().is_some_and(|error| error.contains("cannot be saved")), "{batch:?}");
    });
}

#[test]
fn a_file_that_cannot_be_opened_fails_the_scrub_instead_of_delaying_it_forever() {
    with_file(|stage, file| {
        fail_opens(stage, file, Some(Errno::EIO));
        keep_up(stage);
        let mut reader = Reader::new(Cursor::default());
        assert!(next_batch(stage, &mut reader).is_none(), "one failed walk may only have met a replaced file");
        for _ in 0..4 {
            stage.sleep(15_000);
            keep_up(stage);
        }
        let status = stage.checksums_on(0, 0).status();
        assert!(status.problem.as_ref().is_some_and(|problem| problem.contains("is incomplete")), "{status:?}");
        assert!(stage.checksums_on(0, 0).problem().is_some(), "'volume sync' would succeed");
        assert!(next_batch(stage, &mut reader).is_some_and(|batch| batch.error.is_some()));
    });
}

#[test]
fn a_ledger_counts_as_building_until_the_existing_data_is_hashed() {
    with_file(|stage, file| {
        let (checksums, volume) = (stage.checksums_on(0, 0), stage.process(0).server().unwrap().volume);
        let shown = || {
            let mut status = BrickStatus::new(file.home, &stage.map().sets[0].members[0]);
            describe(volume.lock().brick(file.home).unwrap(), &mut status);
            status.ledger.map(|ledger| (ledger.building, ledger.checksummed_bytes))
        };
        // Each range of data takes a step, so the batch that ends the walk cannot hash them all.
        (1..=8).for_each(|range| _ = stage.run(write(file, range << 20, &GOOD)));
        checksums.keep_up(Duration::ZERO, Checkpoint::IfLarge, Box::new(|| Ok(())));
        stage.until(|| checksums.work().is_ok() && !checksums.status().is_rebuilding);
        assert!(matches!(shown(), Some((true, _))));
        keep_up(stage);
        assert_eq!(shown(), Some((false, (8 << 20) + GOOD.len() as u64)));
    });
}

#[test]
fn a_brick_without_replicas_names_its_files() {
    use brickfs_set::replication::inspect::{Answer, Question, answer_heal};
    with_file(|stage, file| {
        let (volume, brick) = (stage.process(0).server().unwrap().volume, stage.map().sets[0].primary);
        let question = Question::Paths(vec![brickfs_replication::key::Key::Object { gfid: file.gfid }]);
        let answer = answer_heal(&volume, file.home, brick, question).ok();
        assert_eq!(answer, Some(Answer::Paths(vec![Some("/file".to_owned())])));
    });
}
