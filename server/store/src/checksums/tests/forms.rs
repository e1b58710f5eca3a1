//! The stored forms of tables and headers, and the step from those of release 0.3.0 to the extended ones.

use super::{Brick, FILE, nth};
use crate::checksums::{DAMAGED, PIECE_BYTES};
use crate::{WritableStore as _, fs};

const FILES: u32 = 6;

/// The body of a record, if it is sealed for this place.
fn body(brick: &Brick, name: &str, place: &str) -> Option<Vec<u8>> {
    let dir = brick.checksums().with(|ledger| ledger.dir.clone()).unwrap();
    dir.unseal(place, &dir.read(name).unwrap()).map(<[u8]>::to_vec)
}

/// A brick whose next checkpoint splits its table. `FILE` has damage that only its stored checksum exposes.
fn before_split() -> Brick {
    let brick = Brick::before_upgrade(0).with_small_files(FILES);
    brick.rot(0);
    brick.checksums().allow_extended_forms();
    brick
}

fn assert_whole(mut brick: Brick) {
    // The remains of an interrupted split have the old checksum of this file.
    brick.write(nth(1), 0, b"new").unwrap();
    brick.checksums().allow_extended_forms();
    brick.sync();
    brick.lose_power(|_| 0);
    brick.sync();
    assert_eq!(brick.checksums().status().covered_bytes, 4 * u64::from(FILES));
    assert_eq!((brick.read(FILE, 0, 1), brick.read(nth(1), 0, 3)), (Err(DAMAGED), Ok(b"new".to_vec())));
}

#[test]
fn the_stored_forms_stay_as_released() {
    let mut brick = Brick::before_upgrade(0).with_small_files(5);
    let header = |brick: &mut Brick, place| {
        brick.write(FILE, 10 * PIECE_BYTES, b"x").unwrap();
        body(brick, "header-0", place).unwrap()
    };
    brick.truncate(FILE, 100 * PIECE_BYTES).unwrap();
    brick.sync();
    assert!(header(&mut brick, "header").ends_with(&[&[0, 1], &FILE.0[..], &[0; 6]].concat()));
    assert_eq!(body(&brick, "01c1.rows", "01c1.rows").unwrap()[0], 5);
    brick.checksums().allow_extended_forms();
    brick.sync();
    let extension = [&[0; 7][..], &[1, 1], &FILE.0, &[2, 1, 5, 0], &[0], &[0, 1, 0]].concat();
    assert!(header(&mut brick, "header/extended").ends_with(&extension));
    let totals = [&[0; 60][..], &[2, 1, 0x84, 0x80, 0x19, 0, 48], &[1, 0, 4, 0, 4].repeat(3)].concat();
    assert_eq!(body(&brick, "01c1.rows", "01c1.rows/split"), Some(totals));
    assert_eq!(body(&brick, "parts/01c1c.rows", "parts/01c1c.rows").unwrap()[0], 2);
    brick.checksums().allow_doubts();
    brick.sync();
    assert!(header(&mut brick, "header/extended").ends_with(&[&extension[..], &[1, 0, 1, 0, 0, 0, 0], &[0]].concat()));
    let record = [&FILE.0[..], &[2, 3, 0x80, 0x80, 0x19], &[0, 10, 1], &crate::checksums::sum_of(b"x")].concat();
    assert_eq!(body(&brick, "recent-1", "recent-"), Some(record));
}

#[test]
fn a_split_loses_no_checksum_at_any_crash_point() {
    for keeps_all in [None, Some(false), Some(true)] {
        for calls in 0.. {
            let mut brick = before_split();
            brick.disks.lock().process.die_after(calls);
            brick.sync();
            let has_died = brick.disks.lock().process.is_dead();
            match keeps_all {
                None => brick.restart(),
                Some(keeps_all) => brick.lose_power(|count| if keeps_all { count - 1 } else { 0 }),
            }
            assert_whole(brick);
            if !has_died {
                break;
            }
        }
    }
}

#[test]
fn a_split_loses_no_checksum_on_a_full_disk() {
    for (pages, restarts) in (0..4).flat_map(|pages| [(pages, false), (pages, true)]) {
        let mut brick = before_split();
        brick.disks.lock().fill(0, Some(pages * 4096));
        brick.sync();
        assert!(brick.checksums().problem().is_some());
        if restarts {
            brick.restart();
        }
        brick.write(nth(2), 0, b"new").unwrap();
        brick.disks.lock().fill(0, None);
        assert_whole(brick);
    }
}

#[test]
fn a_lost_part_is_rebuilt_alone_and_empty_parts_are_deleted() {
    let mut brick = before_split();
    brick.sync();
    brick.restart();
    fs::remove_file(brick.own("ledger/parts/01c1e.rows")).unwrap();
    assert_whole(brick);
    let mut brick = Brick::new(0).with_small_files(40);
    (0..40).for_each(|index| brick.store.delete_orphan(&nth(index)).unwrap());
    brick.sync();
    assert_eq!(fs::read_dir(brick.own("ledger/parts")).unwrap().count(), 0);
}
