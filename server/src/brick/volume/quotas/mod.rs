//! The work for directory quotas that involves several sets. `docs/internals/quotas.md` describes the design, and
//! `set::quotas` has the rules.
//!
//! | module | job |
//! |---|---|
//! | `surveys` | asks all sets for their usage: for the limits, for `df` and for the operator |
//! | `round` | gives existing objects their projects |
//! | `calls` | what sets ask each other for both |

pub mod calls;
pub mod round;
pub mod surveys;

use super::{PeerCall, PeerReply, Volume};
use crate::brick::set::Stop;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use calls::{Call, Reply};
use std::time::Duration;
use tokio::time::Instant;

/// The time for a recount in each tick. A second's pause follows.
const RECOUNT_BUDGET: Duration = Duration::from_millis(500);

async fn ask(volume: &Volume, to: SetId, call: Call) -> Result<Reply, Stop> {
    match volume.peer(to, PeerCall::Quota(Box::new(call))).await? {
        PeerReply::Quota(reply) => Ok(*reply),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Keeps the usage of this node's bricks up to date. Call it every second; it waits for disks.
pub async fn tick_usage(volume: &Volume) {
    if volume.lock().quotas.all.is_empty() {
        return;
    }
    let ticked: Vec<_> = volume.lock().bricks().map(|engine| (engine.id(), engine.store().tick_usage())).collect();
    let end = Instant::now() + RECOUNT_BUDGET;
    for (set, save) in ticked {
        save.into_iter().for_each(|save| save());
        loop {
            let begun = Instant::now();
            if !volume.lock().brick(set).is_some_and(|engine| engine.store().recount_usage()) || begun > end {
                break;
            }
            // Requests have the lock for at least as long.
            volume.world().rest(begun.elapsed()).await;
        }
    }
}
