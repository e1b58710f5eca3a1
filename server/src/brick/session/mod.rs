//! The session stream between a mount and this node. Its task runs on the event loop or an I/O thread, and never touches a volume.
//!
//! ```text
//! event loop:  handshake (`opening`) ─▶ read and decode a call ─▶ choose its shard (`routes`)
//!                                                                        │ `queue`
//! worker:      send the reply (`replies`) ◀─ decide the call (`caller`) ◀┘
//! ```

pub mod access;
mod caller;
pub mod memory;
mod opening;
mod queue;
mod replies;
mod routes;
mod snapshots;
mod updates;
pub mod visitors;

pub use caller::Caller;

use crate::brick::activity::Source;
use crate::brick::host::{Host, Served, Silence};
use crate::brick::session::memory::Shared;
use crate::brick::session::visitors::{Visitor, Visitors};
use crate::security::accept::{Place, Remote};
use crate::security::audit::{Audit, Entry};
use crate::security::grants::Grants;
use crate::security::layer::entry_of;
use crate::security::role::Role;
use crate::security::rules::SESSION;
use crate::workers::ConnectionTasks;
use brickfs_common::cluster::fleet_rights::Tenant;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, Hello};
use brickfs_common::leases::LeaseRequest;
use brickfs_common::volume_spec::has_checksums;
use brickfs_proto::convert::fops::{ClientMessage, ServerMessage};
use brickfs_proto::hello_pages::Pages;
use brickfs_proto::session_body::{self, CallStream};
use brickfs_proto::v1::fops_server::SERVICE_NAME;
use brickfs_proto::v1::{Call, Op, Reply};
use brickfs_store::checksums::received;
use brickfs_transport::same_host::polling::Activity;
use brickfs_transport::same_host::{Calls, SameHost};
use brickfs_volume::BoxFuture;
use bytes::Bytes;
use futures::TryStreamExt as _;
use http::{Request, Response};
use opening::Opened;
use queue::{Ender, ReplyTo};
use replies::{Replies, Room, SentStream};
use routes::Routes;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use updates::{Hurry, Updates};

/// Replies that wait to be sent; beyond it no further call is run.
const REPLIES_MAX: usize = 1024;

/// Brings the host to what the cluster has committed up to now, as far as that can be known.
pub type CatchUp = Arc<dyn Fn() -> BoxFuture<()> + Send + Sync>;

/// The gRPC service of file operations.
#[derive(Clone)]
pub struct FopsService {
    host: Arc<Host>,
    catch_up: CatchUp,
    activity: Arc<Activity>,
    visitors: Arc<Visitors>,
    audit: Arc<Audit>,
}

/// Makes the service. Clients from elsewhere are let in by `grants`.
pub fn fops_service(
    host: Arc<Host>,
    catch_up: CatchUp,
    activity: Arc<Activity>,
    grants: Arc<Grants>,
    audit: Arc<Audit>,
    max_client_mounts: usize,
) -> FopsService {
    let visitors = Visitors::new(grants, Shared::of_machine(), max_client_mounts);
    FopsService { host, catch_up, activity, visitors, audit }
}

impl NamedService for FopsService {
    const NAME: &'static str = SERVICE_NAME;
}

/// The generated server is not used, because its decoder copies more (`session_body`).
impl tower::Service<Request<Body>> for FopsService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_session = request.uri().path() == SESSION;
        let replies = if is_session { self.session(request) } else { Err(Status::unimplemented("no such method")) };
        ready(Ok(replies.map_or_else(Status::into_http, session_body::response)))
    }
}

impl FopsService {
    fn session(&self, request: Request<Body>) -> Result<SentStream, Status> {
        let same_host = SameHost::of_connection(request.extensions());
        let address = request.extensions().get::<Remote>().map(|remote| remote.address.ip());
        let remote = request.extensions().get::<Remote>().and_then(|remote| remote.identity);
        let source = Source { address, holder: remote.map(|identity| identity.id) };
        let who = entry_of(request.extensions());
        let client = remote.filter(|identity| identity.role == Role::Client).zip(address);
        let visitor = (request.extensions().get::<Arc<Place>>().map_or(Ok(()), |place| place.count_as_mount()))
            .and_then(|()| client.map(|(it, address)| self.visitors.enter(Tenant::new(it.id, address))).transpose())
            .inspect_err(|reason| self.note_refusal(who.clone(), "", reason))
            .map_err(Status::resource_exhausted)?;
        let access = visitor.as_ref().map(|visitor| visitor.access.clone());
        let (sender, receiver) = mpsc::channel(if access.is_some() { visitors::REPLIES_MAX } else { REPLIES_MAX });
        let (service, replies) = (self.clone(), Replies { sender, same_host, access, silence: Silence::default() });
        let tasks = request.extensions().get::<ConnectionTasks>().cloned();
        let calls = CallStream::from(request.into_body());
        let session = Box::pin(async move {
            if let Err(status) = service.run_session((who, source), visitor, calls, &replies).await {
                tracing::info!("a session ended: {}", status.message());
                // The client may be gone already.
                replies.put(Err(status), None).await.ok();
            }
        });
        match tasks {
            Some(tasks) => tasks.allow_moves().spawn(session),
            // A Unix socket has no TLS, and its bulk data is in shared memory.
            None => drop(tokio::spawn(session)),
        }
        Ok(SentStream(receiver))
    }

    /// Notes that a client was refused. It may come back as often as it likes.
    fn note_refusal(&self, who: Entry, volume: &str, reason: &str) {
        let what = format!("session with volume '{}'", volume.escape_debug());
        self.audit.record_stranger(Entry { what, result: format!("refused: {reason}"), ..who });
    }

    async fn run_session(
        &self,
        (who, source): (Entry, Source),
        visitor: Option<Visitor>,
        mut calls: CallStream,
        replies: &Replies,
    ) -> Result<(), Status> {
        let (mut hello, map_digests) = read_hello(&mut calls).await?;
        let (ender, mut ends) = mpsc::channel(1);
        let ender = Ender(ender);
        let opened = opening::open(self, &mut hello, (visitor.as_ref(), source.holder), &ender).await;
        let Opened { mut welcome, news, mut routes, changes } = match opened {
            Ok(opened) => opened,
            Err(reason) => {
                if visitor.is_none() {
                    tracing::info!(client = %hello.client, "a client was refused: {reason}");
                }
                // Mounts of nodes greet twice a second for as long as their volume is stopped.
                if visitor.is_some() || hello.session <= 1 {
                    self.note_refusal(who, &hello.volume, &reason);
                }
                return replies.send(ServerMessage::Refused(reason), None).await;
            }
        };
        if replies.same_host.is_local() {
            welcome.identity_path = self.host.identity_path.clone();
        }
        let mut welcome = Reply::from(ServerMessage::Welcome(welcome));
        let (updates, hurry) = (Updates::begin(&hello, map_digests, news, &mut welcome), Hurry::default());
        let (same_host, mut calls) = replies.same_host.negotiate(hello.features, &mut welcome, calls, &self.activity);
        replies.put(Ok(welcome), None).await?;
        let served = routes.served.clone();
        let replies = Arc::new(Replies { same_host, silence: served.silence.clone(), ..replies.clone() });
        served.activity.connected(&hello, source);
        // The list can take megabytes, and the volume has its own.
        drop(std::mem::take(&mut hello.open_objects));
        let refused = || self.note_refusal(who.clone(), &hello.volume, "a read-only client attempted a change");
        let ended = tokio::select! {
            biased;
            Some(reason) = ends.recv() => Err(reason),
            () = removed(visitor.as_ref()) => Err(Status::permission_denied("this client was removed from the cluster")),
            Err(gone) = updates.run((&self.host, &served), changes, &hurry, &replies) => Err(gone),
            ended = self.read_calls(&mut routes, visitor.as_ref(), &mut calls, (&replies, &hurry), refused) => ended,
        };
        if ended.is_err() {
            replies.same_host.fail();
        }
        // Nothing ends with the stream: the client's lease decides.
        served.activity.disconnected(hello.client, hello.session);
        tracing::info!(client = %hello.client, session = hello.session, "session ended");
        ended
    }

    /// Reads calls until the stream ends. `refused` hears of calls beyond a remote client's grant.
    async fn read_calls(
        &self,
        routes: &mut Routes,
        visitor: Option<&Visitor>,
        calls: &mut Calls<CallStream>,
        (replies, hurry): (&Arc<Replies>, &Hurry),
        refused: impl Fn(),
    ) -> Result<(), Status> {
        while let Some(mut call) = calls.next().await? {
            if routes.served.is_stopped() && self.host.served(routes.served.id).is_some() {
                return Err(Status::unavailable("the volume was restarted: reconnect"));
            }
            hurry.note_call(&routes.served, &call);
            replies.same_host.resolve_call(&mut call)?;
            let room = match visitor {
                None => None,
                Some(visitor) => self.admit_remote(&routes.served, visitor, &mut call).await?,
            };
            let report = call.lease.as_ref().and_then(|lease| lease.report.as_ref());
            let bytes = call.data.len() + report.map_or(0, |report| size_of_val(&report.opened[..]));
            self.activity.message(bytes.max(if call.op() == Op::Read { call.length as usize } else { 0 }));
            tracing::trace!(op = ?call.op(), "request");
            let lease = call.lease.take().map(LeaseRequest::try_from).transpose();
            let lease = lease.map_err(|_| Status::invalid_argument("a lease report names a malformed gfid"))?;
            let malformed = match ClientMessage::try_from(call) {
                Ok(ClientMessage::Call(mut header, mut fop)) => {
                    let admit = replies.access.as_ref().map(|access| access.admit(&mut header, &mut fop));
                    let admitted = admit.unwrap_or(Ok(false)).inspect_err(|_| refused());
                    if let Fop::Write { offset, data, .. } = &mut fop
                        && !replies.same_host.is_local()
                    {
                        received::register(data, *offset, || has_checksums(&routes.served.map().options));
                    }
                    let reply_to = ReplyTo::new(replies, room);
                    routes.push(queue::Request { header, fop, admitted, lease, reply_to }, bytes).await?;
                    continue;
                }
                Ok(ClientMessage::Hello(_)) => FopReply::failed(0, Errno::EPROTO),
                Err(malformed) => FopReply::failed(malformed.request, malformed.errno),
            };
            replies.send(ServerMessage::Reply(malformed), room).await?;
        }
        Ok(())
    }

    /// Makes sure that a remote client's call costs others nothing while it waits, and waits for its memory.
    async fn admit_remote(&self, served: &Served, visitor: &Visitor, call: &mut Call) -> Result<Room, Status> {
        // One byte would keep its whole message in memory, however that was padded. `CallStream` has seen to the data.
        for part in [&mut call.name, &mut call.name2] {
            *part = Bytes::copy_from_slice(part);
        }
        // Such a call would wait until this node knows the epoch, and all others of its set behind it.
        let is_unheard_of = || {
            let map = served.map();
            let set = map.sets.get(call.set as usize).filter(|set| set.members.len() > 1);
            set.is_some_and(|set| call.epoch > set.epoch && set.member_on(self.host.node()).is_some())
        };
        if is_unheard_of() {
            (self.catch_up)().await;
            if is_unheard_of() {
                return Err(Status::unavailable(
                    "a request names an epoch that this node does not know yet: reconnect",
                ));
            }
        }
        Ok(visitor.take_room(call).await)
    }
}

/// Reads the handshake with which a stream begins, and its `map_digests`.
async fn read_hello(calls: &mut CallStream) -> Result<(Hello, Vec<u64>), Status> {
    let mut pages = Pages::default();
    while let Some(mut call) = calls.try_next().await? {
        let map_digests = call.hello.as_mut().map(|hello| std::mem::take(&mut hello.map_digests)).unwrap_or_default();
        match pages.add(call)?.map(ClientMessage::try_from) {
            None => {}
            Some(Ok(ClientMessage::Hello(hello))) => return Ok((hello, map_digests)),
            Some(_) => return Err(Status::invalid_argument("the first message must be a well-formed Hello")),
        }
    }
    Err(Status::invalid_argument("the stream has ended without a handshake"))
}

/// Ends when the client is not let in any more; never for one that needs no grant.
async fn removed(visitor: Option<&Visitor>) {
    match visitor {
        Some(visitor) => visitor.ended().await,
        None => std::future::pending().await,
    }
}
