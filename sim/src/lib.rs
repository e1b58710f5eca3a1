//! The deterministic simulator of a whole volume. The product's mounts, clients and servers run on simulated disks and a
//! simulated network, in one thread and in virtual time. A seed decides the volume's shape, the workload, every delay and
//! every fault.
//!
//! ```text
//! workload ─┬─▶ mount ──┬─▶ network ─▶ server: requests, replication, recovery, moves ─▶ store ─▶ disk
//!           └─▶ client ─┘      ▲          ▲ maps     │ membership requests
//!                 faults ──────┘          └─ manager ◀┘  real cluster commands, without Raft
//! ```
//!
//! A history has three phases. The programs set up their files. They work while faults happen and the volume is resized.
//! Then the faults end, everything must come to rest, and the oracle inspects the volume and its bricks.
//! `docs/internals/simulator.md` lists what is checked and what is not modelled.

#![cfg(test)]
#![allow(clippy::disallowed_methods, reason = "tests take their seeds from the environment")]

mod client;
mod cluster;
mod faults;
mod fops;
mod intercept;
mod manager;
mod mount;
mod network;
mod oracle;
mod process;
mod regressions;
mod replacement;
mod scenario;
mod script;
mod scripted;
mod server;
mod session;
mod switchovers;
mod tests;
mod workload;

use brickfs_mount::Consistency;
use brickfs_store::sim::{disk, mistakes, rng};
use client::Client;
use cluster::{Cluster, Report};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use mount::{Mount, Options};
use scenario::Scenario;
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use workload::Workload;

brickfs_store::simulate_in_tests!();

/// The virtual time in which a history has to end.
const HISTORY_MAX: Duration = Duration::from_secs(400);

/// One thread, in virtual time.
fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

/// Plays the history of a scenario.
fn run(scenario: Scenario) -> Report {
    runtime().block_on(async {
        let cluster = Cluster::new(scenario);
        let clients: Vec<Client> = (0..Scenario::CLIENTS).map(|index| Client::new(&cluster, index)).collect();
        let mounts = OnceCell::new();
        let renewals =
            FuturesUnordered::from_iter(clients.iter().map(|client| client.renew_forever().boxed_local())).count();
        let history = futures::future::select(Box::pin(play(&cluster, &clients, &mounts)), renewals);
        if timeout(HISTORY_MAX, history).await.is_err() {
            let mut calls: Vec<String> = clients.iter().flat_map(Client::unanswered).collect();
            calls.extend(mounts.get().into_iter().flatten().flat_map(Mount::unanswered));
            let (unrest, map) = (oracle::unrest(&cluster), cluster.manager.map().1);
            cluster
                .fail(format!("the volume does not come to rest: {unrest:?}\nunanswered: {calls:#?}\n{:?}", map.sets));
        }
        cluster.end()
    })
}

async fn play(cluster: &Arc<Cluster>, clients: &[Client], mounts: &OnceCell<Vec<Mount>>) {
    cluster.nodes.iter().for_each(|node| node.start(cluster));
    tokio::spawn(manager::watch_nodes(cluster.clone()));
    if cluster.scenario.is_light {
        return workload::light::play(cluster, clients).await.unwrap_or_else(|finding| cluster.fail(finding));
    }
    if cluster.scenario.has_bad_metadata {
        return workload::listings::play(cluster, clients).await.unwrap_or_else(|finding| cluster.fail(finding));
    }
    if cluster.scenario.coding.is_some_and(|plan| !plan.has_usual_programs) {
        return workload::coded::play(cluster, clients, mounts).await.unwrap_or_else(|finding| cluster.fail(finding));
    }
    let Some(workload) = Workload::set_up(cluster, clients).await else { return };
    let node = cluster.below(cluster.nodes.len());
    let coherent =
        Mount::new(cluster, Scenario::CLIENTS, Options { node, is_local: cluster.is_one_in(2), ..Options::REMOTE })
            .await;
    let loose =
        Mount::new(cluster, Scenario::CLIENTS + 1, Options { consistency: Consistency::Loose, ..Options::REMOTE })
            .await;
    let mut all = vec![coherent, loose];
    if cluster.scenario.has_writeback {
        all.push(Mount::new(cluster, Scenario::CLIENTS + 2, Options { has_writeback: true, ..Options::REMOTE }).await);
    }
    all.iter().filter(|mount| mount.staleness.is_zero()).for_each(|mount| mount.wake(mount::WakeUp::Randomly));
    let mounts = mounts.get_or_init(|| all);
    let work = async {
        futures::join!(workload.run(mounts), faults::inject(cluster), replacement::operate(cluster));
        workload.scrub().await;
    };
    futures::join!(work, manager::resize(cluster), workload::coded::disturb(cluster));
    come_to_rest(cluster).await;
    workload.sequence.retry(&clients[0]).await.unwrap_or_else(|finding| cluster.fail(finding));
    workload.check().await;
    let tree = oracle::tree::walk(cluster, &clients[0]).await;
    workload.check_names(&tree);
    check_bricks(cluster, tree).await;
    // After a finding, such as a failed rebalance, the cluster may rightly refuse the restore.
    if let Some(snapshot) = workload.sequence.newest().filter(|_| !cluster.has_findings()) {
        oracle::snapshots::check_images(cluster, &snapshot);
        oracle::snapshots::restore(cluster, &snapshot.name);
        come_to_rest(cluster).await;
        oracle::coding::note_swapping(cluster, false);
        workload.check_restored().await;
        check_bricks(cluster, oracle::tree::walk(cluster, &clients[0]).await).await;
    }
}

async fn check_bricks(cluster: &Cluster, tree: oracle::tree::Tree) {
    // Lookups may have removed stale claims.
    come_to_rest(cluster).await;
    oracle::quotas::check(cluster, &tree).await;
    oracle::check_bricks(cluster, tree, true);
}

async fn come_to_rest(cluster: &Cluster) {
    // Twice in a row, because the last changes are not visible on the bricks while they are under way.
    let mut quiet = 0;
    while quiet < 2 {
        sleep(Duration::from_millis(600)).await;
        oracle::coding::discard_unconfirmed_files(cluster);
        quiet = if oracle::unrest(cluster).is_none() { quiet + 1 } else { 0 };
    }
}
