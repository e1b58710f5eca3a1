//! A session's handshake with the shards of its volume, and the way of each call to its shard.

use super::queue::{Ender, Queue, Request};
use crate::brick::host::Served;
use crate::brick::volume::sessions::handshake;
use crate::brick::volume::sessions::handshake::Accepted;
use brickfs_common::fop::Hello;
use brickfs_common::ids::NodeId;
use std::sync::Arc;

/// The queues of a session.
pub(super) struct Routes {
    pub served: Arc<Served>,
    queue: Queue,
}

impl Routes {
    /// Starts a session, which supersedes the client's earlier ones. A remote client has an `owner`, the holder of its
    /// certificate. The error is a line for the client's user. This waits while the shard is stalled.
    pub async fn open(
        served: Arc<Served>,
        (node, owner): (NodeId, Option<NodeId>),
        hello: &Hello,
        ender: &Ender,
    ) -> Result<(Routes, Accepted), String> {
        let announced = hello.clone();
        let accepted =
            served.shards()[0].run(move |volume| async move { handshake::accept(&volume, node, &announced, owner) });
        let accepted = accepted.await.ok_or("the handshake failed inside brickd; see its log")??;
        let queue = Queue::start(&served, 0, hello, owner.is_some(), ender.clone());
        Ok((Routes { served, queue }, accepted))
    }

    /// Passes on a call that took `bytes` on the wire. Waits while its queue is full.
    pub async fn push(&mut self, request: Request, bytes: usize) {
        self.queue.push(request, bytes).await;
    }
}
