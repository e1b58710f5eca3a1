//! pjdfstest and fsx on striped volumes, with files that cross many blocks, also while nodes are killed.

use crate::striped::{PATIENCE, Striped};
use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::fsx::Load;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::pjdfstest::{Part, Suite};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// How long a killed node stays down, and how long all nodes are up before the next kill.
const PERIOD: Duration = Duration::from_secs(4);

/// Runs `work` on a remote mount. With `kills`, one node after the other is killed and started again until it ends.
fn run(
    case: &Case,
    (stripe, replica, kills): (usize, usize, bool),
    work: impl FnOnce(&Path, &Path) -> anyhow::Result<()> + Send,
) -> anyhow::Result<()> {
    let mut volume = Striped::start(case, stripe, replica)?;
    let (dir, mount) = (case.in_memory()?, volume.mount_as("m", &[], "strict,timeout=120")?);
    let (ends, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let _ends = ends;
            work(&dir, mount.path())
        });
        let goes_on = |period| ended.recv_timeout(period) == Err(RecvTimeoutError::Timeout);
        let (mut killed, mut period) = (0, PERIOD / 8);
        while kills && goes_on(period) {
            let node = (killed + 1) % 3 + 1;
            volume.nodes.kill(node)?;
            goes_on(PERIOD);
            volume.nodes.start(node)?;
            eventually_ok("the node is in sync", PATIENCE, || volume.command("status", &["--check"])?.ok())?;
            (killed, period) = (killed + 1, PERIOD);
        }
        worker.join().expect("the worker has panicked")?;
        ensure!(!kills || killed > 0, "the work ended before a node was killed");
        Ok(())
    })?;
    mount.unmount()?;
    volume.must_hold(0)
}

fn pjdfstest(case: &Case, shape: (usize, usize, bool)) -> anyhow::Result<()> {
    run(case, shape, |dir, mount| {
        let mut suite = Suite::default();
        let (part, count_min) = Part::sample("truncate", 24);
        suite.run(dir, mount, part)?;
        suite.must_have_passed(count_min).map(drop)
    })
}

fn fsx(case: &Case, shape: (usize, usize, bool)) -> anyhow::Result<()> {
    let load = if is_soak() { Load::long(16, 300_000) } else { Load { file_mib: 2, seeds: 1, operations: 1500 } };
    run(case, shape, |dir, mount| {
        load.run(case, dir, mount)?;
        // Deleting the files has to free every part.
        for entry in std::fs::read_dir(mount)? {
            std::fs::remove_file(entry?.path())?;
        }
        Ok(())
    })
}

#[test]
fn pjdfstest_passes_on_four_stripes() {
    case(MOUNT, |case| pjdfstest(case, (4, 1, false)));
}

#[test]
fn soak_pjdfstest_passes_on_replicated_stripes_while_nodes_are_killed() {
    case(MOUNT, |case| pjdfstest(case, (2, 2, true)));
}

#[test]
fn soak_fsx_passes_on_four_stripes() {
    case(MOUNT, |case| fsx(case, (4, 1, false)));
}

#[test]
fn fsx_passes_on_replicated_stripes_while_nodes_are_killed() {
    case(MOUNT, |case| fsx(case, (2, 2, true)));
}
