//! `volume adopt`. The directory's node checks and converts it on a thread of its own, and then creates the volume, so an
//! conversion outlives its `brickctl`. The cluster state knows nothing of it before that. After a restart of `brickd`, the
//! operator repeats the command.

use crate::manager::brick_path::{BrickPath, locate_brick};
use crate::manager::create::{self, Order, Site};
use crate::manager::node::Node;
use crate::manager::task_table::{Limit, NotStarted, Task, TaskTable};
use crate::manager::{BrickOrder, CommandId, Manager};
use anyhow::{Context as _, anyhow, bail, ensure};
use brickfs_cluster::command::{Command, CreateVolume, apply};
use brickfs_cluster::state::ClusterState;
use brickfs_common::cluster::adoption::{AdoptOrder, AdoptionPhase, AdoptionReport};
use brickfs_common::ids::VolumeId;
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_store::adopt::{self, Adoption, Progress};
use brickfs_store::format::{BrickIdentity, read_identity};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The most adoptions that a node runs, or remembers the results of.
const JOBS_MAX: usize = 16;
/// How long a request waits for the result before it reports the progress.
const WAIT: Duration = Duration::from_secs(1);

/// How long a converted brick waits for the cluster to accept its volume.
const COMMIT_PATIENCE: Duration = Duration::from_secs(3600);

/// The adoptions of this node, oldest first.
#[derive(Default)]
pub struct Adoptions(TaskTable<Job, Ended>);

type Ended = Result<AdoptionPhase, String>;

struct Job {
    number: u64,
    order: AdoptOrder,
    /// The directory, without symbolic links.
    path: PathBuf,
    progress: Progress,
}

/// What an adoption does with the cluster. It does not keep the node alive, which ends when it joins another cluster.
struct Plan {
    node: Weak<Node>,
    runtime: Handle,
    create: CreateVolume,
    identity: BrickIdentity,
    /// The volume that an interrupted adoption was about to create.
    earlier: Option<VolumeId>,
}

/// Passes an order to the node of its directory.
pub(super) fn begin(manager: &Manager, order: AdoptOrder) -> anyhow::Result<AdoptionReport> {
    let state = manager.state()?;
    ensure!(
        state.cluster_version >= CLUSTER_VERSION_0_4,
        "adoption needs release 0.4.0 on all nodes: finish the upgrade"
    );
    ask(manager, &order.brick.clone(), BrickOrder::Adopt { order, applied: state.applied })
}

/// Asks the node of a directory for the progress of its adoption.
pub(super) fn poll(manager: &Manager, brick: &str, job: u64) -> anyhow::Result<AdoptionReport> {
    ask(manager, brick, BrickOrder::AdoptJob { job })
}

fn ask(manager: &Manager, brick: &str, order: BrickOrder) -> anyhow::Result<AdoptionReport> {
    let (node, _) = create::place_bricks(&*manager.state()?, 1, &[brick.to_owned()])?.remove(0);
    manager.give(vec![(node, order)])?.pop().context("the node has not answered")?
}

/// Starts an adoption on this node, or joins the same one if it is running.
pub(super) fn begin_here(manager: &Manager, state: &ClusterState, order: AdoptOrder) -> anyhow::Result<AdoptionReport> {
    let (_, brick) = create::place_bricks(state, 1, std::slice::from_ref(&order.brick))?.remove(0);
    if is_adopted(state, &order.name, &brick) {
        return Ok(AdoptionReport { phase: AdoptionPhase::Adopted, resumed: true, ..AdoptionReport::default() });
    }
    let (path, plan) = Plan::new(manager, state, &order, brick)?;
    let task = manager.part(Adoptions::default).start(order, path, plan)?;
    await_report(&task)
}

/// Waits briefly for the end of an adoption on this node.
pub(super) fn poll_here(manager: &Manager, number: u64) -> anyhow::Result<AdoptionReport> {
    let found = manager.part(Adoptions::default).0.lock().find(|task| task.state().number == number);
    let task = found.context("brickd has restarted on the directory's node")?;
    await_report(&task)
}

fn await_report(task: &Task<Job, Ended>) -> anyhow::Result<AdoptionReport> {
    let job = task.state();
    job.progress.note_request();
    let result = task.wait(WAIT);
    let report = job.progress.with(|report| report.clone());
    let phase = result.unwrap_or(Ok(report.phase)).map_err(|error| anyhow!(error))?;
    Ok(AdoptionReport { job: job.number, phase, ..report })
}

/// Whether an earlier command has succeeded, although its caller may not know.
fn is_adopted(state: &ClusterState, name: &str, brick: &BrickPath) -> bool {
    state.bricks().any(|(volume, member)| volume == name && member.node_name == brick.node && member.path == brick.path)
}

impl Adoptions {
    fn start(&self, order: AdoptOrder, path: PathBuf, plan: Plan) -> anyhow::Result<Arc<Task<Job, Ended>>> {
        let mut tasks = self.0.lock();
        let overlaps = |job: &Job| job.path.starts_with(&path) || path.starts_with(&job.path);
        if let Some(task) = tasks.find(|task| overlaps(task.state()) && task.is_running()) {
            let job = task.state();
            let is_same = job.path == path && job.order.name == order.name && job.order.check == order.check;
            let work = if job.order.check { "checked" } else { "adopted" };
            ensure!(is_same, "{} is being {work} as volume '{}': wait for that", job.order.brick, job.order.name);
            return Ok(task);
        }
        let started = tasks.start(
            Limit::Running { max: JOBS_MAX, kept: JOBS_MAX },
            std::thread::Builder::new().name("adopt".into()).stack_size(adopt::STACK_BYTES),
            Job { number: rand::random::<u32>().into(), order, path, progress: Progress::default() },
            move |task| task.state().log_end(task.state().adopt(&plan, || task.wake())),
            |job| job.log_end(Err(anyhow!("it failed inside brickd; see its log"))),
        );
        started.map_err(|reason| match reason {
            NotStarted::Full => anyhow!("the node is running {JOBS_MAX} adoptions: wait for one to end"),
            NotStarted::NoThread(error) => anyhow::Error::new(error).context("cannot start a thread"),
        })
    }
}

impl Job {
    fn is_checking(&self) -> bool {
        self.progress.with(|report| report.phase == AdoptionPhase::Checking)
    }

    fn log_end(&self, result: anyhow::Result<AdoptionPhase>) -> Ended {
        let result = result.map_err(|error| format!("{}: {error:#}", self.order.brick));
        match &result {
            Ok(phase) => tracing::info!(brick = self.order.brick, ?phase, "an adoption has ended"),
            Err(_) if self.progress.is_abandoned() && self.is_checking() => {
                tracing::info!(brick = self.order.brick, "an interrupted check has ended")
            }
            Err(error) => tracing::error!("an adoption has failed: {error}"),
        }
        result
    }

    fn adopt(&self, plan: &Plan, wake_requests: impl FnOnce()) -> anyhow::Result<AdoptionPhase> {
        if let Some(volume) = plan.earlier.filter(|_| !self.order.check) {
            plan.give_up(volume)?;
        }
        let Some(adoption) = Adoption::check(&self.path, plan.earlier.is_some(), self.order.force, &self.progress)?
        else {
            return Ok(AdoptionPhase::Refused);
        };
        if self.order.check {
            return Ok(AdoptionPhase::Checked);
        }
        // Ends the request that is waiting, so that the next one comes at once.
        wake_requests();
        ensure!(self.progress.await_request(), "the command was interrupted during the check, so nothing was changed");
        for note in self.progress.with(|report| report.notes.clone()) {
            tracing::warn!(brick = self.order.brick, "adopting: {note}");
        }
        adoption.convert(&plan.identity, &self.progress)?;
        plan.create_volume().map(|()| AdoptionPhase::Adopted)
    }
}

impl Plan {
    /// Refuses at once what the cluster would refuse at the end. Also returns the directory without symbolic links.
    fn new(
        manager: &Manager,
        state: &ClusterState,
        order: &AdoptOrder,
        brick: BrickPath,
    ) -> anyhow::Result<(PathBuf, Plan)> {
        let bricks = std::slice::from_ref(&order.brick);
        let wanted = Order { name: &order.name, replica: 1, stripe: 1, force: order.force, bricks, code: None };
        create::parse_bricks(state, &wanted)?;
        let found = locate_brick(brick, state, None)?;
        ensure!(found.existing.is_some(), "{} does not exist: is its disk mounted?", found.brick);
        let (device, total_bytes) = (found.device, found.total_bytes);
        let site = Site { node: manager.node.id, path: found.brick.path, device, total_bytes, has_small_xattrs: false };
        let create = create::decide(&rand::random(), &wanted, &[site]);
        let next = apply(state, &Command::CreateVolume(create.clone()))?;
        let map = &next.volumes.get(&create.name).context("the new volume is not in the new state")?.map;
        let identity = BrickIdentity::of(map, &map.sets[0], &map.sets[0].members[0]);
        let stored = read_identity(&found.resolved).ok().flatten().filter(|_| !adopt::was_served(&found.resolved));
        let is_unknown = |it: &BrickIdentity| it.cluster == state.cluster && state.volume_by_id(it.volume).is_none();
        let earlier = stored.filter(is_unknown).map(|stored| stored.volume);
        let (node, runtime) = (Arc::downgrade(&manager.node), manager.thread.handle());
        Ok((found.resolved, Plan { node, runtime, create, identity, earlier }))
    }

    /// Makes sure that a command which is still on its way can no longer create this volume. The volume has its ID.
    fn give_up(&self, volume: VolumeId) -> anyhow::Result<()> {
        let is_given_up = self.commit(volume.0, Command::GiveUpCreate { volume })?.is_some();
        let state = self.node.upgrade().context("brickd is stopping")?.state()?;
        match state.volume_by_id(volume) {
            Some(created) => bail!("an earlier command has just created volume '{}' from it", created.map.name),
            None if is_given_up => Ok(()),
            None => bail!("an earlier command has created a volume from it: see 'brickctl volume list'"),
        }
    }

    /// Tries again while the cluster has no quorum, because giving up would cost the whole conversion.
    fn create_volume(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let outcome = self.commit(self.create.id.0, Command::CreateVolume(self.create.clone()));
            let state = self.node.upgrade().context("brickd is stopping")?.state()?;
            match outcome {
                Ok(None) => return Ok(()),
                // The cluster may have forgotten an earlier attempt that has succeeded.
                _ if state.volume_by_id(self.create.id).is_some() => return Ok(()),
                Ok(Some(refusal)) => bail!("{refusal}"),
                Err(error) if started.elapsed() > COMMIT_PATIENCE => return Err(error),
                Err(error) => tracing::warn!("cannot create the volume of an adopted brick yet: {error:#}"),
            }
            std::thread::sleep(WAIT);
        }
    }

    /// Runs a command, and returns its refusal.
    fn commit(&self, id: CommandId, command: Command) -> anyhow::Result<Option<String>> {
        let node = self.node.upgrade().context("brickd is stopping")?;
        let outcome = futures::executor::block_on(self.runtime.spawn(async move { node.run(id, command).await }));
        Ok(outcome.context("brickd is stopping")??.refusal)
    }
}
