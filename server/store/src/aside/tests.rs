//! The limits, on a real file system.

use super::*;
use std::path::Path;

const FILE_BYTES: u64 = 64 << 10;
const AMPLE: Room = Room { bytes_max: u64::MAX, lacking_bytes: 0, lacking_inodes: 0 };

fn open(dot: &Path) -> Arc<Aside> {
    Aside::open(Arc::new(File::open(dot).unwrap()))
}

/// Offers a new file that has the stale name `name-ID`.
fn offer(aside: &Aside, dot: &Path, id: u8, doubt: Doubt, room: Room) -> bool {
    let (name, handle) = (dot.join(format!("name-{id}")), format!("handle-{id}"));
    std::fs::write(&name, vec![id; FILE_BYTES as usize]).unwrap();
    std::fs::hard_link(name, dot.join(&handle)).unwrap();
    aside.take((&aside.dot, &handle), &Gfid([id; 16]), doubt, room).unwrap()
}

/// The files of each kind and whether a limit was reached, after a restart so many days later.
fn after_days(dot: &Path, days: i64) -> [Option<(u64, bool)>; 2] {
    let aside = open(dot);
    let mut sweep = aside.begin_sweep(AMPLE, false).unwrap();
    sweep.now += days * 86_400;
    sweep.run();
    Doubt::ALL.map(|doubt| aside.totals(doubt).map(|totals| (totals.files, totals.reached_limit)))
}

#[test]
fn count_bytes_and_age_are_limited() {
    let temporary = tempfile::tempdir().unwrap();
    let (dot, aside) = (temporary.path(), open(temporary.path()));
    (0..40).for_each(|id| _ = offer(&aside, dot, id, Doubt::Unconfirmed, AMPLE));
    (40..44).for_each(|id| _ = offer(&aside, dot, id, Doubt::Lost, Room { bytes_max: FILE_BYTES * 5 / 2, ..AMPLE }));
    assert_eq!(after_days(dot, 6), [Some((INODES_MAX.get(), true)), Some((2, true))]);
    assert_eq!(after_days(dot, 8), [None, Some((2, true))]);
    assert_eq!(after_days(dot, 31), [None, None]);
    assert!(open(dot).is_empty());
}

#[test]
fn unconfirmed_files_give_up_their_space_first_even_if_they_have_stale_names() {
    let temporary = tempfile::tempdir().unwrap();
    let (dot, aside) = (temporary.path(), open(temporary.path()));
    assert!(offer(&aside, dot, 1, Doubt::Lost, AMPLE) && offer(&aside, dot, 2, Doubt::Unconfirmed, AMPLE));
    aside.begin_sweep(Room { lacking_bytes: FILE_BYTES, ..AMPLE }, true).unwrap().run();
    assert_eq!(after_days(dot, 0), [Some((0, true)), Some((1, false))]);
    assert_eq!(stat(&aside.dot, "name-2").unwrap().st_size, 0);
}

#[test]
fn nothing_that_is_kept_is_replaced_or_followed() {
    let temporary = tempfile::tempdir().unwrap();
    let (dot, aside) = (temporary.path(), open(temporary.path()));
    for id in [1, 1, 2] {
        assert!(offer(&aside, dot, id, Doubt::Lost, AMPLE));
        std::fs::remove_file(dot.join(format!("name-{id}"))).unwrap();
    }
    let shelf = super::Shelf { doubt: Doubt::Lost, is_coded: false };
    let give_path = |id, dir: &str| aside.give_path(&Gfid([id; 16]), shelf, &[dir.into()], b"file");
    give_path(1, "dir").unwrap();
    std::os::unix::fs::symlink(dot, dot.join("aside/lost/by-path/link")).unwrap();
    give_path(2, "link").unwrap_err();
    give_path(2, "dir").unwrap();
    assert_eq!(after_days(dot, 0), [None, Some((4, false))]);
}
