//! Changes and heals that meet an unreadable block.

use super::{Brick, FILE, SET};
use crate::WritableStore as _;
use crate::checksums::DAMAGED;
use crate::checksums::bad_blocks::BadBlock;
use crate::heal::HealStore as _;
use crate::sim::disk::content::Corruption::BadSector;
use brickfs_common::errno::Errno;
use brickfs_records::effect::Step;
use brickfs_replication::key::Key;

type Change = fn(&mut Brick) -> Result<(), Errno>;

/// Each keeps the start of the last piece.
const CHANGES: [Change; 6] = [
    |brick| brick.write(FILE, 6_000, b"appended"),
    |brick| brick.write(FILE, 20_000, b"beyond"),
    |brick| brick.write(FILE, 5_000, b"within"),
    |brick| brick.truncate(FILE, 5_000),
    |brick| brick.truncate(FILE, 20_000),
    |brick| brick.apply(Step::Fallocate { gfid: FILE.0, mode: 3, offset: 5_000, length: 100 }),
];

/// A file of 6,000 bytes. On node 0, its last block is unreadable.
fn brick(node: usize) -> Brick {
    let mut brick = Brick::with_file(node);
    brick.truncate(FILE, 6_000).unwrap();
    brick.sync();
    if node == 0 {
        brick.disks.lock().corrupt(SET, FILE, 4096, BadSector);
    }
    brick
}

#[test]
fn a_change_passes_a_bad_block_and_a_returning_replica_still_restores_it() {
    for (index, change) in CHANGES.iter().enumerate() {
        let [mut bad, mut right] = [0, 1].map(brick);
        change(&mut bad).and(change(&mut right)).unwrap();
        assert_eq!(bad.read(FILE, 4096, 1), Err(DAMAGED));
        // A heal truncates first, and then the returning copy no longer matches the old checksum.
        if index != 3 {
            let mut returning = brick(2);
            returning.heal_from(&mut bad).unwrap();
            assert!(returning.read(FILE, 0, 30_000) == right.read(FILE, 0, 30_000), "change {index}");
        }
    }
}

#[test]
fn a_heal_replaces_a_bad_last_block() {
    for change in CHANGES {
        let [mut bad, mut right] = [0, 1].map(brick);
        change(&mut right).unwrap();
        bad.heal_from(&mut right).unwrap();
        assert!(bad.read(FILE, 0, 30_000) == right.read(FILE, 0, 30_000));
    }
}

#[test]
fn the_last_copy_of_a_bad_block_goes_only_if_all_its_bytes_are_overwritten() {
    let mut bad = brick(0);
    let _last_copy = bad.checksums().as_last_copy();
    assert_eq!(CHANGES.map(|change| change(&mut bad)), [Err(Errno::EIO); 6]);
    assert!(bad.checksums().known_sum(&FILE, 4096).is_some());
    bad.write(FILE, 0, &[2; 6_000]).unwrap();
    assert_eq!((bad.read(FILE, 4096, 1), bad.checksums().damaged()), (Ok(vec![2]), Vec::new()));
}

#[test]
fn no_crash_turns_a_bad_block_into_valid_zeros() {
    for calls in 0.. {
        let mut is_done = false;
        for keeps_all in [false, true] {
            let mut bad = brick(0);
            bad.disks.lock().process.die_after(calls);
            is_done = bad.write(FILE, 5_000, b"within").is_ok();
            bad.lose_power(|count| if keeps_all { count - 1 } else { 0 });
            bad.sync();
            assert_ne!(bad.read(FILE, 4096, 1), Ok(vec![0]), "after {calls} calls");
        }
        if is_done {
            break;
        }
    }
}

#[test]
fn a_block_that_is_readable_at_the_second_attempt_stays() {
    let mut brick = brick(1);
    let (checksums, reported) = (brick.checksums().clone(), BadBlock { piece: 1, is_needed: true });
    checksums.free_bad_block(&mut checksums.lock(), &FILE, &brick.raw(), reported).unwrap();
    assert_eq!((checksums.damaged(), brick.read(FILE, 4096, 1)), (Vec::new(), Ok(vec![1])));
}

#[test]
fn a_returning_replica_restores_a_changed_bad_block_that_it_gets_in_parts() {
    let [mut bad, mut right, mut returning] = [0, 1, 2].map(brick);
    bad.write(FILE, 5_000, b"within").and(right.write(FILE, 5_000, b"within")).unwrap();
    for (start, end) in [(5_000, 5_006), (5_006, 6_000), (4_096, 5_000)] {
        let (key, content) = bad.store.read_key(&Key::Data { gfid: FILE, start, end }, usize::MAX).unwrap();
        returning.store.take_over(&key, &content).unwrap();
        assert!(returning.read(FILE, 0, 6_000) == right.read(FILE, 0, 6_000), "after {start}..{end}");
    }
}
