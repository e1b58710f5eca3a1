//! Serves a brick that is being filled to replace another brick on the same node.
//!
//! A `Volume` has one brick of each set. So the new brick gets an *annex*: a `Served` of its own, whose map places it on a
//! made-up node. Replication treats it like any incoming brick. It has its own shard, and no client reaches it.
//!
//! ```text
//! the map names it as incoming ─▶ the annex fills it ─▶ it joins ─▶ the annex closes it ─▶ its disk's shard opens it
//! ```
//!
//! To its set, the last two steps are a restart of the new brick's node. No step waits for the old brick's shard, which may
//! hang. `holders` orders the closing and the opening, also for a brick that comes from a shard back to an annex.

use super::{ANSWER_TIMEOUT, Context, Served, Table};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_lifecycle::ways::Ways;
use brickfs_set::Stop;
use brickfs_volume::{AskNode, BoxFuture, PeerCall, PeerReply};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::time::timeout;

/// Starts, updates and stops the annexes of a volume.
pub(super) fn follow(table: &mut Table, context: &Context, applied: u64, map: &VolumeMap) {
    let wanted: Vec<BrickId> = map.sets.iter().filter_map(|set| second_brick(set, context.node)).collect();
    stop(table, map.id, &wanted);
    for brick in wanted {
        let map = map_for(map, brick);
        if let Some(annex) = table.annexes.get(&brick) {
            annex.update(applied, map);
            continue;
        }
        table.annexes.insert(brick, Served::start(&context_for(context, brick), (applied, map), false, Vec::new()));
    }
}

/// Begins to close the annexes of a volume, except those of the `kept` bricks.
pub(super) fn stop(table: &mut Table, volume: VolumeId, kept: &[BrickId]) {
    table.closing.retain(|served| !served.is_closed());
    for (_, annex) in table.annexes.extract_if(|brick, annex| annex.id == volume && !kept.contains(brick)) {
        annex.stop();
        table.closing.push(annex);
    }
}

/// The incoming brick of a set, if it shares this node with a member.
fn second_brick(set: &SetMap, node: NodeId) -> Option<BrickId> {
    let new = &set.incoming.as_ref()?.member;
    (new.node == node && set.members.iter().any(|member| member.node == node)).then_some(new.brick)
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

/// An annex leads no set, so it asks its real node only for the old brick's images, and for fragments.
fn context_for(real: &Context, brick: BrickId) -> Arc<Context> {
    let (own_node, remote, images) = (real.node, real.ways.ask.clone(), real.images.clone());
    let (runtime, host) = (real.scheduler.handle().clone(), real.host.clone());
    let ask: AskNode = Arc::new(
        move |node: NodeId, volume: VolumeId, set: SetId, call: PeerCall| -> BoxFuture<Result<PeerReply, Stop>> {
            if node != own_node {
                return remote(node, volume, set, call);
            }
            if matches!(call, PeerCall::Fragment(_)) {
                return super::ask_neighbour(&host, volume, set, call);
            }
            let PeerCall::Image(call) = call else { return Box::pin(std::future::ready(Err(Stop::UNAVAILABLE))) };
            let reply = images.serve(call);
            // The old disk may hang, and the caller's thread has no timers.
            let reply = runtime.spawn(async move { timeout(ANSWER_TIMEOUT, reply).await });
            Box::pin(async move {
                let Ok(Ok(reply)) = reply.await else { return Err(Stop::UNAVAILABLE) };
                reply.map(PeerReply::Image)
            })
        },
    );
    Arc::new(Context {
        node: made_up_node(brick),
        ways: Ways { ask, ..real.ways.clone() },
        scheduler: real.scheduler.clone(),
        images: real.images.clone(),
        holders: real.holders.clone(),
        clock: real.clock.clone(),
        host: real.host.clone(),
        is_annex: true,
        is_voter_lost: AtomicBool::new(false),
    })
}
