//! The disk that held the adopted directory fails, while a client outside the cluster has the volume mounted.

use super::bench::{Bench, NEEDS, PATIENCE, VOLUME, census, must_equal};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::BTRFS;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::Scrub;
use brickfs_tests::site::Machine;

fn remote_mount(bench: &Bench, name: &str) -> anyhow::Result<Mount> {
    let home = bench.dir.join(format!("{name}-etc"));
    let (machine, bundle) = (Machine { config: home.join("client.toml") }, home.with_extension("bundle"));
    bench.nodes.brickctl(3, &["client", "add", name, "--out", &bundle.to_string_lossy()])?.ok()?;
    machine.install(&bundle)?.ok()?;
    let source = format!("{}:/{VOLUME}", bench.nodes.address(3));
    Mount::of_client(&machine.config, Some(&source), &bench.dir.join(name), &[])
}

fn wait_in_sync(bench: &Bench) -> anyhow::Result<String> {
    eventually_ok("all replicas are in sync", PATIENCE, || bench.volume(&["status", "--check"])?.ok())
}

#[test]
fn the_replicas_keep_an_adopted_tree_and_refill_its_replaced_disk() {
    case(&[NEEDS, BTRFS].concat(), |case| {
        for kind in [Kind::Xfs, Kind::Btrfs] {
            let mut bench = Bench::new(case, kind, 3)?;
            bench.nodes.wait_voters()?;
            let tree = bench.filled("tree")?;
            let before = census(&tree)?;
            bench.adopt(&tree, &[])?.ok()?;
            bench.volume(&["start"])?.ok()?;
            let mount = remote_mount(&bench, "early")?;
            must_equal(&before, &census(mount.path())?).context("after the adoption")?;
            let [second, third] = [2, 3].map(|node| brick_on(node, &bench.dir.join(format!("replica-{node}"))));
            bench.volume(&["add-brick", "--replica", "3", &second, &third])?.ok()?;
            wait_in_sync(&bench)?;

            bench.disk.lose_power()?;
            bench.nodes.kill(1)?;
            must_equal(&before, &census(mount.path())?).context("without the adopted disk")?;
            shell(r#"echo later >>"$1/odd/data" && sync "$1/odd/data""#, &[&mount.path()])?.ok()?;
            let changed = census(mount.path())?;
            ensure!(changed != before, "the append is missing");

            bench.disk.remove()?;
            bench.disk = LoopFs::make(&bench.dir, "disk", kind, 1024)?;
            // A new mount namespace would keep a copy of the mount, which then could not end.
            bench.nodes.place_mut(1).words_before.clear();
            bench.nodes.start(1)?;
            eventually_ok("the status shows the empty disk", PATIENCE, || {
                let status = bench.volume(&["status"])?.stdout;
                ensure!(status.contains("is its disk mounted?"), "{status}");
                Ok(())
            })?;
            bench.volume(&["reset-brick", &brick_on(1, &tree)])?.ok()?;
            wait_in_sync(&bench)?;
            bench.volume(&["heal", "check"])?.ok()?;
            mount.unmount()?;

            // The new disk has to serve everything by itself.
            bench.volume(&["stop"])?.ok()?;
            bench.volume(&["remove-brick", "--replica", "1", &second, &third, "force"])?.ok()?;
            bench.volume(&["start"])?.ok()?;
            let mount = remote_mount(&bench, "late")?;
            must_equal(&changed, &census(mount.path())?).context("from the new disk")?;
            let checksums = Scrub::new(bench.nodes.socket(1), VOLUME);
            checksums.wait_covered()?;
            checksums.must_find_nothing()?;
            mount.unmount()?;
        }
        Ok(())
    });
}
