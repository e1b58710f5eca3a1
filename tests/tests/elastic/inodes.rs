//! Bricks that run out of inodes, and the creation of objects whose names belong to a full set.

use crate::pool::{PATIENCE, Pool, make_files, moved, with};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::bricks;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually;
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT};
use brickfs_tests::run::shell;
use rustix::fs::{CWD, FileType, Mode};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;

/// Two nodes. Set `small` is on an ext4 with 800 inodes, and the other on one of the same size with plenty.
fn few_inodes(case: &Case, small: usize, sets: usize) -> anyhow::Result<Pool> {
    let dir = case.in_memory()?;
    let script = r#"PATH=$PATH:/usr/sbin; mkdir "$1" && mkfs.ext4 -q -b 4096 -N "$2" "$1.img" 128M &&
        mount "$(losetup --find --show "$1.img")" "$1""#;
    for (set, inodes) in [(small, "800"), (1 - small, "20000")] {
        shell(script, &[&dir.join(format!("disk-{set}")), &inodes])?.ok()?;
    }
    Pool::start_in(dir, 2, sets, (1, 1))
}

/// Creates empty files until ENOSPC. Returns their number.
fn use_up_inodes(dir: &Path, stem: &str) -> anyhow::Result<usize> {
    let refused =
        (0..2000).find_map(|number| Some((number, fs::write(dir.join(format!("{stem}{number}")), "").err()?)));
    ensure!(refused.as_ref().and_then(|(_, error)| error.raw_os_error()) == Some(libc::ENOSPC), "{refused:?}");
    Ok(refused.map_or(0, |(count, _)| count))
}

/// Creates `count` objects of each kind in a new directory, and finds them through another mount.
fn create_all_kinds(pool: &Pool, root: &Path, count: u64) -> anyhow::Result<()> {
    let dir = root.join("new");
    fs::create_dir(&dir).at(&dir)?;
    for number in 0..count {
        let [file, sub, link, fifo] = ["file", "dir", "link", "fifo"].map(|stem| dir.join(format!("{stem}{number}")));
        fs::write(&file, "data").at(&file)?;
        fs::create_dir(&sub).at(&sub)?;
        symlink("target", &link).at(&link)?;
        rustix::fs::mknodat(CWD, &fifo, FileType::Fifo, Mode::RUSR, 0).at(&fifo)?;
    }
    let other = pool.mount("other")?;
    let dir = other.path().join("new");
    for (stem, number) in ["file", "dir", "link", "fifo"].into_iter().flat_map(|it| (0..count).map(move |n| (it, n))) {
        fs::symlink_metadata(dir.join(format!("{stem}{number}"))).at(&dir)?;
    }
    ensure!(fs::metadata(&dir).at(&dir)?.nlink() == 2 + count);
    other.unmount()
}

#[test]
fn a_set_without_inodes_takes_more_names_than_it_has_inodes_left() {
    case(LOOP_MOUNT, |case| {
        let mut pool = few_inodes(case, 0, 1)?;
        let mount = pool.mount("m")?;
        let count = use_up_inodes(mount.path(), "old")?;
        fs::write(mount.path().join("old0"), "data needs no inode").at(mount.path())?;
        pool.add_set()?;
        // About 100 of these names belong to set 0, which has 64 inodes left.
        create_all_kinds(&pool, mount.path(), 50)?;
        fs::remove_dir_all(mount.path().join("new")).at(mount.path())?;
        // Each of these needs a record on set 0 for a few seconds.
        for number in 0..200 {
            fs::hard_link(mount.path().join("old0"), mount.path().join(format!("link{number}"))).at(mount.path())?;
        }
        ensure!(bricks::settled(&[pool.path(0, 0), pool.path(1, 0)])?.file_count() == count + 200);
        Ok(())
    });
}

#[test]
fn a_rebalance_relieves_a_brick_whose_inodes_another_program_has_taken() {
    case(LOOP_MOUNT, |case| {
        let mut pool = few_inodes(case, 0, 1)?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "files", 50, 10)?;
        let tree = pool.tree()?;
        // Otherwise the filler could take the spare inodes as well.
        pool.nodes.pause(1)?;
        use_up_inodes(&pool.dir.join("disk-0"), "filler")?;
        pool.nodes.resume(1)?;
        let has_inodes = || rustix::fs::statvfs(pool.path(0, 0)).is_ok_and(|fs| fs.f_ffree > 0);
        eventually("the brick releases its spare inodes", PATIENCE, has_inodes)?;
        pool.add_set()?;
        let status = pool.rebalance()?;
        ensure!(moved(&status) > 0 && status["skipped_count"] == 0, "{status:#}");
        tree.must_equal(&pool.tree()?)
    });
}

#[test]
fn a_removal_is_refused_if_the_other_bricks_lack_inodes() {
    case(LOOP_MOUNT, |case| {
        let pool = few_inodes(case, 0, 2)?;
        make_files(pool.mount_with("m", &[])?.path(), "files", 900, 0)?;
        pool.must_refuse("remove-brick", &with(&pool.bricks(1), &["start"]), "lack inodes")
    });
}

#[test]
fn everything_can_be_created_while_one_set_has_any_room() {
    case(MOUNT, |case| {
        let pool = Pool::on_small_disks(case, 2, &[128, 128])?;
        // Set 0 is within its reserve, and set 1 is below min-free-disk.
        pool.fill_disk(0, 1 << 10)?;
        pool.fill_disk(1, 8 << 10)?;
        create_all_kinds(&pool, pool.mount("m")?.path(), 25)
    });
}

/// Creates 20 files with a name in each of `dirs` directories.
fn make_backups(root: &Path, dirs: usize) -> anyhow::Result<()> {
    let script =
        r#"cd "$1" && mkdir 0 && (cd 0 && touch $(seq 20)) && for n in $(seq "$2"); do cp -al 0 $n || exit; done"#;
    shell(script, &[&root, &(dirs - 1).to_string()])?.ok().map(drop)
}

#[test]
fn hard_linked_files_use_up_the_reserve_of_neither_source_nor_destination() {
    case(LOOP_MOUNT, |case| {
        for (small, reason) in [(0, "its own set is too full"), (1, "the destination does not have")] {
            let mut pool = few_inodes(case, small, 1)?;
            let mount = pool.mount_with("m", &[])?;
            make_backups(mount.path(), 50)?;
            // A mount connects to the new brick in its own time, and the brick's record of it takes an inode.
            mount.unmount()?;
            pool.add_set()?;
            pool.volume("set", &["min-free-disk", "0%"])?.ok()?;
            let disk = pool.dir.join(format!("disk-{small}"));
            let free_inodes = || rustix::fs::statvfs(&disk).map(|fs| fs.f_ffree);
            let left = if small == 0 { 40 } else { 80 };
            (left..free_inodes()?).try_for_each(|n| fs::write(disk.join(format!("filler{n}")), "")).at(&disk)?;
            let status = pool.rebalance()?;
            ensure!(status["skipped"][0]["reason"].as_str().is_some_and(|it| it.contains(reason)), "{status:#}");
            // The disk probe of a running brick takes an inode for a moment.
            pool.volume("stop", &[])?.ok()?;
            ensure!(free_inodes()? >= left, "{} inodes are left on set {small}", free_inodes()?);
        }
        Ok(())
    });
}
