//! Takes snapshots. `docs/internals/snapshots.md` describes the protocol and why it is safe.
//!
//! | module | job |
//! |---|---|
//! | `cut` | the coordinator: has all bricks prepare, holds all sets, and commits the snapshot |
//! | `convergence` | decides when an image is ready, and when writers are slowed down for it |
//! | `imaging` | makes the image of one brick |
//! | `healing` | copies the images that a brick lacks from the other bricks of its set |
//!
//! This file has the calls between the coordinator and the bricks. They go to single bricks, backups included.

mod convergence;
pub mod cut;
pub mod healing;
mod imaging;

use super::recovery::transactions;
use super::{BoxFuture, PeerCall, PeerReply, Volume, replication};
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::snapshot::Creation;
use brickfs_set::Stop;
use brickfs_set::snapshots::{self, HoldId, ImageState, Level, Order, Stamp};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, Ordering};

/// An order to one brick. It travels as postcard, so the order of variants and fields is the format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Call {
    /// To a primary.
    Hold(HoldId, Level),
    /// To a brick, about its image of this number.
    Image(BrickId, u64, Order),
}

/// The answer to a `Call`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// To `Hold`: see `snapshots::hold`. All in-sync replicas have the changes up to the stamp.
    Held(bool, Stamp),
    /// To `Image`.
    Image(ImageState),
}

/// The threads of one shard.
#[derive(Default)]
pub struct Jobs {
    is_coordinating: AtomicBool,
    is_passing_barriers: AtomicBool,
}

/// The snapshot that is being made, as far as this node knows.
fn creation(volume: &Volume) -> Option<Creation> {
    volume.world().volume_state()?.snapshots.creating.clone()
}

async fn ask(volume: &Volume, set: SetId, member: &MemberMap, call: Call) -> Result<Reply, Stop> {
    let is_here =
        volume.lock().brick(set).is_some_and(|it| it.replaceable_brick().is_none_or(|it| it.0 == member.brick));
    if is_here {
        return serve(volume, set, call).await;
    }
    match volume.world().send_to(member.node, set, PeerCall::Snapshot(call)).await? {
        PeerReply::Snapshot(reply) => Ok(reply),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Answers a call to this node's brick of a set.
pub(super) async fn serve(volume: &Volume, set: SetId, call: Call) -> Result<Reply, Stop> {
    match call {
        Call::Image(brick, number, order) => imaging::order(volume, (set, brick), number, order).map(Reply::Image),
        Call::Hold(id, level) => {
            let (is_quiet, stamp) = {
                let mut state = volume.lock();
                let engine = state.set(set)?;
                (snapshots::hold(engine, id, level), snapshots::stamp(engine))
            };
            if level == Level::Names
                && !is_quiet
                && !volume.shared.snapshots.is_passing_barriers.swap(true, Ordering::AcqRel)
            {
                volume.world().run_apart("brick-snapshot", pass_barriers(volume.for_background()));
            }
            let is_confirmed = level != Level::All || replication::driver::settle_reply(volume, set).await;
            is_confirmed.then_some(Reply::Held(is_quiet, stamp)).ok_or(Stop::UNAVAILABLE)
        }
    }
}

/// Ends transactions sooner than the barrier of each second would.
fn pass_barriers(volume: Volume) -> BoxFuture<()> {
    Box::pin(async move {
        transactions::pass_barriers(&volume).await;
        volume.shared.snapshots.is_passing_barriers.store(false, Ordering::Release);
    })
}
