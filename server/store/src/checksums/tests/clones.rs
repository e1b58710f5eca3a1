//! A clone has the checksums of its source, and so refuses the same data.

use super::{Brick, FILE, REGION_BYTES, REGIONS, open};
use crate::checksums::{DAMAGED, PIECE_BYTES};
use crate::condition::BrickCondition as _;
use crate::posix::copies::clone::TreeClone;
use crate::sim::disk::content::Corruption::BadSector;
use crate::sim::disk::take_marks;
use crate::sim::rng::Rng;
use brickfs_common::errno::Errno;
use brickfs_replication::key::{Key, KeySet, TO_END};

fn begin() -> (Brick, TreeClone) {
    let brick = Brick::new(1);
    let store = open(&brick.store.path);
    (brick, TreeClone::new(store, true).unwrap())
}

/// A pass for a change of `FILE`. `between_steps` runs before each step.
fn pass(clone: &mut TreeClone, source: &mut Brick, changed: &[Key], mut between_steps: impl FnMut(&mut Brick)) {
    let mut keys = KeySet::default();
    keys.extend(changed.iter().chain([&Key::Object { gfid: FILE }]));
    clone.begin_pass(keys);
    loop {
        between_steps(source);
        if !clone.step(&mut source.store).unwrap() {
            return assert_eq!(clone.last_error(), None);
        }
    }
}

fn finish(mut brick: Brick, clone: TreeClone) -> Brick {
    clone.finish().unwrap();
    brick.lose_power(|_| 0);
    brick
}

#[test]
fn a_clone_refuses_damage_that_its_source_had_not_found_or_has_no_checksum_for() {
    for piece in REGIONS.map(|start| start + 8192).into_iter().chain([1 << 20]) {
        for loses_checksum in [false, true] {
            let mut source = Brick::with_file(0);
            source.rot(piece + 100);
            if loses_checksum {
                source.write(FILE, piece, b"new").unwrap();
                source.lose_power(|_| 0);
            }
            let (brick, mut clone) = begin();
            pass(&mut clone, &mut source, &[], |_| ());
            let mut brick = finish(brick, clone);
            assert_eq!(brick.read(FILE, piece, 1), Err(DAMAGED));
            assert_eq!(brick.checksums().verify(&FILE, 0..u64::MAX).unwrap().pop(), Some(piece..piece + PIECE_BYTES));
            assert_eq!(brick.checksums().damaged().len(), 1);
        }
    }
}

#[test]
fn a_clone_refuses_rot_that_a_power_loss_has_put_in_doubt() {
    let mut source = Brick::with_file(0);
    source.checksums().set_epochs(Some(Default::default()));
    source.rot(5000);
    source.write(FILE, 0, b"new").unwrap();
    source.lose_power(|count| count - 1);
    let (brick, mut clone) = begin();
    pass(&mut clone, &mut source, &[], |_| ());
    let mut brick = finish(brick, clone);
    assert_eq!((brick.read(FILE, 0, 3), brick.read(FILE, 5000, 1)), (Ok(b"new".to_vec()), Err(DAMAGED)));
}

#[test]
fn a_clone_of_a_changing_file_ends_with_its_checksums() {
    for seed in 0..100 {
        let (mut source, (brick, mut clone), mut rng) = (Brick::with_file(0), begin(), Rng::new(seed));
        let mut changed = Vec::new();
        for _ in 0..4 {
            let keys = std::mem::take(&mut changed);
            pass(&mut clone, &mut source, &keys, |source| {
                let start = rng.pick(&REGIONS) + rng.next() % REGION_BYTES as u64;
                let length = 1 + rng.next() % 6_000;
                match rng.next() % 4 {
                    0 => source.truncate(FILE, start).map(|()| TO_END),
                    _ => source.write(FILE, start, &vec![rng.next() as u8; length as usize]).map(|()| start + length),
                }
                .map(|end| changed.push(Key::Data { gfid: FILE, start, end }))
                .unwrap();
            });
        }
        pass(&mut clone, &mut source, &changed, |_| ());
        let (brick, digest) = (finish(brick, clone), source.checksums().digest(&FILE).unwrap());
        assert_eq!(brick.checksums().verify(&FILE, 0..u64::MAX), Ok(Vec::new()), "seed {seed}");
        assert_eq!((brick.checksums().digest(&FILE), take_marks()), (Some(digest), Vec::new()), "seed {seed}");
    }
}

#[test]
fn a_clone_whose_ledger_has_failed_cannot_be_finished() {
    let (mut source, brick) = (Brick::with_file(0), Brick::new(1));
    let store = open(&brick.store.path);
    let checksums = store.checksums().clone();
    let mut clone = TreeClone::new(store, true).unwrap();
    checksums.lock().give_up(Errno::EIO);
    pass(&mut clone, &mut source, &[], |_| ());
    assert!(clone.finish().is_err());
}

#[test]
fn a_clone_passes_a_bad_sector_and_knows_its_damage_without_a_read() {
    let (mut source, (brick, mut clone)) = (Brick::with_file(0), begin());
    source.rot(100);
    assert_eq!(source.read(FILE, 0, 1), Err(DAMAGED));
    source.disks.lock().corrupt(super::SET, FILE, 8192, BadSector);
    pass(&mut clone, &mut source, &[], |_| ());
    let mut brick = finish(brick, clone);
    assert_eq!(brick.checksums().damaged(), [(FILE, 0..4096), (FILE, 8192..12_288)]);
    let reads = [0, 4096, 8192, 12_288].map(|offset| brick.read(FILE, offset, 1));
    assert_eq!(reads, [Err(DAMAGED), Ok(vec![1]), Err(DAMAGED), Ok(vec![1])]);
}
