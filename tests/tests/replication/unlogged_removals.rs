//! A power loss can keep a removal on a brick and lose its log record (PROTOCOL 19). These tests produce that state by
//! removing a tree from a disk that has just lost power, before its node starts again. They remove the trail too, so they
//! test the ctime scan.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::bricks::Bricks;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::Copies;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::run::shell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const TREES: [&str; 2] = ["first", "second"];

/// The only file of a tree. Each tree has its own parent, and its name is part of its directories' names.
fn file_of(tree: &str) -> PathBuf {
    PathBuf::from(format!("parent-{}/{tree}/below-{tree}/file", tree.len()))
}

/// One set on the nodes 1 and 2, with trees that are older than its last barriers.
fn start(case: &Case) -> anyhow::Result<(Copies, [LoopFs; 2])> {
    let dir = case.in_memory()?;
    let disk = |node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Xfs, 320);
    let disks = [disk(1)?, disk(2)?];
    let volume = Copies::start_in(dir, 1, 2)?;
    let mount = volume.mount(3, "m")?;
    for tree in TREES {
        let path = mount.path().join(file_of(tree));
        path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, tree)).at(&path)?;
        File::open(&path).and_then(|file| file.sync_all()).at(&path)?;
    }
    // The scan after a power loss also covers the two seconds before the last barrier, and barriers are 5 s apart.
    let written = Instant::now();
    while written.elapsed() < Duration::from_millis(8_100) {
        let path = mount.path().join("recent");
        fs::write(&path, "").and_then(|()| File::open(mount.path())?.sync_all()).at(&path)?;
    }
    mount.unmount()?;
    Ok((volume, disks))
}

/// Does to a brick what `rm -r` of a tree would have done.
fn remove_tree(brick: &Path, tree: &str) -> anyhow::Result<()> {
    let script =
        r#"cd "$1" && find .brickfs/handles \( -samefile "$2" -o -lname "*$3" \) -print -delete && rm -r */"$3""#;
    let handles = shell(script, &[&brick, &file_of(tree), &tree])?.ok()?;
    ensure!(handles.lines().count() == 3, "expected the handles of two directories and a file: {handles}");
    Ok(())
}

/// The first nodes lose power, and each of them a different tree. Returns the trees that the healed replicas have.
fn trees_after_power_loss(case: &Case, nodes: usize) -> anyhow::Result<Vec<&'static str>> {
    let (mut volume, disks) = start(case)?;
    let bricks: Vec<PathBuf> = volume.members(0).iter().map(|(_, brick)| brick.clone()).collect();
    for (index, disk) in disks.iter().enumerate().take(nodes) {
        volume.nodes.kill(index + 1)?;
        disk.lose_power()?;
    }
    for (index, disk) in disks.iter().enumerate().take(nodes) {
        disk.mount_again()?;
        remove_tree(&bricks[index], TREES[index])?;
        fs::remove_dir_all(bricks[index].join(".brickfs/trail"))?;
    }
    (1..=nodes).try_for_each(|node| volume.nodes.start(node))?;
    // A lookup waits for a primary, which has heard of the power loss by then.
    let mount = volume.mount(3, "m")?;
    let is_whole = |tree: &&str| fs::read(mount.path().join(file_of(tree))).is_ok_and(|data| data == tree.as_bytes());
    let trees = TREES.into_iter().filter(is_whole).collect();
    mount.unmount()?;
    volume.wait_whole(3)?;
    volume.members_are_equal()?;
    volume.heal(3, "check", 0)?;
    let nameless = Bricks::look(&bricks)?.nameless;
    ensure!(nameless.is_empty(), "files without a name are left: {nameless:?}");
    Ok(trees)
}

#[test] // PROTOCOL 19
fn a_tree_that_only_one_replica_has_removed_is_restored() {
    case(LOOP_MOUNT, |case| {
        let trees = trees_after_power_loss(case, 1)?;
        ensure!(trees == TREES, "only {trees:?} are left");
        Ok(())
    });
}

#[test] // PROTOCOL 19
fn after_a_blackout_the_replicas_agree_on_which_trees_were_removed() {
    case(LOOP_MOUNT, |case| {
        let trees = trees_after_power_loss(case, 2)?;
        ensure!(trees.len() == 1, "the new primary's state counts, but {trees:?} are left");
        Ok(())
    });
}
