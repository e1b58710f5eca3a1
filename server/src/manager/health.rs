//! Collects the facts for the verdict on health (`brickfs_common::health`) from all nodes. These functions block.

use crate::manager::brick_orders::{BrickOrder, ORDER_TIMEOUT};
use crate::manager::{Manager, client_paths, name_check, node, node_reports};
use brickfs_cluster::health::{Observed, ObservedVolume, Verdict, judge};
use brickfs_cluster::state::ClusterState;
use brickfs_common::health::{BrickStatus, Cause, Fault};
use brickfs_common::ids::{NodeId, VolumeId};
use brickfs_records::findings;
use brickfs_volume::sessions::contacts::Contacts;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// `cluster status` is used when nodes are in trouble, so it does not wait long for them.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);
/// A scrape has 5 s in all.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a command waits for new primaries, so that a volume is healthy right after `volume start`.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
const TAKEOVER_POLL: Duration = Duration::from_millis(50);
/// A node is asked about this many volumes at once.
const VOLUMES_AT_ONCE: usize = 8;

/// Who wants the verdict. That decides which volumes are examined, and how long the answer may take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose<'a> {
    Volume(&'a str),
    Cluster,
    /// The metrics or the status page.
    Scrape,
}

/// A verdict with the facts behind it.
pub(super) struct Assessment {
    pub state: Arc<ClusterState>,
    pub observed: Observed,
    pub verdict: Verdict,
}

/// Asks the nodes and judges their answers.
pub(super) fn assess(manager: &Manager, purpose: Purpose<'_>) -> anyhow::Result<Assessment> {
    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    loop {
        let (state, observed) = observe(manager, purpose)?;
        let verdict = judge(&observed);
        let waits = match purpose {
            Purpose::Volume(name) => verdict.volume(name).is_only(Cause::NoPrimary),
            Purpose::Cluster => verdict.cluster().is_only(Cause::NoPrimary),
            Purpose::Scrape => false,
        };
        if !waits || Instant::now() >= deadline {
            return Ok(Assessment { state, observed, verdict });
        }
        std::thread::sleep(TAKEOVER_POLL);
    }
}

fn observe(manager: &Manager, purpose: Purpose<'_>) -> anyhow::Result<(Arc<ClusterState>, Observed)> {
    let (node, is_cluster) = (manager.node.clone(), purpose == Purpose::Cluster);
    let (looks, is_confirmed) = manager.block_on(async move {
        let looks = match is_cluster || node.member.status().led_by().is_none() {
            true => node::look_at_all(&node).await,
            false => node.peers.last_looks().into_iter().chain([node.look()]).map(|look| (look.node, look)).collect(),
        };
        // Bad news does not wait for a leader that does not answer.
        let is_bad = is_cluster && node.member.status().led_by().is_none_or(|leader| !looks.contains_key(&leader));
        (looks, !is_bad && node.read_index().await)
    })?;
    let state = manager.state()?;
    let started = || state.volumes.values().filter(|volume| volume.started).cloned().collect();
    let (volumes, timeout) = match purpose {
        Purpose::Volume(name) => {
            let volume = manager.volume(name)?;
            if volume.started {
                manager.bricks.follow_for(&*manager.state()?, volume.map.id);
            }
            (vec![volume], ORDER_TIMEOUT)
        }
        Purpose::Cluster => (started(), CLUSTER_TIMEOUT),
        Purpose::Scrape => (started(), SCRAPE_TIMEOUT),
    };
    let mut observed = node_reports::observe_nodes(&state, &manager.node, &looks, is_confirmed);
    observed.volumes = volumes.into_iter().map(ObservedVolume::new).collect();
    let mut inquiry = Inquiry { manager, state: &state, timeout, silent: BTreeMap::new() };
    observed.volumes.chunks_mut(VOLUMES_AT_ONCE).try_for_each(|volumes| inquiry.ask(volumes))?;
    observed.locate_missing_bricks();
    Ok((state, observed))
}

/// Answers `BrickOrder::Status`.
pub(super) fn bricks_here(manager: &Manager, state: &ClusterState, volume: VolumeId) -> Vec<BrickStatus> {
    let (mut bricks, host) = (manager.scrubber().bricks_and_images_here(volume), manager.bricks.host());
    let sets = state.volume_by_id(volume).map_or(&[][..], |volume| &volume.map.sets[..]);
    for brick in &mut bricks {
        let set = sets.get(usize::from(brick.set.0));
        if set.is_some_and(|set| !set.is_retired()) {
            name_check::describe(state, host.notes_dir(), brick);
        }
        brick.set_faults.extend(set.into_iter().flat_map(|set| findings::load(host.notes_dir(), volume, set)));
    }
    bricks
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Answer {
    Bricks(Vec<BrickStatus>),
    Contacts(Option<Contacts>),
}

struct Inquiry<'a> {
    manager: &'a Manager,
    state: &'a ClusterState,
    timeout: Duration,
    /// Nodes that have not reported their bricks. They are not asked again, so that each costs one timeout at most.
    silent: BTreeMap<NodeId, Fault>,
}

impl Inquiry<'_> {
    /// The orders for other nodes, each with the index of its volume.
    fn orders(&mut self, volumes: &[ObservedVolume]) -> Vec<(usize, NodeId, BrickOrder)> {
        let (own, mut orders) = (&self.manager.node, Vec::new());
        for (index, observed) in volumes.iter().enumerate().filter(|(_, volume)| volume.state.started) {
            let state = observed.state.with_drained();
            let (volume, nodes) = (state.map.id, state.bricks().map(|member| member.node));
            for node in nodes.filter(|node| *node != own.id).collect::<BTreeSet<_>>() {
                if !own.peers.is_reachable(node) {
                    self.silent.insert(node, Fault::new(Cause::NodeUnreachable, "it cannot be reached"));
                } else if !self.silent.contains_key(&node) {
                    orders.push((index, node, BrickOrder::Status { volume, applied: self.state.applied }));
                    orders.push((index, node, BrickOrder::Contacts { volume }));
                }
            }
        }
        orders
    }

    fn ask(&mut self, volumes: &mut [ObservedVolume]) -> anyhow::Result<()> {
        let (manager, orders) = (self.manager, self.orders(volumes));
        let sent = orders.iter().map(|(_, node, order)| (*node, order.clone())).collect();
        let mut contacts: Vec<BTreeMap<NodeId, Contacts>> = volumes.iter().map(|_| BTreeMap::new()).collect();
        let by_id = |bricks: Vec<BrickStatus>| bricks.into_iter().map(|status| (status.brick, status));
        for ((index, node, order), answer) in orders.into_iter().zip(manager.give_within(sent, self.timeout)?) {
            match answer {
                Ok(Answer::Bricks(bricks)) => volumes[index].bricks.extend(by_id(bricks)),
                Ok(Answer::Contacts(heard)) => contacts[index].extend(heard.map(|heard| (node, heard))),
                Err(error) if matches!(order, BrickOrder::Status { .. }) => {
                    self.silent.insert(node, Fault::new(Cause::NoAnswer, format!("{error:#}")));
                }
                // Release 0.1.0 does not report its contacts.
                Err(_) => (),
            }
        }
        for (volume, mut contacts) in volumes.iter_mut().zip(contacts).filter(|(volume, _)| volume.state.started) {
            let (id, own) = (volume.state.map.id, manager.node.id);
            if volume.state.with_drained().bricks().any(|member| member.node == own) {
                volume.bricks.extend(by_id(bricks_here(manager, self.state, id)));
                contacts.extend(client_paths::contacts_here(&manager.bricks, id).map(|heard| (own, heard)));
            }
            volume.broken_paths = client_paths::broken_paths(self.state, &volume.state, &contacts);
            volume.stands_in = manager.bricks.stands_in(id);
            volume.silent = self.silent.clone();
        }
        Ok(())
    }
}
