//! The session stream: decodes calls, runs them inline in the stream's task, sends replies. What may sleep
//! on the disk goes to a small fixed pool of threads.

use crate::brick::access::Access;
use crate::brick::activity::Source;
use crate::brick::host::{Changes, Host, Judged, SessionHandle};
use crate::brick::memory::{Shared, Taken};
use crate::brick::visitors::{self, Visitor, Visitors};
use crate::brick::volume::BoxFuture;
use crate::brick::volume::Stop;
use crate::brick::volume::pipeline::Outcome;
use crate::security::accept::Remote;
use crate::security::audit::{Audit, Entry};
use crate::security::grants::Grants;
use crate::security::layer::entry_of;
use crate::security::role::Role;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, GREETING_MAX_BYTES, Hello, MESSAGE_MAX_BYTES, Welcome};
use brickfs_proto::convert::fops::{ClientMessage, ServerMessage};
use brickfs_proto::v1::fops_server::{Fops, FopsServer};
use brickfs_proto::v1::{Call, Op, Reply};
use brickfs_transport::same_host::polling::Activity;
use brickfs_transport::same_host::{Calls, SameHost};
use bytes::Bytes;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

/// Replies that wait to be sent; beyond it no further call is read.
const REPLIES_MAX: usize = 1024;
/// Threads for work that sleeps.
const POOL_THREADS: usize = 4;
/// Works that wait for a thread or run; beyond it streams wait.
const POOL_QUEUE: usize = 4096;

type Work = Box<dyn FnOnce() + Send>;

/// A message to be sent, and the room that it takes of its client's.
struct Sent {
    message: Result<Reply, Status>,
    _room: Room,
}

/// Room of a client from elsewhere, until its call is answered.
type Room = Option<Taken>;

/// The messages of a session; the room of one is given back when it is taken to be sent.
pub struct SentStream(mpsc::Receiver<Sent>);

impl Stream for SentStream {
    type Item = Result<Reply, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx).map(|sent| sent.map(|sent| sent.message))
    }
}

/// Where the replies of a session go.
#[derive(Clone)]
struct Replies {
    sender: mpsc::Sender<Sent>,
    same_host: SameHost,
    /// What a client from elsewhere may do, and is told.
    access: Option<Arc<Access>>,
}

impl Replies {
    /// The reply as it is sent; its file goes ahead.
    fn to_wire(&self, mut reply: FopReply) -> Reply {
        if let Some(access) = &self.access {
            access.show(&mut reply);
        }
        let file = reply.descriptor.clone();
        let mut wire = Reply::from(ServerMessage::Reply(reply));
        self.same_host.prepare_reply(&mut wire, file.and_then(|file| Arc::into_inner(file.0)));
        wire
    }

    async fn send(&self, message: ServerMessage, room: Room) -> Result<(), Status> {
        let message = match message {
            ServerMessage::Reply(reply) => self.to_wire(reply),
            other => other.into(),
        };
        self.put(Ok(message), room).await
    }

    async fn put(&self, message: Result<Reply, Status>, room: Room) -> Result<(), Status> {
        let place = self.sender.reserve().await.map_err(|_| Status::cancelled("the client is gone"))?;
        self.same_host.send(message, |message| place.send(Sent { message, _room: room }));
        Ok(())
    }
}

/// Threads for file calls that may sleep.
#[derive(Clone)]
struct Pool {
    queue: crossbeam_channel::Sender<Work>,
    room: Arc<Semaphore>,
}

impl Pool {
    fn start() -> Pool {
        // Bounded by `room`. One receiver behind a lock would wake two threads for each work: who takes it, and who gets the lock.
        let (sender, receiver) = crossbeam_channel::unbounded::<Work>();
        for index in 0..POOL_THREADS {
            let receiver = receiver.clone();
            let run = move || receiver.into_iter().for_each(|work| work());
            if let Err(error) = std::thread::Builder::new().name(format!("brick-io-{index}")).spawn(run) {
                tracing::error!("cannot start a thread for file operations: {error}");
            }
        }
        Pool { queue: sender, room: Arc::new(Semaphore::new(POOL_QUEUE)) }
    }

    /// Has the work done by a thread; waits while too many others wait for one.
    async fn run(&self, work: Work) {
        // Never closed.
        let Ok(room) = self.room.clone().acquire_owned().await else { return };
        let work = Box::new(move || {
            work();
            drop(room);
        });
        if self.queue.send(work).is_err() {
            tracing::error!("no thread for file operations is left");
        }
    }

    /// The same; a client from elsewhere waits for one of its turns first.
    async fn run_in_turn(&self, turns: Option<Arc<Semaphore>>, work: Work) {
        let Some(turns) = turns else { return self.run(work).await };
        // Never closed.
        let turn = turns.acquire_owned().await.ok();
        let work = move || {
            work();
            drop(turn);
        };
        self.run(Box::new(work)).await;
    }
}

/// Brings the host to what the cluster has committed up to now, as far as that can be known.
pub type CatchUp = Arc<dyn Fn() -> BoxFuture<()> + Send + Sync>;

/// The gRPC service of file operations.
#[derive(Clone)]
pub struct FopsService {
    host: Arc<Host>,
    catch_up: CatchUp,
    pool: Pool,
    activity: Arc<Activity>,
    visitors: Arc<Visitors>,
    audit: Arc<Audit>,
}

/// The service with its message limits. Clients from elsewhere are let in by `grants`.
pub fn fops_service(
    host: Arc<Host>,
    catch_up: CatchUp,
    activity: Arc<Activity>,
    grants: Arc<Grants>,
    audit: Arc<Audit>,
) -> FopsServer<FopsService> {
    let visitors = Visitors::new(grants, Shared::of_machine());
    FopsServer::new(FopsService { host, catch_up, pool: Pool::start(), activity, visitors, audit })
        .max_decoding_message_size(GREETING_MAX_BYTES)
        .max_encoding_message_size(2 * MESSAGE_MAX_BYTES)
}

#[tonic::async_trait]
impl Fops for FopsService {
    type SessionStream = SentStream;

    async fn session(&self, request: Request<Streaming<Call>>) -> Result<Response<SentStream>, Status> {
        let same_host = SameHost::of_connection(request.extensions());
        let address = request.extensions().get::<Remote>().map(|remote| remote.address.ip());
        let remote = request.extensions().get::<Remote>().and_then(|remote| remote.identity);
        let source = Source { address, holder: remote.map(|identity| identity.id) };
        let who = entry_of(request.extensions());
        let visitor = match remote.filter(|identity| identity.role == Role::Client) {
            None => None,
            Some(identity) => match self.visitors.enter(identity.id) {
                Ok(visitor) => Some(visitor),
                Err(reason) => {
                    self.note_refusal(who, "", &reason);
                    return Err(Status::resource_exhausted(reason));
                }
            },
        };
        let access = visitor.as_ref().map(|visitor| visitor.access.clone());
        let (sender, receiver) = mpsc::channel(if access.is_some() { visitors::REPLIES_MAX } else { REPLIES_MAX });
        let (service, replies) = (self.clone(), Replies { sender, same_host, access });
        tokio::spawn(async move {
            if let Err(status) = service.run_session((who, source), visitor, request.into_inner(), &replies).await {
                tracing::info!("a session ended: {}", status.message());
                // The client may be gone already.
                replies.put(Err(status), None).await.ok();
            }
        });
        Ok(Response::new(SentStream(receiver)))
    }
}

impl FopsService {
    /// Notes that a client was refused. It may come back as often as it likes.
    fn note_refusal(&self, who: Entry, volume: &str, reason: &str) {
        let what = format!("session with volume '{}'", volume.escape_debug());
        self.audit.record_stranger(Entry { what, result: format!("refused: {reason}"), ..who });
    }

    async fn run_session(
        &self,
        (who, source): (Entry, Source),
        visitor: Option<Visitor>,
        mut calls: Streaming<Call>,
        replies: &Replies,
    ) -> Result<(), Status> {
        let first = calls.message().await?.ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        let Ok(ClientMessage::Hello(mut hello)) = ClientMessage::try_from(first) else {
            return Err(Status::invalid_argument("the first message must be a well-formed Hello"));
        };
        let (mut welcome, session) = match self.greet(&mut hello, visitor.as_ref()).await {
            Ok(greeted) => greeted,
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
            welcome.identity_path = self.host.identity_path().to_owned();
        }
        let mut welcome = Reply::from(ServerMessage::Welcome(welcome));
        let (same_host, mut calls) = replies.same_host.negotiate(hello.features, &mut welcome, calls, &self.activity);
        replies.put(Ok(welcome), None).await?;
        session.note_source(&hello, source);
        let replies = Replies { same_host, ..replies.clone() };
        let refused = || self.note_refusal(who.clone(), &hello.volume, "a read-only client attempted a change");
        let ended = self.serve(&session, visitor.as_ref(), &mut calls, &replies, refused).await;
        if ended.is_err() {
            replies.same_host.fail();
        }
        self.host.session_ended(session);
        ended
    }

    /// Greets a client: one from elsewhere as far as its grant goes.
    async fn greet(&self, hello: &mut Hello, visitor: Option<&Visitor>) -> Result<(Welcome, SessionHandle), String> {
        if hello.volume_id.is_none() && !self.host.serves(hello) {
            // Another node may have acknowledged its start a moment ago.
            (self.catch_up)().await;
        }
        let Some(visitor) = visitor else { return self.host.hello(hello, None) };
        let access = &visitor.access;
        visitor.pay_for(hello);
        // Who names the volume by its id has been greeted before, by this node or another one.
        let has_root = hello.volume_id.is_some();
        let granted = Hello { volume_id: access.grant().client.volume.or(hello.volume_id), ..hello.clone() };
        let is_striped = self.host.is_striped(&granted);
        if is_striped == Ok(true) {
            access.note_striped();
        }
        access.admit_hello(hello)?;
        is_striped?;
        let root = match &access.grant().client.subdir {
            None => None,
            Some(path) => match self.host.find_dir(hello, path).await {
                Ok(root) => Some(root),
                // A mount that is there goes on with the root that it has, whatever became of the path.
                Err(_) if has_root => None,
                Err(reason) => return Err(reason),
            },
        };
        let (mut welcome, session) = self.host.hello(hello, Some(visitor.id))?;
        welcome.root = root.map(|root| access.show_object(root));
        access.show_news(&mut welcome.news);
        Ok((welcome, session))
    }

    /// A call of a client from elsewhere must cost others nothing while it waits.
    async fn take_from_visitor(&self, session: &SessionHandle, call: &mut Call) -> Result<(), Status> {
        // One byte would keep its whole message in memory, however that was padded.
        for part in [&mut call.name, &mut call.name2, &mut call.data] {
            *part = Bytes::copy_from_slice(part);
        }
        if self.host.is_unheard_of(session, call.set, call.epoch) {
            (self.catch_up)().await;
            if self.host.is_unheard_of(session, call.set, call.epoch) {
                return Err(Status::unavailable(
                    "a request names an epoch that this node does not know yet: reconnect",
                ));
            }
        }
        Ok(())
    }

    /// Tells a client that its volume has changed.
    async fn tell_change(&self, session: &SessionHandle, replies: &Replies) -> Result<(), Status> {
        match self.host.news(session) {
            Ok(mut news) => {
                replies.access.iter().for_each(|access| access.show_news(&mut news));
                replies.send(ServerMessage::News(news), None).await?;
            }
            Err(error) => tracing::error!("cannot notify a client of a change: {error}"),
        }
        Ok(())
    }

    /// Serves a session until its stream ends, or its client is not let in any more. `refused` hears of calls beyond its grant.
    async fn serve(
        &self,
        session: &SessionHandle,
        visitor: Option<&Visitor>,
        calls: &mut Calls<Streaming<Call>>,
        replies: &Replies,
        refused: impl Fn(),
    ) -> Result<(), Status> {
        let mut changed = pin!(next_change(session.changes()));
        let mut is_served = true;
        let mut removed = pin!(removed(visitor));
        loop {
            let message = tokio::select! {
                biased;
                message = calls.next() => message,
                (changes, is_stopped) = &mut changed, if is_served => {
                    if is_stopped {
                        // What it asks for from now on fails; what it has here already it would go on reading.
                        is_served = false;
                        replies.send(ServerMessage::FilesVoid, None).await?;
                        continue;
                    }
                    self.tell_change(session, replies).await?;
                    changed.set(next_change(changes));
                    continue;
                }
                () = &mut removed, if visitor.is_some() => return Err(not_let_in()),
            };
            let Some(mut call) = message? else { return Ok(()) };
            if !is_served && self.host.is_served_again(session) {
                return Err(Status::unavailable("the volume was restarted: reconnect"));
            }
            replies.same_host.resolve_call(&mut call)?;
            if visitor.is_some() {
                self.take_from_visitor(session, &mut call).await?;
            }
            let room = match visitor {
                None => None,
                // Asked for each call: a client whose calls are always there already would not be noticed above.
                Some(visitor) => tokio::select! {
                    biased;
                    () = &mut removed => return Err(not_let_in()),
                    room = visitor.take_room(&call) => room,
                },
            };
            let bulk_bytes = call.data.len().max(if call.op() == Op::Read { call.length as usize } else { 0 });
            self.activity.message(bulk_bytes);
            match run_call(&self.host, session, call, replies, room, &refused) {
                Ran::Reply(reply, room) => replies.send(ServerMessage::Reply(reply), room).await?,
                Ran::Later => {}
                Ran::Work(work) => self.pool.run_in_turn(visitor.map(Visitor::turns), work).await,
                Ran::Judging(request, outcome, room) => {
                    let (pool, turns, replies) = (self.pool.clone(), visitor.map(Visitor::turns), replies.clone());
                    tokio::spawn(async move {
                        let outcome = match outcome.await {
                            Outcome::SessionOver => Outcome::Reply(FopReply::failed(request, Errno::ESTALE)),
                            outcome => outcome,
                        };
                        match answer(outcome, &replies, room) {
                            // Fails only when the client is gone.
                            Ran::Reply(reply, room) => {
                                replies.send(ServerMessage::Reply(reply), room).await.ok();
                            }
                            Ran::Work(work) => pool.run_in_turn(turns, work).await,
                            Ran::Later | Ran::Judging(..) | Ran::SessionOver => {}
                        }
                    });
                }
                Ran::SessionOver => return Err(Status::unavailable("the client's lease has expired: reconnect")),
            }
        }
    }
}

/// Waits until something of the volume has changed; answers whether it is served no more.
async fn next_change(mut changes: watch::Receiver<Changes>) -> (watch::Receiver<Changes>, bool) {
    // An error: the host is gone, and the volume with it.
    let is_gone = changes.changed().await.is_err();
    let is_stopped = is_gone || changes.borrow_and_update().is_stopped;
    (changes, is_stopped)
}

/// Ends when the client is not let in any more; never for one that needs no grant.
async fn removed(visitor: Option<&Visitor>) {
    match visitor {
        Some(visitor) => visitor.ended().await,
        None => std::future::pending().await,
    }
}

fn not_let_in() -> Status {
    Status::permission_denied("this client was removed from the cluster")
}

/// What has become of a call.
#[allow(clippy::large_enum_variant)] // made and taken apart once a call: a box would cost more
enum Ran {
    Reply(FopReply, Room),
    /// The reply comes when what it waits for has happened.
    Later,
    /// The work sends the reply; it may sleep.
    Work(Work),
    /// What becomes of the request is known when another node has answered.
    Judging(u64, BoxFuture<Outcome>, Room),
    /// No call of this session is run any more.
    SessionOver,
}

fn run_call(
    host: &Arc<Host>,
    session: &SessionHandle,
    call: Call,
    replies: &Replies,
    room: Room,
    refused: impl Fn(),
) -> Ran {
    tracing::trace!(op = ?call.op(), "request");
    let (mut header, mut fop) = match ClientMessage::try_from(call) {
        Ok(ClientMessage::Call(header, fop)) => (header, fop),
        Ok(ClientMessage::Hello(_)) => return Ran::Reply(FopReply::failed(0, Errno::EPROTO), room),
        Err(malformed) => return Ran::Reply(FopReply::failed(malformed.request, malformed.errno), room),
    };
    if let Some(access) = &replies.access {
        let request = header.request;
        let mut admitted = access.admit(&mut header, &mut fop).inspect_err(|_| refused());
        if admitted.is_ok() && fop.opens() && !host.has_room_to_open(session) {
            admitted = Err(Errno::ENFILE);
        }
        let mut refusal = admitted.err().map(Stop::from);
        if refusal.is_none() && access.is_enciphered() {
            let set = host.place(session, &mut header, &fop);
            refusal = set.map(Stop::Redirect);
        }
        if let Some(refusal) = refusal {
            // It is a sign of life all the same.
            return answer(host.refuse(session, &header, fop, refusal), replies, room);
        }
        if admitted == Ok(true) {
            return match host.call_judged(session, &header, fop) {
                Judged::Now(outcome) => answer(outcome, replies, room),
                Judged::Later(outcome) => Ran::Judging(request, outcome, room),
            };
        }
    }
    answer(host.call(session, &header, fop), replies, room)
}

fn answer(outcome: Outcome, replies: &Replies, room: Room) -> Ran {
    match outcome {
        Outcome::Reply(reply) => Ran::Reply(reply, room),
        Outcome::SessionOver => Ran::SessionOver,
        Outcome::Waiting(reply) => {
            let replies = replies.clone();
            tokio::spawn(async move {
                let reply = ServerMessage::Reply(reply.await);
                // Fails only when the client is gone.
                replies.send(reply, room).await.ok();
            });
            Ran::Later
        }
        Outcome::Later(work) => {
            let replies = replies.clone();
            Ran::Work(Box::new(move || {
                let message = Ok(replies.to_wire(futures::executor::block_on(work())));
                // Fails only when the client is gone.
                futures::executor::block_on(replies.put(message, room)).ok();
            }))
        }
    }
}
