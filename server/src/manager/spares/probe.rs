//! Tests that a spare of this node could become a brick now. The test leaves nothing on the disk.

use crate::manager::Manager;
use crate::manager::brick_path::{BrickPath, check_brick};
use crate::manager::task_table::{Limit, NotStarted, TaskTable};
use anyhow::{Context as _, anyhow, ensure};
use brickfs_common::cluster::state::ClusterState;
use brickfs_common::spares::SPARES_MAX;
use brickfs_common::spares::plan::SpareDisk;
use rustix::fs::{Mode, OFlags};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// A disk whose test takes longer counts as hanging.
const PATIENCE: Duration = Duration::from_secs(15);

/// The running tests, with their paths and start times. A disk that hangs blocks one thread, however often it is asked.
#[derive(Default)]
pub struct Probes(TaskTable<(String, Instant), Result<SpareDisk, String>>);

/// Answers `BrickOrder::ProbeSpare`.
pub fn run(manager: &Manager, path: String, force: bool, mount_point: Option<String>) -> anyhow::Result<SpareDisk> {
    let (state, brick) = (manager.state()?, BrickPath { node: manager.node.name(), path: path.clone() });
    let mut all = manager.spare_probes.0.lock();
    all.remove_if(|probe| probe.result().is_some());
    let running = all.find(|probe| probe.state().0 == path);
    let started = match running {
        Some(probe) => Ok(probe),
        None => all.start(
            Limit::Total(SPARES_MAX),
            std::thread::Builder::new().name("spare-probe".into()),
            (path, Instant::now()),
            move |_| examine(&state, brick, force, mount_point).map_err(|error| format!("{error:#}")),
            |_| Err("its test failed inside brickd; see the log".to_owned()),
        ),
    };
    drop(all);
    let probe = started.map_err(|reason| match reason {
        NotStarted::Full => anyhow!("{SPARES_MAX} spares of its node are being tested already"),
        NotStarted::NoThread(error) => anyhow::Error::new(error).context("cannot start a thread"),
    })?;
    let result = probe.wait(PATIENCE.saturating_sub(probe.state().1.elapsed()));
    result.context("the disk does not respond")?.map_err(|line| anyhow!(line))
}

fn examine(state: &ClusterState, brick: BrickPath, force: bool, expected: Option<String>) -> anyhow::Result<SpareDisk> {
    let nearest = Path::new(&brick.path).ancestors().find_map(|dir| fs::canonicalize(dir).ok());
    let dir = nearest.context("cannot resolve the path")?;
    let mount_point = mount_point_of(&dir).with_context(|| format!("cannot stat {}", dir.display()))?;
    if let Some(expected) = expected {
        ensure!(expected == mount_point, "its disk is not mounted at {expected}");
    }
    check_brick(brick, state, force)?;
    let has_reflinks = write_and_clone(&dir).with_context(|| format!("cannot write to {}", dir.display()))?;
    let space = rustix::fs::statvfs(&dir)?;
    Ok(SpareDisk { mount_point, available_bytes: space.f_bavail.saturating_mul(space.f_frsize), has_reflinks })
}

/// Unlike a device number, the mount point stays the same across reboots.
fn mount_point_of(dir: &Path) -> io::Result<String> {
    let device = fs::metadata(dir)?.dev();
    let top = dir.ancestors().take_while(|above| fs::metadata(above).is_ok_and(|meta| meta.dev() == device)).last();
    Ok(top.unwrap_or(dir).display().to_string())
}

/// Syncs a block to an unnamed file, and returns whether another file can share it.
fn write_and_clone(dir: &Path) -> io::Result<bool> {
    let create = || rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    let mut file = File::from(create()?);
    file.write_all(&[1; 4_096])?;
    file.sync_all()?;
    Ok(rustix::fs::ioctl_ficlone(create()?, &file).is_ok())
}
