//! The session: one connection, one stream. The reader of the stream answers the waiting party
//! itself. A lost session is replaced, what waits is sent again under its old numbers. Beside it a tick
//! looks after calls that wait for long, whatever the connection does.

use crate::away::{Away, explain, is_revoked};
use crate::descriptors::Inbox;
use crate::driving;
use crate::lent::Borrowed;
use crate::quiet_socket::QuietSocket;
use crate::security::connect::{connect_to_any, describe};
use crate::security::identity::Identity;
use crate::security::revocation::Revocations;
use crate::security::tls::{ClientTls, Credentials};
use crate::shared::{Rings, Shared, leases};
use crate::volume::{ConnectError, Target};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Descriptor, FopReply, GREETING_MAX_BYTES, MESSAGE_MAX_BYTES};
use brickfs_common::ids::NodeId;
use brickfs_proto::convert::fops::ServerMessage;
use brickfs_proto::v1::fops_client::FopsClient;
use brickfs_proto::v1::reply::Answer;
use brickfs_proto::v1::{Call, Reply};
use brickfs_proto::{CONNECTION_WINDOW_BYTES, FRAME_BYTES, STREAM_WINDOW_BYTES};
use futures::future::abortable;
use hyper_util::rt::TokioIo;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// How often calls that wait for long are looked at.
const TICK: Duration = Duration::from_millis(250);
/// How soon a recent call is sent again after a set has put it off. Older ones wait for the tick.
const RETRY: Duration = Duration::from_millis(30);
/// First and longest pause between attempts to connect.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A connection over which nothing comes back is given up after at most twice this.
const KEEP_ALIVE: Duration = Duration::from_millis(2_000);
/// How long a node may take to greet.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// A greeted session; `Shared` has the calls for it.
struct Session {
    replies: Streaming<Reply>,
    /// Files that come beside the replies.
    inbox: Arc<Inbox>,
    /// The connection, if it may be greeted over once more. Not one that passes files: they are counted for each
    /// connection, and a channel makes another one unasked.
    channel: Option<Channel>,
}

/// The session's thread. The first greeting's outcome goes to `greeted`; without a first session the thread
/// ends, else it runs until shutdown.
pub fn run(shared: &Arc<Shared>, greeted: &Sender<Result<Arc<Runtime>, ConnectError>>) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => Arc::new(runtime),
        Err(error) => {
            greeted.send(Err(ConnectError::Runtime(error))).ok();
            return;
        }
    };
    let session = match runtime.block_on(greet(shared)) {
        Ok(session) => session,
        Err(error) => {
            greeted.send(Err(error)).ok();
            return;
        }
    };
    greeted.send(Ok(runtime.clone())).ok();
    drive_until_shut_down(shared, &runtime, Some(session));
}

/// The thread of a further session, which may begin later than the volume is connected. Runs until shutdown.
pub fn run_beside(shared: &Arc<Shared>, runtime: &Arc<Runtime>) {
    shared.lost_session("not connected yet".into());
    drive_until_shut_down(shared, runtime, None);
}

fn drive_until_shut_down(shared: &Arc<Shared>, runtime: &Arc<Runtime>, session: Option<Session>) {
    let kept = shared.clone();
    let keep = async move { keep_sessions(&kept, session).await };
    let tasks = [runtime.spawn(tick(shared.clone())), runtime.spawn(retry(shared.clone())), runtime.spawn(keep)];
    driving::look_after(shared, runtime);
    tasks.iter().for_each(JoinHandle::abort);
    for task in tasks {
        // The task's end, which drops what it held; that it was aborted is no news.
        runtime.block_on(task).ok();
    }
    shared.fail_all();
}

async fn tick(shared: Arc<Shared>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        shared.tick(Instant::now());
    }
}

async fn retry(shared: Arc<Shared>) {
    loop {
        shared.put_off.notified().await;
        tokio::time::sleep(RETRY).await;
        shared.give_up_late(true);
        shared.send_later();
    }
}

async fn keep_sessions(shared: &Arc<Shared>, session: Option<Session>) {
    let mut session = match session {
        Some(session) => session,
        None => reconnect(shared).await,
    };
    loop {
        let trouble = {
            let (serving, stop) = abortable(serve(shared, &mut session));
            if shared.is_served_by(stop) { serving.await.unwrap_or_default() } else { String::new() }
        };
        leases::end_session(shared);
        session = if shared.is_to_greet() {
            greet_anew(shared, session.channel).await
        } else {
            tracing::info!(volume = %shared.options.volume, "the session was lost ({trouble}), connecting again");
            shared.forget_offer();
            shared.lost_session(trouble);
            reconnect(shared).await
        };
    }
}

/// Another session with a node that is there: over the same connection, if that is still good.
async fn greet_anew(shared: &Arc<Shared>, channel: Option<Channel>) -> Session {
    if let Some(channel) = channel {
        let no_node = |reason: String| ConnectError::NoNode { node: shared.node().unwrap_or_default(), reason };
        let greeted = tokio::time::timeout(KEEP_ALIVE, greet_over(shared, channel, Arc::default(), &no_node)).await;
        if let Ok(Ok(session)) = greeted {
            return session;
        }
    }
    reconnect(shared).await
}

async fn reconnect(shared: &Arc<Shared>) -> Session {
    let mut pause = BACKOFF_FIRST;
    loop {
        match greet(shared).await {
            Ok(session) => {
                tracing::info!("connected again");
                return session;
            }
            Err(error) => shared.failed_to_greet(&error),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(BACKOFF_MAX);
    }
}

async fn greet(shared: &Arc<Shared>) -> Result<Session, ConnectError> {
    match &shared.options.target {
        Target::Sockets(sockets) => greet_at_any(shared, sockets).await,
        Target::Beside => greet_beside(shared).await,
        Target::Away(away) => greet_away(shared, away).await,
    }
}

/// Tries each socket in turn.
async fn greet_at_any(shared: &Arc<Shared>, sockets: &[PathBuf]) -> Result<Session, ConnectError> {
    let mut last = ConnectError::NoServer { path: PathBuf::new(), reason: "no socket was given".into() };
    for path in sockets {
        match tokio::time::timeout(GREETING_TIMEOUT, greet_at(shared, path)).await {
            Ok(Ok(session)) => return Ok(session),
            Ok(Err(error)) => last = error,
            Err(_) => last = ConnectError::NoServer { path: path.clone(), reason: "it does not answer".into() },
        }
    }
    Err(last)
}

async fn greet_at(shared: &Arc<Shared>, path: &Path) -> Result<Session, ConnectError> {
    let no_server = |reason: String| ConnectError::NoServer { path: path.to_owned(), reason };
    // Tried apart first: tonic's own error does not say why.
    tokio::net::UnixStream::connect(path).await.map_err(|error| no_server(error.to_string()))?;
    let socket = path.to_owned();
    let inbox = Arc::new(Inbox::default());
    let theirs = inbox.clone();
    let connector = tower::service_fn(move |_| {
        let (socket, inbox) = (socket.clone(), theirs.clone());
        async move {
            let stream = tokio::net::UnixStream::connect(socket).await?;
            QuietSocket::with_inbox(stream, inbox).map(TokioIo::new)
        }
    });
    let channel = endpoint().connect_with_connector(connector).await.map_err(|error| no_server(error.to_string()))?;
    greet_over(shared, channel, inbox, &no_server).await
}

/// Tries each address in turn, and once the node is known what that has told of its own.
async fn greet_away(shared: &Arc<Shared>, away: &Away) -> Result<Session, ConnectError> {
    let addresses = addresses_of(away.addresses(), shared.node(), shared.told.nodes());
    let (mut reasons, mut refusal) = (Vec::new(), None);
    for address in addresses {
        let no_node = |reason: String| match is_revoked(&reason) {
            true => ConnectError::Removed,
            false => ConnectError::NoAddress(format!("{address}: {}", explain(&reason))),
        };
        let tls = ClientTls::member(away.credentials(), shared.node()).map_err(|error| no_node(error.to_string()))?;
        match greet_over_tls(shared, vec![address.clone()], tls, &no_node).await {
            Ok(session) => return Ok(session),
            // Another node may know better: this one may not have heard of the client, or of the volume, yet.
            Err(error @ (ConnectError::Refused(_) | ConnectError::Removed)) => refusal = Some(error),
            Err(ConnectError::NoAddress(reason)) => reasons.push(reason),
            Err(other) => return Err(other),
        }
    }
    Err(refusal.unwrap_or_else(|| ConnectError::NoAddress(reasons.join("; "))))
}

/// A node over TLS, with the certificate of this machine's own one, or of this client; by where nodes
/// say it is. A node's certificate is read each time, for it is renewed now and then.
async fn greet_beside(shared: &Arc<Shared>) -> Result<Session, ConnectError> {
    let node = shared.node().unwrap_or_default();
    // A node's own certificate is not a client's.
    let is_client = shared.told.credentials().is_some();
    let no_node = |reason: String| match is_client && is_revoked(&reason) {
        true => ConnectError::Removed,
        false => ConnectError::NoNode { node, reason },
    };
    let addresses = shared.told.addresses(node);
    let credentials = match shared.told.credentials() {
        Some(credentials) => credentials,
        None => {
            let path = shared.told.identity_path();
            let path = path.ok_or_else(|| no_node("this machine has no certificate for it".into()))?;
            let identity = Identity::load_file(&path).map_err(|error| no_node(format!("{error:#}")))?;
            let identity = identity.ok_or_else(|| no_node(format!("{} does not exist", path.display())))?;
            let credentials = Credentials::new(identity, Revocations::default());
            // The other nodes may have dropped the old CA while this machine's node was down.
            let next = Identity::load_file(&brickfs_transport::security::trust::next_identity_path(&path));
            credentials.change_trust(|trust| trust.next = next.ok().flatten().map(Arc::new));
            credentials
        }
    };
    let tls = ClientTls::member(&credentials, Some(node)).map_err(|error| no_node(error.to_string()))?;
    greet_over_tls(shared, addresses, tls, &no_node).await
}

/// The given addresses, and once the node is known those that it has told of itself, without what is other nodes'.
fn addresses_of(given: &[String], node: Option<NodeId>, mut told: BTreeMap<NodeId, Vec<String>>) -> Vec<String> {
    let own = node.and_then(|node| told.remove(&node)).unwrap_or_default();
    let is_others = |address: &&String| node.is_some() && told.values().any(|others| others.contains(address));
    let mut addresses: Vec<String> = given.iter().filter(|given| !is_others(given)).cloned().collect();
    addresses.extend(own.into_iter().filter(|own| !given.contains(own)));
    addresses
}

async fn greet_over_tls(
    shared: &Arc<Shared>,
    addresses: Vec<String>,
    tls: ClientTls,
    no_node: &impl Fn(String) -> ConnectError,
) -> Result<Session, ConnectError> {
    let connect = async {
        let connector = tower::service_fn(move |_| {
            let (addresses, tls) = (addresses.clone(), tls.clone());
            async move { connect_to_any(&addresses, &tls, None).await }
        });
        let endpoint =
            endpoint().http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE).keep_alive_while_idle(true);
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| no_node(describe(&Status::from_error(Box::new(error)))))?;
        greet_over(shared, channel, Arc::default(), no_node).await
    };
    let greeted = tokio::time::timeout(GREETING_TIMEOUT, connect).await;
    greeted.unwrap_or_else(|_| Err(no_node("the connection timed out".into())))
}

fn endpoint() -> Endpoint {
    Endpoint::from_static("http://brickd")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
}

async fn greet_over(
    shared: &Arc<Shared>,
    channel: Channel,
    inbox: Arc<Inbox>,
    no_server: &impl Fn(String) -> ConnectError,
) -> Result<Session, ConnectError> {
    let reused = shared.options.is_remote().then(|| channel.clone());
    let mut client = FopsClient::new(channel)
        .max_decoding_message_size(2 * MESSAGE_MAX_BYTES)
        .max_encoding_message_size(GREETING_MAX_BYTES);
    let (session, hello) = shared.hello();
    let calls = tokio_stream::once(hello).chain(outgoing(shared.clone(), session));
    let answer = client.session(calls).await;
    let mut replies = answer.map_err(|status| no_server(describe(&status)))?.into_inner();
    let first = replies.message().await.map_err(|status| no_server(describe(&status)))?;
    let first = first.ok_or_else(|| no_server("it closed the stream".into()))?;
    let borrowed = inbox.take(first.descriptor).and_then(|memory| match Borrowed::map(memory) {
        Ok(borrowed) => Some(borrowed),
        Err(error) => {
            tracing::warn!("cannot use the node's shared-memory buffer: {error}");
            None
        }
    });
    match ServerMessage::try_from(first) {
        Ok(ServerMessage::Welcome(welcome)) => {
            shared.welcomed(&welcome, borrowed)?;
            if !shared.resume() {
                return Err(no_server("its sets changed during the session handshake".into()));
            }
            Ok(Session { replies, inbox, channel: reused })
        }
        Ok(ServerMessage::Refused(reason)) => Err(ConnectError::Refused(reason)),
        _ => Err(no_server("its session handshake is not that of brickd".into())),
    }
}

/// The calls of a session as its stream takes them.
fn outgoing(shared: Arc<Shared>, session: u64) -> impl Stream<Item = Call> {
    futures::stream::poll_fn(move |cx| shared.poll_outgoing(session, cx))
}

/// Reads replies until the stream ends; answers why it did.
async fn serve(shared: &Arc<Shared>, session: &mut Session) -> String {
    let rings = shared.rings();
    loop {
        let message = session.replies.message().await;
        rings.iter().for_each(|rings| finish_from_ring(shared, rings));
        let reply = match message {
            Ok(Some(reply)) => reply,
            Ok(None) => return "the node closed the stream".into(),
            Err(status) => return status.message().to_owned(),
        };
        let file = if reply.descriptor == 0 { None } else { session.inbox.take(reply.descriptor) };
        finish(shared, reply, file);
        if let Some(rings) = &rings {
            rings.note_streamed();
            finish_from_ring(shared, rings);
        }
    }
}

/// Hands out the replies of a ring that are due. Called by who has the wheel.
pub(crate) fn finish_from_ring(shared: &Arc<Shared>, rings: &Rings) {
    loop {
        match rings.take_reply() {
            Ok(Some(reply)) => finish(shared, reply, None),
            Ok(None) => return,
            Err(spoiled) => return shared.give_up_session(&spoiled.to_string()),
        }
    }
}

fn finish(shared: &Arc<Shared>, mut reply: Reply, file: Option<OwnedFd>) {
    if let Some(recall) = reply.recall.take() {
        return leases::on_recall(shared, recall);
    }
    let grants = std::mem::take(&mut reply.grants);
    if reply.lent_length > 0 {
        reply.answer = shared.take_lent(reply.request, reply.lent_length).map(Answer::Data);
    }
    let data_bytes = match &reply.answer {
        Some(Answer::Data(data)) => data.len(),
        _ => 0,
    };
    shared.activity.message(data_bytes);
    let descriptor = file.map(|file| Descriptor(Arc::new(file)));
    let reply = match ServerMessage::try_from(reply) {
        Ok(ServerMessage::Reply(reply)) => FopReply { descriptor, ..reply },
        Ok(ServerMessage::FilesVoid) => return shared.void_files(),
        Ok(ServerMessage::News(news)) => {
            if let Err(error) = shared.hear(&news) {
                tracing::error!("cannot decode the node's volume update: {error}");
            }
            return;
        }
        Ok(_) => return,
        Err(malformed) => {
            tracing::error!("{malformed}");
            FopReply::failed(malformed.request, Errno::EIO)
        }
    };
    leases::with_grants(shared, reply.request, grants, || shared.finish(reply));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_looked_for_where_it_was_given_and_where_it_says_that_it_is() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<String>>();
        let (one, two) = (NodeId([1; 16]), NodeId([2; 16]));
        let told = || BTreeMap::from([(one, texts(&["a:1", "own:1"])), (two, texts(&["b:2"]))]);
        let given = texts(&["a:1", "b:2", "c:3"]);
        assert_eq!(addresses_of(&given, None, BTreeMap::new()), given);
        assert_eq!(addresses_of(&given, Some(one), told()), ["a:1", "c:3", "own:1"], "b:2 is another node");
        assert_eq!(addresses_of(&given, Some(NodeId([3; 16])), told()), ["c:3"]);
    }
}
