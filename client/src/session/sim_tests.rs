//! A client and the nodes that it asks, without connections and clocks: what is sent, read, answered and told in any
//! order, while sets get other primaries, nodes hear of it late, and sessions break. `CLIENT_SEED=S` replays a
//! history, `CLIENT_SEEDS=N` plays that many.
//!
//! What the nodes do here is what the client counts on: who leads a set runs what was sent to it since it began to; a
//! call of an epoch that the node has not heard of waits; all else is `EHOSTDOWN`; who leads no more and does not know
//! it has no lease and says nothing. Results are kept by all members until the client says that it has seen them.
//!
//! Seen to hold: every call is answered once; no change runs twice and none is refused (R6; PROTOCOL 13); what is asked
//! of an object runs in the order in which it was asked (32); a primary knows what is open before it runs anything (16).

use super::{Client, Session, Switch};
use crate::routing::placement::tests::{lead_by, map_of, node};
use crate::routing::placement::{choose_beside, choose_leads};
use crate::volume::{Caller, ConnectOptions, Target};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef, VolumeNews};
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_proto::v1::{Call, Op};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

const SETS: [&[u8]; 5] = [&[1, 2], &[2, 3], &[3, 4], &[4], &[2, 3, 4]];
const NODES: usize = 4;
const EVENTS: usize = 500;
const HISTORIES: u64 = 400;

/// splitmix64.
struct Rng(u64);

impl Rng {
    fn next(&mut self, below: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((z ^ (z >> 31)) % below as u64) as usize
    }
}

#[derive(Default)]
struct Node {
    /// The map that it has heard of, among all.
    version: usize,
    /// Since when it leads each set, by epoch, as far as it knows.
    leads_since: BTreeMap<u16, u64>,
    session: u64,
    lowest: u64,
    opens: BTreeMap<Vec<u8>, u32>,
    results: BTreeMap<u16, BTreeSet<u64>>,
    calls: VecDeque<(u64, Call)>,
    waiting: VecDeque<(u64, Call)>,
    replies: VecDeque<(u64, FopReply)>,
}

/// What has happened to an object, as its set knows.
#[derive(Default)]
struct Object {
    last_change: u64,
    /// Changes that were asked for and have not run.
    asked: BTreeSet<u64>,
}

#[derive(Default)]
struct Answers(BTreeMap<u64, usize>);

struct Sim {
    rng: Rng,
    client: Client,
    sessions: Vec<Arc<Session>>,
    is_connected: [bool; NODES],
    /// Greeted by the client, and not answered yet.
    greeting: [bool; NODES],
    maps: Vec<VolumeMap>,
    view: usize,
    nodes: Vec<Node>,
    objects: BTreeMap<Vec<u8>, Object>,
    ran: BTreeSet<u64>,
    asked: u64,
    answers: Arc<Mutex<Answers>>,
    /// Objects that are open for sure: the open was answered, no release asked for.
    open: Arc<Mutex<BTreeMap<Gfid, (ObjectRef, u32)>>>,
}

fn node_id(place: usize) -> NodeId {
    node(place as u8 + 1)
}

impl Sim {
    fn new(seed: u64) -> Sim {
        let client = Client { id: ClientId([1; 16]), view: Arc::default(), numbers: Arc::default() };
        let session = |place| {
            let target = Target::Sockets(Vec::new());
            let options = ConnectOptions { target, volume: String::new(), timeout: None, poll: false };
            let shared = Arc::new(Session::new(options, &client, place));
            shared.expect(node_id(place));
            shared
        };
        let sessions = (0..NODES).map(session).collect();
        let mut sim = Sim {
            rng: Rng(seed),
            client: client.clone(),
            sessions,
            is_connected: [false; NODES],
            greeting: [false; NODES],
            maps: vec![map_of(&SETS)],
            view: 0,
            nodes: (0..NODES).map(|_| Node::default()).collect(),
            objects: BTreeMap::new(),
            ran: BTreeSet::new(),
            asked: 0,
            answers: Arc::default(),
            open: Arc::default(),
        };
        (0..NODES).for_each(|place| sim.hear(place, 0));
        sim.tell(0);
        sim
    }

    fn leader(&self, version: usize, set: u16) -> usize {
        let set = &self.maps[version].sets[usize::from(set)];
        let member = set.members.iter().find(|member| member.brick == set.primary).unwrap();
        (0..NODES).find(|place| node_id(*place) == member.node).unwrap()
    }

    fn epoch(&self, version: usize, set: u16) -> u64 {
        self.maps[version].sets[usize::from(set)].epoch
    }

    /// The client hears of a map.
    fn tell(&mut self, version: usize) {
        self.view = version;
        let map = &self.maps[version];
        let map_json = serde_json::to_vec(map).unwrap().into();
        let news =
            VolumeNews { applied: version as u64, map_json, nodes: Vec::new(), stands_in: false, arrivals: Vec::new() };
        self.client.view.take_over(&news).unwrap();
        let nodes: Vec<_> = (0..NODES).map(|place| Some(node_id(place))).collect();
        let leads = choose_leads(map, &nodes, &self.client.view.leads()).into();
        let beside = choose_beside(map, &nodes);
        let all: Vec<&Session> = self.sessions.iter().map(|shared| &**shared).collect();
        Switch { leads, beside, stand_in: None }.make(&all, &self.client.view);
    }

    /// A node hears of a map, of all before it in their order.
    fn hear(&mut self, place: usize, version: usize) {
        for version in self.nodes[place].version..=version {
            for set in 0..SETS.len() as u16 {
                let epoch = self.epoch(version, set);
                let leads = self.leader(version, set) == place;
                let since = &mut self.nodes[place].leads_since;
                if leads {
                    since.entry(set).or_insert(epoch);
                } else {
                    since.remove(&set);
                }
            }
        }
        self.nodes[place].version = version;
        for (session, call) in std::mem::take(&mut self.nodes[place].waiting) {
            self.run(place, session, call);
        }
    }

    fn run(&mut self, place: usize, session: u64, call: Call) {
        let (set, newest) = (call.set as u16, self.maps.len() - 1);
        if session != self.nodes[place].session {
            return; // greeted anew since
        }
        self.nodes[place].lowest = self.nodes[place].lowest.max(call.lowest_unanswered);
        let (version, lowest) = (self.nodes[place].version, self.nodes[place].lowest);
        for results in self.nodes[place].results.values_mut() {
            *results = results.split_off(&lowest);
        }
        // Who led in between has the lease, or had it: it is not given back before that is known.
        let has_lease = (version..=newest).all(|version| self.leader(version, set) == place);
        let since = self.nodes[place].leads_since.get(&set).copied();
        let is_early = call.epoch > self.epoch(version, set);
        if is_early || (since.is_some() && !has_lease) {
            return self.nodes[place].waiting.push_back((session, call));
        }
        let request = call.request;
        let reply = if since.is_none_or(|since| call.epoch < since) {
            FopReply::failed(request, Errno::EHOSTDOWN)
        } else {
            self.run_here(place, set, &call);
            FopReply::done(request)
        };
        self.nodes[place].replies.push_back((session, reply));
    }

    fn run_here(&mut self, place: usize, set: u16, call: &Call) {
        let (request, gfid) = (call.request, call.gfid.to_vec());
        for (known, (object, count)) in self.open.lock().unwrap().iter() {
            let counted = self.nodes[place].opens.get(known.0.as_slice()).copied().unwrap_or(0);
            assert!(object.home.0 != set || counted >= *count, "set {set} does not know that {known} is open");
        }
        let opens = self.nodes[place].opens.entry(gfid.clone()).or_default();
        match call.op() {
            Op::Open => return *opens += 1,
            Op::Release => return *opens -= 1,
            _ => {}
        }
        let object = self.objects.entry(gfid).or_default();
        if call.op() == Op::Getattr {
            assert!(object.asked.range(..request).next().is_none(), "{request} does not see what was asked before it");
            return;
        }
        if self.nodes[place].results.entry(set).or_default().contains(&request) {
            return;
        }
        assert!(request >= self.nodes[place].lowest, "{request} is refused");
        assert!(self.ran.insert(request), "{request} runs twice");
        assert!(object.last_change < request, "{request} runs after {}", object.last_change);
        object.last_change = request;
        object.asked.remove(&request);
        for (member, state) in self.nodes.iter_mut().enumerate() {
            let is_member = SETS[usize::from(set)].iter().any(|n| node(*n) == node_id(member));
            if is_member {
                state.results.entry(set).or_default().insert(request);
            }
        }
    }

    /// A program asks for something.
    fn ask(&mut self) {
        let set = self.rng.next(SETS.len()) as u16;
        let gfid = Gfid([10 * set as u8 + self.rng.next(3) as u8 + 1; 16]);
        let object = ObjectRef { gfid, home: SetId(set) };
        let kind = self.rng.next(6);
        let is_open = self.open.lock().unwrap().contains_key(&gfid);
        let fop = match kind {
            0 => Fop::Open { object, truncate: false, writes: false, wants_descriptor: false, wants_content: false },
            1 if is_open => Fop::Release { object },
            2 | 3 => Fop::RemoveXattr { object, name: b"user.a".as_slice().into() },
            _ => Fop::GetAttr { object },
        };
        let (opens, is_change) = (matches!(fop, Fop::Open { .. }), matches!(fop, Fop::RemoveXattr { .. }));
        if matches!(fop, Fop::Release { .. }) {
            let mut open = self.open.lock().unwrap();
            let entry = open.get_mut(&gfid).unwrap();
            entry.1 -= 1;
            if entry.1 == 0 {
                open.remove(&gfid);
            }
        }
        self.asked += 1;
        let (answers, open) = (self.answers.clone(), self.open.clone());
        let done = move |reply: FopReply| {
            assert!(reply.result.is_ok());
            *answers.lock().unwrap().0.entry(reply.request).or_default() += 1;
            if opens {
                open.lock().unwrap().entry(gfid).or_insert((object, 0)).1 += 1;
            }
        };
        let session = &self.sessions[self.client.view.lead(SetId(set)).place];
        assert!(session.submit_to(SetId(set), Caller::default(), fop, Box::new(done)).is_none());
        if is_change {
            // One row of numbers, and each call takes one.
            self.objects.entry(gfid.0.to_vec()).or_default().asked.insert(self.asked);
        }
    }

    /// The client greets, or the node answers a greeting.
    fn greet(&mut self, place: usize) {
        let shared = self.sessions[place].clone();
        if self.greeting[place] {
            self.greeting[place] = false;
            self.is_connected[place] = shared.resume();
            return;
        }
        self.is_connected[place] &= !shared.needs_handshake();
        if self.is_connected[place] {
            return;
        }
        let (session, call) = shared.hello();
        let hello = call.hello.unwrap();
        let known = &mut self.nodes[place];
        known.session = session;
        known.lowest = known.lowest.max(hello.lowest_unanswered);
        known.opens = hello.open_objects.iter().map(|open| (open.gfid.to_vec(), open.count)).collect();
        self.greeting[place] = true;
    }

    fn send(&mut self, place: usize) {
        let shared = &self.sessions[place];
        let session = shared.session();
        if self.is_connected[place]
            && let Poll::Ready(Some(call)) = shared.poll_outgoing(session, &mut Context::from_waker(Waker::noop()))
        {
            self.nodes[place].calls.push_back((session, call));
        }
    }

    fn receive(&mut self, place: usize) {
        let Some((session, reply)) = self.nodes[place].replies.pop_front() else { return };
        if self.is_connected[place] && session == self.sessions[place].session() {
            self.sessions[place].finish(reply);
        }
    }

    /// What happens by itself, at one node.
    fn go_on(&mut self, place: usize) {
        match self.rng.next(8) {
            0 => self.greet(place),
            1 | 2 => self.send(place),
            3 | 4 => {
                if let Some((session, call)) = self.nodes[place].calls.pop_front() {
                    self.run(place, session, call);
                }
            }
            5 | 6 => self.receive(place),
            _ => self.sessions[place].send_later(),
        }
    }

    fn disturb(&mut self, place: usize) {
        let newest = self.maps.len() - 1;
        match self.rng.next(4) {
            0 => {
                let mut map = self.maps[newest].clone();
                let set = self.rng.next(SETS.len());
                lead_by(&mut map.sets[set], SETS[set][self.rng.next(SETS[set].len())]);
                self.maps.push(map);
            }
            1 => self.hear(place, newest),
            2 => {
                let version = self.view + self.rng.next(newest - self.view + 1);
                self.tell(version);
            }
            _ => {
                self.is_connected[place] = false;
                self.greeting[place] = false;
                self.sessions[place].lost_session("test".into());
            }
        }
    }

    fn play(mut self) {
        for _ in 0..EVENTS {
            let place = self.rng.next(NODES);
            match self.rng.next(12) {
                0 | 1 => self.ask(),
                2 => self.disturb(place),
                _ => self.go_on(place),
            }
        }
        let newest = self.maps.len() - 1;
        (0..NODES).for_each(|place| self.hear(place, newest));
        self.tell(newest);
        for _ in 0..20_000 {
            if self.answers.lock().unwrap().0.len() as u64 == self.asked {
                break;
            }
            let place = self.rng.next(NODES);
            self.go_on(place);
        }
        let answers = &self.answers.lock().unwrap().0;
        assert_eq!(answers.len() as u64, self.asked, "some calls are not answered");
        assert!(answers.values().all(|count| *count == 1));
        assert!(self.objects.values().all(|object| object.asked.is_empty()));
        for (gfid, (object, count)) in self.open.lock().unwrap().iter() {
            let leader = &self.nodes[self.leader(newest, object.home.0)];
            assert_eq!(leader.opens.get(gfid.0.as_slice()), Some(count));
        }
    }
}

#[test]
fn whatever_moves_and_breaks_every_call_runs_once_in_its_order() {
    let number = |name: &str| std::env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let histories = number("CLIENT_SEEDS").unwrap_or(HISTORIES);
    let seeds = number("CLIENT_SEED").map_or(0..histories, |seed| seed..seed + 1);
    for seed in seeds {
        let played = std::panic::catch_unwind(|| Sim::new(seed).play());
        assert!(played.is_ok(), "replay it with CLIENT_SEED={seed}");
    }
}
