//! Checks the names of replicas with the ordinary comparison.
//!
//! One comparison serves all bricks of a set whose checks are due at its start. The node of the first of them runs it, and
//! tells the others when it has covered them.

use super::{Site, has_recovered, with_engine};
use crate::brick::host::Host;
use crate::manager::brick_orders::{self, BrickOrder, ORDER_TIMEOUT};
use crate::manager::heal::Asker;
use crate::manager::heal::lost_names::{Search, compare_names};
use anyhow::ensure;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_store::name_check::{Due, NameCheck, Stage};
use futures::executor::block_on;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Asks a brick's node for its `Standing`. It travels as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Order {
    volume: VolumeId,
    set: SetId,
    brick: BrickId,
    /// The check that a comparison has completed.
    completed: Option<u64>,
    /// That comparison has healed something, and left no difference.
    has_healed_all: bool,
}

/// The answer to an `Order`.
#[derive(Serialize, Deserialize)]
pub struct Standing {
    /// The pending check of the live files.
    due: Option<Due>,
    /// The brick has recovered, and takes part in no other comparison.
    is_ready: bool,
}

/// Carries out an order for a brick of this node.
pub fn answer(host: &Host, order: &Order) -> anyhow::Result<Standing> {
    let check = NameCheck::of(host.notes_dir(), order.brick);
    let is_ready = with_engine(host, order.volume, order.set, |engine| {
        if order.has_healed_all {
            engine.store().forget_damage();
        }
        has_recovered(engine) && !engine.comparisons().may_heal()
    });
    order.completed.map_or(Ok(()), |id| check.advance(id, Some(Stage::Nameless)))?;
    Ok(Standing { due: check.read()?.due.filter(|due| due.stage == Stage::Live), is_ready: is_ready == Some(true) })
}

fn ask(site: &Site, member: &MemberMap, completed: Option<u64>, has_healed_all: bool) -> anyhow::Result<Standing> {
    let order = Order { volume: site.volume, set: site.set, brick: member.brick, completed, has_healed_all };
    if member.brick == site.brick {
        return answer(&*site.host()?, &order);
    }
    let (node, json) = (site.node()?, serde_json::to_vec(&BrickOrder::NameCheck(order))?);
    let asked = brick_orders::ask(node.peers.client(member.node), member.node_name.clone(), json, ORDER_TIMEOUT);
    let asked = node.peers.runtime().spawn(asked);
    drop(node);
    Ok(serde_json::from_slice(&block_on(asked)??)?)
}

/// The in-sync bricks whose checks are due, if it is this brick's turn to compare them. Heals go first.
fn take_turn<'a>(site: &Site, set: &'a SetMap) -> Option<Vec<(&'a MemberMap, Due)>> {
    if set.in_sync.len() < 2 || !set.catching_up.is_empty() || !set.held.is_empty() {
        return None;
    }
    let mut due = Vec::new();
    for member in set.members.iter().filter(|member| set.in_sync.contains(&member.brick)) {
        let standing = ask(site, member, None, false).ok().filter(|standing| standing.is_ready)?;
        due.extend(standing.due.map(|due| (member, due)));
    }
    (due.first()?.0.brick == site.brick).then_some(due)
}

/// Compares the set if it is this brick's turn. This blocks until the end.
pub(super) fn check(site: &Site, asker: &Asker, set: &SetMap) -> anyhow::Result<()> {
    let Some(due) = take_turn(site, set) else { return Ok(()) };
    let (record, wanting) = (site.check.clone(), site.clone());
    let search = Search {
        run: due.iter().fold(0, |run, (_, due)| run ^ due.id),
        reads_data: due.iter().any(|(_, due)| due.evidence.is_some()),
        on_difference: Some(Box::new(move || {
            let evidence = "it differs from another replica";
            record.change(|record| record.due.iter_mut().for_each(|due| due.evidence = Some(evidence.to_owned())))
        })),
        may_promote: true,
    };
    let is_wanted = Arc::new(move || wanting.map().is_some());
    let report = compare_names(asker.clone(), (site.volume, site.set), search, is_wanted)?;
    let (differences, healed) = (report.differences_count, report.healed_count);
    tracing::info!(volume = %site.volume, set = %site.set, differences, healed, "the names of the replicas were compared");
    let is_compared = |it: &MemberMap| report.compared.contains(&format!("{}:{}", it.node_name, it.path));
    // What all replicas together cannot settle stays in the status as `replicas-differ`.
    let is_final =
        healed == differences || set.members.iter().all(is_compared) && site.map().is_some_and(|it| it.is_whole());
    let has_own = set.member(site.brick).is_some_and(is_compared);
    ensure!(is_final && has_own && report.compared.len() > 1, "{}", report.notes.join("; "));
    // This brick comes last, or the next one would begin another comparison.
    for (member, due) in due.iter().rev().filter(|(member, _)| is_compared(member)) {
        if let Err(error) = ask(site, member, Some(due.id), healed > 0 && healed == differences) {
            ensure!(member.brick != site.brick, error);
            tracing::warn!(node = member.node_name, "a replica will be compared again: {error:#}");
        }
    }
    Ok(())
}
