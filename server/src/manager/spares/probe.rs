//! Tests that a spare of this node could become a brick now, or that a former brick could return. The tests leave nothing on
//! the disk.

use crate::manager::Manager;
use crate::manager::brick_path::{BrickPath, check_brick};
use crate::manager::task_table::{Limit, NotStarted, TaskTable};
use anyhow::{Context as _, anyhow, bail, ensure};
use brickfs_cluster::spares::SPARES_MAX;
use brickfs_cluster::spares::brick_name;
use brickfs_cluster::spares::fit::SpareDisk;
use brickfs_cluster::state::ClusterState;
use brickfs_common::cluster::map::MemberMap;
use brickfs_host::disks::share_disk;
use brickfs_store::format::{DOT_DIR, parse_identity};
use rustix::fs::{Mode, OFlags};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// A disk whose test takes longer counts as hanging.
const PATIENCE: Duration = Duration::from_secs(15);
/// The same for a former brick. The leader has already observed the other bricks, and acts on that afterwards.
const FORMER_PATIENCE: Duration = Duration::from_secs(3);

/// The running tests, with their paths and start times. A disk that hangs blocks one thread, however often it is asked.
#[derive(Default)]
pub struct Probes(TaskTable<(String, Instant), Result<SpareDisk, String>>);

/// Answers `BrickOrder::ProbeSpare`.
pub fn run(manager: &Manager, path: String, force: bool, mount_point: Option<String>) -> anyhow::Result<SpareDisk> {
    let (state, brick) = (manager.state()?, BrickPath { node: manager.node.name(), path: path.clone() });
    test_once(manager, path, PATIENCE, move || examine(&state, brick, force, mount_point))
}

/// Answers `BrickOrder::ProbeFormer`.
pub fn run_for_former(manager: &Manager, member: MemberMap) -> anyhow::Result<SpareDisk> {
    test_once(manager, member.path.clone(), FORMER_PATIENCE, move || examine_former(&member))
}

/// Waits for the test of a path, and starts it unless it is running.
fn test_once(
    manager: &Manager,
    path: String,
    patience: Duration,
    test: impl FnOnce() -> anyhow::Result<SpareDisk> + Send + 'static,
) -> anyhow::Result<SpareDisk> {
    let probes = manager.part(Probes::default);
    let mut all = probes.0.lock();
    all.remove_if(|probe| probe.result().is_some());
    let running = all.find(|probe| probe.state().0 == path);
    let started = match running {
        Some(probe) => Ok(probe),
        None => all.start(
            Limit::Total(SPARES_MAX),
            std::thread::Builder::new().name("spare-probe".into()),
            (path, Instant::now()),
            move |_| test().map_err(|error| format!("{error:#}")),
            |_| Err("its test failed inside brickd; see the log".to_owned()),
        ),
    };
    drop(all);
    let probe = started.map_err(|reason| match reason {
        NotStarted::Full => anyhow!("{SPARES_MAX} spares of its node are being tested already"),
        NotStarted::NoThread(error) => anyhow::Error::new(error).context("cannot start a thread"),
    })?;
    let result = probe.wait(patience.saturating_sub(probe.state().1.elapsed()));
    result.context("the disk does not respond")?.map_err(|line| anyhow!(line))
}

fn examine(state: &ClusterState, brick: BrickPath, force: bool, expected: Option<String>) -> anyhow::Result<SpareDisk> {
    let nearest = Path::new(&brick.path).ancestors().find_map(|dir| fs::canonicalize(dir).ok());
    let dir = nearest.context("cannot resolve the path")?;
    let mount_point = mount_point_of(&dir).with_context(|| format!("cannot stat {}", dir.display()))?;
    if let Some(expected) = expected {
        ensure!(expected == mount_point, "its disk is not mounted at {expected}");
    }
    let replicas = replicas_on_disk(state, &brick.node, &dir).context("cannot read the mount table")?;
    let brick = check_brick(brick, state, force)?.brick;
    if let Some(replica) = replicas.first().filter(|_| !force) {
        bail!(
            "{brick} is on the same disk as {}, so it could not replace that brick: use another disk, or --force",
            brick_name(replica)
        );
    }
    Ok(SpareDisk { mount_point, shared_with: replicas.iter().map(|it| it.brick).collect(), ..measure(&dir)? })
}

/// The replicas of a node that are on the same disk as a directory. This does not touch their disks.
fn replicas_on_disk<'a>(state: &'a ClusterState, node: &str, dir: &Path) -> io::Result<Vec<&'a MemberMap>> {
    let sets = state.volumes.values().flat_map(|volume| volume.map.live_sets()).filter(|set| set.members.len() > 1);
    let mut replicas = Vec::new();
    for member in sets.flat_map(|set| set.bricks()).filter(|member| member.node_name == node) {
        replicas.extend(share_disk(dir, Path::new(&member.path))?.then_some(member));
    }
    Ok(replicas)
}

/// Goes by the path alone, because the brick is not open.
fn examine_former(member: &MemberMap) -> anyhow::Result<SpareDisk> {
    let (path, own_dir) = (Path::new(&member.path), Path::new(&member.path).join(DOT_DIR));
    let format =
        fs::read(own_dir.join("format")).with_context(|| format!("cannot read the brick at {}", member.path))?;
    let found = parse_identity(path, &format)?;
    ensure!(
        (found.brick, found.incarnation) == (member.brick, member.incarnation),
        "{} holds another brick",
        member.path
    );
    measure(&own_dir)
}

fn measure(dir: &Path) -> anyhow::Result<SpareDisk> {
    let has_reflinks = write_and_clone(dir).with_context(|| format!("cannot write to {}", dir.display()))?;
    let space = rustix::fs::statvfs(dir)?;
    let [available_bytes, total_bytes] =
        [space.f_bavail, space.f_blocks].map(|blocks| blocks.saturating_mul(space.f_frsize));
    let has_small_xattrs = crate::manager::coded_bricks::has_small_xattrs(dir)?;
    Ok(SpareDisk { available_bytes, total_bytes, has_reflinks, has_small_xattrs, ..SpareDisk::default() })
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
