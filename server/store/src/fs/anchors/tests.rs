//! A rename displaces a brick as a mount does, and needs no privileges.

use super::*;
use crate::format::DOT_DIR;
use crate::fs;
use crate::posix::handle_path;
use crate::walker::{Area, Walker};
use brickfs_common::ids::Gfid;
use tempfile::TempDir;

/// A brick, and an empty one that can take its place.
struct Bricks {
    top: TempDir,
    path: PathBuf,
}

impl Bricks {
    fn new() -> Bricks {
        let top = tempfile::tempdir().unwrap();
        for name in ["brick", "other"] {
            std::fs::create_dir_all(top.path().join(name).join(DOT_DIR).join("handles")).unwrap();
        }
        std::fs::write(top.path().join("brick/wanted"), "").unwrap();
        Bricks { path: top.path().join("brick"), top }
    }

    fn anchor(&self) -> Result<Anchor> {
        Anchor::new(&self.path, |dir| fs::statat(dir, "wanted", rustix::fs::AtFlags::empty()).is_ok())
    }

    fn exchange(&self) {
        let (cwd, other) = (rustix::fs::CWD, self.top.path().join("other"));
        rustix::fs::renameat_with(cwd, &self.path, cwd, other, rustix::fs::RenameFlags::EXCHANGE).unwrap();
    }
}

#[test]
fn a_walk_is_complete_although_another_brick_takes_the_path() {
    let (bricks, all) = (Bricks::new(), Vec::from_iter((1..=50).map(|byte| Gfid([byte; 16]))));
    for handle in all.iter().map(|gfid| bricks.path.join(DOT_DIR).join("handles").join(handle_path(gfid))) {
        std::fs::create_dir_all(handle.parent().unwrap()).unwrap();
        std::fs::write(handle, "").unwrap();
    }
    let _anchor = bricks.anchor().unwrap();
    let mut walker = Walker::new(&bricks.path, &[Area::Files], Walker::START);
    let mut found = walker.step(3).unwrap();
    bricks.exchange();
    while walker.position().is_some() {
        found.extend(walker.step(3).unwrap());
    }
    assert_eq!(Vec::from_iter(found.iter().map(|it| it.gfid)), all);
}

#[test]
fn records_are_written_to_the_anchored_directory() {
    let bricks = Bricks::new();
    let _anchor = bricks.anchor().unwrap();
    assert!(!is_displaced(&bricks.path));
    bricks.exchange();
    assert!(is_displaced(&bricks.path));
    fs::replace(&bricks.path.join("record"), "text").unwrap();
    assert!(!bypass(&bricks.path, || fs::exists(bricks.path.join("record"))).unwrap());
    assert_eq!(std::fs::read_dir(&bricks.path).unwrap().count(), 1);
    bricks.exchange();
    assert!(!is_displaced(&bricks.path));
    assert_eq!(std::fs::read(bricks.path.join("record")).unwrap(), b"text");
}

#[test]
fn work_that_outlives_a_displaced_brick_fails_until_the_brick_returns() {
    let bricks = Bricks::new();
    let anchor = bricks.anchor().unwrap();
    bricks.exchange();
    drop(anchor);
    let mut walker = Walker::new(&bricks.path, &[Area::Files], Walker::START);
    assert_eq!(walker.step(3), Err(brickfs_common::errno::Errno::ENODEV));
    fs::create_dir_all(&bricks.path.join("late/work")).unwrap_err();
    assert_eq!(std::fs::read_dir(&bricks.path).unwrap().count(), 1);
    assert_eq!(bricks.anchor().err(), Some(Errno::NODEV));
    bricks.exchange();
    assert!(fs::exists(bricks.path.join("wanted")).unwrap());
    assert!(!is_displaced(&bricks.path));
}

#[test]
fn a_path_is_free_after_its_last_anchor_or_once_it_is_forgotten() {
    let bricks = Bricks::new();
    let is_there = || fs::exists(bricks.path.join("wanted")).ok();
    drop(bricks.anchor().unwrap());
    bricks.exchange();
    assert_eq!(is_there(), Some(false));
    bricks.exchange();
    let (first, second) = (bricks.anchor().unwrap(), bricks.anchor().unwrap());
    drop(second);
    bricks.exchange();
    forget(&bricks.path);
    assert_eq!(is_there(), Some(true));
    drop(first);
    assert_eq!(is_there(), None);
    forget(&bricks.path.join("below"));
    assert_eq!(is_there(), Some(false));
}
