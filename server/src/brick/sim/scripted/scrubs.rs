//! A scrub finds damage that no read meets.

use super::support::*;
use crate::brick::set::scrub::Reader;
use crate::brick::sim::disk::content::Corruption::{BadSector, FlippedByte};
use brickfs_common::scrub::Cursor;

/// Less than a page, so writing it again does not replace a bad sector.
const GOOD: [u8; 100] = [7; 100];

#[test]
fn a_scrub_that_is_interrupted_by_a_restart_verifies_each_file_of_a_backup_once() {
    play(Scenario { checkpoint_ticks: Some(1), ..volume(1, 2) }, |stage| {
        let mut files: Vec<_> = (0..260).map(|number| stage.create((ROOT, number.to_string().as_str()))).collect();
        files.sort_by_key(|file| file.gfid);
        for file in &files {
            stage.run(write(*file, 0, &GOOD));
        }
        stage.rest();
        stage.sleep(6_000);
        let damaged = [(files[0], BadSector), (files[259], FlippedByte)];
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
        assert_eq!((first.files + second.files, second.next, first.error.or(second.error)), (260, None, None));
        assert!(first.found_damage && second.found_damage);
        stage.until(|| damaged.iter().all(|(file, _)| stage.stored_data(1, 0, *file) == GOOD));
    });
}
