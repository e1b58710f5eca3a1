//! The playground grows and shrinks, and `stop` removes the added bricks too.

use anyhow::{Context as _, ensure};
use brickfs_tests::bricks::Bricks;
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME, brick_argument};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::tree::{Detail, Tree, make_tree};

#[test]
fn the_playground_grows_shrinks_and_removes_added_bricks() {
    case(MOUNT, |case| {
        let playground = Cluster::playground(&case.in_memory()?, 2, &[])?;
        let volume = |args: &[&str]| playground.brickctl(&[&["volume"], args].concat())?.ok();
        make_tree(playground.mount())?;
        let tree = Tree::of(playground.mount(), Detail::Everything)?;
        let added = playground.dir().join("bricks/b3");
        let text = volume(&["add-brick", VOLUME, "--force", &brick_argument(&added)])?;
        ensure!(text.contains("New files use the new space now"), "{text}");
        volume(&["rebalance", VOLUME, "start"])?;
        volume(&["rebalance", VOLUME, "status", "--watch"])?;
        ensure!(Bricks::look(std::slice::from_ref(&added))?.file_count() > 0, "nothing has moved");

        let first = brick_argument(playground.bricks().first().context("no brick")?);
        for action in [&["start"][..], &["status", "--watch"], &["commit"]] {
            volume(&[&["remove-brick", VOLUME, &first], action].concat())?;
        }
        playground.remount()?;
        tree.must_equal(&Tree::of(playground.mount(), Detail::Everything)?)?;
        playground.brickctl(&["playground", "stop"])?.ok()?;
        ensure!(!playground.dir().exists(), "stop has left {}", playground.dir().display());
        Ok(())
    });
}
