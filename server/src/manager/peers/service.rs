//! What other nodes ask of this one. Who may call what was decided before (`security::rules`); here only a member's own
//! identity counts, for its certificate.

use crate::brick::host::Host;
use crate::brick::host::closed::answer_any;
use crate::manager::brick_orders::BrickOrder;
use crate::manager::node::{COMMAND_TIMEOUT, Node};
use crate::manager::peers::{WIRE_MAX_BYTES, describe};
use crate::manager::proposals::write_reply;
use crate::manager::raft::RaftCall;
use crate::manager::read_index::READ_TIMEOUT;
use crate::manager::{Manager, ca_rotation, clients};
use crate::security::accept::Remote;
use crate::security::audit::Entry;
use crate::security::authority::Authority;
use crate::security::layer::entry_of;
use crate::security::role::{PeerIdentity, Role};
use brickfs_cluster::command::Command;
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_proto::v1::cluster_server::{Cluster, ClusterServer};
use brickfs_proto::v1::raft_request::Kind;
use brickfs_proto::v1::{
    BricksReply, BricksRequest, FetchAuthorityKeyReply, FetchAuthorityKeyRequest, HealReply, HealRequest, JoinReply,
    JoinRequest, LookReply, LookRequest, PassRaftRequest, ProposeReply, ProposeRequest, RaftReply, RaftRequest,
    ReadIndexReply, ReadIndexRequest, RenewReply, RenewRequest, TakeAuthorityKeyReply, TakeAuthorityKeyRequest,
};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

/// The longest that a message of Raft may take: the last piece of a snapshot, with its installation.
const PASS_TIMEOUT: Duration = Duration::from_secs(10);

/// The service around a node.
pub struct ClusterService {
    node: Arc<Node>,
    host: Arc<Host>,
    manager: Arc<Manager>,
}

/// The service, ready for a server.
pub fn cluster_service(node: Arc<Node>, host: Arc<Host>, manager: Arc<Manager>) -> ClusterServer<ClusterService> {
    let service = ClusterServer::new(ClusterService { node, host, manager });
    service.max_decoding_message_size(WIRE_MAX_BYTES).max_encoding_message_size(WIRE_MAX_BYTES)
}

/// Lets a node in, and notes it. Strangers may be refused as often as they like.
async fn admit(node: &Node, who: Entry, request: &JoinRequest) -> anyhow::Result<JoinReply> {
    let admitted = node.admit(request).await;
    let name = request.name.escape_debug().to_string();
    let entry = |result: String| Entry { what: format!("join of node '{name}'"), result, ..who };
    match &admitted {
        Ok(reply) if reply.refusal.is_empty() => {
            tracing::info!(node = name, "a node has joined");
            node.audit.record(entry("ok".to_owned()));
        }
        Ok(reply) => node.audit.record_stranger(entry(reply.refusal.clone())),
        Err(error) => node.audit.record_stranger(entry(format!("{error:#}"))),
    }
    admitted
}

fn caller_of<T>(request: &Request<T>) -> Result<PeerIdentity, Status> {
    let identity = request.extensions().get::<Remote>().and_then(|remote| remote.identity);
    identity.ok_or_else(|| Status::permission_denied("this call needs a certificate"))
}

/// Signs a certificate for the caller, or for the client `of` on whose behalf a node calls.
async fn sign(node: &Node, caller: &PeerIdentity, of: Option<NodeId>, asked: &RenewRequest) -> anyhow::Result<String> {
    ca_rotation::check_renewal(node, caller)?;
    let (request, ca) = (asked.request.as_str(), &asked.authority[..]);
    let is_next = !ca.is_empty() && node.credentials.identity().authority().hash() != ca;
    match (caller.role, of) {
        (Role::Peer, _) if is_next => ca_rotation::sign(node, of.unwrap_or(caller.id), request, ca).await,
        (Role::Peer, None) => node.sign_renewal(caller.id, request).await,
        (Role::Peer, Some(client)) => clients::sign_client(node, client, request).await,
        (_, Some(_)) => anyhow::bail!("a client can renew only its own certificate"),
        (_, None) if is_next => ca_rotation::obtain(node, Some(caller.id), request, ca).await,
        (_, None) => clients::client_certificate(node, caller.id, request).await,
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn bricks(&self, request: Request<BricksRequest>) -> Result<Response<BricksReply>, Status> {
        let order: BrickOrder = serde_json::from_slice(&request.get_ref().json)
            .map_err(|error| Status::invalid_argument(format!("invalid brick request: {error}")))?;
        let (manager, audit, who) = (self.manager.clone(), self.node.audit.clone(), entry_of(request.extensions()));
        let carry_out = move || audit.record_change(who, order.describe(), || manager.carry_out(order));
        let result = tokio::task::spawn_blocking(carry_out).await;
        let result = result.map_err(|_| Status::internal("the brick request failed inside brickd; see its log"))?;
        Ok(Response::new(match result {
            Ok(json) => BricksReply { refusal: String::new(), json: json.into() },
            Err(error) => BricksReply { refusal: format!("{error:#}"), ..BricksReply::default() },
        }))
    }

    async fn fetch_authority_key(
        &self,
        request: Request<FetchAuthorityKeyRequest>,
    ) -> Result<Response<FetchAuthorityKeyReply>, Status> {
        let shared = ca_rotation::share_key(&self.node, caller_of(&request)?.id, &request.get_ref().authority);
        let shared = shared.transpose().ok_or_else(|| Status::not_found("this node does not have that key"))?;
        let (who, what) = (entry_of(request.extensions()), Some("request for the CA key".to_owned()));
        match self.node.audit.record_change(who, what, || shared) {
            Ok(authority) => Ok(Response::new(FetchAuthorityKeyReply { key: authority.key_pem().to_string() })),
            Err(error) => Err(Status::failed_precondition(format!("{error:#}"))),
        }
    }

    async fn heal(&self, request: Request<HealRequest>) -> Result<Response<HealReply>, Status> {
        let HealRequest { version, volume, set, brick, question } = request.into_inner();
        let set = u16::try_from(set).ok().filter(|_| (1..=self.node.peers.protocol.max).contains(&version));
        let ids = (VolumeId::from_slice(&volume), set.map(SetId), BrickId::from_slice(&brick));
        let question = postcard::from_bytes(&question);
        let ((Some(volume), Some(set), Some(brick)), Ok(question)) = (ids, question) else {
            return Err(Status::invalid_argument("cannot decode the heal request: upgrade the older node"));
        };
        let host = self.host.clone();
        let state = self.node.state().map_err(|error| Status::unavailable(error.to_string()))?;
        // It reads files.
        let answer =
            tokio::task::spawn_blocking(move || answer_any(&host, &state, (volume, set, brick), question)).await;
        let answer = answer.map_err(|_| Status::internal("the request failed inside brickd; see its log"))?;
        let told = answer.map_err(|errno| format!("the brick is unavailable: {errno}"));
        let told = told.and_then(|answer| postcard::to_vec(&answer).map_err(|error| error.to_string()));
        Ok(Response::new(match told {
            Ok(answer) => HealReply { refusal: String::new(), answer: answer.into() },
            Err(refusal) => HealReply { refusal, ..HealReply::default() },
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let (node, who) = (self.node.clone(), entry_of(request.extensions()));
        // In a task of its own, so that the join is audited also if the caller goes away meanwhile.
        let admitted = tokio::spawn(async move { admit(&node, who, request.get_ref()).await }).await;
        let admitted = admitted.map_err(|_| Status::internal("the join failed inside brickd; see its log"))?;
        match admitted {
            Ok(reply) => Ok(Response::new(reply)),
            Err(error) => Err(Status::failed_precondition(format!("{error:#}"))),
        }
    }

    async fn look(&self, _request: Request<LookRequest>) -> Result<Response<LookReply>, Status> {
        let json = serde_json::to_vec(&self.node.look()).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(LookReply { json: json.into() }))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
        let ProposeRequest { id, command, timeout_ms, may_pass_on } = request.into_inner();
        let id = id.as_ref().try_into().map_err(|_| Status::invalid_argument("a command id has 16 bytes"))?;
        let command: Command = serde_json::from_slice(&command)
            .map_err(|error| Status::invalid_argument(format!("invalid command: {error}")))?;
        let limit = Duration::from_millis(timeout_ms.into()).min(self.node.stretched(COMMAND_TIMEOUT));
        let deadline = Instant::now() + limit;
        let outcome = match may_pass_on {
            true => self.node.pass_on(id, command, deadline).await,
            false => self.node.propose_here(id, command, deadline).await,
        };
        Ok(Response::new(write_reply(outcome)))
    }

    async fn raft(&self, request: Request<RaftRequest>) -> Result<Response<RaftReply>, Status> {
        let RaftRequest { kind, body } = request.into_inner();
        let call = match Kind::try_from(kind) {
            Ok(Kind::Append) => RaftCall::Append,
            Ok(Kind::Vote) => RaftCall::Vote,
            Ok(Kind::Snapshot) => RaftCall::Snapshot,
            Ok(Kind::Unspecified) | Err(_) => return Err(Status::invalid_argument("invalid Raft message")),
        };
        match self.node.member.receive(call, body).await {
            Ok(body) => Ok(Response::new(RaftReply { body })),
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }

    async fn pass_raft(&self, request: Request<PassRaftRequest>) -> Result<Response<RaftReply>, Status> {
        let PassRaftRequest { to, message } = request.into_inner();
        let to = NodeId::from_slice(&to).ok_or_else(|| Status::invalid_argument("a node's id has 16 bytes"))?;
        let message = message.ok_or_else(|| Status::invalid_argument("there is no message to forward"))?;
        let client = self.node.peers.client(to).filter(|_| !self.node.peers.is_known_away(to));
        let mut client = client.ok_or_else(|| Status::unavailable("this node cannot reach that node either"))?;
        // Who asks gives up in its own time, which ends this call as well.
        match timeout(PASS_TIMEOUT, client.raft(message)).await {
            Ok(reply) => reply.map_err(|status| Status::new(status.code(), describe(&status))),
            Err(_) => Err(Status::deadline_exceeded("that node did not answer in time")),
        }
    }

    async fn read_index(&self, _request: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        match self.node.read_index_here(Instant::now() + READ_TIMEOUT).await {
            Ok(number) => Ok(Response::new(ReadIndexReply { number })),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        let identity = caller_of(&request)?;
        let RenewRequest { client, is_confirmation, .. } = request.get_ref();
        if *is_confirmation {
            let confirmed = ca_rotation::confirm(&self.node, &identity).await;
            confirmed.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
            return Ok(Response::new(RenewReply::default()));
        }
        let of = NodeId::from_slice(client).filter(|_| !client.is_empty());
        if of.is_none() && !client.is_empty() {
            return Err(Status::invalid_argument("a client's id has 16 bytes"));
        }
        let signed = sign(&self.node, &identity, of, request.get_ref()).await;
        let result = signed.as_ref().map_or_else(|error| format!("{error:#}"), |_| "ok".to_owned());
        let what = of.map_or_else(String::new, |client| format!(" of client {client}"));
        let entry =
            Entry { what: format!("renewal of the certificate{what}"), result, ..entry_of(request.extensions()) };
        // A client may be refused as often as it likes, also through another node. What was signed is always told.
        let is_of_client = of.is_some() || identity.role != Role::Peer;
        match signed.is_err() && is_of_client {
            true => self.node.audit.record_stranger(entry),
            false => self.node.audit.record(entry),
        }
        match signed {
            Ok(certificate) => Ok(Response::new(RenewReply { certificate })),
            Err(error) => Err(Status::failed_precondition(format!("{error:#}"))),
        }
    }

    async fn take_authority_key(
        &self,
        request: Request<TakeAuthorityKeyRequest>,
    ) -> Result<Response<TakeAuthorityKeyReply>, Status> {
        let given = request.get_ref();
        let (who, what) = (entry_of(request.extensions()), Some("the authority's key".to_owned()));
        let taken = self.node.audit.record_change(who, what, || {
            self.node.keep_authority(Authority::from_pem(&given.certificate, &given.key)?)
        });
        match taken {
            Ok(()) => Ok(Response::new(TakeAuthorityKeyReply {})),
            Err(error) => Err(Status::failed_precondition(format!("{error:#}"))),
        }
    }
}
