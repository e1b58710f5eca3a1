//! A client with real sessions with two nodes that only say what they have heard: set 0 moves from one to the other.

use super::{Client, Link, Router};
use crate::routing::placement::tests::{lead_by, map_of, node};
use crate::security::accept::{Limits, incoming};
use crate::security::authority::{Authority, Grant};
use crate::security::identity::{Identity, NewKey};
use crate::security::revocation::Revocations;
use crate::security::role::{Holder, Role, Serial};
use crate::security::tls::{Credentials, ServerTls};
use crate::session::Session;
use crate::volume::{Caller, ConnectOptions, Target};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::fop::{Answer, Fop, FopReply, Hello, ObjectRef, PROTOCOL_VERSION, VolumeNews, Welcome};
use brickfs_common::ids::{ClientId, ClusterId, Gfid, NodeId, SetId};
use brickfs_proto::convert::fops::{ClientMessage, ServerMessage};
use brickfs_proto::v1::fops_server::{Fops, FopsServer};
use brickfs_proto::v1::{Call, Reply};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, mpsc as std_mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

const FILE: ObjectRef = ObjectRef { gfid: Gfid([7; 16]), home: SetId(0) };
const LIMIT: Duration = Duration::from_secs(30);

/// A node that answers whatever it is asked, unless it is silent, and tells what it is told to.
#[derive(Clone)]
struct FakeNode(Arc<Mutex<Heard>>);

struct Heard {
    node: NodeId,
    news: VolumeNews,
    messages: Vec<Message>,
    is_silent: bool,
    /// What it would have said.
    unsaid: Vec<(Sender, Reply)>,
    /// Of the newest session.
    replies: Option<Sender>,
}

type Sender = mpsc::UnboundedSender<Result<Reply, Status>>;

#[derive(Clone, Debug)]
enum Message {
    /// What is open.
    Greeted(BTreeSet<Gfid>),
    /// Set, request, epoch.
    Asked(u16, u64, u64),
}

type Replies = futures::stream::BoxStream<'static, Result<Reply, Status>>;

#[tonic::async_trait]
impl Fops for FakeNode {
    type SessionStream = Replies;

    async fn session(&self, request: Request<Streaming<Call>>) -> Result<Response<Replies>, Status> {
        let mut calls = request.into_inner();
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let me = self.clone();
        tokio::spawn(async move {
            while let Ok(Some(call)) = calls.message().await {
                me.hear(call, &sender);
            }
        });
        Ok(Response::new(Box::pin(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)))))
    }
}

impl FakeNode {
    fn new(n: u8, news: &VolumeNews) -> FakeNode {
        let (node, news, messages) = (node(n), news.clone(), Vec::new());
        FakeNode(Arc::new(Mutex::new(Heard {
            node,
            news,
            messages,
            is_silent: false,
            unsaid: Vec::new(),
            replies: None,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Heard> {
        self.0.lock().unwrap()
    }

    fn hear(&self, call: Call, replies: &Sender) {
        let mut heard = self.lock();
        let answer = match ClientMessage::try_from(call).unwrap() {
            ClientMessage::Hello(Hello { open_objects, .. }) => {
                heard.messages.push(Message::Greeted(open_objects.iter().map(|(object, _)| object.gfid).collect()));
                heard.replies = Some(replies.clone());
                ServerMessage::Welcome(Welcome {
                    protocol: PROTOCOL_VERSION,
                    features: 0,
                    lease_ms: 15_000,
                    locks_lost: false,
                    node: heard.node,
                    news: heard.news.clone(),
                    identity_path: String::new(),
                    root: None,
                })
            }
            ClientMessage::Call(header, Fop::Renew) => ServerMessage::Reply(FopReply::done(header.request)),
            ClientMessage::Call(header, _) => {
                heard.messages.push(Message::Asked(header.set, header.request, header.epoch));
                ServerMessage::Reply(FopReply::done(header.request))
            }
        };
        if heard.is_silent {
            heard.unsaid.push((replies.clone(), answer.into()));
        } else {
            replies.send(Ok(answer.into())).ok();
        }
    }

    /// Stands still from now on, or no more: says what it has not said.
    fn be_silent(&self, is_silent: bool) {
        let mut heard = self.lock();
        heard.is_silent = is_silent;
        for (replies, answer) in heard.unsaid.drain(..) {
            replies.send(Ok(answer)).ok();
        }
    }

    fn tell(&self, news: &VolumeNews) {
        let mut heard = self.lock();
        heard.news = news.clone();
        // Who greets later hears it then.
        if let Some(replies) = &heard.replies {
            replies.send(Ok(ServerMessage::News(news.clone()).into())).ok();
        }
    }

    /// The requests that it was asked of a set, with their epochs.
    fn asked(&self, set: u16) -> BTreeMap<u64, u64> {
        let asked = |message: &Message| match message {
            Message::Asked(of, request, epoch) if *of == set => Some((*request, *epoch)),
            _ => None,
        };
        self.lock().messages.iter().filter_map(asked).collect()
    }
}

/// Two nodes: the first one by a socket, as on a client's own machine, the other one by TLS.
struct Rig {
    nodes: [FakeNode; 2],
    map: VolumeMap,
    applied: u64,
    addresses: Vec<(NodeId, Vec<String>)>,
    links: Arc<Router>,
    _servers: Runtime,
    _dir: tempfile::TempDir,
}

fn news(applied: u64, map: &VolumeMap, nodes: &[(NodeId, Vec<String>)]) -> VolumeNews {
    VolumeNews {
        applied,
        map_json: serde_json::to_vec(map).unwrap().into(),
        nodes: nodes.to_vec(),
        stands_in: false,
        arrivals: Vec::new(),
    }
}

fn serve_socket(servers: &Runtime, path: &Path, node: FakeNode) {
    let _entered = servers.enter();
    let listener = UnixListener::bind(path).unwrap();
    let sockets = futures::stream::poll_fn(move |cx| listener.poll_accept(cx).map(|new| Some(new.map(|(new, _)| new))));
    servers.spawn(Server::builder().add_service(FopsServer::new(node)).serve_with_incoming(sockets));
}

fn credentials(authority: &Authority, role: Role, id: u8) -> Arc<Credentials> {
    let (key, holder, now) = (NewKey::make().unwrap(), Holder { role, id: NodeId([id; 16]) }, SystemTime::now());
    let grant = Grant { holder, serial: Serial::random(), lifetime: Duration::from_secs(90 * 24 * 3_600) };
    let certificate = authority.sign(key.request(), &grant, now).unwrap();
    let identity = Identity::new(&key.pem(), &certificate, authority.certificate(), holder, now).unwrap();
    Credentials::new(identity, Revocations::default())
}

fn serve_tls(servers: &Runtime, listener: TcpListener, credentials: &Arc<Credentials>, node: FakeNode) {
    let _entered = servers.enter();
    let connections = incoming(listener, ServerTls::new(credentials).unwrap(), Limits::default(), |_, _| ());
    servers.spawn(Server::builder().add_service(FopsServer::new(node)).serve_with_incoming(connections));
}

impl Rig {
    fn new(sets: &[&[u8]]) -> Rig {
        let servers = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (dir, authority) =
            (tempfile::tempdir().unwrap(), Authority::make(ClusterId([2; 16]), SystemTime::now()).unwrap());
        let listener = servers.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let addresses = vec![(node(1), Vec::new()), (node(2), vec![listener.local_addr().unwrap().to_string()])];
        let map = map_of(sets);
        let nodes = [1, 2].map(|n| FakeNode::new(n, &news(1, &map, &addresses)));
        let socket = dir.path().join("socket");
        serve_socket(&servers, &socket, nodes[0].clone());
        serve_tls(&servers, listener, &credentials(&authority, Role::Peer, 2), nodes[1].clone());
        let client = Client { id: ClientId([1; 16]), view: Arc::default(), numbers: Arc::default() };
        client.view.set_credentials(credentials(&authority, Role::Client, 9));
        let target = Target::Sockets(vec![socket]);
        let options = ConnectOptions { target, volume: "demo".into(), timeout: Some(LIMIT), poll: false };
        let first = Link::connect(Session::new(options.clone(), &client, 0)).unwrap();
        let links = Router::over(first, options, client, None).unwrap();
        Rig { nodes, map, applied: 1, addresses, links, _servers: servers, _dir: dir }
    }

    /// Set 0 is led from another node, of which that tells.
    fn lead_by(&mut self, n: u8) {
        lead_by(&mut self.map.sets[0], n);
        self.applied += 1;
        self.nodes[usize::from(n) - 1].tell(&news(self.applied, &self.map, &self.addresses));
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.links.shut_down();
    }
}

/// Asks and waits, as a thread that serves a kernel does.
fn call(links: &Arc<Router>, fop: Fop) -> FopReply {
    let (sender, replies) = std_mpsc::channel();
    links.submit(Caller::default(), fop, Box::new(move |reply| drop(sender.send(reply))));
    links.drive();
    replies.recv_timeout(LIMIT).unwrap()
}

fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_so() {
        assert!(started.elapsed() < LIMIT, "{what}");
        thread::yield_now();
    }
}

fn stat(set: u16) -> Fop {
    Fop::GetAttr { object: ObjectRef { home: SetId(set), ..FILE } }
}

/// Calls of both sets from several threads go on while set 0 moves to a node and back.
#[test] // R6; PROTOCOL 13, 16
fn a_set_moves_under_calls_and_each_is_answered_once_and_asked_under_one_number() {
    let mut rig = Rig::new(&[&[1, 2], &[2, 1]]);
    let open = Fop::Open { object: FILE, truncate: false, writes: true, wants_descriptor: true, wants_content: false };
    assert!(call(&rig.links, open).result.is_ok());
    for (to, from) in [(2_u8, 1_u8), (1, 2), (2, 1)] {
        let (old, new) = (rig.nodes[usize::from(from) - 1].clone(), rig.nodes[usize::from(to) - 1].clone());
        new.lock().messages.clear();
        old.lock().messages.clear();
        old.be_silent(true);
        let callers: Vec<_> = (0..8)
            .map(|n| {
                let links = rig.links.clone();
                thread::spawn(move || {
                    (0..20).for_each(|_| assert_eq!(call(&links, stat(n % 2)).result, Ok(Answer::Done)))
                })
            })
            .collect();
        eventually("the silent one is asked", || old.asked(0).len() >= 4);
        let before = old.asked(0);
        rig.lead_by(to);
        eventually("the silent one is greeted", || matches!(old.lock().messages.last(), Some(Message::Greeted(_))));
        old.be_silent(false);
        callers.into_iter().for_each(|caller| caller.join().unwrap());
        let after = new.asked(0);
        assert!(before.keys().all(|request| after.contains_key(request)), "under their numbers");
        assert!(after.values().all(|epoch| *epoch == rig.map.sets[0].epoch));
        let messages = new.lock().messages.clone();
        let first = messages.iter().position(|message| matches!(message, Message::Asked(0, ..))).unwrap();
        let told = messages[..first].iter().rev().find_map(|message| match message {
            Message::Greeted(open) => Some(open.clone()),
            Message::Asked(..) => None,
        });
        assert_eq!(told, Some(BTreeSet::from([FILE.gfid])), "what is open is known before the first call");
        let first_numbers = messages[first..].iter().filter_map(|message| match message {
            Message::Asked(0, request, _) if before.contains_key(request) => Some(*request),
            _ => None,
        });
        assert!(first_numbers.is_sorted(), "in their order");
        assert!(old.asked(0).len() < 100, "it was asked no more");
    }
}

#[test]
fn writes_are_cut_small_only_for_a_session_that_has_small_calls() {
    let rig = Rig::new(&[&[1], &[2]]);
    assert!(call(&rig.links, stat(0)).result.is_ok());
    assert!(rig.links.is_crowded(SetId(0)) && !rig.links.is_crowded(SetId(1)));
}
