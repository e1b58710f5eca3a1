//! An error while the ledger or a file's handle is read must not let damaged data pass.

use super::{Brick, FILE, REGION_BYTES, REGIONS, SET};
use crate::checksums::table::TableId;
use crate::checksums::{DAMAGED, Verdict, sums};
use crate::files::FileStore as _;
use crate::format::DOT_DIR;
use crate::log::EffectLog;
use crate::posix::PosixStore;
use brickfs_common::errno::Errno;
use std::sync::Arc;

/// A piece whose checksum is in a page of the ledger.
const PAGED: u64 = REGIONS[2];

fn fail_opens(brick: &Brick, name: &str, error: Option<Errno>) {
    brick.disks.lock().fail_opens_at(SET, &format!("{DOT_DIR}/ledger/{name}"), error);
}

/// A brick that has marked the first piece of `FILE`.
fn with_mark() -> Brick {
    let mut brick = Brick::with_file(0);
    brick.rot(100);
    assert_eq!(brick.read(FILE, 0, 1), Err(DAMAGED));
    brick.sync();
    brick
}

#[test]
fn a_lack_of_descriptors_does_not_cost_a_page_of_checksums() {
    type Use = fn(&mut Brick) -> Result<(), Errno>;
    let uses: [Use; 3] = [
        |brick| brick.read(FILE, PAGED, 1).map(drop),
        |brick| brick.write(FILE, PAGED + 4096, &[2; 4096]),
        |brick| brick.checksums().verify(&FILE, PAGED..PAGED + 1).map(drop),
    ];
    for (index, using) in uses.into_iter().enumerate() {
        let mut brick = Brick::with_file(0);
        brick.rot(PAGED);
        brick.restart();
        fail_opens(&brick, &sums::file_name(&FILE), Some(Errno::EMFILE));
        assert_eq!(using(&mut brick), Err(Errno::EMFILE), "use {index}");
        fail_opens(&brick, &sums::file_name(&FILE), None);
        brick.sync();
        assert_eq!(brick.read(FILE, PAGED, 1), Err(DAMAGED), "use {index}");
    }
}

#[test]
fn a_hole_is_not_verified_without_its_checksums() {
    let mut brick = Brick::with_file(0);
    let punch = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    crate::fs::fallocate(&brick.raw(), punch, PAGED, 4096).unwrap();
    brick.restart();
    fail_opens(&brick, &sums::file_name(&FILE), Some(Errno::EMFILE));
    assert_eq!(brick.checksums().verify(&FILE, PAGED..PAGED + 4096), Err(Errno::EMFILE));
}

#[test]
fn a_lack_of_descriptors_at_the_start_does_not_cost_the_ledger() {
    for names in [&["header-0", "header-1"][..], &["."]] {
        let mut brick = Brick::with_file(0);
        brick.rot(100);
        names.iter().for_each(|name| fail_opens(&brick, name, Some(Errno::EMFILE)));
        brick.disks.lock().process = Arc::default();
        let (log, _) = EffectLog::open(&brick.own("log")).unwrap();
        assert!(PosixStore::open(&brick.store.path, SET, log, Default::default()).is_err(), "{names:?}");
        names.iter().for_each(|name| fail_opens(&brick, name, None));
        brick.restart();
        assert_eq!(brick.read(FILE, 0, 1), Err(DAMAGED), "{names:?}");
    }
}

#[test]
fn marks_outlive_a_ledger_that_cannot_be_listed_at_the_start() {
    let mut brick = with_mark();
    fail_opens(&brick, ".", Some(Errno::EIO));
    brick.restart();
    fail_opens(&brick, ".", None);
    for is_on in [false, true] {
        assert_eq!((brick.checksums().is_on(), brick.read(FILE, 0, 1)), (is_on, Err(DAMAGED)));
        brick.sync();
    }
}

#[test]
fn a_marked_piece_stays_damaged_for_the_call_in_which_the_ledger_fails() {
    type Check = fn(&mut Brick) -> bool;
    let checks: [Check; 3] = [
        |brick| brick.read(FILE, 0, 1) == Err(DAMAGED),
        |brick| brick.checksums().verify(&FILE, 0..1).is_ok_and(|damaged| !damaged.is_empty()),
        |brick| brick.checksums().inspect(&FILE, 0).is_ok_and(|piece| piece.verdict == Verdict::Damaged),
    ];
    let results = checks.map(|is_damaged| {
        let mut brick = with_mark();
        brick.restart();
        brick.disks.lock().damage_inode(SET, &format!("{DOT_DIR}/ledger/{}", TableId::top_of(&FILE).name()));
        assert!(brick.checksums().is_on());
        (is_damaged(&mut brick), brick.checksums().is_on())
    });
    assert_eq!(results, [(true, false); 3]);
}

#[test]
fn a_file_that_has_grown_before_a_crash_is_not_read_unverified_if_its_handle_is_unreadable() {
    let mut brick = with_mark();
    brick.write(FILE, PAGED + REGION_BYTES as u64, b"appended").unwrap();
    brick.restart();
    let file = brick.store.open_file(&FILE).unwrap();
    brick.disks.lock().damage_entry(SET, &format!("{DOT_DIR}/orphans/{}", FILE.hex()));
    let read = file.read(0, 4096).map(drop);
    assert!(read.is_err_and(|error| error.is_of_disk()), "{read:?}");
    assert!(brick.checksums().is_damaged(&FILE, 0..1));
}
