//! What sets of different nodes ask of each other, on its way: a question is sent once, and whether it was carried out
//! where no answer comes nobody knows. The transactions between sets are made for that.

use crate::brick::host::Host;
use crate::manager::peers::Peers;
use crate::manager::peers::WIRE_MAX_BYTES;
use crate::manager::peers::line::{self, Frame};
use crate::manager::peers::protocol::version_of_call;
use crate::manager::peers::questions::Asking;
use crate::workers::Runtimes;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_set::Stop;
use brickfs_transport::same_host::polling::Activity;
use brickfs_volume::{AskNode, PeerCall, PeerReply};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

/// Part of every request. It is the same in all protocol versions, which the connection negotiates.
const FORM_VERSION: u32 = 2;
/// Answers that wait to be sent; beyond it no further question is read.
const REPLIES_MAX: usize = 1024;

/// What stands before a question: its number, which the answer bears too; the version; whom it is for.
type Envelope = (u64, u32, [u8; 16], SetId);

impl Peers {
    /// The way to sets of other nodes.
    pub fn ask_sets(self: &Arc<Self>, runtimes: Runtimes, activity: Arc<Activity>) -> AskNode {
        let (peers, asking) = (self.clone(), Asking { runtimes, activity });
        Arc::new(move |node, volume, set, call| {
            // One that is known to be away is not waited for.
            let questions = peers.is_reachable(node).then(|| peers.questions_to(node, &asking)).flatten();
            tracing::trace!(%node, %set, ?call, "asks");
            match questions.ok_or(Stop::UNAVAILABLE).and_then(|questions| questions.ask(volume, set, &call)) {
                Ok(answer) => Box::pin(async move { answer.await.unwrap_or(Err(Stop::UNAVAILABLE)) }),
                Err(errno) => Box::pin(ready(Err(errno))),
            }
        })
    }
}

/// Writes a question. EPROTO: it is longer than the other node takes; the copies of a path of 4,096 names fit.
pub fn encode_question(number: u64, volume: VolumeId, set: SetId, call: &PeerCall) -> Result<Frame, Stop> {
    let envelope: Envelope = (number, FORM_VERSION, volume.0, set);
    let frame = frame_of(&(envelope, call)).ok_or(Errno::EPROTO)?;
    Ok(Frame { needs_version: version_of_call(call), ..frame })
}

/// Reads an answer, with the number of its question.
pub fn decode_reply(head: &[u8]) -> Option<(u64, Result<PeerReply, Stop>)> {
    let (number, reply) = postcard::take_from_bytes(head).ok()?;
    let reply = postcard::from_bytes::<Result<PeerReply, Stop>>(reply);
    Some((number, reply.unwrap_or(Err(Errno::EPROTO.into()))))
}

/// Answers the sets of another node, until the line ends.
pub async fn answer_all(
    host: Arc<Host>,
    activity: Arc<Activity>,
    connection: impl AsyncRead + AsyncWrite,
    version: u32,
) {
    let (sender, queue) = line::queue(REPLIES_MAX);
    let answering = Answering { host, activity, version, sender, has_reported: AtomicBool::new(false) };
    let error = line::run(connection, version, queue, WIRE_MAX_BYTES, |frame| answering.answer(frame)).await;
    tracing::info!("the connection for another node's requests closed: {error}");
}

struct Answering {
    host: Arc<Host>,
    activity: Arc<Activity>,
    /// The connection's protocol version.
    version: u32,
    sender: mpsc::Sender<Frame>,
    has_reported: AtomicBool,
}

impl Answering {
    /// Passes a question to its set's worker, which bounds how many wait. The connection never waits for a worker.
    async fn answer(&self, frame: Frame) {
        self.activity.message(frame.size());
        let Ok((number, _)) = postcard::take_from_bytes(&frame.head) else { return };
        let decoded = decode(&frame.head).filter(|(_, _, call)| version_of_call(call) <= self.version);
        let Some((volume, set, call)) = decoded else {
            if !self.has_reported.swap(true, Ordering::Relaxed) {
                tracing::error!(
                    version = self.version,
                    "cannot decode another node's request in the negotiated protocol version"
                );
            }
            return self.send(encode(number, Err(Errno::EPROTO.into()))).await;
        };
        let (answer, sender) = (self.host.serve_peer(volume, set, call, frame.size()), self.sender.clone());
        tokio::spawn(async move {
            tokio::select! {
                // Fails only when the connection has ended.
                reply = answer => drop(sender.send(encode(number, reply)).await),
                () = sender.closed() => {}
            }
        });
        // No further question is read while too many answers wait to be sent.
        drop(self.sender.reserve().await);
    }

    async fn send(&self, reply: Frame) {
        // Fails only when the line has ended.
        self.sender.send(reply).await.ok();
    }
}

fn decode(head: &[u8]) -> Option<(VolumeId, SetId, PeerCall)> {
    let ((_, version, volume, set), call) = postcard::take_from_bytes::<Envelope>(head).ok()?;
    let call = (version == FORM_VERSION).then(|| postcard::from_bytes(call))?.ok()?;
    Some((VolumeId(volume), set, call))
}

/// An answer that the other node would not take is cut to its number, which it reads as EPROTO: the line goes on.
fn encode(number: u64, reply: Result<PeerReply, Stop>) -> Frame {
    frame_of(&(number, reply)).or_else(|| frame_of(&number)).unwrap_or_default()
}

fn frame_of(said: &impl serde::Serialize) -> Option<Frame> {
    let head = postcard::to_vec(said).ok().filter(|head| head.len() <= WIRE_MAX_BYTES)?;
    Some(Frame { head: head.into(), ..Frame::default() })
}
