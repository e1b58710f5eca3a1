//! Injects the faults of a scenario. They begin at random times, overlap, and are all over when `inject` returns.

use super::cluster::{Cluster, Event, lock};
use super::manager;
use super::mount::Mount;
use super::network::Host;
use super::process::Node;
use super::scenario::{Fault, Scenario};
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::sleep;

/// Faults begin within this time, in milliseconds.
pub const PHASE_MS: usize = 10_000;

/// See the file's header.
pub async fn inject(cluster: &Arc<Cluster>) {
    let one = async |_| {
        sleep(cluster.up_to(PHASE_MS)).await;
        let (fault, node) = (cluster.scenario.faults[cluster.below(cluster.scenario.faults.len())], any_node(cluster));
        tracing::info!("fault: {fault:?}, node {}", node.index);
        strike(cluster, fault, node).await;
    };
    join_all((0..2 + cluster.below(6)).map(one)).await;
    for node in &cluster.nodes {
        node.process().iter().for_each(|process| process.calls.live());
        node.start(cluster);
    }
}

/// Stops a mount or cuts it off a few times.
pub async fn disturb_mount(cluster: &Cluster, mount: &Mount) {
    for _ in 0..cluster.below(4) {
        sleep(cluster.up_to(PHASE_MS / 3)).await;
        let (time, is_paused) = (cluster.up_to(2_500), cluster.is_one_in(2));
        tracing::info!(is_paused, "fault: {:?} is away for {time:?}", mount.host());
        let cuts = if is_paused { Vec::new() } else { isolate(cluster, &[mount.host()]) };
        if is_paused {
            mount.pause(time);
        }
        lock(&cluster.network.cuts).extend(&cuts);
        sleep(time).await;
        lock(&cluster.network.cuts).retain(|cut| !cuts.contains(cut));
    }
}

/// Kills some mounts, and never returns for the others. The servers cannot tell that from a pause without end.
pub async fn kill_mount(cluster: &Cluster, mount: &Mount) {
    if !cluster.is_one_in(10) {
        return std::future::pending().await;
    }
    sleep(cluster.up_to(PHASE_MS)).await;
    tracing::info!("fault: {:?} is killed", mount.host());
    cluster.count(Event::MountKilled, 1);
    mount.pause(super::HISTORY_MAX);
}

fn any_node(cluster: &Cluster) -> &Node {
    &cluster.nodes[cluster.below(cluster.nodes.len())]
}

/// Half of the faults end before anybody is declared lost.
async fn last(cluster: &Cluster) {
    sleep(cluster.up_to(if cluster.is_one_in(2) { 1_000 } else { 6_000 })).await;
}

async fn strike(cluster: &Arc<Cluster>, fault: Fault, node: &Node) {
    match fault {
        Fault::Kill | Fault::PowerLoss => crash(cluster, node, fault == Fault::PowerLoss).await,
        Fault::Blackout => {
            die(cluster, node, true).await;
            cluster.nodes.iter().for_each(|node| node.lose_power(cluster));
            let restart = async |node: &Node| {
                last(cluster).await;
                node.start(cluster);
            };
            join_all(cluster.nodes.iter().map(restart)).await;
        }
        Fault::Partition => {
            let cuts = choose_cuts(cluster, Host::Node(node.index));
            tracing::info!("cut: {cuts:?}");
            cluster.count(Event::Partition, 1);
            lock(&cluster.network.cuts).extend(&cuts);
            last(cluster).await;
            lock(&cluster.network.cuts).retain(|cut| !cuts.contains(cut));
        }
        Fault::BadNetwork | Fault::SlowDisk => {
            let flag = if fault == Fault::SlowDisk { &node.has_slow_disk } else { &cluster.network.is_bad };
            flag.store(true, Ordering::Relaxed);
            last(cluster).await;
            flag.store(false, Ordering::Relaxed);
        }
        Fault::Pause => {
            let Some(process) = node.process() else { return };
            process.pause();
            last(cluster).await;
            process.resume();
        }
        Fault::Switchover => manager::switch_over(cluster).await,
    }
    tracing::info!("over: {fault:?}, node {}", node.index);
}

/// A node dies and returns, and may die again while it recovers or is healed.
async fn crash(cluster: &Arc<Cluster>, node: &Node, loses_power: bool) {
    for _ in 0..if cluster.is_one_in(3) { 2 } else { 1 } {
        die(cluster, node, loses_power).await;
        last(cluster).await;
        node.start(cluster);
    }
}

/// Ends a node's process at one of its next store calls, or after a second if it makes too few.
async fn die(cluster: &Cluster, node: &Node, loses_power: bool) {
    let Some(process) = node.process() else { return };
    process.takes_power_along.store(loses_power, Ordering::Relaxed);
    process.calls.die_after(cluster.below(60) as u64);
    for _ in 0..100 {
        sleep(cluster.up_to(20)).await;
        if !process.is_alive() {
            return;
        }
    }
    if loses_power { node.lose_power(cluster) } else { node.kill() }
}

fn hosts(cluster: &Cluster) -> Vec<Host> {
    let clients = (0..Scenario::CLIENTS + Scenario::MOUNTS).map(Host::Client);
    (0..cluster.nodes.len()).map(Host::Node).chain(clients).chain([Host::Manager]).collect()
}

/// The links between some hosts and all others.
pub fn isolate(cluster: &Cluster, side: &[Host]) -> Vec<(Host, Host)> {
    let outside = hosts(cluster).into_iter().filter(|host| !side.contains(host));
    outside.flat_map(|far| side.iter().flat_map(move |near| [(*near, far), (far, *near)])).collect()
}

fn choose_cuts(cluster: &Cluster, node: Host) -> Vec<(Host, Host)> {
    let other = cluster.rng().pick(&hosts(cluster));
    match cluster.below(6) {
        0 => vec![(node, other)],
        1 => vec![(node, other), (other, node)],
        2 => isolate(cluster, &[node]),
        3 => isolate(cluster, &[node, other]),
        // The client keeps asking a primary that has been replaced.
        _ => {
            let (client, mount) =
                (cluster.below(Scenario::CLIENTS), Scenario::CLIENTS + cluster.below(Scenario::MOUNTS));
            isolate(cluster, &[node, Host::Client(client), Host::Client(mount)])
        }
    }
}
