//! What cannot be read must not count as absent. A link that leads to itself stands for an error that is not damage.

use crate::aside::Aside;
use crate::format::DOT_DIR;
use crate::fs::File;
use crate::images::{self, held};
use crate::posix::handle_path;
use crate::walker::check_dir_handles;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::path::Path;
use std::sync::Arc;

const GFID: Gfid = Gfid([7; 16]);

fn make_tree(path: &Path) {
    for name in ["handles", "orphans", "tmp"] {
        std::fs::create_dir_all(path.join(DOT_DIR).join(name)).unwrap();
    }
}

fn make_loop(path: &Path) {
    std::os::unix::fs::symlink(path.file_name().unwrap(), path).unwrap();
}

#[test]
fn a_missing_image_does_not_fit_on_every_disk() {
    let brick = tempfile::tempdir().unwrap();
    make_tree(brick.path());
    held::lacking_after_discard(brick.path(), 1).unwrap_err();
}

#[test]
fn an_estimate_fails_for_an_error_and_is_inexact_after_damage() {
    let brick = tempfile::tempdir().unwrap();
    let [older, newer] = [1, 2].map(|number| images::path_of(brick.path(), number));
    [brick.path(), &older, &newer].into_iter().for_each(make_tree);
    let handle = older.join(".brickfs/handles").join(handle_path(&GFID));
    std::fs::create_dir_all(handle.parent().unwrap()).unwrap();
    std::fs::write(handle, "data").unwrap();
    let is_inexact = || held::estimate(brick.path(), &[1, 2], drop).map(|estimate| estimate.sampled);
    assert_eq!(is_inexact(), Ok(false));
    make_loop(&older.join(".brickfs/log"));
    assert_eq!(is_inexact(), Err(Errno::ELOOP));
    std::fs::remove_file(older.join(".brickfs/log")).unwrap();
    std::fs::write(older.join(".brickfs/log"), "no directory").unwrap();
    assert_eq!(is_inexact(), Ok(true));
}

#[test]
fn a_handle_that_cannot_be_read_does_not_pass_its_check() {
    let brick = tempfile::tempdir().unwrap();
    make_tree(brick.path());
    assert_eq!(check_dir_handles(brick.path(), GFID), Ok(()));
    make_loop(&brick.path().join(".brickfs/handles/07"));
    assert_eq!(check_dir_handles(brick.path(), GFID), Err(Errno::ELOOP));
}

#[test]
fn files_that_are_set_aside_are_reported_although_their_directory_cannot_be_read() {
    let dot = tempfile::tempdir().unwrap();
    make_loop(&dot.path().join("aside"));
    let dir = Arc::new(File::open(dot.path()).unwrap());
    let aside = Aside::open(dir.clone());
    assert!(!aside.is_empty());
    assert_eq!(aside.release(&GFID, &dir, b"name"), Err(rustix::io::Errno::LOOP));
}
