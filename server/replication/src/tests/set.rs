//! A set whose members are driven at once, without stores.

use crate::base::Options;
use crate::journal::Journal;
use crate::key::Key;
use crate::member::{Member, Start};
use crate::message::{Action, Flusher, MemberOutcome, Message, Ordered, Stream, ToMember, ToPrimary};
use crate::position::Position;
use crate::replies::Waits;
use crate::rollback::Rollback;
use crate::space::FreeSpace;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, NodeId, SetId};
use brickfs_common::membership::lease::{LEASE_MS, Lease};
use brickfs_common::membership::transition::{SetChange, apply_change};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub const P: BrickId = BrickId([0; 16]);
pub const A: BrickId = BrickId([1; 16]);
pub const B: BrickId = BrickId([2; 16]);

pub fn set_of(count: u8) -> SetMap {
    let member = |i: u8| MemberMap {
        brick: BrickId([i; 16]),
        incarnation: 1,
        node: NodeId([i; 16]),
        node_name: String::new(),
        path: String::new(),
    };
    SetMap::first(SetId(0), (0..count).map(member).collect())
}

pub fn key(id: u8) -> Key {
    Key::Object { gfid: Gfid([id; 16]) }
}

pub fn looked_at(id: u8) -> Waits {
    Waits { looked_at: vec![key(id)], ..Waits::default() }
}

/// A set whose members do at once what they are told, except who is in `silent`.
pub struct Set {
    pub now_ms: u64,
    pub index: u64,
    pub map: SetMap,
    pub members: BTreeMap<BrickId, Member>,
    pub logs: BTreeMap<BrickId, BTreeMap<Position, Ordered>>,
    pub silent: BTreeSet<BrickId>,
    /// Messages from the first to the second are lost.
    pub cut: BTreeSet<(BrickId, BrickId)>,
    /// The sender and the receiver of each effect that has arrived.
    pub carried: Vec<(BrickId, BrickId)>,
    pub refuses: Option<BrickId>,
    pub hangs: Option<BrickId>,
    pub holds_flushes: bool,
    pub hung: Vec<Action>,
    pub flushed: Vec<BrickId>,
    /// Syncs that were asked for; the test ends them.
    pub syncing: Vec<(BrickId, Flusher, Vec<Gfid>)>,
    /// The rollbacks that each member has found. `None`: the members do not look for any.
    pub rollbacks: Option<Vec<(BrickId, Rollback)>>,
    pub replies: Vec<u64>,
    pub dropped: Vec<u64>,
    pub asked: Vec<SetChange>,
    pub applied: Vec<(BrickId, u64, bool)>,
    pub healed: Vec<(BrickId, Key)>,
    pub compared: Vec<(BrickId, u64, bool)>,
}

impl Set {
    pub fn new(count: u8) -> Set {
        let map = set_of(count);
        let mut set = Set {
            now_ms: 10_000,
            index: 0,
            members: BTreeMap::new(),
            logs: map.members.iter().map(|member| (member.brick, BTreeMap::new())).collect(),
            map,
            silent: BTreeSet::new(),
            cut: BTreeSet::new(),
            carried: Vec::new(),
            refuses: None,
            hangs: None,
            holds_flushes: false,
            hung: Vec::new(),
            flushed: Vec::new(),
            syncing: Vec::new(),
            rollbacks: None,
            replies: Vec::new(),
            dropped: Vec::new(),
            asked: Vec::new(),
            applied: Vec::new(),
            healed: Vec::new(),
            compared: Vec::new(),
        };
        (0..count).for_each(|i| set.start(BrickId([i; 16]), 1, Journal::default()));
        set.pump();
        // Who starts leads after a lease.
        set.now_ms += 3 * LEASE_MS;
        set.tick();
        set.asked.clear();
        set
    }

    pub fn start(&mut self, me: BrickId, run: u64, journal: Journal) {
        let map = Arc::new(self.map.clone());
        let lease = Lease::new(me, LEASE_MS, run, self.now_ms, &map);
        let options = Options::default();
        let start = Start { me, run, first_seq: run * 1000, map: (self.index, map), lease, journal, options };
        self.members.insert(me, Member::start(start, self.now_ms));
    }

    pub fn member(&mut self, brick: BrickId) -> &mut Member {
        self.members.get_mut(&brick).unwrap()
    }

    pub fn tick(&mut self) {
        let now_ms = self.now_ms;
        self.members.values_mut().for_each(|member| member.tick(now_ms));
        self.pump();
    }

    pub fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 250 {
            self.now_ms += 250;
            self.tick();
        }
    }

    /// Decides an effect on the primary.
    pub fn write(&mut self, id: u8, reply: u64) {
        self.write_bytes(id, 0, reply);
    }

    pub fn write_bytes(&mut self, id: u8, count: usize, reply: u64) {
        let now_ms = self.now_ms;
        let primary = self.map.primary;
        let effect = self.member(primary).order(vec![key(id)], &[], None, vec![0; count].into());
        self.logs.get_mut(&primary).unwrap().insert(effect.position, effect.clone());
        self.member(primary).commit(now_ms, effect, Waits::default(), reply);
        self.pump();
    }

    pub fn read(&mut self, id: u8, reply: u64) {
        let (now_ms, primary) = (self.now_ms, self.map.primary);
        self.member(primary).answer(now_ms, looked_at(id), reply);
        self.pump();
    }

    pub fn change(&mut self, change: SetChange) {
        self.commit(apply_change(&self.map, self.map.epoch, &change).unwrap());
    }

    pub fn commit(&mut self, map: SetMap) {
        self.map = map;
        self.index += 1;
        let (index, map, now_ms) = (self.index, Arc::new(self.map.clone()), self.now_ms);
        let silent = self.silent.clone();
        for (_, member) in self.members.iter_mut().filter(|(brick, _)| !silent.contains(brick)) {
            member.on_map(index, map.clone(), now_ms);
        }
        self.pump();
    }

    pub fn take_replies(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.replies)
    }

    /// Does what the members say until they say no more.
    pub fn pump(&mut self) {
        let mut waiting: VecDeque<(BrickId, Action)> = VecDeque::new();
        loop {
            for (brick, member) in &mut self.members {
                waiting.extend(member.take_actions().into_iter().map(|action| (*brick, action)));
            }
            let Some((me, action)) = waiting.pop_front() else { return };
            self.perform(me, action);
        }
    }

    pub fn perform(&mut self, me: BrickId, action: Action) {
        let now_ms = self.now_ms;
        match action {
            Action::Send { to, .. } if self.cut.contains(&(me, to)) => (),
            Action::Send { to, message } if !self.silent.contains(&to) && !self.silent.contains(&me) => {
                let is_effect = matches!(message, Message::Forwarded(_) | Message::ToMember(_, ToMember::Apply { .. }));
                self.carried.extend(is_effect.then_some((me, to)));
                match self.member(to).find_rollback(me, &message).filter(|_| self.rollbacks.is_some()) {
                    Some(rollback) => self.rollbacks.get_or_insert_default().push((to, rollback)),
                    None => self.member(to).on_message(now_ms, me, message),
                }
            }
            Action::Ask { change, .. } => self.asked.push(change),
            Action::Flush { .. } if self.holds_flushes => self.hung.push(action),
            Action::Apply { .. } if self.hangs == Some(me) => self.hung.push(action),
            Action::Apply { stream, from, effect, is_dropped } => {
                self.applied.push((me, effect.position.seq, is_dropped));
                let outcome = match self.refuses == Some(me) {
                    true => MemberOutcome::Refused(Errno::EIO),
                    false => MemberOutcome::Done,
                };
                self.logs.get_mut(&me).unwrap().insert(effect.position, Ordered::clone(&effect));
                let free = FreeSpace { bytes: 150, inodes: 9, reserve_bytes: 100, reserve_inodes: 1 };
                self.member(me).applied((stream, from), &effect, is_dropped, outcome, free);
            }
            Action::Compare { stream, from, number, .. } => {
                self.tell(me, from, stream, ToPrimary::Compared { number, content: Some(Bytes::new()) });
            }
            Action::Compared { from, number, content } => self.compared.push((from, number, content.is_some())),
            Action::TakeOver { stream, from, position, key, .. } => {
                self.healed.push((me, key.clone()));
                self.member(me).healed((stream, from), position, vec![key]);
            }
            Action::TakeOut { stream, from, position, keys } => {
                self.member(me).healed((stream, from), position, keys);
            }
            Action::Heal { to, stream, position, key } => {
                let heal = ToMember::Heal { position, key, content: Bytes::new() };
                self.member(to).on_message(now_ms, me, Message::ToMember(stream, heal));
            }
            Action::CopyResults { to, stream, .. } => {
                let results = ToMember::Results { content: Bytes::new() };
                self.member(to).on_message(now_ms, me, Message::ToMember(stream, results));
            }
            Action::KeepResults { stream, from, .. } => self.tell(me, from, stream, ToPrimary::ResultsKept),
            Action::Forget { stream, from, .. } => self.tell(me, from, stream, ToPrimary::Forgotten),
            Action::Fetch { stream, from, positions } => {
                let effects = positions.iter().map(|at| self.logs[&me][at].clone()).collect();
                self.tell(me, from, stream, ToPrimary::Fetched { effects });
            }
            Action::Adopt { effect, .. } => {
                self.applied.push((me, effect.position.seq, false));
                self.logs.get_mut(&me).unwrap().insert(effect.position, Ordered::clone(&effect));
            }
            Action::Load { positions } => {
                let effects = positions.iter().map(|at| self.logs[&me][at].clone()).collect();
                self.member(me).loaded(now_ms, effects);
            }
            Action::Flush { asked, mark } => {
                self.flushed.push(me);
                self.member(me).flushed(now_ms, asked, mark);
            }
            Action::Sync { asked, objects } => self.syncing.push((me, asked, objects)),
            Action::Reply(reply) => self.replies.push(reply),
            Action::DropReply(reply) => self.dropped.push(reply),
            _ => (),
        }
    }

    pub fn tell(&mut self, me: BrickId, to: BrickId, stream: Stream, message: ToPrimary) {
        let now_ms = self.now_ms;
        self.member(to).on_message(now_ms, me, Message::ToPrimary(stream, message));
    }
}
