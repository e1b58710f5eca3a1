//! `volume adopt` on real file systems, and on bricks of a real GlusterFS.

mod bench;
mod glusterfs;
mod power_loss;
mod refusals;
mod replaced_disk;

use anyhow::ensure;
use bench::{Bench, NEEDS, census};
use brickfs_tests::case::case;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::BTRFS;
use brickfs_tests::run::{project_dir, shell};
use brickfs_tests::scrub::{self, Scrub};
use brickfs_tests::tree::xattrs_of;
use std::path::Path;

fn adopt_with_power_losses_and_grow(bench: &mut Bench, tree: &Path) -> anyhow::Result<()> {
    let before = census(tree)?;
    power_loss::in_each_phase(bench, tree)?;
    let report = bench.adopt_json(tree, &[])?;
    ensure!(report["phase"] == "adopted" && report["resumed"] == true, "{report:#}");
    ensure!(report["converted_count"] == report["names_count"], "{report:#}");
    bench.must_serve_and_grow(&before)
}

#[test]
fn a_small_tree_is_equal_after_power_losses_adoption_replication_and_a_rebalance() {
    case(NEEDS, |case| {
        let mut bench = Bench::new(case, Kind::Xfs, 2)?;
        let tree = bench.filled("tree")?;
        let add_files = r#"mkdir -p "$1/many/a/b" && for n in $(seq 100); do echo $n >"$1/many/a/b/$n"; done"#;
        shell(add_files, &[&tree])?.ok()?;
        adopt_with_power_losses_and_grow(&mut bench, &tree)
    });
}

#[test]
fn soak_a_debian_tree_is_equal_after_power_losses_adoption_replication_and_a_rebalance() {
    case(NEEDS, |case| {
        let mut bench = Bench::new(case, Kind::Xfs, 2)?;
        let (tree, tar) = (bench.filled("tree")?, project_dir().join("target/tools/debian.tar"));
        shell(
            r#"mkdir "$1/debian" && tar --numeric-owner --xattrs --xattrs-include='*' -xf "$2" -C "$1/debian""#,
            &[&tree, &tar],
        )?
        .ok()?;
        adopt_with_power_losses_and_grow(&mut bench, &tree)
    });
}

#[test]
fn an_adopted_volume_has_checksums_quotas_and_snapshots_and_can_be_emptied() {
    case(&[NEEDS, BTRFS].concat(), |case| {
        for kind in [Kind::Btrfs, Kind::Ext4] {
            let bench = Bench::new(case, kind, 1)?;
            let tree = bench.filled("tree")?;
            let (before, inode) = (census(&tree)?, shell(r#"stat -c %i "$1/odd/data""#, &[&tree])?.ok()?);
            let said = bench.adopt(&tree, &[])?.ok()?;
            ensure!(said.contains("11 names") && said.contains("subvolume") == (kind == Kind::Btrfs), "{said}");
            ensure!(shell(r#"stat -c %i "$1/odd/data""#, &[&tree])?.ok()? == inode, "the file was copied");
            ensure!(bench.adopt(&tree, &[])?.ok()?.contains("already"));
            // Crash recovery ignores objects at position 0. The compact record has the sequence number at byte 36.
            let record = &xattrs_of(&tree.join("odd/data"))?["trusted.brickfs.meta"];
            ensure!(record[36..44] != [0; 8], "{record:?}");
            bench.volume(&["start"])?.ok()?;
            bench.must_serve(&before)?;

            let checksums = Scrub::new(bench.nodes.socket(1), bench::VOLUME);
            checksums.wait_covered()?;
            checksums.must_find_nothing()?;
            bench.volume(&["quota", "set", "/odd", "--bytes", "1GiB"])?.ok()?;
            bench.nodes.brickctl(1, &["snapshot", "create", bench::VOLUME, "first", "--copy"])?.ok()?;
            let mount = bench.mount()?;
            shell(r#"touch "$1/odd/new" && mkdir "$1/odd/dir" && mv "$1/odd/shared" "$1/odd/dir""#, &[&mount.path()])?
                .ok()?;
            let new = shell(r#"cd "$1/odd"; stat -c %g new dir; getfacl -s new dir"#, &[&mount.path()])?.ok()?;
            ensure!(new == "0\n0\n", "new objects have inherited from the root: {new}");

            scrub::flip(&tree.join("odd/data"), 100)?;
            ensure!(shell(r#"cat "$1/odd/data""#, &[&mount.path()])?.ok().is_err(), "damage is not noticed");
            shell(r#"rm -r "$1"/*"#, &[&mount.path()])?.ok()?;
            mount.unmount()?;
            brickfs_tests::eventually::eventually_ok("no handle is left", bench::PATIENCE, || {
                let left = shell(r#"find "$1/.brickfs/handles" ! -type d"#, &[&tree])?.ok()?;
                ensure!(left.is_empty(), "{left}");
                Ok(())
            })?;
        }
        Ok(())
    });
}
