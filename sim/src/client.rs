//! A plain client, which gives scripts and programs control over single requests. It has a session with each node,
//! routes calls by its map, follows redirects, and resends unanswered calls under their original numbers.
//! Unlike a mount, it never gives up.

use super::cluster::{Cluster, Event, lock};
use super::intercept::Body;
use super::manager::VersionedMap;
use super::network::{self, Host};
use super::process::{Process, node_index};
use super::server::Session;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{
    CallHeader, FEATURE_ELASTIC, FEATURE_STRIPES, Fop, FopReply, Hello, ObjectRef, PROTOCOL_VERSION,
};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::leases::FileVersion;
use brickfs_common::stripes::FEATURE_UNSYNCED_TRUNCATION;
use brickfs_set::Stop;
use futures::FutureExt as _;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a waiting call looks for a new map, and the longest pause before it is sent again.
const POLL_MS: usize = 250;
/// Redirects that one call follows.
const HOPS_MAX: usize = 64;

/// The state that a reply came from: its set, and the number of that set's last power loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verifier {
    pub set: SetId,
    pub loss: u64,
}

/// A successful reply.
pub struct Answered {
    pub reply: FopReply,
    pub verifier: Verifier,
}

/// The client's side of a session.
struct Connection {
    process: Arc<Process>,
    session: Session,
    is_closed: Cell<bool>,
}

type EditHello = Box<dyn Fn(&mut Hello)>;

/// See the file's header. Several programs use one client at a time.
pub struct Client {
    cluster: Arc<Cluster>,
    index: usize,
    map: RefCell<VersionedMap>,
    homes: RefCell<BTreeMap<Gfid, SetId>>,
    /// By node.
    connections: RefCell<Vec<Option<Rc<Connection>>>>,
    handshakes: Vec<tokio::sync::Mutex<()>>,
    /// Numbers both requests and sessions.
    last_number: Cell<u64>,
    unanswered: RefCell<BTreeMap<u64, (SetId, Fop)>>,
    /// The number, the call and the error of each answered request of a script.
    pub answers: RefCell<Vec<(u64, Fop, Option<Errno>)>>,
    /// Lets a script announce open files and locks.
    pub edit_hello: RefCell<EditHello>,
    /// Lets a script set `CallHeader::fence`.
    pub fence: Cell<u64>,
}

impl Client {
    pub fn new(cluster: &Arc<Cluster>, index: usize) -> Client {
        Client {
            cluster: cluster.clone(),
            index,
            map: RefCell::new(cluster.manager.map()),
            homes: RefCell::default(),
            connections: RefCell::new(vec![None; cluster.nodes.len()]),
            handshakes: cluster.nodes.iter().map(|_| Default::default()).collect(),
            last_number: Cell::new(0),
            unanswered: RefCell::default(),
            fence: Cell::new(0),
            answers: RefCell::default(),
            edit_hello: RefCell::new(Box::new(|_| {})),
        }
    }

    pub fn id(&self) -> ClientId {
        ClientId([self.index as u8 + 1; 16])
    }

    /// Sends a backup a read, once.
    pub async fn read_backup(&self, node: usize, set: SetId, (fop, version): (Fop, FileVersion)) -> Option<FopReply> {
        self.send_with(node, self.next_number(), set, &fop, Some(version)).await
    }

    fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    fn lowest_unanswered(&self) -> u64 {
        self.unanswered.borrow().keys().next().copied().unwrap_or(self.last_number.get() + 1)
    }

    /// The calls that are waiting, for the report of a hang.
    pub fn unanswered(&self) -> Vec<String> {
        self.unanswered.borrow().iter().map(|(request, call)| format!("{}/{request}: {call:?}", self.index)).collect()
    }

    /// Keeps the client's lease at every node.
    pub async fn renew_forever(&self) {
        let renew = async |node| loop {
            timeout(Duration::from_secs(10), self.send(node, self.next_number(), SetId(0), &Fop::Renew)).await.ok();
            sleep(Duration::from_secs(2)).await;
        };
        futures::future::join_all((0..self.cluster.nodes.len()).map(renew)).await;
    }

    /// Runs a call on the set that the client's map names for it.
    pub async fn call(&self, mut fop: Fop) -> Result<Answered, Errno> {
        for object in fop.objects_mut().into_iter().flatten() {
            object.home = self.homes.borrow().get(&object.gfid).copied().unwrap_or(object.home);
        }
        let set = match &fop {
            Fop::Lookup { parent, name }
            | Fop::Make { parent, name, .. }
            | Fop::Unlink { parent, name }
            | Fop::Rmdir { parent, name }
            | Fop::Rename { parent, name, .. } => self.map.borrow().1.layout.dentry_set(&parent.gfid, name),
            fop => fop.objects()[0].expect("the call names an object").home,
        };
        self.call_at(set, fop).await
    }

    /// Runs a call, starting at a given set.
    pub async fn call_at(&self, mut set: SetId, mut fop: Fop) -> Result<Answered, Errno> {
        for _ in 0..HOPS_MAX {
            let reply = self.until_answered(set, &fop).await;
            let Some(next) = reply.go_to else {
                let verifier = Verifier { set, loss: reply.loss };
                if reply.loss != 0 && !self.cluster.manager.may_lose(set) {
                    self.cluster.fail(format!("set {set} reports a power loss that an in-sync replica did not have"));
                }
                if self.cluster.scenario.is_scripted {
                    self.answers.borrow_mut().push((reply.request, fop, reply.result.clone().err()));
                }
                return reply.result.clone().map(|_| Answered { reply, verifier });
            };
            for (object, home) in fop.objects_mut().into_iter().zip(reply.homes) {
                let Some((object, home)) = object.zip(home) else { continue };
                *object = ObjectRef { home, ..*object };
                self.homes.borrow_mut().insert(object.gfid, home);
            }
            set = next;
        }
        self.cluster.fail(format!("{fop:?} is redirected without end"));
        Err(Errno::ELOOP)
    }

    async fn until_answered(&self, set: SetId, fop: &Fop) -> FopReply {
        let request = self.next_number();
        self.unanswered.borrow_mut().insert(request, (set, fop.clone()));
        loop {
            self.update_map();
            if let Some(node) = self.primary_of(set) {
                tracing::debug!("client {} sends {request} to set {set} at node {node}: {fop:?}", self.index);
                let reply = self.send(node, request, set, fop).await;
                let shown =
                    reply.as_ref().map(|it| (&it.result, it.go_to, it.loss, it.attr.as_ref().map(|it| it.gfid)));
                tracing::debug!("client {} has for {request}: {shown:?}", self.index);
                // A set that has been below its minimum size for long answers EROFS.
                if let Some(reply) =
                    reply.filter(|it| !matches!(Stop::of_reply(it), Some(Stop::Retry(_) | Stop::Failed(Errno::EROFS))))
                {
                    self.unanswered.borrow_mut().remove(&request);
                    return reply;
                }
            }
            self.cluster.count(Event::Retry, 1);
            sleep(self.cluster.up_to(POLL_MS)).await;
        }
    }

    /// The node that answers for a set. Any node answers for one that has been removed.
    pub fn primary_of(&self, set: SetId) -> Option<usize> {
        let map = self.map.borrow().1.clone();
        let set = map.sets.get(usize::from(set.0))?;
        let set = if set.is_retired() { map.live_sets().next()? } else { set };
        Some(node_index(set.member(set.primary)?.node))
    }

    /// Takes the newest map of the nodes that the client reaches. After a new epoch it repeats its handshakes.
    fn update_map(&self) {
        for process in self.cluster.nodes.iter().filter_map(|node| node.process()) {
            let news = lock(&process.machine().map).clone();
            let is_heard = !process.is_paused() && self.cluster.network.connects(self.host(), process.host());
            let passes = || self.cluster.rules.pass(process.host(), self.host(), Body::Map(&news.1)).now_or_never();
            if news.0 <= self.map.borrow().0 || !is_heard || passes().flatten().is_none() {
                continue;
            }
            let old = self.map.replace(news.clone()).1;
            let changed = old.sets.iter().zip(&news.1.sets).filter(|(old, new)| old.epoch != new.epoch);
            for set in changed.flat_map(|(old, new)| [old, new]) {
                let node = set.member(set.primary).map(|primary| node_index(primary.node));
                node.and_then(|node| self.connections.borrow()[node].clone()).inspect(|it| it.is_closed.set(true));
            }
        }
    }

    pub fn host(&self) -> Host {
        Host::Client(self.index)
    }

    /// Sends a call once. `None` if its session ends first.
    async fn send(&self, node: usize, request: u64, set: SetId, fop: &Fop) -> Option<FopReply> {
        self.send_with(node, request, set, fop, None).await
    }

    async fn send_with(
        &self,
        node: usize,
        request: u64,
        set: SetId,
        fop: &Fop,
        version: Option<FileVersion>,
    ) -> Option<FopReply> {
        let connection = self.connect(node).await?;
        let map = self.map.borrow().1.clone();
        if *fop != Fop::Renew && version.is_none() && self.primary_of(set) != Some(node) {
            return None;
        }
        let header = CallHeader {
            request,
            lowest_unanswered: self.lowest_unanswered(),
            set: set.0,
            generation: map.layout.generation,
            epoch: map.sets[usize::from(set.0)].epoch,
            fence: self.fence.get(),
            version,
            ..CallHeader::default()
        };
        let (cluster, session, host, fop) =
            (self.cluster.clone(), connection.session.clone(), self.host(), fop.clone());
        let call = async move {
            cluster.rules.pass(host, Host::Node(node), Body::Call(set, &fop)).await?;
            let reply = session.call(header, fop.clone()).await?;
            cluster.rules.pass(Host::Node(node), host, Body::Reply(&fop, &reply)).await?;
            Some(reply)
        };
        let mut reply = pin!(network::ask(self.host(), &connection.process, call));
        loop {
            let arrived = timeout(Duration::from_millis(POLL_MS as u64), reply.as_mut()).await;
            self.update_map();
            match arrived {
                _ if connection.is_closed.get() => return None,
                Ok(Some(Some(reply))) => return Some(reply),
                // A session is a stream: it delivers every message, or ends.
                Ok(_) => {
                    connection.is_closed.set(true);
                    return None;
                }
                Err(_) => {}
            }
        }
    }

    fn epochs(&self) -> Vec<u64> {
        self.map.borrow().1.sets.iter().map(|set| set.epoch).collect()
    }

    /// The handshake of a new session.
    pub fn hello(&self) -> Hello {
        let mut hello = Hello {
            protocol_min: PROTOCOL_VERSION,
            protocol_max: PROTOCOL_VERSION,
            features: FEATURE_ELASTIC | FEATURE_STRIPES | FEATURE_UNSYNCED_TRUNCATION,
            cluster: None,
            volume: String::new(),
            volume_id: Some(self.map.borrow().1.id),
            client: self.id(),
            session: self.next_number(),
            open_objects: Vec::new(),
            lowest_unanswered: self.lowest_unanswered(),
            locks: Vec::new(),
            epochs: self.epochs(),
            reclaimed_in: Vec::new(),
            writeback: None,
            origin: Default::default(),
        };
        self.edit_hello.borrow()(&mut hello);
        hello
    }

    /// The session with a node, after a handshake if there is none.
    async fn connect(&self, node: usize) -> Option<Rc<Connection>> {
        let _turn = self.handshakes[node].lock().await;
        let known = self.connections.borrow()[node].clone();
        // In a script, a call to a restarted node must not lose time on the old session.
        let is_known_dead = |it: &Connection| self.cluster.scenario.is_scripted && !it.process.is_alive();
        if let Some(connection) = known.filter(|it| !it.is_closed.get() && !is_known_dead(it)) {
            return Some(connection);
        }
        let hello = self.hello();
        let (process, announced) = (self.cluster.nodes[node].process()?, hello.epochs.clone());
        let server = process.clone();
        let handshake = network::ask(self.host(), &process, async move { Session::begin(server, &hello) });
        let (session, _) = timeout(Duration::from_secs(2), handshake).await.ok()??.ok()?;
        self.update_map();
        let connection = Rc::new(Connection { process, session, is_closed: Cell::new(announced != self.epochs()) });
        self.connections.borrow_mut()[node] = Some(connection.clone());
        (!connection.is_closed.get()).then_some(connection)
    }
}
