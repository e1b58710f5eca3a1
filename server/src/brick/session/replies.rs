//! The way back to a session's client. Workers and their threads put replies here directly.

use crate::brick::host::Silence;
use crate::brick::session::access::Access;
use crate::brick::session::memory::Taken;
use brickfs_common::fop::FopReply;
use brickfs_common::headroom::Headroom;
use brickfs_common::leases::Grant;
use brickfs_proto::convert::fops::ServerMessage;
use brickfs_proto::v1::Reply;
use brickfs_set::leases::Recalls;
use brickfs_transport::same_host::SameHost;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

/// The memory that a remote client's call takes until its reply is sent.
pub(super) type Room = Option<Taken>;

/// A message to be sent.
pub(super) struct Sent {
    message: Result<Reply, Status>,
    _room: Room,
}

/// The messages of a session.
pub struct SentStream(pub(super) mpsc::Receiver<Sent>);

impl Stream for SentStream {
    type Item = Result<Reply, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx).map(|sent| sent.map(|sent| sent.message))
    }
}

/// Where the replies of a session go.
#[derive(Clone)]
pub(super) struct Replies {
    pub sender: mpsc::Sender<Sent>,
    pub same_host: SameHost,
    /// What a remote client may do and see.
    pub access: Option<Arc<Access>>,
    /// Replies are dropped once it has begun.
    pub silence: Silence,
}

impl Replies {
    /// The reply as it is sent.
    fn to_wire(&self, mut reply: FopReply) -> Reply {
        if let Some(access) = &self.access {
            access.show(&mut reply);
        }
        let mut wire = Reply::from(ServerMessage::Reply(reply));
        self.same_host.prepare_reply(&mut wire);
        wire
    }

    /// Waits while too many messages are queued. Fails only if the client is gone.
    pub async fn send(&self, message: ServerMessage, room: Room) -> Result<(), Status> {
        match message {
            ServerMessage::Reply(reply) => self.send_reply(reply, Vec::new(), None, room).await,
            other => self.put(Ok(other.into()), room).await,
        }
    }

    /// Sends a reply with its cache leases and the headroom of its file.
    pub async fn send_reply(
        &self,
        reply: FopReply,
        mut grants: Vec<Grant>,
        headroom: Option<Headroom>,
        room: Room,
    ) -> Result<(), Status> {
        if self.silence.has_begun() {
            return Ok(());
        }
        if let Some(access) = &self.access {
            grants.iter_mut().for_each(|grant| access.show_keys(&mut grant.keys));
        }
        let reply = Reply {
            grants: grants.into_iter().map(Into::into).collect(),
            headroom: headroom.map(Into::into),
            ..self.to_wire(reply)
        };
        self.put(Ok(reply), room).await
    }

    /// Sends a shard's recalls in their order, until the session ends. It must not keep the stream open.
    pub async fn send_recalls(session: Weak<Replies>, mut recalls: Recalls) {
        while let Some(mut recall) = recalls.recv().await
            && let Some(replies) = session.upgrade()
        {
            if let (Some(access), Some(keys)) = (&replies.access, &mut recall.keys) {
                access.show_keys(keys);
            }
            replies.put(Ok(recall.into()), None).await.ok();
        }
    }

    pub async fn put(&self, message: Result<Reply, Status>, room: Room) -> Result<(), Status> {
        let place = self.sender.reserve().await.map_err(|_| Status::cancelled("the client is gone"))?;
        self.same_host.send(message, |message| place.send(Sent { message, _room: room }));
        Ok(())
    }
}
