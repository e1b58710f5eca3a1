//! A node of the simulation: it does what a member's machine says, on a disk of its own.

use super::comparing::Comparing;
use super::decide::{Answer, Op, decide};
use super::disk::{Disk, Files, Kept, Synced};
use super::load::{Call, Load, Loads, Out};
use super::sabotage::Sabotage;
use super::store::Fx;
use crate::base::{Admission, Options};
use crate::full_heal::{Cursor, Limits};
use crate::key::Key;
use crate::member::{Member, Start};
use crate::message::{Action, Did, Flusher, MemberOutcome, Message, Ordered, ReplyId, Stream, ToMember, ToPrimary};
use crate::position::Position;
use crate::primary::Listed;
use crate::replies::Waits;
use crate::space::FreeSpace;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::membership::lease::{LEASE_MS, Lease};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How long an operation that cannot be decided waits here; then its client asks again.
const PATIENCE_MS: u64 = 3_000;
/// Operations that wait.
const WAITING_MAX: usize = 64;

/// What a node notes of its brick elsewhere, so that it knows an older copy when it sees one (R7).
#[derive(Clone, Copy, Default)]
pub struct Known {
    /// The number of the last process.
    run: u64,
    /// What a barrier has passed that another one has passed since: the brick says it too.
    flushed: Position,
    last_flushed: Position,
}

impl Known {
    /// Whether a disk is as it was before.
    pub fn tells_older(&self, disk: &Disk) -> bool {
        disk.runs < self.run || disk.flushed_mark() < self.flushed
    }
}

pub struct Node {
    pub id: BrickId,
    pub disk: Disk,
    pub member: Option<Member>,
    /// What the node knows of its brick that is not on the brick.
    pub known: Known,
    pub(super) loads: Loads,
    pub(super) comparing: Comparing,
    replies: BTreeMap<ReplyId, (Call, Answer)>,
    replies_made: u64,
    gfids_made: u64,
    waiting: Vec<(u64, Call)>,
    highest: BTreeMap<u64, u64>,
    is_unlocked: bool,
    pub out: Vec<Out>,
    /// What must never happen and did.
    pub broken: Option<String>,
    sabotage: Sabotage,
    /// The cluster is at version 8.
    has_offers: bool,
    /// The cluster is at version 10.
    forwards: bool,
    /// What each stream's listing has read ahead, with its round and whether it is of names.
    pub(super) listings: BTreeMap<(Stream, u64, bool), BTreeSet<Cursor>>,
    pub resumed_count: usize,
}

impl Node {
    pub fn new(id: BrickId, map: Arc<SetMap>, loads: Loads, sabotage: Sabotage, seed: u64) -> Node {
        let disk = Disk::new((0, map));
        Node {
            id,
            disk,
            member: None,
            known: Known::default(),
            loads,
            comparing: Comparing::default(),
            replies: BTreeMap::new(),
            replies_made: 0,
            gfids_made: 0,
            waiting: Vec::new(),
            highest: BTreeMap::new(),
            is_unlocked: false,
            out: Vec::new(),
            broken: None,
            sabotage,
            has_offers: sabotage == Sabotage::None && !seed.is_multiple_of(7),
            forwards: sabotage == Sabotage::ForgetsTheLastReplica || sabotage == Sabotage::None && seed % 7 > 1,
            listings: BTreeMap::new(),
            resumed_count: 0,
        }
    }

    /// The process dies; the page cache stays.
    pub fn crash(&mut self) {
        self.member = None;
        self.replies.clear();
        self.waiting.clear();
        self.highest.clear();
        self.comparing.forget();
        self.sabotage.at_death(&mut self.disk.files);
    }

    /// The brick gets a new, empty disk: the one that the map names, however many it has not heard of (R7).
    pub fn wipe(&mut self, map: (u64, Arc<SetMap>)) {
        let incarnation = map.1.member(self.id).map_or(self.disk.incarnation, |member| member.incarnation);
        self.disk.wipe(map, incarnation);
        self.known = Known::default();
    }

    pub fn start(&mut self, now_ms: u64) {
        if self.known.tells_older(&self.disk) && self.sabotage != Sabotage::BelievesOlderCopies {
            let epoch = self.disk.map.as_ref().map_or(0, |(_, map)| map.epoch);
            (self.disk.lost_power, self.disk.older_since) = (true, Some(epoch));
        }
        self.disk.runs = self.disk.runs.max(self.known.run) + 1;
        self.known = Known { run: self.disk.runs, ..self.known };
        let (run, map) = (self.disk.runs, self.disk.map.clone().expect("a node knows a map from the beginning"));
        let lease = Lease::new(self.id, LEASE_MS, run, self.sabotage.lease_start(now_ms), &map.1);
        let journal = self.disk.open();
        let start = Start {
            me: self.id,
            run,
            first_seq: run * 1_000_000,
            map,
            lease,
            journal,
            options: Options { lost_ms: 1200, ..Options::default() },
        };
        let member = self.member.insert(Member::start(start, now_ms));
        member.restore_checkpoint(self.disk.files.checkpoint.clone().filter(|_| !self.disk.lost_power));
        if self.has_offers {
            member.enable_offers(Limits::SMALL);
        }
        if self.forwards {
            member.enable_forwarding(crate::forwarding::Limits::SMALL);
        }
        self.work(now_ms);
    }

    pub fn on_map(&mut self, now_ms: u64, index: u64, map: &Arc<SetMap>) {
        let known = self.disk.map.as_ref().map_or(0, |(known, _)| *known);
        if index > known && map.member(self.id).is_some_and(|member| member.incarnation > self.disk.incarnation) {
            // R7: what is here is a former disk's.
            self.crash();
            self.wipe((index, map.clone()));
            self.start(now_ms);
            return;
        }
        let Some(member) = self.member.as_mut().filter(|_| index > known) else { return };
        self.disk.map = Some((index, map.clone()));
        member.on_map(index, map.clone(), now_ms);
        self.work(now_ms);
    }

    pub fn on_message(&mut self, now_ms: u64, from: BrickId, message: Message) {
        let Some(member) = &mut self.member else { return };
        match self.sabotage.incoming(member, from, message) {
            Ok((from, message)) => member.on_message(now_ms, from, message),
            Err(answer) => self.out.push(Out::Peer(from, *answer)),
        }
        self.work(now_ms);
    }

    pub fn tick(&mut self, now_ms: u64) {
        let Some(member) = &mut self.member else { return };
        self.sabotage.forge_grants(member, now_ms);
        member.tick(now_ms);
        if member.end_checkpoint() {
            self.disk.files.checkpoint = None;
        }
        self.disk.turn_log(&member.journal().index);
        if self.sabotage == Sabotage::None {
            self.compare_some();
        }
        self.try_waiting(now_ms);
        self.work(now_ms);
    }

    pub fn barrier(&mut self, now_ms: u64) {
        if let Some(member) = &mut self.member {
            member.barrier();
            self.work(now_ms);
        }
    }

    /// A flush is done.
    pub fn flushed(&mut self, now_ms: u64, asked: Flusher, mark: Position, files: Files) {
        let Some(member) = &mut self.member else { return };
        self.disk.flush(files, mark);
        self.known.flushed = self.known.last_flushed;
        self.known.last_flushed = self.known.last_flushed.max(mark);
        member.flushed(now_ms, asked, mark);
        if asked == Flusher::Clock && self.sabotage == Sabotage::None {
            member.tell_flushed();
        }
        self.work(now_ms);
    }

    /// A sync is done.
    pub fn synced(&mut self, now_ms: u64, asked: Flusher, objects: Synced) {
        let Some(member) = &mut self.member else { return };
        if self.sabotage != Sabotage::SyncsAlone || matches!(asked, Flusher::Own(_)) {
            self.disk.sync(objects);
        }
        member.synced(now_ms, asked);
        self.work(now_ms);
    }

    /// A client's call.
    pub fn on_call(&mut self, now_ms: u64, call: Call) {
        let highest = self.highest.entry(call.client).or_default();
        let is_known = |(_, known): &(u64, Call)| known.client == call.client && known.number == call.number;
        let runs = self.replies.values().any(|(known, _)| known.client == call.client && known.number == call.number);
        if self.member.is_none() || call.number < *highest || runs || self.waiting.iter().any(is_known) {
            return;
        }
        *highest = call.number;
        self.run(now_ms, now_ms, call);
        self.work(now_ms);
    }

    fn try_waiting(&mut self, now_ms: u64) {
        for (since_ms, call) in std::mem::take(&mut self.waiting) {
            if now_ms.saturating_sub(since_ms) < PATIENCE_MS {
                self.run(now_ms, since_ms, call);
            }
        }
    }

    /// Decides an operation, if it can be decided now.
    fn run(&mut self, now_ms: u64, since_ms: u64, call: Call) {
        let Some(member) = &mut self.member else { return };
        let kept = self.disk.files.results.get(&call.request()).cloned();
        let fresh = Gfid(
            (u128::from(self.disk.runs) << 64 | u128::from(self.gfids_made + 1) << 8 | u128::from(self.id.0[0]))
                .to_be_bytes(),
        );
        let decided = decide(&mut self.disk.files.state, &call.op, fresh);
        let mut keys = decided.looked_at.clone();
        keys.extend(decided.fx.iter().flat_map(Fx::keys));
        let is_change = decided.fx.is_some() && kept.is_none();
        match self.sabotage.admit(member.admit(now_ms, &keys, is_change), member, now_ms) {
            Admission::Go => (),
            Admission::NotPrimary => {
                let primary = member.map().primary;
                self.out.push(Out::NotPrimary(call, primary));
                return;
            }
            Admission::Wait | Admission::ReadOnly => {
                member.want(now_ms, call.request(), &keys);
                if self.waiting.len() < WAITING_MAX {
                    self.waiting.push((since_ms, call));
                }
                return;
            }
        }
        self.gfids_made += 1;
        self.replies_made += 1;
        let reply = self.replies_made;
        if let Some(kept) = kept {
            let waits = Waits { on: vec![kept.position], until_equal: true, ..Waits::default() };
            self.replies.insert(reply, (call, kept.answer));
            member.answer(now_ms, waits, reply);
        } else if call.op == Op::Flush {
            self.replies.insert(reply, (call, decided.answer));
            member.flush(now_ms, reply);
        } else if let Op::Sync(gfid) = call.op {
            self.replies.insert(reply, (call, decided.answer));
            member.sync(now_ms, gfid, reply);
        } else if let Some(fx) = decided.fx {
            self.change(now_ms, reply, call, fx, decided.answer, decided.looked_at);
        } else {
            self.replies.insert(reply, (call, decided.answer));
            member.answer(now_ms, Waits { looked_at: decided.looked_at, ..Waits::default() }, reply);
        }
        if self.sabotage.replies_at_once() {
            self.reply(reply);
        }
    }

    fn change(&mut self, now_ms: u64, reply: ReplyId, call: Call, fx: Fx, answer: Answer, looked_at: Vec<Key>) {
        let Some(member) = &mut self.member else { return };
        let (request, op) = (call.request(), call.op_id());
        let mut effect = member.order(fx.keys(), &fx.stands_on(), Some(request), Bytes::new());
        let kept = Kept { position: effect.position, answer: answer.clone() };
        let (load, is_bulk) =
            (Load::Fx(fx.clone(), op, kept.clone()), matches!(fx, Fx::Write { .. } | Fx::Append { .. }));
        effect.payload = if is_bulk { self.loads.put_bulk(load) } else { self.loads.put(load) }.into();
        self.replies.insert(reply, (call, answer));
        if let Err(what) = self.disk.apply(&effect, &fx, op, Did::Applied) {
            self.broken = Some(what);
        }
        self.disk.files.results.insert(request, kept);
        member.commit(now_ms, effect, Waits { looked_at, ..Waits::default() }, reply);
    }

    fn reply(&mut self, reply: ReplyId) {
        if let Some((call, answer)) = self.replies.remove(&reply) {
            self.out.push(Out::Client(call, answer));
        }
    }

    /// Does what the machine says until it says no more.
    fn work(&mut self, now_ms: u64) {
        loop {
            let actions = self.member.as_mut().map(Member::take_actions).unwrap_or_default();
            if actions.is_empty() && !std::mem::take(&mut self.is_unlocked) {
                return;
            }
            if actions.is_empty() {
                self.try_waiting(now_ms);
            }
            actions.into_iter().for_each(|action| self.perform(now_ms, action));
        }
    }

    fn perform(&mut self, now_ms: u64, action: Action) {
        let Some(member) = &mut self.member else { return };
        match action {
            Action::Send { to, message } => {
                if let Some((from, forged)) = self.sabotage.outgoing(member, to, &message) {
                    member.on_message(now_ms, from, forged);
                }
                self.out.push(Out::Peer(to, message));
            }
            Action::Ask { epoch, change } => {
                if let Some(map) = self.sabotage.commits_alone(member, &change) {
                    let index = self.disk.map.as_ref().map_or(0, |(index, _)| *index) + 1;
                    self.disk.map = Some((index, Arc::new(map.clone())));
                    member.on_map(index, Arc::new(map), now_ms);
                }
                self.out.push(Out::Manager { epoch, change });
            }
            Action::LookForMap => (),
            Action::Apply { stream, from, effect, is_dropped } => self.apply((stream, from), &effect, is_dropped),
            Action::TakeOver { stream, from, position, key, content } => {
                let Load::Content(content) = &*self.loads.get(&content) else { return };
                self.disk.files.log.insert(position, (vec![key.clone()], Did::Healed));
                self.disk.files.state.take_over(&key, content);
                member.healed((stream, from), position, vec![key]);
            }
            Action::TakeOut { stream, from, position, keys } => {
                self.disk.files.log.insert(position, (keys.clone(), Did::Healed));
                keys.iter().for_each(|key| self.disk.files.state.take_out(key));
                member.healed((stream, from), position, keys);
            }
            Action::KeepMark { mark } => {
                self.disk.files.mark = mark;
                (self.disk.lost_power, self.disk.older_since) = (false, None);
            }
            Action::KeepFloor { floor } => self.disk.files.index.trim(floor),
            Action::Flush { asked, mark } => {
                self.out.push(Out::Flush { asked, mark, files: Box::new(self.disk.snapshot()) });
            }
            Action::Sync { asked, objects } => {
                self.out.push(Out::Sync { asked, objects: self.disk.snapshot_of(&objects) })
            }
            Action::Reply(reply) => self.reply(reply),
            Action::DropReply(reply) => drop(self.replies.remove(&reply)),
            Action::Unlocked => self.is_unlocked = true,
            Action::Compare { stream, from, number, keys, .. } => self.tell_compared(stream, from, number, &keys),
            Action::Compared { from, number, content } => self.compared(from, number, content.as_ref()),
            other => self.perform_for_stream(now_ms, other),
        }
    }

    /// What makes members equal beside their effects.
    fn perform_for_stream(&mut self, now_ms: u64, action: Action) {
        let Some(member) = &mut self.member else { return };
        match action {
            Action::CopyResults { to, stream, except, below } => {
                let stays = |kept: &Kept| kept.position < below && !except.contains(&kept.position);
                let results = self.disk.files.results.iter().filter(|(_, kept)| stays(kept));
                let content = self.loads.put(Load::Results(results.map(|(r, k)| (*r, k.clone())).collect()));
                self.out.push(Out::Peer(to, Message::ToMember(stream, ToMember::Results { content })));
            }
            Action::KeepResults { stream, from, content } => {
                let Load::Results(results) = &*self.loads.get(&content) else { return };
                for (request, kept) in results {
                    self.disk.files.results.entry(*request).or_insert_with(|| kept.clone());
                }
                self.out.push(Out::Peer(from, Message::ToPrimary(stream, ToPrimary::ResultsKept)));
            }
            Action::Forget { stream, from, positions } => {
                self.disk.is_torn |= self.disk.lost_power;
                let goes = |kept: &Kept| positions.as_ref().is_none_or(|gone| gone.contains(&kept.position));
                let mark = self.disk.files.mark;
                let above = self.disk.files.log.iter_mut().filter(|(at, _)| **at > mark);
                above.for_each(|(_, (_, did))| *did = Did::Void);
                let stays = self.sabotage.keeps_other_results();
                self.disk.files.results.retain(|_, kept| stays || !goes(kept));
                self.out.push(Out::Peer(from, Message::ToPrimary(stream, ToPrimary::Forgotten)));
            }
            Action::ForgetOwn { positions } => {
                let files = &mut self.disk.files;
                let voided = files.log.iter_mut().filter(|(at, _)| positions.contains(at));
                voided.for_each(|(_, (_, did))| *did = Did::Void);
                files.results.retain(|_, kept| !positions.contains(&kept.position));
            }
            Action::Fetch { stream, from, positions } => {
                let effects = self.disk.load(&positions);
                self.out.push(Out::Peer(from, Message::ToPrimary(stream, ToPrimary::Fetched { effects })));
            }
            Action::Adopt { effect, .. } => {
                let load = self.loads.get(&effect.payload.joined());
                let Load::Fx(fx, op, kept) = &*load else { return };
                if let Err(what) = self.disk.apply(&effect, fx, *op, Did::Applied) {
                    self.broken = Some(format!("a new primary could not adopt {what}"));
                }
                effect.request.iter().for_each(|r| drop(self.disk.files.results.insert(*r, kept.clone())));
            }
            Action::Load { positions } => member.loaded(now_ms, self.disk.load(&positions)),
            Action::List { stream, to, of, from } => {
                let (keys, next) = self.disk.files.state.keys_from(from);
                if to == self.id {
                    member.listed(now_ms, of, stream, Listed { is_own: true, from, keys: &keys, next });
                } else {
                    // What the index does not know any more it must not seem to know after a restart.
                    self.disk.files.index = member.journal().index.clone();
                    self.disk.files.log_floor = self.disk.files.index.floor();
                    self.out.push(Out::Peer(to, Message::ToPrimary(stream, ToPrimary::Listing { from, keys, next })));
                }
            }
            other => self.perform_for_heal(now_ms, other),
        }
    }

    fn apply(&mut self, at: (Stream, BrickId), effect: &Ordered, is_dropped: bool) {
        let Some(member) = &mut self.member else { return };
        let load = self.loads.get(&effect.payload.joined());
        let Load::Fx(fx, op, kept) = &*load else { return };
        let did = if is_dropped { Did::Dropped } else { Did::Applied };
        if let Err(what) = self.disk.apply(effect, fx, *op, did) {
            self.broken = Some(format!("a member could not apply {what}"));
        }
        effect.request.iter().for_each(|request| drop(self.disk.files.results.insert(*request, kept.clone())));
        member.applied(at, effect, is_dropped, MemberOutcome::Done, FreeSpace::UNKNOWN);
    }
}
