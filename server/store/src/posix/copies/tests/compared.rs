//! What a compare is told of a brick, and what a hand has put in the way of a heal.

use super::super::PIECE_MAX_BYTES;
use super::brick::Brick;
use super::units::{D, F, brick, entry, file, object};
use crate::WritableStore as _;
use crate::heal::HealStore as _;
use crate::posix::copies::digest;
use crate::posix::copies::look;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::catch_up::PIECE_BYTES;
use brickfs_replication::heal::portion::Inside;
use brickfs_replication::heal::verdict::KeyState;
use brickfs_replication::key::{Key, TO_END};
use std::os::unix::fs::FileExt as _;

fn aspects(state: &KeyState) -> Vec<&str> {
    state.aspects.iter().map(|(name, _)| name.as_str()).collect()
}

#[test] // PROTOCOL 39
fn data_are_told_whole_or_in_pieces_that_are_not_zeros() {
    let mut brick = brick();
    let looker = look::looker(&brick.store).unwrap();
    let data = |start, end| Key::Data { gfid: F, start, end };
    file(&mut brick).write_all_at(b"some", 10).unwrap();
    let whole = brick.store.digest(&data(0, TO_END)).unwrap();
    assert_eq!(looker.data_of(&F), Ok((Inside::Data(whole), file(&mut brick).metadata().unwrap().len())));
    file(&mut brick).write_all_at(b"more", 9 * PIECE_BYTES + 5).unwrap();
    file(&mut brick).set_len(1 << 40).unwrap();
    assert_eq!(looker.data_of(&F), Ok((Inside::ManyData, 0)));
    let told = looker.pieces(&F, 0..u64::MAX).unwrap().0;
    let pieces: Vec<u64> = told.of.iter().map(|(piece, _)| *piece).collect();
    assert_eq!((pieces, told.until), (vec![0, 9], None));
    assert_eq!(brick.store.digest(&data(9 * PIECE_BYTES, 10 * PIECE_BYTES)), Ok(told.of[1].1));
    assert_eq!(brick.store.path_in_volume(&D, b"f"), "/d/f");
    assert_eq!(brick.store.path_of_dir(&D).as_deref(), Some("/d"));
}

#[test]
fn what_a_hand_has_done_is_told_and_is_no_damage_of_the_brick() {
    let mut brick = brick();
    let (path, name) = (brick.path.join("d/f"), entry(D, "f"));
    let before = brick.store.describe(&name);
    assert_eq!(aspects(&before), ["name", "claim"]);
    // The same record, another file: what is read by the gfid is not what the name shows.
    let copied = std::process::Command::new("cp").arg("-a").arg(&path).arg(brick.path.join("copied")).status();
    assert!(copied.unwrap().success());
    std::fs::rename(brick.path.join("copied"), &path).unwrap();
    let apart = brick.store.describe(&name);
    assert!(!apart.is_damaged && apart.aspects[0].1.starts_with("a copy of"), "{apart:?}");
    std::fs::remove_file(&path).unwrap();
    assert_eq!(brick.store.describe(&name).aspects[0].1, "nothing");
    std::fs::write(&path, "by hand").unwrap();
    assert!(brick.store.describe(&name).is_damaged && brick.store.digest(&name).is_err());
    assert!(brick.store.damage.is_empty(), "{:?}", brick.store.damage);
    // It is out of the way of a heal, and kept.
    brick.store.take_out(&[name]).unwrap();
    let aside: Vec<_> = std::fs::read_dir(brick.path.join(".brickfs/aside")).unwrap().collect();
    assert_eq!(std::fs::read(aside[0].as_ref().unwrap().path()).unwrap(), b"by hand");
    assert!(aside.len() == 1 && aspects(&brick.store.describe(&object(F))).contains(&"mode"));
}

#[test]
fn of_a_file_is_told_what_a_read_depends_on() {
    let mut brick = brick();
    file(&mut brick).write_all_at(b"some", 0).unwrap();
    let seen = digest::see_file(&mut brick.store, &F).unwrap().unwrap().0;
    assert_eq!((seen.size, seen.effect.seq), (4, 1));
    let has = |brick: &mut Brick, gfid| digest::see_file(&mut brick.store, &gfid).map(|found| found.is_some());
    assert_eq!((has(&mut brick, D), has(&mut brick, Gfid([9; 16]))), (Ok(false), Ok(false)));
    let path = brick.path.join("d/f");
    rustix::fs::lremovexattr(&path, "trusted.brickfs.meta").unwrap();
    assert_eq!(has(&mut brick, F), Err(Errno::EIO));
    assert!(brick.store.damage.is_empty(), "{:?}", brick.store.damage);
    std::fs::remove_file(brick.path.join(".brickfs/format")).unwrap();
    assert_eq!(has(&mut brick, Gfid([9; 16])), Err(Errno::EIO), "nothing is left of the brick");
}

#[test]
fn a_file_that_lost_its_record_is_made_anew() {
    let (mut a, mut b) = (brick(), brick());
    file(&mut a).write_all_at(b"good", 0).unwrap();
    let path = b.path.join("d/f");
    std::fs::write(&path, "still here").unwrap();
    rustix::fs::lremovexattr(&path, "trusted.brickfs.meta").unwrap();
    b.reopen();
    let keys = [object(F), entry(D, "f"), Key::Data { gfid: F, start: 0, end: TO_END }];
    assert!(keys[..2].iter().all(|key| b.store.describe(key).is_damaged));
    for key in &keys {
        let (key, content) = a.store.read_key(key, PIECE_MAX_BYTES).unwrap();
        b.store.take_over(&key, &content).unwrap();
    }
    assert!(keys.iter().all(|key| a.store.digest(key) == b.store.digest(key)));
    assert_eq!(std::fs::read(&path).unwrap(), b"good");
    assert_eq!(std::fs::read_dir(b.path.join(".brickfs/aside")).unwrap().count(), 2, "its two names");
}

#[test]
fn reading_a_file_in_pieces_seeks_over_each_byte_a_fixed_number_of_times() {
    use crate::posix::ranges::SOUGHT_BYTES;
    for size in [16 * PIECE_BYTES, 64 * PIECE_BYTES] {
        let mut brick = brick();
        file(&mut brick).write_all_at(&vec![1; size as usize], 0).unwrap();
        SOUGHT_BYTES.set(0);
        for start in (0..size).step_by(PIECE_BYTES as usize) {
            brick.store.digest(&Key::Data { gfid: F, start, end: start + PIECE_BYTES }).unwrap();
            brick.store.read_key(&Key::Data { gfid: F, start, end: TO_END }, PIECE_BYTES as usize).unwrap();
        }
        assert!(SOUGHT_BYTES.get() <= size, "{} for {size}", SOUGHT_BYTES.get());
    }
}

#[test]
fn written_zeros_count_towards_the_size_of_an_answer() {
    for pieces in [5, 50] {
        let mut brick = brick();
        file(&mut brick).write_all_at(&vec![0; pieces * PIECE_BYTES as usize], 0).unwrap();
        let told = look::looker(&brick.store).unwrap().pieces(&F, 0..u64::MAX).unwrap().0;
        assert_eq!((told.of.len(), told.until), (0, Some(4)));
    }
}
