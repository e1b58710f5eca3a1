//! The network between nodes, clients and the manager. Every message has its own delay, so messages overtake each other.

use super::cluster::{Cluster, lock};
use super::process::Process;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// An end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Host {
    Node(usize),
    Client(usize),
    Manager,
}

impl Host {
    fn number(self) -> u64 {
        match self {
            Host::Node(index) => index as u64,
            Host::Client(index) => 16 + index as u64,
            Host::Manager => 32,
        }
    }
}

/// The present faults of the network.
#[derive(Default)]
pub struct Network {
    /// The links that drop everything, from one host to another.
    pub cuts: Mutex<BTreeSet<(Host, Host)>>,
    /// Any link loses, delays and duplicates some messages.
    pub is_bad: AtomicBool,
}

impl Network {
    /// Whether two hosts hear each other.
    pub fn connects(&self, a: Host, b: Host) -> bool {
        let cuts = lock(&self.cuts);
        !cuts.contains(&(a, b)) && !cuts.contains(&(b, a))
    }
}

/// Whether a bad network strikes, which it does once in `count` times.
pub fn strikes(cluster: &Cluster, count: usize) -> bool {
    cluster.network.is_bad.load(Ordering::Relaxed) && cluster.is_one_in(count)
}

/// Waits while a message travels. False if it is lost.
pub async fn travel(cluster: &Cluster, from: Host, to: Host) -> bool {
    cluster.digest(from.number() << 8 | to.number());
    let is_lost = lock(&cluster.network.cuts).contains(&(from, to)) || strikes(cluster, 30);
    let most_ms = match () {
        () if is_lost => 200,
        () if strikes(cluster, 50) => 3_000,
        () if !cluster.scenario.is_scripted && cluster.is_one_in(30) => 40,
        () => 2,
    };
    sleep(cluster.up_to(most_ms)).await;
    !is_lost
}

/// Runs `work` in a process when a message has arrived there.
pub fn tell(from: Host, to: &Arc<Process>, work: impl Future<Output = ()> + Send + 'static) {
    let (cluster, host) = (to.cluster.clone(), to.host());
    to.spawn(async move {
        if travel(&cluster, from, host).await {
            work.await;
        }
    });
}

/// The same with a reply. `None` if the request or the reply is lost, or the process dies.
pub fn ask<R: Send + 'static, W: Future<Output = R> + Send + 'static>(
    from: Host,
    to: &Arc<Process>,
    work: W,
) -> impl Future<Output = Option<R>> + Send + use<R, W> {
    let ((sender, reply), process) = (oneshot::channel(), to.clone());
    tell(from, to, async move {
        let result = work.await;
        if process.is_alive() && travel(&process.cluster, process.host(), from).await {
            sender.send(result).ok();
        }
    });
    async move { reply.await.ok() }
}
