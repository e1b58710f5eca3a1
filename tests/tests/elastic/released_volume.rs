//! A cluster and bricks that commit 9d31237 wrote open whole, and that volume grows and shrinks. Its objects keep their
//! inode numbers, and have file handles.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::bricks::{Bricks, settled};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME, brick_argument};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::file_handles::TreeHandles;
use brickfs_tests::needs::Need;
use brickfs_tests::run::{project_dir, shell};
use std::fs;
use std::path::Path;

/// The directory in which the fixture's cluster state expects the bricks.
const LINK: &str = "/var/tmp/brickfs-9d31237";

/// Removes the link when the test ends.
struct Link;

impl Drop for Link {
    fn drop(&mut self) {
        let _ = fs::remove_file(LINK); // the next run replaces it
    }
}

#[test]
fn a_volume_of_the_previous_release_opens_grows_and_shrinks() {
    case(&[Need::Root, Need::Fuse, Need::Program("getfattr")], |case| {
        let (dir, fixture, _link) = (case.on_disk()?, project_dir().join("tests/fixtures/9d31237"), Link);
        let unpack =
            r#"tar -C "$1" --numeric-owner --xattrs --xattrs-include='*' -xpzf "$2" && ln -sfn "$1/bricks" "$3""#;
        shell(unpack, &[&dir, &fixture.join("cluster.tar.gz"), &LINK])?.ok()?;
        let cluster = Cluster::empty(&dir)?;
        let volume = |args: &[&str]| cluster.brickctl(&[&["volume"], args].concat())?.ok();
        let expected = fs::read_to_string(fixture.join("listing.txt")).at(&fixture)?;
        let first = cluster.second_mount("handles", &[])?;
        let handles = TreeHandles::of(first.path())?;
        first.unmount()?;
        let must_be_whole = |when: &str| {
            let mount = cluster.second_mount(when, &["-o", "strict"])?;
            handles.check(mount.path())?;
            let listing = shell(r#"sh "$1" list "$2""#, &[&fixture.join("make.sh"), &mount.path()])?.ok()?;
            let difference = listing.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
            ensure!(listing == expected, "{when}: the listing differs, first in {difference:?}");
            mount.unmount()
        };
        // The leader raises the cluster version by itself, shortly after its start.
        eventually_ok("the new commands are accepted", crate::pool::PATIENCE, || {
            volume(&["rebalance", VOLUME, "plan"])
        })?;
        ensure!(volume(&["info", VOLUME])?.contains("written by 9d31237"));
        must_be_whole("opened")?;

        let added = dir.join("bricks/b3");
        volume(&["add-brick", VOLUME, "--force", &brick_argument(&added)])?;
        must_be_whole("grown")?;
        volume(&["rebalance", VOLUME, "start"])?;
        volume(&["rebalance", VOLUME, "status", "--watch"])?;
        ensure!(Bricks::look(std::slice::from_ref(&added))?.file_count() > 0, "nothing has moved");
        must_be_whole("rebalanced")?;

        let first = brick_argument(&Path::new(LINK).join("b1"));
        for action in [&["start"][..], &["status", "--watch"], &["commit"]] {
            volume(&[&["remove-brick", VOLUME, &first], action].concat())?;
        }
        must_be_whole("shrunk")?;
        settled(&[dir.join("bricks/b2"), added]).map(drop)
    });
}
