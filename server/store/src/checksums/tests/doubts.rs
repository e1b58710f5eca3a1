//! Damage together with a crash: it never becomes good data, and never replaces a good copy.

use super::{Brick, FILE, REGION_BYTES, REGIONS, SET, nth};
use crate::checksums::{Checkpoint, DAMAGED, Epochs, Fate, Verdict};
use crate::files::FileStore as _;
use crate::sim::disk::content::Corruption::BadSector;
use crate::{BrickStore as _, fs};
use brickfs_common::replicate::position::Position;
use std::time::Duration;

impl Brick {
    /// Makes it a replica that was last in sync in an epoch.
    fn in_epoch(self, epoch: u64) -> Brick {
        self.checksums().set_epochs(Some(Epochs { in_sync: Some(epoch), doubts: Some(epoch), ..Epochs::default() }));
        self
    }

    /// Says that its patches follow an effect, and that another replica has all effects up to `complete_to`.
    fn date_patches(&self, follows: u64, other: &Brick, complete_to: u64) {
        self.checksums().date_patches(&FILE, 0..8192, 1, |_| Position::new(1, follows)).unwrap();
        other.checksums().note_complete_to(Position::new(1, complete_to));
    }

    fn fsync(&mut self) {
        self.store.syncer(&[FILE])().unwrap();
    }

    fn verdict(&self, offset: u64) -> Verdict {
        self.checksums().inspect(&FILE, offset).unwrap().verdict
    }

    fn stored_byte(&self, offset: u64) -> u8 {
        self.checksums().read_unverified(&FILE, offset, 1).unwrap()[0]
    }
}

fn replica(node: usize) -> Brick {
    Brick::with_file(node).in_epoch(1)
}

#[test]
fn rot_beside_a_write_is_refused_after_any_number_of_power_losses() {
    for start in [REGIONS[0], REGIONS[1] + 8192] {
        let mut brick = replica(0);
        brick.rot(start + 5000);
        brick.write(FILE, start, b"new").unwrap();
        brick.fsync();
        for budget in [Duration::ZERO, Duration::ZERO, super::UNLIMITED, Duration::ZERO] {
            brick.lose_power(|_| 0);
            brick.checksums().keep_up(budget, Checkpoint::Complete, brick.store.flusher());
            assert_eq!(brick.read(FILE, start, 3), Ok(b"new".to_vec()));
            assert_eq!(brick.read(FILE, start + 5000, 1), Err(DAMAGED));
        }
    }
}

#[test]
fn each_synced_write_is_verified_after_a_power_loss() {
    for count in [2, 5, 30] {
        let mut brick = replica(0);
        for byte in 2..2 + count {
            brick.write(FILE, 0, &[byte]).unwrap();
            brick.fsync();
        }
        brick.lose_power(|_| 0);
        assert_eq!(brick.read(FILE, 0, 1), Ok(vec![1 + count]));
    }
}

#[test]
fn rot_is_refused_in_a_file_whose_whole_table_had_an_intent() {
    let mut brick = Brick::new(0).in_epoch(1).with_small_files(4);
    brick.rot(0);
    (1..4).for_each(|index| brick.write(nth(index), 0, b"new").unwrap());
    brick.lose_power(|count| count - 1);
    brick.sync();
    assert_eq!((brick.read(FILE, 0, 3), brick.read(nth(3), 0, 3)), (Err(DAMAGED), Ok(b"new".to_vec())));
}

#[test]
fn a_block_that_was_lost_in_the_outage_is_not_healed_as_a_hole() {
    let [mut source, mut good] = [0, 1].map(replica);
    source.write(FILE, 0, b"new").unwrap();
    let punch = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    fs::fallocate(&source.raw(), punch, 4096, 4096).unwrap();
    source.lose_power(|count| count - 1);
    good.heal_from(&mut source).unwrap();
    assert_eq!((good.verdict(4096), good.stored_byte(4096)), (Verdict::Provisional, 1));
    assert_eq!([good, source].map(|brick| brick.checksums().has_provisional(&FILE)), [true, false]);
}

#[test]
fn without_replicas_the_piece_is_served_and_listed_until_it_is_overwritten() {
    let mut brick = Brick::with_file(0);
    brick.rot(5000);
    brick.write(FILE, 0, b"new").unwrap();
    brick.lose_power(|count| count - 1);
    assert_eq!(brick.read(FILE, 5000, 3), Ok(b"rot".to_vec()));
    brick.sync();
    brick.lose_power(|_| 0);
    brick.write(FILE, 4096, b"a part").unwrap();
    assert_eq!(brick.checksums().unverified(), [(FILE, 4096..8192)]);
    brick.write(FILE, 4096, &[2; 4096]).unwrap();
    assert_eq!(brick.checksums().unverified(), []);
}

#[test]
fn an_outdated_copy_neither_replaces_a_synced_write_nor_is_destroyed() {
    for is_disk_full in [false, true] {
        let [mut source, mut outdated] = [0, 1].map(replica);
        source.write(FILE, 0, &[1]).unwrap();
        source.checksums().keep_up(Duration::ZERO, Checkpoint::Periodic, source.store.flusher());
        source.disks.lock().fill(0, is_disk_full.then_some(0));
        source.write(FILE, 4096, &[2; 4096]).unwrap();
        source.disks.lock().fill(0, None);
        source.fsync();
        source.rot(5000);
        source.lose_power(|_| 0);
        outdated.heal_from(&mut source.in_epoch(2)).unwrap();
        assert_eq!((outdated.verdict(4096), outdated.stored_byte(5000)), (Verdict::Damaged, 1), "{is_disk_full}");
    }
}

#[test]
fn more_damage_than_there_are_patches_spares_the_returning_replica() {
    let [mut source, mut good] = [0, 1].map(|node| {
        let mut brick = replica(node);
        brick.write(FILE, 0, &[1; 80 * 4096]).unwrap();
        brick.sync();
        brick
    });
    let damaged = || (1..80).step_by(2).map(|piece| piece * 4096);
    damaged().for_each(|offset| source.rot(offset));
    source.checksums().scrub(&FILE, 0, u64::MAX).unwrap();
    damaged().for_each(|offset| source.write(FILE, offset - 1, &[1]).unwrap());
    source.lose_power(|_| 0);
    source.sync();
    good.heal_from(&mut source).unwrap();
    assert!(damaged().all(|offset| (good.verdict(offset), good.stored_byte(offset)) == (Verdict::Provisional, 1)));
}

#[test]
fn no_crash_of_a_heal_makes_copied_damage_valid_or_forgets_its_checksum() {
    let mut source = replica(0);
    source.truncate(FILE, 8192).unwrap();
    source.rot(5000);
    for calls in 0.. {
        let mut second = Brick::new(1).in_epoch(0);
        second.sync();
        second.disks.lock().process.die_after(calls);
        let is_done = second.heal_from(&mut source).is_ok() && !second.disks.lock().process.is_dead();
        second.lose_power(|count| count - 1);
        second.sync();
        assert_ne!(second.read(FILE, 5000, 3), Ok(b"rot".to_vec()), "after {calls} calls");
        if is_done {
            let mut good = replica(2);
            good.heal_from(&mut second).unwrap();
            return assert_eq!((good.verdict(4096), good.stored_byte(5000)), (Verdict::Provisional, 1));
        }
    }
}

#[test]
fn a_replica_that_got_the_write_into_a_bad_block_keeps_its_copy_if_it_has_the_earlier_effects() {
    for (complete_to, expected) in [(5, Ok(vec![1, 2, 3, 1])), (4, Err(DAMAGED))] {
        let [mut source, mut good] = [0, 1].map(replica);
        source.disks.lock().corrupt(SET, FILE, 4096, BadSector);
        source.write(FILE, 5000, &[2]).and(good.write(FILE, 5000, &[2])).unwrap();
        source.date_patches(5, &good, complete_to);
        source.checksums().note_in_sync(2);
        source.write(FILE, 5001, &[3]).unwrap();
        good.heal_from(&mut source).unwrap();
        assert_eq!(good.read(FILE, 4999, 4), expected);
    }
}

#[test]
fn a_copy_without_a_checksum_is_kept_only_if_it_is_current_and_the_patch_cannot_check_it() {
    for (epoch, has_write, expected) in
        [(1, true, Ok(vec![1, 2, 1])), (0, true, Err(DAMAGED)), (1, false, Err(DAMAGED))]
    {
        let (mut source, mut other) = (replica(0), Brick::with_file(1).in_epoch(epoch));
        other.checksums().turn_off();
        source.disks.lock().corrupt(SET, FILE, 4096, BadSector);
        source.write(FILE, 5000, &[2]).unwrap();
        source.date_patches(5, &other, 5);
        if has_write {
            other.write(FILE, 5000, &[2]).unwrap();
        } else {
            other.rot(6000);
        }
        other.heal_from(&mut source).unwrap();
        assert_eq!(other.read(FILE, 4999, 3), expected, "epoch {epoch}, {has_write}");
    }
}

#[test]
fn a_change_that_the_outage_has_undone_does_not_carry_rot_to_a_good_copy() {
    let [mut source, mut good] = [0, 1].map(replica);
    source.rot(5000);
    source.write(FILE, 5000, &[2]).unwrap();
    source.lose_power(|_| 0);
    good.heal_from(&mut source).unwrap();
    assert_eq!((good.verdict(4096), good.stored_byte(5000)), (Verdict::Provisional, 1));
}

#[test]
fn a_write_that_fails_does_not_make_the_rot_below_it_valid() {
    let (mut brick, start) = (replica(0), REGIONS[1]);
    brick.rot(start);
    brick.write(FILE, start - 8192, &[1]).and(brick.write(FILE, start + 4096, &[1])).unwrap();
    brick.disks.lock().fill(0, Some(0));
    brick.write(FILE, start - 4096, &[2; 8192]).unwrap_err();
    brick.disks.lock().fill(0, None);
    brick.sync();
    assert_eq!(brick.read(FILE, start, 3), Err(DAMAGED));
}

#[test]
fn an_append_whose_record_is_lost_needs_no_other_replica() {
    let (mut brick, size) = (replica(0), REGIONS[2] + REGION_BYTES as u64);
    brick.write(FILE, size, b"synced").unwrap();
    brick.fsync();
    brick.write(FILE, size + 6, b", more").unwrap();
    brick.raw().sync_all().unwrap();
    brick.lose_power(|_| 0);
    assert_eq!(brick.read(FILE, size, 99), Ok(b"synced, more".to_vec()));
    assert_eq!(brick.checksums().unverified(), []);
}

#[test]
fn a_damaged_piece_that_was_overwritten_stays_readable_if_the_record_of_that_is_lost() {
    let mut brick = Brick::with_file(0);
    brick.rot(100);
    brick.write(FILE, 0, b"a part").unwrap();
    brick.sync();
    brick.write(FILE, 0, &[2; 4096]).unwrap();
    brick.lose_power(|_| 0);
    assert_eq!(brick.read(FILE, 100, 1), Ok(vec![2]));
}

#[test]
fn checksums_that_were_computed_from_the_disk_survive_a_crash_before_the_checkpoint() {
    let mut brick = replica(0);
    brick.checksums().turn_off();
    brick.checksums().keep_up(super::UNLIMITED, Checkpoint::IfLarge, brick.store.flusher());
    brick.rot(100);
    brick.restart();
    assert_eq!(brick.read(FILE, 100, 1), Err(DAMAGED));
}

#[test]
fn a_heal_back_from_its_own_copy_leaves_a_piece_its_vote() {
    let (mut first, mut second) = (replica(0), Brick::new(1).in_epoch(0));
    first.write(FILE, 0, &[2; 4096]).unwrap();
    first.raw().sync_all().unwrap();
    first.lose_power(|_| 0);
    second.heal_from(&mut first).and_then(|()| first.heal_from(&mut second)).unwrap();
    assert_eq!((first.verdict(0), second.verdict(0)), (Verdict::Unconfirmed, Verdict::Damaged));
}

#[test]
fn without_replicas_a_tail_that_was_lost_in_an_outage_is_listed() {
    let mut brick = Brick::new(0).with_small_files(2);
    brick.write(FILE, 0, b"new").and(brick.truncate(nth(1), 0)).unwrap();
    fs::ftruncate(&brick.raw(), 0).unwrap();
    brick.lose_power(|count| count - 1);
    brick.sync();
    assert_eq!(brick.checksums().unverified(), [(FILE, 0..4096)]);
}

#[test]
fn writes_are_logged_again_as_soon_as_a_full_disk_has_room() {
    let mut brick = replica(0);
    for (free, offset) in [(Some(0), 0), (None, 4096)] {
        brick.disks.lock().fill(0, free);
        brick.write(FILE, offset, &[2; 4096]).unwrap();
    }
    brick.restart();
    assert_eq!((brick.verdict(0), brick.verdict(4096)), (Verdict::Unconfirmed, Verdict::Good));
}

#[test]
fn a_piece_that_is_dropped_from_the_list_during_a_pass_keeps_its_newest_candidate() {
    let mut brick = replica(0);
    for byte in [1, 2] {
        brick.sync();
        brick.write(FILE, 0, &vec![byte; 4 << 20]).unwrap();
    }
    brick.fsync();
    brick.rot(0);
    brick.lose_power(|_| 0);
    assert_eq!(brick.verdict(0), Verdict::Unconfirmed);
    while brick.checksums().work().unwrap().bytes == 0 {}
    brick.checksums().make_room_to_settle(&FILE, 0..1 << 30);
    brick.sync();
    assert_eq!(brick.checksums().known_sum(&FILE, 0), Some(crate::checksums::sum_of(&[2; 4096])));
}

#[test]
fn no_heal_undoes_a_write_whose_retry_has_succeeded() {
    for is_retried in [false, true] {
        let (mut primary, mut absent) = (replica(0), replica(1));
        primary.write(FILE, REGIONS[0], b"new").unwrap();
        primary.restart();
        let mut primary = primary.in_epoch(1);
        if is_retried {
            assert_eq!(primary.checksums().fate_of_write(&FILE, REGIONS[0], b"new"), Ok(Fate::Kept));
        }
        primary.rot(REGIONS[0] + 50);
        absent.heal_from(&mut primary).unwrap();
        assert_eq!(absent.verdict(REGIONS[0]), if is_retried { Verdict::Damaged } else { Verdict::Provisional });
    }
}

#[test]
fn a_new_brick_that_crashed_while_it_was_empty_passes_on_the_checksum_of_a_piece_in_doubt() {
    let (mut source, mut returning, mut new) = (replica(0), replica(1), Brick::new(2));
    new.checksums().turn_on().unwrap();
    for _ in 0..2 {
        new.restart();
        assert_eq!(new.checksums().run(|ledger| ledger.header.save()), Ok(Some(())));
    }
    new.checksums().set_epochs(Some(Epochs::default()));
    for brick in [&mut source, &mut returning] {
        brick.write(FILE, 0, b"new").unwrap();
        brick.fsync();
    }
    source.lose_power(|_| 0);
    let mut source = source.in_epoch(2);
    source.rot(50);
    new.create(FILE).and_then(|()| new.heal_from(&mut source)).unwrap();
    returning.heal_from(&mut new).unwrap();
    // Without a vote of this copy, the repair would accept the rot.
    assert_eq!(returning.verdict(0), Verdict::Provisional);
}
