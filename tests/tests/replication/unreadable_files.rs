//! Refills from bricks with damaged records, with the comparisons before and after them.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::shell;
use std::path::Path;
use std::time::Duration;

fn run_in(dir: &Path, script: &str) -> anyhow::Result<()> {
    shell(&format!(r#"set -e; cd "$1"; {script}"#), &[&dir])?.ok().map(drop)
}

#[test]
fn a_refill_gets_each_file_from_the_replica_that_can_read_it() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 3)?;
        let mount = copies.mount(1, "m")?;
        run_in(mount.path(), "mkdir d; for f in 0 1 2; do echo $f > d/$f; done")?;
        mount.unmount()?;
        // Neither source can read both files, so the new brick gets a stand-in first.
        for (index, (_, brick)) in copies.members(0)[..2].iter().enumerate() {
            run_in(brick, &format!("setfattr -n trusted.brickfs.meta -v damaged d/{index}"))?;
        }
        let (node, path) = &copies.members(0)[2];
        let brick = format!("node-{node}:{}", path.display());
        copies.nodes.brickctl(1, &["volume", "reset-brick", VOLUME, &brick, "--force"])?.ok()?;
        eventually_ok("the replicas are equal", Duration::from_secs(60), || copies.members_are_equal())?;
        ensure!(std::fs::read(path.join("d/0"))? == b"0\n" && std::fs::read(path.join("d/1"))? == b"1\n");
        copies.wait_whole(1)
    });
}
