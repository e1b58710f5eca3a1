//! Serves a brick that is being filled to replace a working brick on the same node.
//!
//! A `Volume` has one brick of each set. So the new brick gets an *annex*: a `Served` of its own, whose map places it on a
//! made-up node. Replication treats it like any incoming brick. It has its own shard, and no client reaches it.
//!
//! ```text
//! the map names it as incoming ─▶ the annex fills it ─▶ it joins ─▶ the annex closes it ─▶ the old brick's shard opens it
//! ```
//!
//! To its set, the last two steps are a restart of the new brick's node.

use super::{Context, Served, Table};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_lifecycle::ways::Ways;
use brickfs_set::Stop;
use brickfs_volume::{AskNode, BoxFuture, PeerCall, PeerReply};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Starts, updates and stops the annexes of a volume. Call it before the volume itself gets the map.
pub(super) fn follow(table: &mut Table, context: &Context, applied: u64, map: &VolumeMap) {
    let wanted: Vec<BrickId> = map.sets.iter().filter_map(|set| second_brick(set, context.node)).collect();
    for (brick, annex) in stop(table, map.id, &wanted) {
        if let Some((served, set)) = table.started.get(&map.id).zip(set_of(map, brick)) {
            served.take_over_from(set, annex);
        }
    }
    for brick in wanted {
        let map = map_for(map, brick);
        if let Some(annex) = table.annexes.get(&brick) {
            annex.update(applied, map);
            continue;
        }
        let closing = table.closing.iter().filter(|it| set_of(&it.newest_map(), brick).is_some()).cloned().collect();
        table.annexes.insert(brick, Served::start(&context_for(context, brick), (applied, map), false, closing));
    }
}

/// Begins to close the annexes of a volume, except those of the `kept` bricks, and returns them.
pub(super) fn stop(table: &mut Table, volume: VolumeId, kept: &[BrickId]) -> Vec<(BrickId, Arc<Served>)> {
    let ended = table.annexes.iter().filter(|(brick, annex)| annex.id == volume && !kept.contains(brick));
    let ended: Vec<_> = ended.map(|(brick, annex)| (*brick, annex.clone())).collect();
    table.closing.retain(|served| !served.is_closed());
    for (brick, annex) in &ended {
        annex.stop();
        table.closing.extend(table.annexes.remove(brick));
    }
    ended
}

/// The incoming brick of a set, if it shares this node with a member.
fn second_brick(set: &SetMap, node: NodeId) -> Option<BrickId> {
    let new = &set.incoming.as_ref()?.member;
    (new.node == node && set.members.iter().any(|member| member.node == node)).then_some(new.brick)
}

fn set_of(map: &VolumeMap, brick: BrickId) -> Option<SetId> {
    map.sets.iter().find(|set| set.member(brick).is_some()).map(|set| set.id)
}

fn made_up_node(brick: BrickId) -> NodeId {
    NodeId(brick.0)
}

fn map_for(map: &VolumeMap, brick: BrickId) -> VolumeMap {
    let mut map = map.clone();
    for member in map.sets.iter_mut().flat_map(|set| set.bricks_mut()).filter(|member| member.brick == brick) {
        member.node = made_up_node(brick);
    }
    map
}

/// An annex leads no set, so it asks its real node only for the old brick's images.
fn context_for(real: &Context, brick: BrickId) -> Arc<Context> {
    let (own_node, remote, images) = (real.node, real.ways.ask.clone(), real.images.clone());
    let ask: AskNode = Arc::new(
        move |node: NodeId, volume: VolumeId, set: SetId, call: PeerCall| -> BoxFuture<Result<PeerReply, Stop>> {
            if node != own_node {
                return remote(node, volume, set, call);
            }
            let PeerCall::Image(call) = call else { return Box::pin(std::future::ready(Err(Stop::UNAVAILABLE))) };
            let reply = images.serve(call);
            Box::pin(async move { reply.await.map(PeerReply::Image) })
        },
    );
    Arc::new(Context {
        node: made_up_node(brick),
        ways: Ways { ask, ..real.ways.clone() },
        scheduler: real.scheduler.clone(),
        images: real.images.clone(),
        is_voter_lost: AtomicBool::new(false),
    })
}
