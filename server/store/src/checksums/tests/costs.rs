//! The cost of an operation or a recovery follows what has changed, not the size of the brick or the file.

use super::{Brick, FILE, SET, nth};
use crate::checksums::{Checkpoint, DAMAGED, PIECE_BYTES};
use crate::condition::BrickCondition as _;
use crate::sim::disk::content::Corruption::BadSector;
use crate::{BrickStore as _, WritableStore as _};
use std::time::Duration;

/// Finishes the background work, and returns the files that it has visited and the bytes that it has hashed.
fn work_off(brick: &Brick) -> (u64, u64) {
    let batches = std::iter::from_fn(|| brick.checksums().has_work().then(|| brick.checksums().work().unwrap()));
    batches.fold((0, 0), |(files, bytes), it| (files + it.files, bytes + it.bytes))
}

fn checkpoint(brick: &Brick, kind: Checkpoint) {
    brick.checksums().keep_up(Duration::ZERO, kind, brick.store.flusher());
}

/// A brick on which `FILE` has so many pieces, beside three small files in its table.
fn with_image(pieces: u64) -> Brick {
    let mut brick = Brick::new(0).with_small_files(4);
    brick.write(FILE, 0, &vec![1; (pieces * PIECE_BYTES) as usize]).unwrap();
    brick.sync();
    brick
}

#[test]
fn sixteen_times_the_files_cost_one_more_table_of_totals() {
    for is_upgraded in [false, true] {
        let [small, large] = [32, 512].map(|count| {
            let mut brick = if is_upgraded { Brick::before_upgrade(0) } else { Brick::new(0) }.with_small_files(count);
            brick.restart();
            brick.checksums().allow_extended_forms();
            brick.sync();
            brick.restart();
            brick.take_counts();
            brick.read(FILE, 0, 4).and(brick.write(FILE, 4, b"more")).unwrap();
            brick.sync();
            assert_eq!(brick.checksums().status().files, u64::from(count));
            brick.take_counts()
        });
        let more = [large.read_bytes - small.read_bytes, large.written_bytes - small.written_bytes];
        assert!(more.iter().all(|bytes| *bytes < 150), "{small:?} {large:?}");
    }
}

#[test]
fn only_the_changed_files_are_visited_after_a_kill() {
    for count in [20, 200] {
        let mut brick = Brick::new(0).with_small_files(count);
        brick.store.note_clean();
        brick.lose_power(|_| 0);
        brick.write(nth(1), 4, b"more").and(brick.store.delete_orphan(&nth(2))).unwrap();
        brick.create(nth(count)).and(brick.write(nth(count), 0, b"new")).unwrap();
        brick.restart();
        // The list of these files outlives a checkpoint and another kill.
        checkpoint(&brick, Checkpoint::Complete);
        brick.restart();
        brick.take_counts();
        assert_eq!((work_off(&brick), brick.take_counts().entries), ((3, 11), 0));
        assert_eq!(brick.checksums().status().covered_bytes, 4 * u64::from(count) + 3);
    }
}

#[test]
fn a_rebuild_continues_after_a_kill_or_a_reboot() {
    for (count, reboots) in [(40, false), (40, true), (160, false), (160, true)] {
        let mut brick = Brick::new(0).with_small_files(count);
        brick.checksums().turn_off();
        checkpoint(&brick, Checkpoint::IfLarge);
        let mut visited = 0;
        while visited < u64::from(count) / 2 {
            visited += brick.checksums().work().unwrap().files;
        }
        if reboots {
            brick.store.note_clean();
            brick.lose_power(|_| 0);
        } else {
            checkpoint(&brick, Checkpoint::Periodic);
            brick.restart();
        }
        assert!(visited + work_off(&brick).0 <= u64::from(count));
        assert_eq!(brick.checksums().status().covered_bytes, 4 * u64::from(count));
    }
}

#[test]
fn a_power_loss_rehashes_only_the_regions_that_were_being_written() {
    for pieces in [100, 1_000] {
        let mut brick = with_image(pieces);
        brick.rot(50 * PIECE_BYTES);
        (1..4).for_each(|neighbour| brick.write(nth(neighbour), 0, b"new").unwrap());
        [10, 90].into_iter().for_each(|piece| brick.write(FILE, piece * PIECE_BYTES, b"new").unwrap());
        brick.lose_power(|count| count - 1);
        assert_eq!(work_off(&brick).1, 4 * PIECE_BYTES + 3 * 4);
        assert_eq!(brick.read(FILE, 50 * PIECE_BYTES, 1), Err(DAMAGED));
        assert_eq!(brick.read(FILE, 90 * PIECE_BYTES, 3), Ok(b"new".to_vec()));
    }
}

#[test]
fn the_regions_of_a_busy_file_widen_to_save_syncs_and_narrow_again() {
    for (pieces, stride) in [(100, 1), (100, 37), (1_000, 1), (1_000, 37)] {
        let (mut brick, mut syncs) = (with_image(pieces), 0);
        for offset in (0..pieces).map(|it| it * stride % pieces * PIECE_BYTES) {
            syncs += u32::from(!brick.checksums().ask_to_change(&FILE, offset..offset + 1));
            brick.write(FILE, offset, b"x").unwrap();
        }
        assert!(syncs <= 3 * pieces.ilog2(), "{syncs} syncs for {pieces} pieces");
        for _ in 0..40 {
            brick.write(FILE, 0, b"x").unwrap();
            checkpoint(&brick, Checkpoint::Periodic);
        }
        brick.lose_power(|count| count - 1);
        assert_eq!(work_off(&brick).1, 2 * PIECE_BYTES);
    }
}

#[test]
fn a_rebuild_marks_a_bad_block_and_hashes_its_neighbours() {
    let brick = with_image(100);
    brick.checksums().turn_off();
    brick.disks.lock().corrupt(SET, FILE, 4096, BadSector);
    brick.sync();
    let status = brick.checksums().status();
    assert_eq!(status.data_bytes - status.covered_bytes, PIECE_BYTES);
    assert_eq!(brick.checksums().damaged(), [(FILE, 4096..8192)]);
}

#[test]
fn opening_a_brick_after_a_power_loss_reads_no_table() {
    let [few, many] = [1, 30].map(|changed| {
        let mut brick = Brick::new(0).with_small_files(30);
        (0..changed).for_each(|index| brick.write(nth(index), 0, b"new").unwrap());
        brick.take_counts();
        brick.lose_power(|count| count - 1);
        let read_bytes = brick.take_counts().read_bytes;
        // The intents end before anything has used their tables.
        checkpoint(&brick, Checkpoint::Complete);
        brick.restart();
        assert!((0..changed).all(|index| brick.read(nth(index), 0, 3) == Ok(b"new".to_vec())));
        read_bytes
    });
    assert_eq!(few, many);
}
