//! Messages between members of replica sets on different nodes: one line from each node to each other one. A message
//! is sent once and may be lost with its line; the machines of the sets are made for that.
//!
//! What a member answers its primary goes back on the line of the primary's node. So TCP's acknowledgements ride on the messages;
//! each in a packet of its own they make a round trip half as long again.

use super::line::{self, Frame};
use super::protocol::version_of_message;
use super::{Asking, Peers, lock};
use crate::security::rules::Line;
use crate::workers::Runtimes;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_lifecycle::ways::TellMember;
use brickfs_replication::message::Message;
use brickfs_set::replication::MemberMessage;
use brickfs_set::replication::payload::{decode_message, encode_message};
use brickfs_transport::same_host::polling::Activity;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Starts every message. It is the same in all protocol versions, which the connection negotiates.
const FORM_VERSION: u32 = 6;
/// Messages that wait to be sent on one line; what is beyond is lost, and sent again by the machines.
const MESSAGES_MAX: usize = 4096;
/// Largest message: every key of a brick with a million files fits. Only other nodes get to send one.
const MESSAGE_MAX_BYTES: usize = 256 << 20;

/// Data that a backup passes on is dropped after this time in the queue, and the primary sends it directly. On a slow link it
/// would otherwise hold up the lease renewals of the sets that this node leads.
const PASSED_ON_WAIT_MAX: Duration = Duration::from_millis(700);

/// What stands before a message: the version, the volume, the set, from which brick, to which.
type Envelope = (u32, [u8; 16], SetId, [u8; 16], [u8; 16]);

impl Peers {
    /// The way to members on other nodes.
    pub fn tell_members(self: &Arc<Self>, runtimes: Runtimes, activity: Arc<Activity>) -> TellMember {
        let (peers, asking) = (self.clone(), Asking { runtimes, activity });
        Arc::new(move |node, message| {
            tracing::trace!(%node, ?message, "tells a member");
            let set = message.set;
            let frame = match encode(&message) {
                Ok(frame) => frame,
                Err(error) => return tracing::error!(%set, "cannot encode a replication message: {error}"),
            };
            if frame.size() > MESSAGE_MAX_BYTES {
                // It would end the line, and with it what others say.
                return tracing::error!(%set, bytes = frame.size(), "a replication message is too large");
            }
            if node == peers.own {
                // Between a brick and its replacement on the same node.
                let bytes = frame.size();
                if let Some((host, message)) = peers.host().zip(decode(frame)) {
                    host.on_member_message(message, bytes);
                }
                return;
            }
            // A disk report follows the answers, so that it never replaces a newer figure of free space.
            let goes_back = matches!(
                message.message,
                Message::ToPrimary(..) | Message::Disk(_) | Message::CopiedOnWrite | Message::Pace(_)
            );
            let back = goes_back.then(|| peers.line_back(node)).flatten();
            let Some(line) = back.or_else(|| peers.line_to_members(node, &asking)) else { return };
            // The renewals of idle sets come in bursts, which must not start busy polling.
            if !message.message.is_routine() {
                asking.activity.message(frame.size());
            }
            // Lost where there is no room.
            line.try_send(frame).ok();
        })
    }

    fn line_back(&self, node: NodeId) -> Option<mpsc::Sender<Frame>> {
        lock(&self.from_members).get(&node).filter(|line| !line.is_closed()).cloned()
    }

    /// The own line to a node; it is made now where there is none.
    fn line_to_members(self: &Arc<Self>, node: NodeId, asking: &Asking) -> Option<mpsc::Sender<Frame>> {
        let known = lock(&self.known);
        let addresses = &known.get(&node)?.addresses;
        let mut lines = lock(&self.to_members);
        if let Some(line) = lines.get(&node).filter(|line| !line.is_closed()) {
            return Some(line.clone());
        }
        let (line, queue) = line::queue(MESSAGES_MAX);
        lines.insert(node, line.clone());
        let (peers, activity, connecting) =
            (self.clone(), asking.activity.clone(), self.connect(node, addresses, Line::Members));
        let tasks = asking.runtimes.connection().allow_moves();
        tasks.clone().spawn(Box::pin(async move {
            if let Some((connection, version)) = line::made(node, connecting).await {
                peers.carry_messages(node, tasks.follow(connection), version, queue, &activity).await;
            }
        }));
        Some(line)
    }

    /// Serves the line that a node has made to the members here. The one that it had before ends.
    pub(super) async fn serve_members(
        &self,
        node: NodeId,
        connection: impl AsyncRead + AsyncWrite,
        version: u32,
        activity: &Activity,
    ) {
        let (line, queue) = line::queue(MESSAGES_MAX);
        lock(&self.from_members).insert(node, line);
        self.carry_messages(node, connection, version, queue, activity).await;
    }

    async fn carry_messages(
        &self,
        node: NodeId,
        connection: impl AsyncRead + AsyncWrite,
        version: u32,
        queue: line::Queue,
        activity: &Activity,
    ) {
        let Some(host) = self.host() else { return };
        tracing::debug!(%node, version, "a replication connection opened");
        let mut has_reported = false;
        let take = |frame: Frame| {
            let bytes = frame.size();
            match decode(frame).filter(|decoded| version_of_message(&decoded.message) <= version) {
                Some(message) => {
                    if !message.message.is_routine() {
                        activity.message(bytes);
                    }
                    host.on_member_message(message, bytes);
                }
                None if std::mem::replace(&mut has_reported, true) => {}
                None => {
                    tracing::error!(%node, version, "cannot decode a replication message in the negotiated protocol version")
                }
            }
            ready(())
        };
        let error = line::run(connection, version, queue, MESSAGE_MAX_BYTES, take).await;
        tracing::debug!(%node, %error, "a replication connection closed");
    }
}

fn encode(message: &MemberMessage) -> Result<Frame, Errno> {
    let envelope: Envelope = (FORM_VERSION, message.volume.0, message.set, message.from.0, message.to.0);
    let (said, beside) = encode_message(&message.message)?;
    let mut head = Vec::with_capacity(size_of::<Envelope>() + said.len());
    postcard::to_extend(&envelope, &mut head).map_err(|_| Errno::EPROTO)?;
    head.extend_from_slice(&said);
    let is_passed_on = matches!(&message.message, Message::Forwarded(forwarded) if forwarded.primary != message.from);
    let expires = is_passed_on.then(|| Instant::now() + PASSED_ON_WAIT_MAX);
    Ok(Frame { head: head.into(), beside, needs_version: version_of_message(&message.message), expires })
}

fn decode(frame: Frame) -> Option<MemberMessage> {
    let ((version, volume, set, from, to), said) = postcard::take_from_bytes::<Envelope>(&frame.head).ok()?;
    let message = (version == FORM_VERSION).then(|| decode_message(said, frame.beside.joined()))?.ok()?;
    Some(MemberMessage { volume: VolumeId(volume), set, from: BrickId(from), to: BrickId(to), message })
}
