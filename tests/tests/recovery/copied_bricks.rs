//! Bricks that were copied to another disk, by tools that keep everything and by tools that do not.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree, make_tree};
use std::fs;

#[test]
fn a_copy_without_hard_links_or_attributes_is_refused_and_a_complete_one_is_served() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let (brick, original) = (dir.join("brick"), dir.join("original"));
        let mut cluster = Cluster::over(&dir, std::slice::from_ref(&brick))?;
        let mount = cluster.second_mount("before", &[])?;
        make_tree(mount.path())?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        mount.unmount()?;
        cluster.stop_brickd()?;
        fs::rename(&brick, &original).at(&brick)?;
        let copy = |line: &str| shell(&format!(r#"rm -rf "$2" && {line}"#), &[&original, &brick])?.ok();
        for (line, lost) in [
            (r#"cp -a --no-preserve=links "$1" "$2""#, "hard links"),
            (r#"cp -a --no-preserve=xattr "$1" "$2""#, "extended attributes"),
            // The root directory has its attributes, and the files do not.
            (
                r#"cp -a "$1" "$2" && rm -rf "$2"/* "$2"/.brickfs && cp -a --no-preserve=xattr "$1"/. "$2""#,
                "extended attributes",
            ),
        ] {
            copy(line)?;
            cluster.start_brickd()?;
            let status = cluster.status()?;
            let is_told = status["bricks"][0].to_string().contains(&format!("was copied without its {lost}"));
            ensure!(status["healthy"] == false && is_told, "after {line}: {status:#}");
            cluster.stop_brickd()?;
        }
        copy(r#"cp -a "$1" "$2""#)?;
        cluster.start_brickd()?;
        let mount = cluster.second_mount("after", &[])?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        mount.unmount()
    });
}
