//! A history of an erasure-coded volume. `rewriter` and `lifetimes` are its programs, and `oracle::coding` watches the disks.
//!
//! Beside the usual faults, the operator may switch coding off and on or replace bricks, and as many bricks as the code has
//! parity may lose fragments or their disks. When the volume has come to rest, it may lose nodes for good, or coding may be switched off.

pub mod disks;
mod lifetimes;
pub mod model;
pub mod rewriter;

use super::{WORK_TIME, object_of};
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::faults::{self, PHASE_MS};
use crate::fops::{ROOT, create, fsync, mkdir};
use crate::mount::{Mount, Options, WakeUp};
use crate::oracle::coding::{self, Brick, Harm};
use crate::scenario::Loss;
use crate::{manager, oracle, replacement};
use brickfs_common::errno::Errno;
use futures::future::{LocalBoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use lifetimes::Lifetimes;
use rewriter::Rewriter;
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FILES: usize = 3;
/// Most pauses are long enough for the next tick of a server and three idle times.
const LONGEST_PAUSE_MS: usize = 3_000;

/// Whether a mount may fail a change like this: a set can have lost it, or has been below its minimum size for long.
fn is_excused(cluster: &Cluster, errno: Errno) -> bool {
    errno == Errno::EROFS || errno == Errno::EIO && cluster.manager.any_may_lose()
}

struct Programs<'a> {
    cluster: &'a Cluster,
    clients: &'a [Client],
    mounts: &'a [Mount],
    files: Vec<Rewriter<'a>>,
    lifetimes: Lifetimes<'a>,
}

impl<'a> Programs<'a> {
    async fn set_up(cluster: &'a Cluster, clients: &'a [Client], mounts: &'a [Mount]) -> Result<Programs<'a>, String> {
        let make = async |fop| {
            let object = object_of(clients[0].call(fop).await?)?;
            clients[0].call(fsync(object)).await.and(clients[0].call(fsync(ROOT)).await).map(|_| object)
        };
        let describe = |errno: Errno| format!("the setup fails: {errno}");
        let mut files = Vec::new();
        for index in 0..FILES {
            let object = make(create((ROOT, &format!("rewritten{index}")))).await.map_err(describe)?;
            files.push(Rewriter::set_up(cluster, &clients[0], object).await?);
        }
        let lifetimes = Lifetimes::new(cluster, make(mkdir((ROOT, "lifetimes"))).await.map_err(describe)?);
        Ok(Programs { cluster, clients, mounts, files, lifetimes })
    }

    fn any_client(&self) -> &Client {
        &self.clients[self.cluster.below(self.clients.len())]
    }

    fn any_mount(&self) -> &Mount {
        &self.mounts[self.cluster.below(self.mounts.len())]
    }

    async fn run(&self, time: Duration) {
        let (end, programs) = (Instant::now() + time, FuturesUnordered::new());
        for file in &self.files {
            programs.push(self.repeat(end, 100, || file.step(self.any_client(), self.any_mount())));
            programs.push(self.repeat(end, 500, || file.read(self.any_client(), self.any_mount())));
        }
        programs.push(self.repeat(end, 100, || self.lifetimes.step(self.any_mount())));
        programs.count().await;
    }

    fn repeat<'b, F>(&'b self, end: Instant, pause_ms: usize, step: impl Fn() -> F + 'b) -> LocalBoxFuture<'b, ()>
    where
        F: Future<Output = Result<(), String>> + 'b,
    {
        let program = async move {
            while Instant::now() < end && !self.cluster.has_findings() {
                step().await.unwrap_or_else(|finding| self.cluster.fail(finding));
                sleep(self.cluster.up_to(pause_ms)).await;
            }
        };
        program.boxed_local()
    }

    async fn check(&self) -> Result<(), String> {
        for file in &self.files {
            file.check(&self.clients[0]).await?;
        }
        Ok(())
    }

    async fn check_at_rest(&self) -> Result<(), String> {
        crate::come_to_rest(self.cluster).await;
        self.check().await?;
        let tree = oracle::tree::walk(self.cluster, &self.clients[0]).await;
        // Lookups may have removed stale claims.
        crate::come_to_rest(self.cluster).await;
        oracle::check_bricks(self.cluster, tree, true);
        Ok(())
    }

    /// Every file must stay readable and writable without as many bricks of each group as the code has parity.
    async fn lose_nodes(&self) -> Result<(), String> {
        let (cluster, geometry) = (self.cluster, self.cluster.scenario.geometry());
        let bricks_per_node = usize::from(geometry.width()).div_ceil(cluster.nodes.len());
        let nodes =
            choose(cluster, (0..cluster.nodes.len()).collect(), usize::from(geometry.parity()) / bricks_per_node);
        let lose = async |node: usize| {
            sleep(cluster.up_to(1_000)).await;
            tracing::info!("fault: node {node} is lost for good");
            cluster.count(Event::NodeLost, 1);
            cluster.nodes[node].kill();
        };
        futures::join!(self.run(Duration::from_secs(2)), join_all(nodes.into_iter().map(lose)));
        self.check().await?;
        for file in &self.files {
            file.touch_every_row(&self.clients[0]).await?;
        }
        Ok(())
    }
}

fn choose<T>(cluster: &Cluster, mut items: Vec<T>, count: usize) -> Vec<T> {
    (0..count).map(|_| items.swap_remove(cluster.below(items.len()))).collect()
}

/// Deletes and damages fragments on as many bricks of each group as the code has parity.
async fn destroy_fragments(cluster: &Cluster) {
    let (map, geometry) = (cluster.manager.map().1, cluster.scenario.geometry());
    let groups =
        map.sets.iter().step_by(geometry.sets_per_group().into()).map(|it| coding::group(&map, geometry, it.id));
    let victims: Vec<Brick> = groups.flat_map(|group| choose(cluster, group, geometry.parity().into())).collect();
    for _ in 0..8 {
        sleep(cluster.up_to(PHASE_MS / 3)).await;
        for brick in victims.iter().copied() {
            for attempt in coding::fragments_on(cluster, brick).into_iter().filter(|_| cluster.is_one_in(2)) {
                let flipped = Harm::FlippedByte(cluster.rng().next() as i64);
                coding::harm(cluster, brick, attempt, if cluster.is_one_in(2) { Harm::Deleted } else { flipped });
            }
        }
    }
}

async fn switch_coding(cluster: &Cluster, is_on: bool) {
    let command = manager::coding(is_on.then(|| cluster.scenario.geometry()));
    cluster.count(Event::CodingOff, u64::from(!is_on));
    if !manager::commit(cluster, command).await {
        cluster.fail("the option 'coding' is refused".into());
    }
}

/// The faults and commands that only a coded volume has.
pub async fn disturb(cluster: &Arc<Cluster>) {
    let Some(plan) = cluster.scenario.coding else { return };
    let destroy = async {
        if plan.loss == Loss::Fragments {
            destroy_fragments(cluster).await;
        } else if plan.loss == Loss::Disks {
            join_all((0..4).map(|_| disks::lose_one(cluster))).await;
        }
    };
    let switch = async {
        if cluster.is_one_in(3) {
            for is_on in [false, true] {
                sleep(cluster.up_to(PHASE_MS / 2)).await;
                switch_coding(cluster, is_on).await;
            }
        }
    };
    futures::join!(destroy, switch);
}

/// Plays the history on a started volume.
pub async fn play(cluster: &Arc<Cluster>, clients: &[Client], mounts: &OnceCell<Vec<Mount>>) -> Result<(), String> {
    let mut all = Vec::new();
    // A mount needs a server that runs, and this waits for all sets.
    oracle::tree::walk(cluster, &clients[0]).await;
    for index in [clients.len(), clients.len() + 1] {
        let options =
            Options { node: cluster.below(cluster.nodes.len()), is_local: cluster.is_one_in(2), ..Options::REMOTE };
        let mount = Mount::new(cluster, index, options).await;
        mount.wake(WakeUp::Randomly);
        all.push(mount);
    }
    // Only a read that waits for the disk can be overtaken by a punch.
    cluster.nodes.iter().for_each(|node| node.disks.lock().has_cold_cache = cluster.is_one_in(2));
    let programs = Programs::set_up(cluster, clients, mounts.get_or_init(|| all)).await?;
    let away = join_all(programs.mounts.iter().map(|mount| faults::disturb_mount(cluster, mount)));
    futures::join!(
        programs.run(WORK_TIME),
        faults::inject(cluster),
        disturb(cluster),
        replacement::operate(cluster),
        away
    );
    if cluster.has_findings() {
        // The remaining checks would wait long, and only repeat them.
        return Ok(());
    }
    programs.check_at_rest().await?;
    if cluster.scenario.coding.is_some_and(|plan| plan.loss == Loss::Fragments) {
        disks::scrub(cluster).await;
        coding::require_restored(cluster);
    }
    if cluster.scenario.coding.is_some_and(|plan| plan.loss == Loss::Nodes) {
        programs.lose_nodes().await?;
    } else if cluster.is_one_in(2) {
        switch_coding(cluster, false).await;
        programs.check_at_rest().await?;
    }
    Ok(())
}
