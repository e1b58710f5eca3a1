//! A node's end of a mount's session stream, in place of the gRPC service and its worker queues. It decodes and encodes the
//! product's messages, and passes the calls on in their order.

use crate::cluster::{Event, lock};
use crate::intercept::Body;
use crate::network::Host;
use crate::process::{Process, node_id};
use crate::server::Session;
use brickfs_common::fop::{PROTOCOL_VERSION, VolumeNews, Welcome};
use brickfs_common::leases::LeaseRequest;
use brickfs_proto::convert::fops::{ClientMessage, ServerMessage};
use brickfs_proto::v1::{Call, Reply};
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender};
use futures::future::{join, select};
use futures::{FutureExt as _, StreamExt as _};
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;

/// One stream. The mount sees its end when `replies` is closed.
#[derive(Clone)]
struct Stream {
    process: Arc<Process>,
    mount: Host,
    session: Session,
    replies: UnboundedSender<Reply>,
}

/// Serves a stream until either side ends it.
pub async fn serve(
    process: Arc<Process>,
    mount: Host,
    mut calls: UnboundedReceiver<Call>,
    replies: UnboundedSender<Reply>,
) {
    let Some(Ok(ClientMessage::Hello(hello))) = calls.next().await.map(ClientMessage::try_from) else { return };
    let (session, accepted) = match Session::begin(process.clone(), &hello) {
        Ok(begun) => begun,
        Err(reason) => return drop(replies.unbounded_send(ServerMessage::Refused(reason).into())),
    };
    let (stream, mut changes) =
        (Stream { process: process.clone(), mount, session, replies }, process.changes.subscribe());
    stream.send(ServerMessage::Welcome(Welcome {
        protocol: PROTOCOL_VERSION,
        features: 0,
        lease_ms: brickfs_client::client_lease().as_millis() as u32,
        locks_lost: accepted.locks_lost,
        node: node_id(process.node),
        news: VolumeNews { arrivals: accepted.arrivals, ..stream.news() },
        identity_path: String::new(),
        root: None,
    }));
    let tell_changes = async {
        while changes.recv().await != Err(RecvError::Closed) {
            let map = lock(&process.machine().map).1.clone();
            if process.cluster.rules.pass(process.host(), mount, Body::Map(&map)).await.is_some() {
                stream.send(ServerMessage::News(VolumeNews { arrivals: stream.session.arrivals(), ..stream.news() }));
            }
        }
    };
    let send_recalls = async {
        let mut recalls = stream.session.subscribe();
        while let Some(recall) =
            futures::future::OptionFuture::from(recalls.as_mut().map(|it| it.recv())).await.flatten()
        {
            tracing::debug!("{mount:?} is sent {recall:?}");
            process.cluster.count(Event::Recall, 1);
            // Replies, also those of other nodes, may overtake it.
            if !process.cluster.scenario.is_scripted && process.cluster.is_one_in(2) {
                tokio::time::sleep(process.cluster.up_to(60)).await;
            }
            stream.send(recall);
        }
    };
    let read_calls = calls.for_each(async |call| {
        // The call is decided here, unless a script holds it. Only its reply may come later.
        let mut answer = Box::pin(stream.clone().answer(call));
        if answer.as_mut().now_or_never().is_none() {
            process.spawn(answer);
        }
    });
    select(pin!(join(tell_changes, send_recalls)), pin!(read_calls)).await;
    stream.replies.close_channel();
}

impl Stream {
    fn send(&self, message: impl Into<Reply>) {
        // The mount may be gone, and a process that has died at a store call sends nothing more.
        if self.process.is_alive() {
            self.replies.unbounded_send(message.into()).ok();
        }
    }

    fn news(&self) -> VolumeNews {
        let (applied, map) = lock(&self.process.machine().map).clone();
        let map_json = serde_json::to_vec(&*map).unwrap().into();
        VolumeNews { applied, map_json, nodes: Vec::new(), stands_in: false, arrivals: Vec::new() }
    }

    async fn answer(self, mut call: Call) {
        let lease = call.lease.take().map(|lease| LeaseRequest::try_from(lease).expect("a valid lease request"));
        let Ok(ClientMessage::Call(header, fop)) = ClientMessage::try_from(call) else { panic!("a malformed call") };
        let (cluster, node, set) = (&self.process.cluster, self.process.host(), brickfs_common::ids::SetId(header.set));
        if cluster.rules.pass(self.mount, node, Body::Call(set, &fop)).await.is_none() {
            return;
        }
        tracing::debug!("{:?} sends {} to set {set}: {fop:?}", self.mount, header.request);
        let applicant = lease.and_then(|lease| self.session.apply(&header, &fop, lease));
        let Some(reply) = self.session.clone().call(header.clone(), fop.clone()).await else {
            return self.replies.close_channel();
        };
        let grants = match applicant {
            Some(applicant) => applicant.grants(&reply).await,
            None => Vec::new(),
        };
        let headroom = self.session.gauge(&fop).and_then(|gauge| gauge.read(&reply));
        tracing::debug!(
            "{:?} gets for {}: {:?} {grants:?}",
            self.mount,
            header.request,
            (&reply.result, reply.go_to, reply.loss)
        );
        if header.version.is_some() {
            cluster.count(if reply.result.is_ok() { Event::BackupRead } else { Event::BackupReadFailed }, 1);
        }
        if cluster.rules.pass(node, self.mount, Body::Reply(&fop, &reply)).await.is_some() {
            self.send(Reply {
                grants: grants.into_iter().map(Into::into).collect(),
                headroom: headroom.map(Into::into),
                ..ServerMessage::Reply(reply).into()
            });
        }
    }
}
