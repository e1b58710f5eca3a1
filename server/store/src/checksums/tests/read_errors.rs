//! One read of the disk fails with a medium error, at each point of an operation in turn. The store then gives an error or
//! the right answer.

use super::*;
use crate::fs;
use crate::unreadable::{Gap, UnreadableStore as _};
use brickfs_common::attr::Timestamp;
use brickfs_common::stripes::with_piece;
use std::fmt::Debug;

/// Requires that `ask` fails or gives the same as on a sound disk. Each attempt gets a new brick from `make`.
#[track_caller]
fn sweep<T: PartialEq + Debug>(make: impl Fn() -> Brick, ask: impl Fn(&mut Brick) -> Result<T, Errno>) -> T {
    let expected = ask(&mut make()).unwrap();
    for nth in 0.. {
        let mut brick = make();
        brick.disks.lock().error_code = Some(Errno::ENODATA);
        brick.disks.lock().reads_before_error = Some(nth);
        let answer = ask(&mut brick);
        if brick.disks.lock().reads_before_error.is_some() {
            assert!(nth > 0, "the operation reads nothing");
            break;
        }
        assert!(answer.as_ref() == Ok(&expected) || answer == Err(Errno::EIO), "read {nth}: {answer:?}");
    }
    expected
}

/// Opens the brick again. Only that meets the error.
fn reopen(brick: &mut Brick) -> Result<(), Errno> {
    let path = brick_path(0, 0);
    let (log, _) = EffectLog::open(&path.join(DOT_DIR).join("log")).map_err(|_| Errno::EIO)?;
    brick.store = PosixStore::open(&path, SET, log, Default::default())?;
    Ok(())
}

/// Runs `work` on a disk without the pending error.
fn undisturbed<T>(brick: &mut Brick, work: impl FnOnce(&mut Brick) -> T) -> T {
    let pending = brick.disks.lock().reads_before_error.take();
    let result = work(brick);
    brick.disks.lock().reads_before_error = pending;
    result
}

/// A brick with data in `FILE`, which has a handle.
fn with_handle() -> Brick {
    let mut brick = Brick::new(0);
    brick.create(FILE).and_then(|()| brick.write(FILE, 0, b"data")).unwrap();
    let handle = brick.own(&format!("handles/{}", crate::posix::handle_path(&FILE)));
    fs::create_dir_all(handle.parent().unwrap()).unwrap();
    fs::rename(brick.own(&format!("orphans/{}", FILE.hex())), &handle).unwrap();
    fs::lsetxattr(&handle, "user.x", b"value").unwrap();
    brick.restart();
    brick
}

#[test]
fn a_brick_does_not_open_without_its_features_its_gaps_or_its_pending_scan() {
    let part = with_piece(FILE, 1);
    let make = || {
        let mut brick = Brick::new(0);
        let mut format: serde_json::Value = serde_json::from_slice(&fs::read(brick.own("format")).unwrap()).unwrap();
        format["features"].as_array_mut().unwrap().push("stripes".into());
        fs::replace(&brick.own("format"), format.to_string()).unwrap();
        let path = brick.own(&format!("handles/{}", crate::posix::parts::part_path(&part)));
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| File::create(path)).unwrap();
        brick.store.note_gap(Gap::Claims).unwrap();
        brick.store.note_unseen(true);
        brick
    };
    let state =
        |it: &mut Brick| (it.store.has_cluster_9(), it.store.is_orphan(&part), it.store.gaps(), it.store.is_unseen());
    let found = sweep(make, |brick| reopen(brick).map(|()| undisturbed(brick, state)));
    assert_eq!(found, (true, true, vec![Gap::Claims], true));
    assert!(sweep(make, |brick| Ok(brick.store.gaps().contains(&Gap::Claims))));
}

#[test]
fn an_extended_attribute_is_not_taken_for_absent() {
    assert_eq!(sweep(with_handle, |brick| brick.store.xattr(&FILE, b"user.x")), b"value");
}

#[test]
fn a_file_with_data_is_not_taken_for_one_that_a_heal_may_delete() {
    assert!(sweep(with_handle, |brick| Ok(brick.store.file_worth_keeping(&FILE).is_some())));
}

#[test]
fn a_comparison_does_not_skip_the_data_of_a_file() {
    assert_eq!(sweep(with_handle, |brick| brick.store.scanner()?.keys(&FILE, &None)).len(), 2);
}

#[test]
fn a_claim_is_missed_neither_by_a_comparison_nor_after_a_power_loss() {
    let key = Key::Entry { parent: Gfid::ROOT, name: b"name".into() };
    let make = || {
        let brick = Brick::new(0);
        let claims = brick.own(&format!("claims/{}", Gfid::ROOT.hex()));
        fs::create_dir(&claims).unwrap();
        fs::symlinkat(&File::open(claims).unwrap(), "name", format!("{}@1", FILE.hex()).as_bytes()).unwrap();
        brick
    };
    assert!(sweep(make, |brick| Ok(brick.store.scanner()?.probe_name(&Gfid::ROOT, &None, b"name"))));
    let is_covered = |brick: &mut Brick| {
        let scan = brick.store.scan_changed_since(Timestamp { sec: -100, nsec: 0 })?;
        Ok(scan.keys.contains(&key) || scan.is_cut)
    };
    assert!(sweep(make, is_covered));
}
