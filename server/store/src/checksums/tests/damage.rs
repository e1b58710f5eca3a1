//! Damaged data is never handed out, and never gets a valid checksum.

use super::{Brick, FILE, REGION_BYTES, REGIONS, UNLIMITED};
use crate::checksums::{Checkpoint, DAMAGED};
use crate::feed::Edit;
use crate::files::FileStore as _;
use crate::sim::disk::Failure;
use crate::{BrickStore as _, WritableStore as _, fs};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;

const OTHER: Gfid = Gfid([8; 16]);

#[test]
fn every_way_to_read_refuses_a_rotten_piece_and_no_other() {
    for piece in REGIONS.map(|start| start + 8192).into_iter().chain([1 << 20]) {
        let mut brick = Brick::with_file(0);
        brick.create(OTHER).unwrap();
        brick.rot(piece + 100);
        assert_eq!(brick.store.open_file(&FILE).unwrap().read_cached(piece + 4000, 1), Err(DAMAGED));
        assert_eq!(brick.read(FILE, piece - 1, 2), Err(DAMAGED));
        assert_eq!(brick.store.copy_range((&FILE, piece), (&OTHER, 0), 10), Err(DAMAGED));
        assert_eq!(brick.store.reader(&FILE).unwrap()(piece, piece + 10).err(), Some(DAMAGED));
        assert!(brick.read(FILE, piece - 4096, 4096).is_ok() && brick.read(FILE, piece + 4096, 4096).is_ok());
        assert_eq!(brick.checksums().damaged(), [(FILE, piece..piece + 4096)]);
    }
}

#[test]
fn a_patch_that_is_rebuilt_from_rotten_bytes_does_not_make_its_piece_good() {
    let mut brick = Brick::before_upgrade(0);
    brick.sync();
    brick.create(FILE).and_then(|()| brick.write(FILE, 0, &[1; 4096])).unwrap();
    brick.sync();
    brick.rot(3000);
    brick.write(FILE, 0, &[2; 100]).unwrap();
    brick.rot(50);
    brick.write(FILE, 100, &[2; 100]).unwrap();
    brick.sync();
    brick.restart();
    brick.write(FILE, 200, &[2; 3896]).unwrap();
    assert_eq!(brick.read(FILE, 0, 100), Err(DAMAGED));
}

#[test]
fn a_patch_does_not_give_the_bytes_of_a_failed_write() {
    let mut brick = Brick::with_file(0);
    let written = |brick: &Brick| {
        let content = brick.checksums().read_unverified(&FILE, 0, 4096).unwrap();
        brick.checksums().patch(&FILE, 0, &content).unwrap().written(0, 0..100, &content).map(Vec::from)
    };
    brick.rot(3000);
    brick.write(FILE, 0, &[2; 100]).unwrap();
    brick.rot(10);
    assert_eq!(written(&brick), Some(vec![2; 100]));
    brick.checksums().edit(&FILE, &brick.raw(), Edit::Write(50, &[3; 150]), || Err(Errno::ENOSPC)).unwrap_err();
    assert_eq!(written(&brick), None);
    brick.write(FILE, 1000, b"later").unwrap();
    assert_eq!(written(&brick), None);
}

#[test]
fn a_partial_change_of_a_rotten_piece_leaves_it_damaged_until_it_is_overwritten() {
    for truncates in [false, true] {
        let mut brick = Brick::with_file(0);
        brick.rot(100);
        if truncates { brick.truncate(FILE, 200) } else { brick.write(FILE, 200, b"new") }.unwrap();
        assert_eq!(brick.read(FILE, 0, 1), Err(DAMAGED));
        brick.lose_power(|_| 0);
        brick.sync();
        assert_eq!(brick.read(FILE, 0, 1), Err(DAMAGED));
        brick.write(FILE, 0, &[2; 4096]).unwrap();
        brick.lose_power(|_| 0);
        assert_eq!((brick.read(FILE, 100, 1), brick.checksums().damaged()), (Ok(vec![2]), Vec::new()));
    }
}

#[test]
fn a_file_that_was_resized_on_the_brick_keeps_its_size_and_can_be_repaired_or_accepted() {
    for (wrong_size, accepts) in [(0, false), (5000, false), (30_000, false), (5000, true), (30_000, true)] {
        let mut brick = Brick::with_file(0);
        brick.truncate(FILE, 10_000).unwrap();
        fs::ftruncate(&brick.raw(), wrong_size).unwrap();
        assert_eq!((brick.store.attr(&FILE).unwrap().size, brick.read(FILE, 0, 10_000)), (10_000, Err(DAMAGED)));
        let mut wanted = vec![1; 10_000];
        if accepts {
            brick.checksums().accept(&FILE).unwrap();
            wanted.resize(wrong_size as usize, 0);
        } else {
            brick.store.repair_data(&FILE, 0..12_288, &wanted).unwrap();
        }
        assert_eq!(brick.checksums().damaged(), []);
        assert!(brick.read(FILE, 0, 40_000) == Ok(wanted), "{wrong_size} bytes");
    }
}

#[test]
fn a_repair_writes_only_marked_pieces() {
    let mut brick = Brick::with_file(0);
    brick.rot(4095);
    assert_eq!(brick.read(FILE, 0, 8192), Err(DAMAGED));
    brick.write(FILE, 4096, &[2; 4096]).unwrap();
    assert_eq!(brick.store.repair_data(&FILE, 0..8192, &[1; 8192]), Ok(1));
    assert_eq!(brick.read(FILE, 4095, 2), Ok(vec![1, 2]));
}

#[test]
fn a_heal_passes_marks_on_and_keeps_good_pieces() {
    let (mut source, mut good, mut new) = (Brick::with_file(0), Brick::with_file(1), Brick::new(2));
    source.rot(5000);
    good.rot(9000);
    good.heal_from(&mut source).unwrap();
    assert!(good.read(FILE, 0, REGION_BYTES) == Ok(vec![1; REGION_BYTES]));
    new.heal_from(&mut source).unwrap();
    new.sync();
    assert_eq!((new.read(FILE, 0, 1), new.read(FILE, 5000, 1)), (Ok(vec![1]), Err(DAMAGED)));
}

#[test]
fn a_heal_applies_the_changes_of_a_damaged_piece_to_a_good_copy() {
    for missed in 0..=3 {
        let [mut source, mut good, mut right] = [0, 1, 2].map(Brick::with_file);
        let change = |brick: &mut Brick, nth| match nth {
            0 => brick.write(FILE, 4500, b"first"),
            1 => brick.write(FILE, 4000, &[2; 200]),
            _ => brick.write(FILE, 5500, b"third"),
        };
        source.rot(5000);
        for nth in 0..3 {
            change(&mut source, nth).and(change(&mut right, nth)).unwrap();
        }
        (0..3 - missed).for_each(|nth| change(&mut good, nth).unwrap());
        source.restart();
        good.heal_from(&mut source).unwrap();
        assert!(good.read(FILE, 0, REGION_BYTES) == right.read(FILE, 0, REGION_BYTES), "{missed} missed");
    }
}

#[test]
fn a_heal_applies_a_change_that_has_overwritten_a_part_of_the_damage() {
    let [mut source, mut good] = [0, 1].map(Brick::with_file);
    source.raw().write_all_at(&[0; 4096], 4096).unwrap();
    source.write(FILE, 4500, &[2; 2]).unwrap();
    good.heal_from(&mut source).unwrap();
    assert_eq!(good.read(FILE, 4499, 4), Ok(vec![1, 2, 2, 1]));
}

#[test]
fn a_heal_applies_a_change_as_it_was_before_further_damage() {
    let [mut source, mut good] = [0, 1].map(Brick::with_file);
    source.rot(5000);
    source.write(FILE, 4500, b"first").unwrap();
    source.rot(4501);
    good.heal_from(&mut source).unwrap();
    assert_eq!(good.read(FILE, 4499, 6), Ok(b"\x01first".to_vec()));
}

#[test]
fn damaged_bytes_from_another_brick_do_not_count_as_a_change() {
    let [mut source, mut good] = [0, 1].map(Brick::with_file);
    source.rot(5000);
    source.write(FILE, 4500, b"rotten").unwrap();
    source.checksums().mark_damaged(&FILE, &[(4096, None)]).unwrap();
    good.heal_from(&mut source).unwrap();
    assert_eq!(good.read(FILE, 4500, 1), Err(DAMAGED));
}

#[test]
fn a_brick_that_was_healed_with_damage_still_recognises_a_good_copy() {
    let (mut source, mut second, mut good) = (Brick::with_file(0), Brick::new(1), Brick::with_file(2));
    source.rot(5000);
    second.heal_from(&mut source).unwrap();
    good.heal_from(&mut second).unwrap();
    assert_eq!(good.read(FILE, 5000, 1), Ok(vec![1]));
}

#[test]
fn a_heal_passes_any_number_of_bad_sectors_but_not_a_failed_disk() {
    use crate::sim::disk::content::Corruption::BadSector;
    // Every second piece is bad, and these are more than a file can have marks.
    const PIECES: u64 = 1_040;
    let (mut source, mut new) = (Brick::with_file(0), Brick::new(1));
    source.write(FILE, 0, &vec![2; PIECES as usize * 4096]).unwrap();
    source.sync();
    (0..PIECES).step_by(2).for_each(|piece| source.disks.lock().corrupt(super::SET, FILE, piece * 4096, BadSector));
    new.heal_from(&mut source).unwrap();
    new.lose_power(|count| count - 1);
    new.sync();
    for piece in [0, 500, PIECES - 2] {
        let read = [piece, piece + 1].map(|piece| new.read(FILE, piece * 4096, 1));
        assert_eq!(read, [Err(DAMAGED), Ok(vec![2])], "piece {piece}");
    }
    source.disks.lock().fail(0, Some(Failure::AllReads));
    assert_eq!(new.heal_from(&mut source), Err(Errno::EIO));
}

#[test]
fn a_scrub_skips_holes_finds_data_in_them_and_stores_its_marks() {
    let mut brick = Brick::with_file(0);
    brick.truncate(FILE, 1 << 40).unwrap();
    brick.sync();
    brick.rot(1 << 39);
    assert_eq!(brick.checksums().scrub(&FILE, 0, 32 << 20).unwrap().next, None);
    brick.lose_power(|_| 0);
    assert_eq!(brick.checksums().damaged(), [(FILE, 1 << 39..(1 << 39) + 4096)]);
}

#[test]
fn a_piece_that_was_unreadable_for_a_while_is_served_again() {
    let mut brick = Brick::with_file(0);
    brick.disks.lock().fail(0, Some(Failure::Reads));
    brick.checksums().verify(&FILE, 0..8192).unwrap();
    assert_eq!(brick.checksums().accept(&FILE), Err(Errno::EIO));
    brick.disks.lock().fail(0, None);
    brick.sync();
    brick.restart();
    assert_eq!(brick.checksums().damaged(), [(FILE, 4096..8192)]);
    assert_eq!((brick.read(FILE, 4096, 1), brick.checksums().damaged()), (Ok(vec![1]), Vec::new()));
}

#[test]
fn the_digest_of_a_file_depends_only_on_its_content() {
    let [mut one, mut other] = [0, 1].map(Brick::with_file);
    one.write(FILE, 1 << 30, &[0; 5000]).unwrap();
    other.truncate(FILE, (1 << 30) + 5000).unwrap();
    let digest = one.checksums().digest(&FILE).unwrap();
    assert_eq!(other.checksums().digest(&FILE), Some(digest));
    other.write(FILE, 1 << 29, b"x").unwrap();
    assert_ne!(other.checksums().digest(&FILE).unwrap(), digest);
}

#[test]
fn a_seek_does_not_skip_lost_data() {
    let size = REGIONS[2] + REGION_BYTES as u64;
    for size_on_brick in [0, size] {
        let mut brick = Brick::with_file(0);
        assert_eq!(brick.store.seek_in(&FILE, 30_000, libc::SEEK_DATA), Ok(REGIONS[1]));
        fs::ftruncate(&brick.raw(), 0).and_then(|()| fs::ftruncate(&brick.raw(), size_on_brick)).unwrap();
        let found = [libc::SEEK_DATA, libc::SEEK_HOLE].map(|whence| brick.store.seek_in(&FILE, 0, whence));
        assert_eq!(found, [Ok(0), Ok(size)]);
        assert!(brick.store.attr(&FILE).unwrap().blocks > 0);
    }
}

#[test]
fn a_heal_from_a_file_that_was_resized_on_the_brick_leaves_a_good_replica_intact() {
    let size = REGIONS[2] + REGION_BYTES as u64;
    for wrong_size in [0, size + 10_000] {
        let [mut source, mut good] = [0, 1].map(Brick::with_file);
        source.rot(size + 5000);
        fs::ftruncate(&source.raw(), wrong_size).unwrap();
        good.heal_from(&mut source).unwrap();
        assert_eq!(good.checksums().damaged(), []);
        assert!(good.read(FILE, REGIONS[2], 2 * REGION_BYTES) == Ok(vec![1; REGION_BYTES]));
    }
}

#[test]
fn a_size_that_is_known_to_be_wrong_is_not_adopted_after_a_crash() {
    let size = REGIONS[2] + REGION_BYTES as u64;
    for wrong_size in [size - 10_000, size + 10_000] {
        let mut brick = Brick::with_file(0);
        brick.write(FILE, 0, b"new").unwrap();
        fs::ftruncate(&brick.raw(), wrong_size).unwrap();
        brick.checksums().scrub(&FILE, 0, u64::MAX).unwrap();
        brick.lose_power(|count| count - 1);
        brick.sync();
        assert_eq!((brick.store.attr(&FILE).unwrap().size, brick.read(FILE, size - 1, 1)), (size, Err(DAMAGED)));
    }
}

#[test]
fn a_wrong_size_that_a_read_has_found_is_not_adopted_after_a_crash() {
    let (mut brick, size) = (Brick::with_file(0), REGIONS[2] + REGION_BYTES as u64);
    // The intent of this overwrite makes the ledger forget the file's size in a power loss.
    brick.write(FILE, 0, b"new").unwrap();
    fs::ftruncate(&brick.raw(), size - 10_000).unwrap();
    assert_eq!(brick.read(FILE, size - 1, 1), Err(DAMAGED));
    brick.checksums().keep_up(UNLIMITED, Checkpoint::IfLarge, brick.store.flusher());
    brick.lose_power(|count| count - 1);
    brick.sync();
    assert_eq!((brick.store.attr(&FILE).unwrap().size, brick.read(FILE, size - 1, 1)), (size, Err(DAMAGED)));
}

#[test]
fn a_size_that_is_known_to_be_wrong_outlives_an_overwrite_and_a_ledger_that_fails() {
    let size = REGIONS[2] + REGION_BYTES as u64;
    for ledger_fails in [false, true] {
        let mut brick = Brick::with_file(0);
        fs::ftruncate(&brick.raw(), 8192).unwrap();
        brick.checksums().scrub(&FILE, 0, u64::MAX).unwrap();
        if ledger_fails {
            fs::remove_tree(brick.own("ledger")).unwrap();
        }
        brick.write(FILE, 0, b"new").unwrap();
        if !ledger_fails {
            brick.lose_power(|count| count - 1);
        }
        for _ in 0..2 {
            assert_eq!((brick.store.attr(&FILE).unwrap().size, brick.read(FILE, 8192, 1)), (size, Err(DAMAGED)));
            brick.sync();
        }
    }
}

#[test]
fn an_append_without_a_ledger_does_not_turn_a_lost_tail_into_zeros() {
    let mut brick = Brick::with_file(0);
    fs::ftruncate(&brick.raw(), 8192).unwrap();
    brick.checksums().scrub(&FILE, 0, u64::MAX).unwrap();
    fs::remove_tree(brick.own("ledger")).unwrap();
    brick.write(FILE, 0, b"new").unwrap();
    assert!(!brick.checksums().is_on());
    brick.write(FILE, REGIONS[2] + REGION_BYTES as u64, b"appended").unwrap();
    for _ in 0..2 {
        assert_eq!(brick.read(FILE, 8192, 1), Err(DAMAGED));
        brick.sync();
    }
}

#[test]
fn marks_outlive_a_ledger_that_fails() {
    let mut brick = Brick::with_file(0);
    brick.rot(4095);
    assert_eq!(brick.read(FILE, 0, 8192), Err(DAMAGED));
    fs::remove_tree(brick.own("ledger")).unwrap();
    brick.write(FILE, 4000, &[2; 5000]).unwrap();
    for is_on in [false, true] {
        assert_eq!(brick.checksums().is_on(), is_on);
        assert_eq!((brick.read(FILE, 0, 1), brick.read(FILE, 4096, 1)), (Err(DAMAGED), Ok(vec![2])));
        brick.sync();
    }
}

/// A brick that has marked the first piece of `FILE`. Its ledger is deleted, which the next save will notice.
fn with_mark_and_deleted_ledger() -> Brick {
    let mut brick = Brick::with_file(0);
    brick.rot(100);
    assert_eq!(brick.read(FILE, 0, 1), Err(DAMAGED));
    fs::remove_tree(brick.own("ledger")).unwrap();
    brick
}

/// The same after it has given the ledger up, and before it has made a new one.
fn with_mark_and_no_ledger() -> Brick {
    let mut brick = with_mark_and_deleted_ledger();
    brick.write(FILE, 8192, b"new").unwrap();
    assert!(!brick.checksums().is_on());
    brick
}

#[test]
fn a_heal_passes_on_the_marks_of_a_failed_ledger() {
    let (mut source, mut new) = (with_mark_and_no_ledger(), Brick::new(1));
    new.heal_from(&mut source).unwrap();
    new.sync();
    assert_eq!((new.read(FILE, 100, 1), new.read(FILE, 4096, 1)), (Err(DAMAGED), Ok(vec![1])));
}

#[test]
fn a_copy_refuses_data_that_a_failed_ledger_had_marked() {
    let mut brick = with_mark_and_no_ledger();
    brick.create(OTHER).unwrap();
    assert_eq!(brick.store.copy_range((&FILE, 100), (&OTHER, 0), 10), Err(DAMAGED));
}

#[test]
fn data_that_a_failed_ledger_had_marked_can_be_repaired_at_once() {
    let mut brick = with_mark_and_no_ledger();
    assert_eq!(brick.store.repair_data(&FILE, 0..4096, &[1; 4096]), Ok(1));
    assert_eq!(brick.read(FILE, 100, 1), Ok(vec![1]));
}

#[test]
fn a_read_of_good_data_succeeds_although_the_ledger_fails_during_it() {
    let mut brick = with_mark_and_deleted_ledger();
    // The read finds the piece good again, and cannot store the removal of its mark.
    brick.raw().write_all_at(&[1; 3], 100).unwrap();
    assert_eq!(brick.read(FILE, 100, 1), Ok(vec![1]));
    assert!(!brick.checksums().is_on());
}

#[test]
fn verifying_a_sparse_file_reads_none_of_its_holes() {
    let brick = Brick::with_file(0);
    assert_eq!(brick.checksums().verify_start(&FILE, 0..u64::MAX, 3 * 20_480), Ok((Vec::new(), u64::MAX)));
}
