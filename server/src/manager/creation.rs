//! Creates bricks on several nodes at once.
//!
//! ```text
//! create: check on all nodes ─▶ make on all nodes, with a record each ─▶ commit ─▶ end on all nodes
//! ```
//! A node that hears nothing of the end finds out itself, by giving the create up under the id of its command.

use crate::manager::brick_orders::{BrickOrder, ORDER_TIMEOUT, Refused};
use crate::manager::brick_path::BrickPath;
use crate::manager::create::{self, Order, Site};
use crate::manager::node::{COMMAND_TIMEOUT, Node, now_ms};
use crate::manager::records::{PendingCreate, Records};
use crate::manager::{CommandId, Manager};
use anyhow::{Context as _, bail};
use brickfs_cluster::command::{Command, CreateVolume};
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::{NodeId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

impl Manager {
    /// Refuses new bricks on a node that cannot be reached.
    pub(super) fn check_reachable(&self, placed: &[(NodeId, BrickPath)]) -> anyhow::Result<()> {
        let away = self.unreachable_among(placed.iter().map(|(node, _)| *node))?;
        if let Some((_, brick)) = placed.iter().find(|(node, _)| away.contains(node)) {
            bail!("brick {brick}: node '{}' cannot be reached: start brickd on it and try again", brick.node);
        }
        Ok(())
    }

    /// Has each node check the new bricks that volume `name` is to get on it. Changes nothing.
    pub(super) fn check_sites(
        &self,
        state: &ClusterState,
        name: &str,
        force: bool,
        parsed: &[(NodeId, BrickPath)],
    ) -> anyhow::Result<Vec<Site>> {
        let mut places: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (at, (node, _)) in parsed.iter().enumerate() {
            places.entry(*node).or_default().push(at);
        }
        let check = |(node, places): (&NodeId, &Vec<usize>)| {
            let bricks = places.iter().map(|at| parsed[*at].1.clone()).collect();
            let (volume, applied) = (name.to_owned(), state.applied);
            (*node, BrickOrder::Check { volume, force, bricks, applied })
        };
        let mut sites: Vec<Option<Site>> = vec![None; parsed.len()];
        let found = self.give::<Vec<Site>>(places.iter().map(check).collect())?;
        for ((node, places), found) in places.iter().zip(found) {
            for (at, site) in places.iter().zip(found?) {
                sites[*at] = Some(Site { node: *node, ..site });
            }
        }
        let sites: Option<Vec<Site>> = sites.into_iter().collect();
        sites.context("a node has checked fewer bricks than it was asked for")
    }

    /// Checks a create on all nodes that it concerns and makes its bricks there. Answers its command and the nodes; on
    /// an error nothing is left of it.
    pub(super) fn prepare_create(
        &self,
        state: &ClusterState,
        id: &CommandId,
        order: &Order<'_>,
    ) -> anyhow::Result<(CreateVolume, BTreeSet<NodeId>)> {
        let parsed = create::parse_bricks(state, order)?;
        let sites = self.check_sites(state, order.name, order.force, &parsed)?;
        if let Some(geometry) = order.code {
            create::check_coded_groups(geometry, &parsed, &sites, order.force)?;
        }
        let nodes: BTreeSet<NodeId> = sites.iter().map(|site| site.node).collect();
        let create = create::decide(id, order, &sites);
        let made_ms = now_ms();
        let make = |node: &NodeId| (*node, BrickOrder::Make { id: *id, create: create.clone(), made_ms });
        let made: Vec<anyhow::Result<()>> = self.give(nodes.iter().map(make).collect())?;
        if made.iter().any(Result::is_err) {
            // Who has refused has left nothing; what lies there may be of another try of the same command.
            let has_refused = |made: &anyhow::Result<()>| made.as_ref().is_err_and(anyhow::Error::is::<Refused>);
            let others = nodes.iter().zip(&made).filter(|(_, made)| !has_refused(made)).map(|(node, _)| *node);
            self.end_create(create.id, &others.collect(), false);
        }
        made.into_iter().collect::<anyhow::Result<()>>()?;
        Ok((create, nodes))
    }

    /// Tells the nodes of a create that it has ended. Who does not hear it finds out.
    pub(super) fn end_create(&self, volume: VolumeId, nodes: &BTreeSet<NodeId>, is_done: bool) {
        let end = |node: &NodeId| (*node, BrickOrder::End { volume, is_done });
        let ended = self.give(nodes.iter().map(end).collect()).and_then(|ended| ended.into_iter().collect());
        if let Err::<(), _>(error) = ended {
            let error = format!("{error:#}");
            tracing::warn!(%volume, error, "a node does not know yet that a volume create has finished");
        }
    }
}

/// A record that is seen twice so far apart is of a create that nobody ends: its nodes make their bricks at once, and
/// what follows is a command.
const RECORD_LOOK: Duration = Duration::from_secs(ORDER_TIMEOUT.as_secs() + COMMAND_TIMEOUT.as_secs() + 5);

/// Ends creates whose records nobody has ended for a while, until it is dropped. At the start all records are such. Does
/// not hold the manager, which holds the thread that this runs on.
pub(super) async fn end_interrupted_creates(node: Arc<Node>, records: Records) {
    let mut old: BTreeSet<VolumeId> = pending(&records).iter().map(|pending| pending.volume).collect();
    loop {
        for pending in pending(&records).iter().filter(|pending| old.contains(&pending.volume)) {
            if let Err(error) = end_create_in_doubt(&node, &records, pending).await {
                let error = format!("{error:#}");
                tracing::warn!(volume = %pending.volume, error, "cannot clean up an interrupted volume create yet");
            }
        }
        old = pending(&records).iter().map(|pending| pending.volume).collect();
        sleep(RECORD_LOOK).await;
    }
}

fn pending(records: &Records) -> Vec<PendingCreate> {
    records.pending().unwrap_or_else(|error| {
        tracing::error!("cannot read the records of pending volume creates: {error:#}");
        Vec::new()
    })
}

/// Finds out what became of a create and ends it. Giving it up has the id of its command: whichever of the two is
/// applied first is what both are answered, so that a create that is still on its way cannot come after this.
pub(super) async fn end_create_in_doubt(node: &Node, records: &Records, pending: &PendingCreate) -> anyhow::Result<()> {
    let is_given_up = match pending.command {
        // Of a release whose creates were not on their way for longer than its process lived.
        None => true,
        Some(id) => node.run(id, Command::GiveUpCreate { volume: pending.volume }).await?.refusal.is_some(),
    };
    // The state has all that was applied before. It is looked at also where the id of an old create is known no more, as
    // on a node that was away for long: the create may have been done, and its volume be in use.
    let is_there = |state: &ClusterState| match pending.brick {
        Some(brick) => state.bricks().any(|(_, member)| member.brick == brick),
        None => state.volume_by_id(pending.volume).is_some(),
    };
    let is_done = !is_given_up || is_there(&*node.state()?);
    if !is_done {
        tracing::warn!(volume = %pending.volume, "cleaning up after an interrupted volume create");
    }
    let (records, volume) = (records.clone(), pending.volume);
    tokio::task::spawn_blocking(move || create::end_create(&records, volume, is_done)).await?
}
