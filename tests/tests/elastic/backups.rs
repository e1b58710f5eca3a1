//! `cluster restore` of a volume that has been resized.

use crate::pool::{Pool, make_files};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::tree::{Detail, Tree};

fn back_up(pool: &Pool, name: &str) -> anyhow::Result<String> {
    let file = pool.dir.join(name).display().to_string();
    pool.nodes.brickctl(1, &["cluster", "backup", &file])?.ok()?;
    Ok(file)
}

fn restore(pool: &mut Pool, file: &str) -> anyhow::Result<()> {
    pool.nodes.wipe(1)?;
    pool.nodes.start(1)?;
    pool.nodes.brickctl(1, &["cluster", "restore", file])?.ok().map(drop)
}

#[test]
fn only_a_backup_from_after_the_last_layout_change_is_served() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 1, 2, 1)?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "files", 100, 10)?;
        let (tree, outdated) = (Tree::of(mount.path(), Detail::Everything)?, back_up(&pool, "outdated")?);
        pool.add_set()?;
        pool.drain_and_commit(0)?;
        let current = back_up(&pool, "current")?;
        mount.unmount()?;

        // Its map lacks set 2, whose files would be hidden.
        restore(&mut pool, &outdated)?;
        let status = pool.json("status", &[])?;
        let error = status["bricks"][1]["error"].as_str().unwrap_or_default();
        ensure!(status["bricks"][1]["online"] == false && error.contains("newer backup"), "{status:#}");

        restore(&mut pool, &current)?;
        pool.check_bricks(100)?;
        pool.add_set()?;
        pool.rebalance()?;
        tree.must_equal(&Tree::of(pool.mount("restored")?.path(), Detail::Everything)?)
    });
}
