//! How a node becomes a member of a cluster: the token that an operator carries, and both sides of the call.
//!
//! What a crash leaves: before the joining node has its new identity on disk it is alone, and the operator repeats the
//! command; after that the next start finishes the join (`startup`), for the cluster has it as a member.

use crate::manager::node::{CommandError, Node, now_ms};
use crate::manager::own_address::resolve_all;
use crate::manager::peers::{WIRE_MAX_BYTES, describe};
use crate::security::authority::AuthorityCertificate;
use crate::security::connect::connect_to_any;
use crate::security::identity::{Identity, NewKey};
use crate::security::role::Role;
use crate::security::tls::ClientTls;
use crate::security::token::{Secret, Token};
use anyhow::{Context as _, bail};
use brickfs_cluster::admin::{JoinToken, Joined};
use brickfs_cluster::command::{AddNode, AddToken, Command, Refusal, token};
use brickfs_cluster::secret_text::SecretText;
use brickfs_cluster::state::{ClusterState, NodeRole};
use brickfs_common::cluster::address::TypedHost;
use brickfs_common::cluster::token::TokenHash;
use brickfs_common::ids::NodeId;
use brickfs_common::versions::Versions;
use brickfs_proto::v1::cluster_client::ClusterClient;
use brickfs_proto::v1::{JoinReply, JoinRequest};
use bytes::Bytes;
use std::time::{Duration, Instant, SystemTime};
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

/// How long a token lasts unless asked otherwise: an hour.
const TOKEN_LIFE_S: u64 = 3_600;
/// For so long after a join whose answer was lost it may be repeated with the same token.
const REPEAT_WITHIN_MS: u64 = 300_000;
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node that has joined may take to get the cluster's state.
const STATE_TIMEOUT: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

impl Node {
    /// Makes a token that lets one node join.
    pub async fn make_token(&self, valid_s: Option<u64>, made_by: String) -> anyhow::Result<JoinToken> {
        let state = self.state()?;
        let own = state.nodes.get(&self.id).context("this node is no longer a member")?;
        if own.addresses.is_empty() {
            bail!("this node listens only on its Unix socket: start brickd with --listen ADDRESS:PORT first");
        }
        let token = Token::new(self.credentials.identity().authority().hash(), own.addresses.clone())?;
        let now = now_ms();
        let ends_ms = now.saturating_add(valid_s.unwrap_or(TOKEN_LIFE_S).saturating_mul(1_000));
        let add = AddToken { hash: TokenHash(token.secret.hash()), ends_ms, made_by, now_ms: now };
        if let Some(refusal) = self.run(rand::random(), Command::AddToken(add)).await?.refusal {
            bail!("{refusal}");
        }
        Ok(JoinToken { token: SecretText(token.text().to_string()), ends_ms, addresses: token.addresses.clone() })
    }

    /// Lets a node in that has shown a token: on a voter, for others cannot sign.
    pub async fn admit(&self, request: &JoinRequest) -> anyhow::Result<JoinReply> {
        let offered = Versions::from_wire(request.version, request.version_max);
        self.peers.protocol.negotiate("the cluster", offered, "the new node")?;
        let node = NodeId::from_slice(&request.node).context("the node has no id")?;
        let secret = Secret::from_slice(&request.secret).context("the token has no secret")?;
        let Some(authority) = self.authority() else { return self.pass_join_on(request).await };
        let token = TokenHash(secret.hash());
        if !self.state()?.tokens.contains_key(&token) {
            // Another node may have made it a moment ago.
            self.read_index().await;
        }
        let state = self.state()?;
        let node = state.id_to_join(node, &request.name, &token);
        if let Err(refusal) = self.check_token(&state, &token, node) {
            return Ok(JoinReply { refusal: refusal.to_string(), ..JoinReply::default() });
        }
        let planned = self.plan_certificate(node, &request.request)?;
        // Signed before it is written down: a request that cannot be signed changes nothing. Nobody gets to see the
        // certificate before its number is in the state.
        let certificate = authority.sign(&request.request, &planned.grant, SystemTime::now())?;
        let add = AddNode {
            token,
            node,
            name: request.name.clone(),
            addresses: request.addresses.clone(),
            role: if request.is_witness { NodeRole::Witness } else { NodeRole::Server },
            serial: planned.grant.serial.in_state(),
            serial_ends_ms: planned.ends_ms,
            supports: request.supports,
            now_ms: now_ms(),
        };
        let outcome = self.run(rand::random(), Command::AddNode(add)).await?;
        let refusal = outcome.refusal.unwrap_or_default();
        let (certificate, authority) = match refusal.is_empty() {
            true => (certificate, authority.certificate().pem()),
            false => (String::new(), String::new()),
        };
        Ok(JoinReply { refusal, certificate, authority })
    }

    /// Anybody may ask to join: without a good token that costs no signature and no entry of the log. A used token is taken again
    /// only from a node whose answer was lost: soon after, and not once that node has been heard. Else anybody with the token
    /// and the node's name would get a certificate for it.
    fn check_token(&self, state: &ClusterState, token: &TokenHash, node: NodeId) -> Result<(), Refusal> {
        let is_repeated = token::check(state, token, node, now_ms())?;
        let has_answered = self.peers.sights().iter().any(|sight| sight.node == node && sight.age_ms.is_some());
        let is_late = state.nodes.get(&node).is_some_and(|it| now_ms().saturating_sub(it.joined_ms) > REPEAT_WITHIN_MS);
        if is_repeated && (has_answered || node == self.id || is_late) { Err(Refusal::TokenUsed) } else { Ok(()) }
    }

    async fn pass_join_on(&self, request: &JoinRequest) -> anyhow::Result<JoinReply> {
        let leader = self.member.leader().filter(|leader| *leader != self.id);
        let client = leader.and_then(|leader| self.peers.client(leader));
        let mut client = client.context("no voter is reachable to sign the certificate: try again")?;
        let reply = timeout(JOIN_TIMEOUT, client.join(request.clone())).await.context("the leader is too slow")?;
        reply.map(tonic::Response::into_inner).map_err(|status| anyhow::anyhow!(describe(&status)))
    }

    /// Makes this node a member of the cluster of a token. It has to be alone. Once it is, everything on it starts
    /// anew; asked again, it says what it is a member of.
    pub async fn join(&self, address: Option<&str>, text: &str, role: NodeRole) -> anyhow::Result<Joined> {
        if let Some(address) = address.filter(|_| text.is_empty()) {
            return self.join_own_cluster(TypedHost::parse(address)?.address()).await;
        }
        let token = Token::parse(text)?;
        let addresses = match address {
            None => token.addresses.clone(),
            Some(address) => vec![TypedHost::parse(address)?.address()],
        };
        if self.credentials.identity().authority().hash() != token.authority_hash {
            self.check_alone()?;
        } else {
            if address.is_some() {
                // A node that was removed is refused here, and joins again below.
                drop(self.reconnect(&addresses).await);
            }
            if let Ok(joined) = self.joined().await {
                return Ok(joined);
            }
            // The members would not answer a node that they have removed. This one only waits for a leader or for the state,
            // and a second join would be refused because its token is used. The caller asks again.
            if !self.peers.look_at_all().await.is_empty() {
                let cluster = self.credentials.identity().authority().cluster();
                return Ok(Joined { cluster, name: self.name(), nodes: Vec::new() });
            }
        }
        let members = addresses.clone();
        let choice = self.addresses.choose(&tokio::task::spawn_blocking(move || resolve_all(&members)).await?);
        let own_addresses = self.addresses.with(choice);
        if own_addresses.is_empty() {
            bail!("this node listens only on its Unix socket: start brickd with --listen ADDRESS:PORT first");
        }
        let key = NewKey::make()?;
        let request = JoinRequest {
            version: self.peers.protocol.min,
            version_max: self.peers.protocol.max,
            secret: Bytes::copy_from_slice(token.secret.as_bytes()),
            node: Bytes::copy_from_slice(&self.id.0),
            name: self.name(),
            addresses: own_addresses,
            is_witness: role == NodeRole::Witness,
            request: key.request().to_owned(),
            supports: self.peers.protocol.cluster_version(),
        };
        let reply = self.ask_to_join(&addresses, token.authority_hash, request).await?;
        if !reply.refusal.is_empty() {
            bail!("the cluster does not let this node join: {}", reply.refusal);
        }
        let authority = AuthorityCertificate::from_pem(&reply.authority)?;
        if authority.hash() != token.authority_hash {
            bail!("the contacted node's CA does not match the token: nothing was changed");
        }
        // Its own id, or that of the node whose place it takes in a restored cluster.
        let holder = Identity::holder_in(&reply.certificate)?;
        if holder.role != Role::Peer {
            bail!("the cluster issued a certificate with the role {}: nothing was changed", holder.role);
        }
        self.addresses.store(choice)?;
        // From here on the next start finishes what a crash cuts short.
        Identity::install(&self.state_dir, &key, &reply.certificate, &authority, holder, SystemTime::now())?;
        tracing::info!(cluster = %authority.cluster(), "joined a cluster, restarting as its member");
        self.set_rejoined();
        let (cluster, nodes) = (authority.cluster(), Vec::new());
        Ok(Joined { cluster, name: self.name(), nodes })
    }

    /// Reconnects to a member whose address has changed. Does not wait for a leader: a majority may need more such calls.
    async fn join_own_cluster(&self, address: String) -> anyhow::Result<Joined> {
        let state = self.state()?;
        if state.nodes.len() == 1 {
            bail!("joining another cluster needs --token: create one there with 'brickctl peer token'");
        }
        self.reconnect(&[address]).await.context("cannot reach a member of this node's cluster")?;
        Ok(self.membership_in(&state))
    }

    fn membership_in(&self, state: &ClusterState) -> Joined {
        let mut nodes: Vec<String> = state.nodes.values().map(|node| node.name.clone()).collect();
        nodes.sort_unstable();
        Joined { cluster: state.cluster, name: self.name(), nodes }
    }

    async fn ask_to_join(
        &self,
        addresses: &[String],
        authority_hash: [u8; 32],
        request: JoinRequest,
    ) -> anyhow::Result<JoinReply> {
        let tls = ClientTls::joining(authority_hash)?;
        let (addresses, from) = (addresses.to_vec(), self.peers.connect_from());
        let shown = addresses.join(", ");
        let connector = tower::service_fn(move |_| {
            let (addresses, tls) = (addresses.clone(), tls.clone());
            async move { connect_to_any(&addresses, &tls, from).await }
        });
        let channel = Endpoint::from_static("http://brickd").connect_with_connector(connector).await;
        let channel = channel.map_err(|error| {
            let status = tonic::Status::from_error(Box::new(error));
            anyhow::anyhow!(
                "cannot reach the cluster: {}; check the firewall, and 'advertise' on that node",
                describe(&status)
            )
        })?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(WIRE_MAX_BYTES);
        let reply = timeout(JOIN_TIMEOUT, client.join(request)).await;
        let reply = reply.with_context(|| format!("{shown} did not answer in time: try again"))?;
        reply.map(tonic::Response::into_inner).map_err(|status| anyhow::anyhow!("{shown}: {}", describe(&status)))
    }

    /// Refuses on a node that would lose something.
    pub(super) fn check_alone(&self) -> anyhow::Result<()> {
        let state = self.state()?;
        if state.nodes.len() > 1 {
            bail!("this node is a member of a cluster of {} nodes: remove it there first", state.nodes.len());
        }
        if let Some(volume) = state.volumes.keys().next() {
            bail!(
                "this node has volumes ('{volume}'), which would be lost: delete them, or let the other nodes join it"
            );
        }
        Ok(())
    }

    /// What this node is a member of, once it knows and the others answer. They do not answer a node that they have
    /// removed, which may not have heard of that: it joins again.
    async fn joined(&self) -> anyhow::Result<Joined> {
        let deadline = Instant::now() + STATE_TIMEOUT;
        loop {
            let state = self.member.state().filter(|state| state.nodes.contains_key(&self.id));
            if let Some(state) = state.filter(|_| self.member.leader().is_some())
                && self.leader_answers().await
            {
                return Ok(self.membership_in(&state));
            }
            if Instant::now() >= deadline {
                return Err(CommandError::NoState.into());
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    /// Asks: what was heard of it before says nothing about a removal since.
    async fn leader_answers(&self) -> bool {
        let looks = self.peers.look_at_all().await;
        self.member.leader().is_some_and(|leader| leader == self.id || looks.contains_key(&leader))
    }
}
