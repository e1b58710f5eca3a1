//! The other nodes of the cluster: one connection to each, over TLS, and who of them can be reached.
//!
//! ```text
//! mod.rs      the connections; Raft's messages go over them
//! reach.rs    who answered, since when not, why (pure)
//! detour.rs   ways around a cut between two nodes (pure)
//! hints.rs    new addresses that the cluster state does not have yet (pure)
//! look.rs     what nodes tell each other of themselves
//! watch.rs    asks all others twice a second
//! service.rs  the other side: what other nodes ask of this one
//! line.rs     connections without HTTP, for what each change of a file waits for
//! protocol.rs  their protocol versions
//! door.rs     takes those that other nodes make
//! members.rs  what members of one replica set tell each other
//! sets.rs     what sets of different nodes ask of each other
//! questions.rs  the line that they ask over
//! ```
//!
//! Addresses come from the cluster state, so a node whose addresses change is found as soon as the state says so.

mod detour;
pub mod door;
pub mod hints;
pub mod line;
pub mod look;
mod members;
pub mod protocol;
mod questions;
pub mod reach;
pub mod service;
pub mod sets;
pub mod watch;

use crate::brick::host::Host;
use crate::manager::raft::{LinkError, MESSAGE_MAX_BYTES, PeerLink, RaftCall};
use crate::security::accept::{ToNode, protocol_of};
use crate::security::connect::connect_to_any;
pub use crate::security::connect::describe;
use crate::security::rules::Line;
use crate::security::tls::{ClientTls, Credentials};
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::NodeId;
use brickfs_common::membership::care::Heard;
use brickfs_common::versions::Versions;
use brickfs_proto::v1::cluster_client::ClusterClient;
use brickfs_proto::v1::raft_request::Kind;
use brickfs_proto::v1::{PassRaftRequest, RaftReply, RaftRequest};
use bytes::Bytes;
use detour::Detours;
use line::Frame;
use questions::{Asking, Questions};
use reach::{Reach, Sight};
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout_at;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

/// Largest message of the service: Raft's, and room for what is around it.
pub const WIRE_MAX_BYTES: usize = MESSAGE_MAX_BYTES + (64 << 10);
/// A connection over which nothing comes back any more (a cable, a frozen machine) is given up after at most twice
/// this, so that the next one is tried as soon as there is a way again; TCP itself would wait for minutes.
const KEEP_ALIVE: Duration = Duration::from_millis(1_000);

/// A client of another node's service.
pub type PeerClient = ClusterClient<Channel>;

/// The connections of a node.
pub struct Peers {
    own: NodeId,
    credentials: Arc<Credentials>,
    connect_from: Option<IpAddr>,
    /// The peer protocol versions that this node speaks.
    pub protocol: Versions,
    /// Where the connections' tasks run.
    runtime: Handle,
    /// Guards the table alone, never held over a call.
    known: Mutex<HashMap<NodeId, Known>>,
    /// The own lines to the sets of each node, and to its members. Locked after `known`, by whose addresses they were made.
    to_sets: Mutex<HashMap<NodeId, KnownToSets>>,
    to_members: Mutex<HashMap<NodeId, mpsc::Sender<Frame>>>,
    /// The last line that each node has made to the members here; as `reach`.
    from_members: Mutex<HashMap<NodeId, mpsc::Sender<Frame>>>,
    /// Who gets what members are told.
    host: OnceLock<Weak<Host>>,
    reach: Mutex<Reach>,
    /// As `reach`.
    detours: Mutex<Detours>,
    /// The nodes that said last that they do not have the authority's key.
    keyless: Mutex<BTreeSet<NodeId>>,
    /// The last answer of each reachable node; as `reach`.
    looks: Mutex<HashMap<NodeId, look::Look>>,
    /// Addresses that the cluster state does not have yet. Locked before `known`.
    pub hints: Mutex<hints::Hints>,
    /// Told each time that a node does not answer.
    silence: Notify,
    /// See `mute_raft`.
    is_raft_muted: AtomicBool,
}

struct KnownToSets(Arc<Questions>);

impl Drop for KnownToSets {
    fn drop(&mut self) {
        self.0.close();
    }
}

struct Known {
    addresses: Vec<String>,
    client: PeerClient,
}

impl Peers {
    /// No node is known at first. `connect_from` is the address that connections are made from, where it matters.
    pub fn new(
        own: NodeId,
        credentials: Arc<Credentials>,
        connect_from: Option<IpAddr>,
        protocol: Versions,
        runtime: Handle,
    ) -> Arc<Peers> {
        Arc::new(Peers {
            own,
            credentials,
            connect_from,
            protocol,
            runtime,
            known: Mutex::default(),
            to_sets: Mutex::default(),
            to_members: Mutex::default(),
            from_members: Mutex::default(),
            host: OnceLock::new(),
            reach: Mutex::default(),
            detours: Mutex::default(),
            keyless: Mutex::default(),
            looks: Mutex::default(),
            hints: Mutex::default(),
            silence: Notify::new(),
            is_raft_muted: AtomicBool::new(false),
        })
    }

    /// Takes over who there is and where. Connections to addresses that stay are kept.
    pub fn follow(&self, state: &ClusterState) {
        let addresses = lock(&self.hints).addresses(state);
        let mut known = lock(&self.known);
        known.retain(|id, known| addresses.get(id) == Some(&known.addresses));
        lock(&self.to_sets).retain(|id, _| known.contains_key(id));
        lock(&self.to_members).retain(|id, _| known.contains_key(id));
        for (id, addresses) in addresses.into_iter().filter(|(id, addresses)| *id != self.own && !addresses.is_empty())
        {
            known.entry(id).or_insert_with(|| Known { client: self.make_client(Some(id), &addresses), addresses });
        }
        lock(&self.looks).retain(|id, _| known.contains_key(id));
        drop(known);
        lock(&self.from_members).retain(|id, _| state.nodes.contains_key(id));
        lock(&self.reach).retain(|id| state.nodes.contains_key(&id));
        lock(&self.detours).retain(|id| state.nodes.get(&id).is_some_and(|node| !node.addresses.is_empty()));
    }

    /// A client of a node, if it has an address. The connection is made by the first call and again after its loss.
    pub fn client(&self, node: NodeId) -> Option<PeerClient> {
        lock(&self.known).get(&node).map(|known| known.client.clone())
    }

    /// The own address that connections are made from, where it matters.
    pub fn connect_from(&self) -> Option<IpAddr> {
        self.connect_from
    }

    /// What members are told goes to this host. Before anything is served.
    pub fn deliver_to(&self, host: &Arc<Host>) {
        self.host.get_or_init(|| Arc::downgrade(host));
    }

    fn host(&self) -> Option<Arc<Host>> {
        self.host.get()?.upgrade()
    }

    /// The line to a node for what its sets are asked, which lives on this runtime: one thread does all of a question.
    fn questions_to(&self, node: NodeId, asking: &Asking) -> Option<Arc<Questions>> {
        let known = lock(&self.known);
        let addresses = &known.get(&node)?.addresses;
        let mut lines = lock(&self.to_sets);
        if let Some(line) = lines.get(&node).filter(|line| !line.0.is_over()) {
            return Some(line.0.clone());
        }
        let line = Questions::start(node, self.connect(node, addresses, Line::Sets), asking);
        lines.insert(node, KnownToSets(line.clone()));
        Some(line)
    }

    /// Opens a peer connection once this is awaited, and returns it with its protocol version.
    fn connect(
        &self,
        node: NodeId,
        addresses: &[String],
        line: Line,
    ) -> impl Future<Output = io::Result<(ToNode, u32)>> + use<> {
        let (credentials, from, addresses) = (self.credentials.clone(), self.connect_from, addresses.to_vec());
        let names = protocol::alpn_names(line, self.protocol);
        async move {
            let tls = ClientTls::member(&credentials, Some(node)).map_err(io::Error::other)?;
            let connection = connect_to_any(&addresses, &tls.offering(names), from).await?.into_inner();
            let chosen = protocol_of(&connection).and_then(protocol::parse_alpn);
            let (_, version) = chosen.ok_or_else(|| io::Error::other("the node chose no protocol version"))?;
            Ok((connection, version))
        }
    }

    /// The other nodes that have an address.
    pub fn others(&self) -> Vec<NodeId> {
        lock(&self.known).keys().copied().collect()
    }

    /// Whether a node answered the last time it was asked.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        lock(&self.reach).is_reachable(node)
    }

    /// Whether a node was asked and did not answer.
    pub fn is_known_away(&self, node: NodeId) -> bool {
        lock(&self.reach).is_known_away(node)
    }

    /// Waits until some node does not answer.
    pub async fn next_silence(&self) {
        self.silence.notified().await;
    }

    /// The nodes that said last that they do not have the authority's key.
    pub fn keyless(&self) -> BTreeSet<NodeId> {
        lock(&self.keyless).clone()
    }

    /// A node has been given the authority's key: until it is asked again, it counts as having it.
    pub fn note_key(&self, node: NodeId) {
        lock(&self.keyless).remove(&node);
    }

    /// How this node sees the others.
    pub fn sights(&self) -> Vec<Sight> {
        lock(&self.reach).sights(Instant::now())
    }

    /// Who of these is heard and who is lost, as `Reach::heard` says.
    pub fn heard(&self, members: impl IntoIterator<Item = NodeId>, lease_ms: u64) -> Option<Heard> {
        lock(&self.reach).heard(self.own, members, lease_ms, Instant::now())
    }

    /// For how long the thread that serves files has been silent, as `Reach::own_silence` says.
    pub fn own_silence(&self) -> Duration {
        lock(&self.reach).own_silence(Instant::now())
    }

    /// Sets whether this node's Raft messages are dropped, and returns the previous setting. Raft tolerates lost messages.
    pub fn mute_raft(&self, is_muted: bool) -> bool {
        self.is_raft_muted.swap(is_muted, Ordering::Relaxed)
    }

    /// Where the connections' tasks run: the manager thread.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// A client of the node at these addresses: of a certain one, or of any member of the cluster.
    pub fn make_client(&self, node: Option<NodeId>, addresses: &[String]) -> PeerClient {
        let _inside = self.runtime.enter();
        let (credentials, from, addresses) = (self.credentials.clone(), self.connect_from, addresses.to_vec());
        let connector = tower::service_fn(move |_| {
            let (credentials, addresses) = (credentials.clone(), addresses.clone());
            async move {
                let tls = ClientTls::member(&credentials, node).map_err(io::Error::other)?;
                connect_to_any(&addresses, &tls, from).await
            }
        });
        // The name is for HTTP alone: who is there, the certificate says.
        let endpoint = Endpoint::from_static("http://brickd")
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);
        let client = ClusterClient::new(endpoint.connect_with_connector_lazy(connector));
        client.max_decoding_message_size(WIRE_MAX_BYTES).max_encoding_message_size(WIRE_MAX_BYTES)
    }
}

#[tonic::async_trait]
impl PeerLink for Peers {
    async fn call(&self, to: NodeId, call: RaftCall, body: Bytes, limit: Duration) -> Result<Bytes, LinkError> {
        if self.is_raft_muted.load(Ordering::Relaxed) {
            return Err(LinkError::Unreachable(to));
        }
        let kind = match call {
            RaftCall::Append => Kind::Append,
            RaftCall::Vote => Kind::Vote,
            RaftCall::Snapshot => Kind::Snapshot,
        };
        let message = RaftRequest { kind: kind.into(), body };
        // openraft drops the call at its limit: what came of it has to be noted before.
        let deadline = Instant::now() + limit - limit / 8;
        let through = lock(&self.detours).choose(to);
        if let Some((through, mut client)) = through.and_then(|through| Some((through, self.client(through)?))) {
            let request = PassRaftRequest { to: Bytes::copy_from_slice(&to.0), message: Some(message.clone()) };
            let passed = read_reply(to, timeout_at(deadline.into(), client.pass_raft(request)).await.ok());
            if passed.is_ok() {
                return passed;
            }
            lock(&self.detours).note_lost(to, through);
            if Instant::now() >= deadline {
                return passed;
            }
            // Raft's messages may come twice.
        }
        let mut client = self.client(to).ok_or(LinkError::Unreachable(to))?;
        let result = read_reply(to, timeout_at(deadline.into(), client.raft(message)).await.ok());
        match result {
            Ok(_) => lock(&self.detours).note_direct(to),
            Err(_) => lock(&self.detours).note_broken(to, Instant::now()),
        }
        result
    }
}

/// What came of a message for a node; without a reply the time was over.
fn read_reply(to: NodeId, reply: Option<Result<Response<RaftReply>, Status>>) -> Result<Bytes, LinkError> {
    match reply {
        Some(Ok(reply)) => Ok(reply.into_inner().body),
        Some(Err(status)) if status.code() == Code::Unavailable => Err(LinkError::Unreachable(to)),
        Some(Err(status)) => Err(LinkError::Broken(to, describe(&status))),
        None => Err(LinkError::Timeout(to)),
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing in these sections can leave the tables half changed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
