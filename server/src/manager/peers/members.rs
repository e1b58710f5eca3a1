//! Messages between members of replica sets on different nodes: one stream from each node to each other one. A message
//! is sent once and may be lost with its stream; the machines of the sets are made for that.

use super::{Asking, Peers, describe};
use crate::brick::host::Host;
use crate::brick::open::TellMember;
use crate::brick::replica::MemberMessage;
use crate::brick::replica::payload::{decode_message, encode_message};
use brickfs_client::polling::Activity;
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_proto::v1::members_client::MembersClient;
use brickfs_proto::v1::members_server::{Members, MembersServer};
use brickfs_proto::v1::{MemberCall, MemberReply};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Version of the form of messages: they are postcard of the types themselves.
const FORM_VERSION: u32 = 5;
/// Messages that wait to be sent to one node; what is beyond is lost, and sent again by the machines.
const MESSAGES_MAX: usize = 4096;

/// Largest message: every key of a brick with a million files fits. Only other nodes get to send one.
pub const MESSAGE_MAX_BYTES: usize = 256 << 20;

/// A client of another node's service.
pub type Client = MembersClient<Channel>;

/// The service of this node.
pub struct Service {
    host: Arc<Host>,
    activity: Arc<Activity>,
}

/// The service, ready for a server.
pub fn members_service(host: Arc<Host>, activity: Arc<Activity>) -> MembersServer<Service> {
    MembersServer::new(Service { host, activity }).max_decoding_message_size(MESSAGE_MAX_BYTES)
}

#[tonic::async_trait]
impl Members for Service {
    async fn tell(&self, request: Request<Streaming<MemberCall>>) -> Result<Response<MemberReply>, Status> {
        take_all(&self.host, &self.activity, request.into_inner()).await
    }
}

/// The stream to a node.
#[derive(Clone)]
pub struct Stream {
    calls: mpsc::Sender<MemberCall>,
}

impl Stream {
    /// A stream over a client's connection, which is made now.
    pub fn start(node: NodeId, mut client: Client, asking: &Asking) -> Stream {
        let (calls, queue) = mpsc::channel(MESSAGES_MAX);
        asking.runtime.spawn(async move {
            if let Err(status) = client.tell(ReceiverStream::new(queue)).await {
                tracing::debug!(%node, reason = describe(&status), "the messages to members on another node ended");
            }
        });
        Stream { calls }
    }

    /// Whether nothing can be sent any more.
    pub fn is_over(&self) -> bool {
        self.calls.is_closed()
    }
}

impl Peers {
    /// The way to members on other nodes, over streams on this runtime.
    pub fn tell_members(self: &Arc<Self>, runtime: Handle, activity: Arc<Activity>) -> TellMember {
        let (peers, asking) = (self.clone(), Asking { runtime, activity });
        Arc::new(move |node, message| {
            tracing::trace!(%node, ?message, "tells a member");
            let MemberMessage { volume, set, from, to, message } = message;
            let (head, beside) = match encode_message(&message) {
                Ok(encoded) => encoded,
                Err(error) => return tracing::error!(%set, "a message between members cannot be written: {error}"),
            };
            if head.len() + beside.len() >= MESSAGE_MAX_BYTES {
                // It would end the stream, and with it what others say.
                return tracing::error!(%set, bytes = head.len(), "a message between members is too large");
            }
            let Some(stream) = peers.stream_to_members(node, &asking) else { return };
            asking.activity.message(head.len() + beside.len());
            let id = |id: &[u8; 16]| Bytes::copy_from_slice(id);
            let call = MemberCall {
                version: FORM_VERSION,
                volume: id(&volume.0),
                set: u32::from(set.0),
                from: id(&from.0),
                to: id(&to.0),
                head: head.into(),
                beside,
            };
            // Lost where there is no room.
            stream.calls.try_send(call).ok();
        })
    }
}

/// Takes the messages of another node, until it ends the stream.
async fn take_all(
    host: &Arc<Host>,
    activity: &Arc<Activity>,
    mut calls: Streaming<MemberCall>,
) -> Result<Response<MemberReply>, Status> {
    let has_reported = AtomicBool::new(false);
    while let Some(call) = calls.message().await? {
        activity.message(call.head.len() + call.beside.len());
        match decode(call) {
            Some(message) => host.on_member_message(message),
            None if has_reported.swap(true, Ordering::Relaxed) => {}
            None => {
                tracing::error!("another node sends members what is not understood here: are the nodes of one release?")
            }
        }
    }
    Ok(Response::new(MemberReply {}))
}

fn decode(call: MemberCall) -> Option<MemberMessage> {
    let is_known = call.version == FORM_VERSION;
    Some(MemberMessage {
        volume: VolumeId::from_slice(&call.volume).filter(|_| is_known)?,
        set: SetId(u16::try_from(call.set).ok()?),
        from: BrickId::from_slice(&call.from)?,
        to: BrickId::from_slice(&call.to)?,
        message: decode_message(&call.head, call.beside).ok()?,
    })
}
