//! The world: real time, members with clocks of their own, the manager, clients, and what goes wrong.

use super::client::{Client, remember};
use super::decide::Answer;
use super::disk::{Disk, Files, Synced};
use super::load::{Call, Loads, Out};
use super::node::Node;
use super::oracle::Oracle;
use super::sabotage::Sabotage;
use super::weather::Climate;
use crate::message::{Flusher, Message};
use crate::position::Position;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{Gfid, NodeId};
use brickfs_common::membership::transition::SetChange;
use brickfs_common::sim::agenda::Agenda;
use brickfs_common::sim::clock::Clock;
use brickfs_common::sim::manager::Manager;
use brickfs_common::sim::rng::Rng;
use brickfs_common::sim::{self, brick_of, index_of, new_set};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// How often members and the manager look around.
const TICK_MS: u64 = 250;
/// A client asks again after so long, or after so long where it is late.
const CLIENT_RETRY_MS: u64 = 500;
const LATE_RETRY_MS: u64 = 4_000;

pub(super) enum Event {
    Peer { from: usize, to: usize, message: Message },
    Ask { epoch: u64, change: SetChange },
    Ping(usize),
    Map { to: usize, index: u64, map: Arc<SetMap> },
    Call { to: usize, run: u64, call: Call },
    Answer(Call, Answer),
    Redirect(Call, usize),
    Flushed { node: usize, run: u64, asked: Flusher, mark: Position, files: Box<Files> },
    Synced { node: usize, run: u64, asked: Flusher, objects: Synced },
    Tick(usize),
    Barrier(usize),
    ManagerTick,
    Client(usize),
    Resume(usize),
    Restart(usize),
    ManagerBack,
    Fault,
}

/// What has happened to the effects that backups forward.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChainFaults {
    pub delivered: usize,
    pub lost: usize,
    /// They were late enough for later effects to overtake them.
    pub late: usize,
    /// The backup died with the effect in its hands.
    pub killed: usize,
}

pub struct World {
    pub now_ms: u64,
    pub(super) rng: Rng,
    pub(super) nodes: Vec<Node>,
    pub(super) clocks: Vec<Clock>,
    pub(super) paused: Vec<Option<Vec<Event>>>,
    pub(super) manager: Manager,
    agenda: Agenda<Event>,
    /// Ordered pairs that cannot talk; the manager is the last number.
    pub(super) cut: BTreeSet<(usize, usize)>,
    pub(super) is_stormy: bool,
    pub(super) climate: Climate,
    pub(super) has_power_losses: bool,
    odds: [u64; 3],
    suspects_one_in: u64,
    pub(super) clients: Vec<Client>,
    files: Vec<Gfid>,
    pub oracle: Oracle,
    pub(super) is_lost: bool,
    /// Copies of bricks that somebody has made.
    pub(super) copies: Vec<Option<Disk>>,
    pub put_back_count: usize,
    pub chains: ChainFaults,
    pub(super) may_begin: bool,
    pub broken: Option<String>,
    traces: bool,
}

/// In two of eight histories the volume's option `min-in-sync` says something else than what is usual.
fn set_of(members: u64, seed: u64) -> SetMap {
    let least = match seed % 8 {
        6 => Some(1),
        7 => Some(members as u16),
        _ => None,
    };
    SetMap { least, ..new_set(members) }
}

fn is_from_backup(from: usize, message: &Message) -> bool {
    matches!(message, Message::Forwarded(forwarded) if forwarded.primary != brick_of(from))
}

impl World {
    pub fn new(seed: u64, sabotage: Sabotage, traces: bool) -> World {
        let mut rng = Rng::new(seed);
        // The seeds that find mistakes were chosen among sets of four at most.
        let most = if sabotage == Sabotage::None { 4 + seed / 8 % 2 } else { 4 };
        let set = set_of([2, 3, 3, 3, most][rng.below(5) as usize], seed);
        // The last node has no brick of the set at first, where one takes the place of another.
        let count = set.members.len() + usize::from(Climate::of(seed, sabotage) == Climate::Disks);
        let (loads, map) = (Loads::default(), Arc::new(set.clone()));
        let nodes = (0..count).map(|i| Node::new(brick_of(i), map.clone(), loads.clone(), sabotage, seed));
        let nodes: Vec<Node> = nodes.collect();
        // The margin of a tenth covers two clocks that are wrong by a little less than a twentieth each.
        let clocks: Vec<Clock> = (0..count).map(|_| Clock::draw(&mut rng, 45_000)).collect();
        let mut odds = || [5, 12, 40, 200][rng.below(4) as usize];
        let odds = [odds(), odds(), odds()];
        let suspects_one_in = [20, 60, 200][rng.below(3) as usize];
        let has_power_losses = rng.is_one_in(2);
        let climate = Climate::of(seed, sabotage);
        let readers = if climate == Climate::Cuts { 3 } else { 1 };
        // The seeds that find the other mistakes were chosen where clients flush.
        let syncs = sabotage == Sabotage::SyncsAlone || (sabotage == Sabotage::None && !(seed / 16).is_multiple_of(2));
        let mut manager = Manager::new(Rc::new(set), sabotage == Sabotage::PromotesAnybody);
        nodes.iter().for_each(|node| manager.hear(0, node.id));
        let mut world = World {
            now_ms: 0,
            rng,
            nodes,
            clocks,
            paused: (0..count).map(|_| None).collect(),
            manager,
            agenda: Agenda::new(),
            cut: BTreeSet::new(),
            is_stormy: true,
            has_power_losses,
            odds,
            suspects_one_in,
            clients: (0..5).map(|id| Client::new(id, id < readers, syncs)).collect(),
            climate,
            files: Vec::new(),
            oracle: Oracle::default(),
            is_lost: false,
            copies: (0..count).map(|_| None).collect(),
            put_back_count: 0,
            chains: ChainFaults::default(),
            may_begin: true,
            broken: None,
            traces,
        };
        for i in 0..count {
            let now_ms = world.local_ms(i);
            world.nodes[i].start(now_ms);
            world.send_of(i);
            world.after(1 + i as u64, Event::Tick(i));
            world.after(900 + 300 * i as u64, Event::Barrier(i));
        }
        (0..world.clients.len()).for_each(|i| world.after(3 + i as u64, Event::Client(i)));
        world.after(5, Event::ManagerTick);
        world.after(3500, Event::Fault);
        world
    }

    pub(super) fn after(&mut self, delay_ms: u64, event: Event) {
        self.agenda.add(self.now_ms + delay_ms, event);
    }

    pub(super) fn trace(&self, what: impl FnOnce() -> String) {
        if self.traces {
            eprintln!("{:>7} {}", self.now_ms, what());
        }
    }

    pub(super) fn local_ms(&self, i: usize) -> u64 {
        self.clocks[i].at(self.now_ms)
    }

    /// What was acked and not flushed may be gone once every member in sync has lost power since it was equal.
    fn note_loss(&mut self) {
        let in_sync = self.manager.set.in_sync.iter();
        let mut in_sync = in_sync.map(|brick| &self.nodes[index_of(*brick)].disk);
        // Of older copies alone the set waits, and nothing is lost.
        let is_lost = in_sync.clone().all(|disk| disk.lost_power) && in_sync.any(|disk| disk.older_since.is_none());
        if is_lost && !self.is_lost {
            self.trace(|| "what was not flushed is lost".to_owned());
            self.oracle.lose(self.now_ms);
        }
        self.is_lost = is_lost;
    }

    fn handle(&mut self, event: Event) {
        let node = match &event {
            Event::Peer { to, .. } | Event::Map { to, .. } | Event::Call { to, .. } => Some(*to),
            Event::Flushed { node, .. } | Event::Synced { node, .. } => Some(*node),
            _ => None,
        };
        if let Some(inbox) = node.and_then(|i| self.paused[i].as_mut()) {
            // It waits in the socket.
            inbox.push(event);
            return;
        }
        match event {
            Event::Peer { from, to, message } => self.deliver(from, to, message),
            Event::Map { to, index, map } => {
                let now_ms = self.local_ms(to);
                self.nodes[to].on_map(now_ms, index, &map);
                self.send_of(to);
            }
            Event::Call { to, run, call } => {
                if self.nodes[to].disk.runs == run {
                    let now_ms = self.local_ms(to);
                    self.nodes[to].on_call(now_ms, call);
                    self.send_of(to);
                }
            }
            Event::Flushed { node, run, asked, mark, files } => {
                if self.nodes[node].disk.runs == run && self.nodes[node].member.is_some() {
                    let now_ms = self.local_ms(node);
                    self.nodes[node].flushed(now_ms, asked, mark, *files);
                    self.send_of(node);
                }
            }
            Event::Synced { node, run, asked, objects } if self.nodes[node].disk.runs == run => {
                let now_ms = self.local_ms(node);
                self.nodes[node].synced(now_ms, asked, objects);
                self.send_of(node);
            }
            Event::Synced { .. } => (),
            Event::Ask { epoch, change } => self.asked(epoch, &change),
            Event::Ping(i) => {
                if !self.manager.is_away {
                    self.manager.hear(self.now_ms, brick_of(i));
                }
            }
            Event::Answer(call, answer) => self.answered(&call, answer),
            Event::Redirect(call, node) => {
                let client = &mut self.clients[call.client as usize];
                client.node = node;
            }
            Event::Tick(i) => self.tick(i),
            Event::Barrier(i) => {
                let next = self.rng.between(1000, 4000);
                self.after(next, Event::Barrier(i));
                if self.paused[i].is_none() {
                    let now_ms = self.local_ms(i);
                    self.nodes[i].barrier(now_ms);
                    self.send_of(i);
                }
            }
            Event::ManagerTick => self.manager_tick(),
            Event::Client(i) => self.client(i),
            Event::Resume(i) => self.resume(i),
            // Who is dead when the storm ends stays so.
            Event::Restart(i) if self.is_stormy => self.restart(i),
            Event::Restart(_) => (),
            Event::ManagerBack => self.manager.is_away = false,
            Event::Fault => self.fault(),
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: Message) {
        let now_ms = self.local_ms(to);
        self.trace(|| format!("{from} -> {to}: {message:?}"));
        self.chains.delivered += usize::from(is_from_backup(from, &message));
        let is_to_pass_on = matches!(&message, Message::Forwarded(forwarded) if !forwarded.onward.is_empty());
        self.nodes[to].on_message(now_ms, brick_of(from), message);
        if is_to_pass_on && self.is_stormy && self.nodes[to].member.is_some() && self.rng.is_one_in(40) {
            // Its answer may have left, but the effect has not.
            self.nodes[to].out.retain(|out| !matches!(out, Out::Peer(_, Message::Forwarded(_))));
            self.send_of(to);
            self.crash(to);
            let back = self.rng.between(50, 4000);
            self.after(back, Event::Restart(to));
            self.chains.killed += 1;
        }
        self.send_of(to);
    }

    fn tick(&mut self, i: usize) {
        let jitter = self.rng.below(TICK_MS / 2);
        self.after(TICK_MS * 3 / 4 + jitter, Event::Tick(i));
        if self.nodes[i].member.is_some() && self.paused[i].is_none() {
            let now_ms = self.local_ms(i);
            self.nodes[i].tick(now_ms);
            self.send(i, self.nodes.len(), Event::Ping(i));
            self.send_of(i);
        }
    }

    fn manager_tick(&mut self) {
        self.after(TICK_MS, Event::ManagerTick);
        if !self.manager.is_away {
            let suspects_one_in = self.is_stormy.then_some(self.suspects_one_in);
            let before = self.manager.index;
            self.manager.hears = self.who_hears_whom();
            self.manager.tick(self.now_ms, suspects_one_in, &mut self.rng);
            if self.manager.index != before {
                self.trace(|| format!("commit: {} by itself", self.describe()));
            }
            self.send_maps();
        }
    }

    /// What the nodes say of each other when the manager looks.
    fn who_hears_whom(&self) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        let node = |i: usize| NodeId(self.nodes[i].id.0);
        let all = 0..self.nodes.len();
        let goes_on = |i: usize| self.nodes[i].member.is_some() && self.paused[i].is_none();
        let is_free = |i: usize, j: usize| !self.cut.contains(&(i, j)) && !self.cut.contains(&(j, i));
        let heard_by = |i: usize| all.clone().filter(|j| goes_on(*j) && is_free(i, *j)).map(node).collect();
        all.clone().filter(|i| goes_on(*i)).map(|i| (node(i), heard_by(i))).collect()
    }

    fn asked(&mut self, epoch: u64, change: &SetChange) {
        if self.manager.is_away {
            return;
        }
        let before = self.manager.index;
        self.manager.asked(self.now_ms, epoch, change);
        if self.manager.index != before {
            self.trace(|| format!("commit: {}; {change:?}", self.describe()));
        }
        self.send_maps();
    }

    pub(super) fn send_maps(&mut self) {
        let (index, map) = (self.manager.index, Arc::new(SetMap::clone(&self.manager.set)));
        for brick in std::mem::take(&mut self.manager.out) {
            let to = index_of(brick);
            self.send(self.nodes.len(), to, Event::Map { to, index, map: map.clone() });
        }
    }

    fn client(&mut self, i: usize) {
        let pause = self.rng.between(20, 150);
        let now_ms = self.now_ms;
        let is_late = self.climate == Climate::Returns && self.is_stormy;
        let retry_ms = if is_late { LATE_RETRY_MS } else { CLIENT_RETRY_MS };
        let call = match &self.clients[i].call {
            Some((_, asked_ms)) if now_ms - asked_ms < retry_ms => {
                self.after(pause, Event::Client(i));
                return;
            }
            Some((call, _)) => {
                let call = call.clone();
                if self.rng.is_one_in(2) {
                    self.clients[i].node = self.rng.below(self.nodes.len() as u64) as usize;
                }
                self.clients[i].call = Some((call.clone(), now_ms));
                call
            }
            None if !self.may_begin => {
                self.after(pause, Event::Client(i));
                return;
            }
            None => {
                let call = self.clients[i].begin(now_ms, &self.files, &mut self.rng);
                self.oracle.begin(now_ms, call.op_id());
                call
            }
        };
        self.after(pause, Event::Client(i));
        let to = self.clients[i].node;
        let run = self.nodes[to].disk.runs;
        for _ in 0..if self.is_stormy && self.rng.is_one_in(8) { 2 } else { 1 } {
            let delay_ms = self.rng.between(1, if self.is_stormy { 60 } else { 10 });
            self.after(delay_ms, Event::Call { to, run, call: call.clone() });
        }
    }

    fn answered(&mut self, call: &Call, answer: Answer) {
        let client = &mut self.clients[call.client as usize];
        if client.end(call).is_none() {
            return;
        }
        remember(&mut self.files, &answer);
        self.trace(|| format!("client {call:?} = {answer:?}"));
        if let Err(what) = self.oracle.end(self.now_ms, call.op_id(), answer) {
            self.broken = Some(what);
        }
    }

    pub(super) fn resume(&mut self, i: usize) {
        let Some(inbox) = self.paused[i].take() else { return };
        inbox.into_iter().for_each(|event| self.handle(event));
    }

    /// Sends what a node has to say.
    pub(super) fn send_of(&mut self, i: usize) {
        for out in std::mem::take(&mut self.nodes[i].out) {
            match out {
                Out::Peer(to, message) => {
                    let to = index_of(to);
                    self.send(i, to, Event::Peer { from: i, to, message });
                }
                Out::Manager { epoch, change } => {
                    self.send(i, self.nodes.len(), Event::Ask { epoch, change });
                }
                Out::Client(call, answer) => {
                    if !(self.is_stormy && self.rng.is_one_in(15)) {
                        let delay_ms = self.rng.between(1, 20);
                        self.after(delay_ms, Event::Answer(call, answer));
                    }
                }
                Out::NotPrimary(call, primary) => self.after(1, Event::Redirect(call, index_of(primary))),
                Out::Sync { asked, objects } => {
                    let (delay_ms, run) = (self.rng.between(1, 40), self.nodes[i].disk.runs);
                    self.after(delay_ms, Event::Synced { node: i, run, asked, objects });
                }
                Out::Flush { asked, mark, files } => {
                    let (delay_ms, run) = (self.rng.between(2, 60), self.nodes[i].disk.runs);
                    self.after(delay_ms, Event::Flushed { node: i, run, asked, mark, files });
                }
            }
        }
    }

    /// Late, lost or twice.
    fn send(&mut self, from: usize, to: usize, event: Event) {
        let [lost_one_in, late_one_in, twice_one_in] = self.odds;
        let is_forwarded = matches!(&event, Event::Peer { message, .. } if is_from_backup(from, message));
        if self.cut.contains(&(from, to)) || (self.is_stormy && self.rng.is_one_in(lost_one_in)) {
            self.chains.lost += usize::from(is_forwarded);
            return;
        }
        let mut copies = vec![event];
        if self.is_stormy
            && self.rng.is_one_in(twice_one_in)
            && let Event::Peer { from, to, message } = &copies[0]
        {
            copies.push(Event::Peer { from: *from, to: *to, message: message.clone() });
        }
        for event in copies {
            let is_late = self.is_stormy && self.rng.is_one_in(late_one_in);
            self.chains.late += usize::from(is_forwarded && is_late);
            let delay_ms = match (&event, is_late) {
                (Event::Ask { .. }, true) => self.rng.between(100, 6000),
                (_, true) => self.rng.between(50, 3000),
                (_, false) => self.rng.between(1, 20),
            };
            self.after(delay_ms, event);
        }
    }
}

impl sim::World for World {
    fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn step(&mut self) {
        let Some((at_ms, event)) = self.agenda.next() else { return };
        self.now_ms = at_ms;
        self.handle(event);
        let broken = self.nodes.iter_mut().find_map(|node| node.broken.take());
        self.broken = self.broken.take().or(broken);
        self.note_loss();
    }

    fn take_broken(&mut self) -> Option<String> {
        self.broken.take()
    }
}
