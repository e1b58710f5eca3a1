//! Delays the replies to writes while a disk of their set is behind. The writes themselves are applied and replicated at once,
//! so they hold up nothing but their sender, whose window fills.

use crate::Volume;
use crate::request::{Outcome, Request};
use brickfs_common::fop::{Answer, Fop, ObjectRef};
use brickfs_set::replication::pacing;
use futures::FutureExt as _;
use tokio::sync::oneshot;

/// Holds the reply to a client's write.
pub fn hold(request: &Request, outcome: Outcome) -> Outcome {
    let file = match request.fop {
        // A synchronous write waits for the disks anyway.
        Fop::Write { object, flags, .. } if !flags.sync => object,
        Fop::CopyRange { object, .. } => object,
        _ => return outcome,
    };
    if request.volume.lock().brick(file.home).is_none_or(|engine| pacing::pace(engine).is_none()) {
        return outcome;
    }
    let reply = match outcome {
        Outcome::Reply(reply) => std::future::ready(reply).boxed(),
        Outcome::Waiting(reply) => reply,
        outcome => return outcome,
    };
    let volume = request.volume.for_background();
    Outcome::Waiting(Box::pin(async move {
        let reply = reply.await;
        if let Ok(Answer::Written { count, .. }) = reply.result {
            wait(&volume, file, count.into()).await;
        }
        reply
    }))
}

/// Waits for as long as so many written bytes take at the set's pace.
pub async fn wait(volume: &Volume, file: ObjectRef, bytes: u64) {
    let delay = volume.lock().brick(file.home).and_then(|engine| pacing::charge(engine, file.gfid, bytes));
    let Some(delay) = delay else { return };
    // The threads of a rebalance have no timers.
    let (sender, elapsed) = oneshot::channel();
    volume.world().spawn(Box::pin(async move {
        tokio::time::sleep(delay).await;
        sender.send(()).ok();
    }));
    elapsed.await.ok();
}
