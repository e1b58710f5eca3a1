//! The product's connection to a node: gRPC over its Unix socket, or over TLS.

use crate::away::{Away, explain, is_revoked};
use crate::connection::{Connection, Handshake, Replies};
use crate::descriptors::Inbox;
use crate::options::Target;
use crate::quiet_socket::QuietSocket;
use crate::security::connect::{connect_to_any, describe};
use crate::security::identity::Identity;
use crate::security::revocation::Revocations;
use crate::security::tls::{ClientTls, Credentials};
use crate::types::ConnectError;
use brickfs_common::fop::{GREETING_MAX_BYTES, MESSAGE_MAX_BYTES};
use brickfs_common::ids::NodeId;
use brickfs_proto::v1::Reply;
use brickfs_proto::v1::fops_client::FopsClient;
use brickfs_proto::{CONNECTION_WINDOW_BYTES, FRAME_BYTES, STREAM_WINDOW_BYTES};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// A connection over which nothing comes back is given up after at most twice this.
const KEEP_ALIVE: Duration = Duration::from_millis(2_000);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A stream, and the channel that it uses.
type Opened = (Replies, Channel);

/// See the module.
#[derive(Default)]
pub struct Grpc {
    /// The channel of the last stream, if it may carry another one. That of a Unix socket may not: passed files are counted
    /// for each connection, and a channel reconnects by itself.
    channel: Option<Channel>,
    /// Where a session with `Target::Beside` looks for any node, as long as it knows none.
    backups: Vec<String>,
    /// The certificates of removed nodes, which a backup server must not have.
    revocations: Revocations,
}

impl Grpc {
    /// A connection to the first of these addresses at which a node accepts this machine's node certificate.
    pub fn to_any_of(backups: Vec<String>, revocations: Revocations) -> Grpc {
        Grpc { channel: None, backups, revocations }
    }
}

impl Connection for Grpc {
    fn open<'a>(
        &'a mut self,
        handshake: &'a Handshake,
        is_repeated: bool,
    ) -> BoxFuture<'a, Result<Replies, ConnectError>> {
        Box::pin(async move {
            let (options, mut reopened) = (&handshake.0.options, None);
            if let Some(channel) = self.channel.take().filter(|_| is_repeated) {
                let no_node = |reason| ConnectError::NoNode { node: handshake.node().unwrap_or_default(), reason };
                let limit = handshake.0.handshake_timeout(KEEP_ALIVE);
                reopened =
                    tokio::time::timeout(limit, open_over(handshake, channel, Arc::default(), &no_node)).await.ok();
            }
            let (replies, channel) = match (reopened, &options.target) {
                (Some(Ok(opened)), _) => opened,
                (_, Target::Sockets(sockets)) => open_at_any(handshake, sockets).await?,
                (_, Target::Beside) if handshake.node().is_none() && !self.backups.is_empty() => {
                    let credentials =
                        node_credentials(handshake, self.revocations.clone()).map_err(ConnectError::Refused)?;
                    open_at_first(handshake, self.backups.clone(), &credentials).await?
                }
                (_, Target::Beside) => open_beside(handshake).await?,
                (_, Target::Away(away)) => open_away(handshake, away).await?,
            };
            self.channel = options.is_remote().then_some(channel);
            Ok(replies)
        })
    }
}

/// Tries each socket in turn.
async fn open_at_any(handshake: &Handshake, sockets: &[PathBuf]) -> Result<Opened, ConnectError> {
    let mut last = ConnectError::NoServer { path: PathBuf::new(), reason: "no socket was given".into() };
    for path in sockets {
        match tokio::time::timeout(handshake.0.handshake_timeout(HANDSHAKE_TIMEOUT), open_at(handshake, path)).await {
            Ok(Ok(opened)) => return Ok(opened),
            Ok(Err(error)) => last = error,
            Err(_) => last = ConnectError::NoServer { path: path.clone(), reason: "it does not answer".into() },
        }
    }
    Err(last)
}

async fn open_at(handshake: &Handshake, path: &Path) -> Result<Opened, ConnectError> {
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
    open_over(handshake, channel, inbox, &no_server).await
}

/// Tries each address in turn, and once the node is known what that has told of its own.
async fn open_away(handshake: &Handshake, away: &Away) -> Result<Opened, ConnectError> {
    let addresses = addresses_of(away.addresses(), handshake.node(), handshake.0.view.nodes());
    open_at_first(handshake, addresses, away.credentials()).await
}

async fn open_at_first(
    handshake: &Handshake,
    addresses: Vec<String>,
    credentials: &Arc<Credentials>,
) -> Result<Opened, ConnectError> {
    let (mut reasons, mut refusal) = (Vec::new(), None);
    for address in addresses {
        let no_node = |reason: String| match is_revoked(&reason) {
            true => ConnectError::Removed,
            false => ConnectError::NoAddress(format!("{address}: {}", explain(&reason))),
        };
        let tls = ClientTls::member(credentials, handshake.node()).map_err(|error| no_node(error.to_string()))?;
        match open_over_tls(handshake, vec![address.clone()], tls, &no_node).await {
            Ok(opened) => return Ok(opened),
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
async fn open_beside(handshake: &Handshake) -> Result<Opened, ConnectError> {
    let node = handshake.node().unwrap_or_default();
    // A node's own certificate is not a client's.
    let is_client = handshake.0.view.credentials().is_some();
    let no_node = |reason: String| match is_client && is_revoked(&reason) {
        true => ConnectError::Removed,
        false => ConnectError::NoNode { node, reason },
    };
    let tls = tls_beside(handshake, node).map_err(no_node)?;
    open_over_tls(handshake, handshake.0.view.addresses(node), tls, &no_node).await
}

fn tls_beside(handshake: &Handshake, node: NodeId) -> Result<ClientTls, String> {
    let credentials = match handshake.0.view.credentials() {
        Some(credentials) => credentials,
        None => node_credentials(handshake, Revocations::default())?,
    };
    ClientTls::member(&credentials, Some(node)).map_err(|error| error.to_string())
}

fn node_credentials(handshake: &Handshake, revocations: Revocations) -> Result<Arc<Credentials>, String> {
    let path = handshake.0.view.identity_path().ok_or("this machine has no certificate for it")?;
    let identity = Identity::load_file(&path).map_err(|error| format!("{error:#}"))?;
    let identity = identity.ok_or_else(|| format!("{} does not exist", path.display()))?;
    let credentials = Credentials::new(identity, revocations);
    // The other nodes may have dropped the old CA while this machine's node was down.
    let next = Identity::load_file(&brickfs_transport::security::trust::next_identity_path(&path));
    credentials.change_trust(|trust| trust.next = next.ok().flatten().map(Arc::new));
    Ok(credentials)
}

/// Opens and closes a second connection to a session's node, without a handshake, which would end the session.
pub async fn try_connection(handshake: &Handshake, timeout: Duration) -> Result<(), String> {
    let (node, view) = (handshake.node(), &handshake.0.view);
    let (addresses, tls) = match &handshake.0.options.target {
        Target::Sockets(paths) => {
            let mut reasons = Vec::new();
            for path in paths {
                let Err(error) = tokio::net::UnixStream::connect(path).await else { return Ok(()) };
                reasons.push(format!("{}: {error}", path.display()));
            }
            return Err(reasons.join("; "));
        }
        Target::Beside => (view.addresses(node.unwrap_or_default()), tls_beside(handshake, node.unwrap_or_default())?),
        Target::Away(away) => {
            let tls = ClientTls::member(away.credentials(), node).map_err(|error| error.to_string())?;
            (addresses_of(away.addresses(), node, view.nodes()), tls)
        }
    };
    match tokio::time::timeout(timeout, connect_to_any(&addresses, &tls, None)).await {
        Ok(connected) => connected.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err(format!("{}: the connection timed out", addresses.join(", "))),
    }
}

/// The given addresses, and once the node is known those that it has told of itself, without what is other nodes'.
fn addresses_of(given: &[String], node: Option<NodeId>, mut told: BTreeMap<NodeId, Vec<String>>) -> Vec<String> {
    let own = node.and_then(|node| told.remove(&node)).unwrap_or_default();
    let is_others = |address: &&String| node.is_some() && told.values().any(|others| others.contains(address));
    let mut addresses: Vec<String> = given.iter().filter(|given| !is_others(given)).cloned().collect();
    addresses.extend(own.into_iter().filter(|own| !given.contains(own)));
    addresses
}

async fn open_over_tls(
    handshake: &Handshake,
    addresses: Vec<String>,
    tls: ClientTls,
    no_node: &impl Fn(String) -> ConnectError,
) -> Result<Opened, ConnectError> {
    let connect = async {
        let connector = tower::service_fn(move |_| {
            let (addresses, tls) = (addresses.clone(), tls.clone());
            async move { connect_to_any(&addresses, &tls, None).await }
        });
        let endpoint =
            endpoint().http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE).keep_alive_while_idle(true);
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| no_node(describe(&Status::from_error(Box::new(error)))))?;
        open_over(handshake, channel, Arc::default(), no_node).await
    };
    let opened = tokio::time::timeout(handshake.0.handshake_timeout(HANDSHAKE_TIMEOUT), connect).await;
    opened.unwrap_or_else(|_| Err(no_node("the connection timed out".into())))
}

fn endpoint() -> Endpoint {
    Endpoint::from_static("http://brickd")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
}

async fn open_over(
    handshake: &Handshake,
    channel: Channel,
    inbox: Arc<Inbox>,
    no_server: &impl Fn(String) -> ConnectError,
) -> Result<Opened, ConnectError> {
    let mut client = FopsClient::new(channel.clone())
        .max_decoding_message_size(2 * MESSAGE_MAX_BYTES)
        .max_encoding_message_size(GREETING_MAX_BYTES);
    let answer = client.session(handshake.calls()).await;
    let mut replies = answer.map_err(|status| no_server(describe(&status)))?.into_inner();
    let first = replies.message().await.map_err(|status| no_server(describe(&status)))?;
    let first = first.ok_or_else(|| no_server("it closed the stream".into()))?;
    let memory = inbox.take(first.descriptor);
    handshake.accept(first, memory, no_server)?;
    let with_file = move |message: Result<Reply, Status>| {
        let reply = message.map_err(|status| status.message().to_owned())?;
        let file = if reply.descriptor == 0 { None } else { inbox.take(reply.descriptor) };
        Ok((reply, file))
    };
    Ok((replies.map(with_file).boxed(), channel))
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
