//! The manager: one total order of commits, as Raft gives it. It may be away, and it suspects members that
//! are not dead.

use crate::cluster::map::{MemberMap, SetMap};
use crate::ids::{BrickId, NodeId};
use crate::membership::care::{Heard, choose_change};
use crate::membership::replace::{begin_replace, end_replace};
use crate::membership::transition::{SetChange, apply_change, apply_node_loss};
use crate::sim::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// How long one is silent before it counts as lost; less than a lease, so that promises matter.
pub const SILENT_MS: u64 = 1200;

pub struct Manager {
    pub index: u64,
    pub set: Rc<SetMap>,
    heard_ms: BTreeMap<BrickId, u64>,
    /// Whom each node hears, as it says. Of one that is not here nothing is known.
    pub hears: BTreeMap<NodeId, BTreeSet<NodeId>>,
    pub is_away: bool,
    /// Whom the map is to be sent to.
    pub out: Vec<BrickId>,
    /// R4 broken on purpose.
    promotes_anybody: bool,
    /// R7 broken on purpose: another disk does not end the epoch.
    pub renews_quietly: bool,
}

impl Manager {
    pub fn new(set: Rc<SetMap>, promotes_anybody: bool) -> Manager {
        let heard_ms = set.members.iter().map(|member| (member.brick, 0)).collect();
        let (hears, out) = (BTreeMap::new(), Vec::new());
        Manager { index: 0, set, heard_ms, hears, is_away: false, out, promotes_anybody, renews_quietly: false }
    }

    pub fn hear(&mut self, now_ms: u64, brick: BrickId) {
        self.heard_ms.insert(brick, now_ms);
    }

    pub fn asked(&mut self, now_ms: u64, epoch: u64, change: &SetChange) {
        if let SetChange::StartCatchUp { brick, .. } = change
            && let Some(member) = self.set.member(*brick)
            && !self.heard(now_ms).is_there(&self.set, member.node)
        {
            return;
        }
        if let Ok(next) = apply_change(&self.set, epoch, change) {
            self.commit(next);
        }
    }

    /// Who is heard here, and whom those hear that are.
    fn heard(&self, now_ms: u64) -> Heard {
        let is_heard = |member: &&MemberMap| now_ms - self.heard_ms[&member.brick] <= SILENT_MS;
        let nodes = |of: &mut dyn Iterator<Item = &MemberMap>| of.map(|member| member.node).collect();
        Heard {
            heard: nodes(&mut self.set.bricks().filter(is_heard)),
            lost: nodes(&mut self.set.bricks().filter(|member| !is_heard(member))),
            hears: self.hears.clone(),
            ..Heard::default()
        }
    }

    /// Looks who is there, and does what the real manager does. Once in so many looks it takes a living member for lost,
    /// or promotes another one without need.
    pub fn tick(&mut self, now_ms: u64, suspects_one_in: Option<u64>, rng: &mut Rng) {
        let heard = self.heard(now_ms);
        let nodes: Vec<NodeId> = self.set.bricks().map(|member| member.node).collect();
        for node in nodes {
            let is_suspect = suspects_one_in.is_some_and(|count| rng.is_one_in(count));
            if is_suspect || heard.loses(&self.set, node) {
                self.commit(self.lose(node, &heard.heard, rng));
            }
        }
        for _ in 0..self.set.members.len() {
            if let Some(change) = choose_change(&self.set, &heard, |_| true) {
                self.try_change(change);
            }
        }
        if suspects_one_in.is_some_and(|count| rng.is_one_in(count)) {
            let is_heard = |brick: &&BrickId| now_ms - self.heard_ms[*brick] <= SILENT_MS;
            let fit: Vec<BrickId> = self.set.in_sync.iter().filter(is_heard).copied().collect();
            if !fit.is_empty() {
                self.try_change(SetChange::PromotePrimary { brick: fit[rng.below(fit.len() as u64) as usize] });
            }
        }
        self.publish();
    }

    fn lose(&self, node: NodeId, reachable: &BTreeSet<NodeId>, rng: &mut Rng) -> SetMap {
        let leads = self.set.member(self.set.primary).is_some_and(|member| member.node == node);
        if self.promotes_anybody && leads {
            let there: Vec<_> =
                self.set.members.iter().filter(|m| m.node != node && reachable.contains(&m.node)).collect();
            if !there.is_empty() {
                let brick = there[rng.below(there.len() as u64) as usize].brick;
                let mut next = SetMap::clone(&self.set);
                next.catching_up.retain(|other| *other != brick);
                next.in_sync.retain(|other| *other != brick);
                next.in_sync.push(brick);
                next.held.remove(&brick);
                (next.primary, next.epoch) = (brick, next.epoch + 1);
                return next;
            }
        }
        apply_node_loss(&self.set, node, reachable)
    }

    fn try_change(&mut self, change: SetChange) {
        if let Ok(next) = apply_change(&self.set, self.set.epoch, &change) {
            self.commit(next);
        }
    }

    /// A disk is another one, if the set can do without what it had.
    pub fn renew(&mut self, change: SetChange) -> bool {
        let before = self.index;
        if let Ok(next) = apply_change(&self.set, self.set.epoch, &change) {
            let is_quiet =
                self.renews_quietly && (next.primary, &next.in_sync) == (self.set.primary, &self.set.in_sync);
            self.commit(SetMap { epoch: if is_quiet { self.set.epoch } else { next.epoch }, ..next });
        }
        self.index != before
    }

    /// An operator lets another brick take the place of one, or does not want it any more.
    pub fn replace(&mut self, old: BrickId, new: MemberMap, now_ms: u64) -> bool {
        let replaced = match self.set.incoming {
            Some(_) => end_replace(&self.set, old),
            None => begin_replace(&self.set, old, new, now_ms),
        };
        replaced.map(|next| self.commit(next)).is_ok()
    }

    fn commit(&mut self, next: SetMap) {
        if next != *self.set {
            self.index += 1;
            self.set = Rc::new(next);
            self.publish();
        }
    }

    fn publish(&mut self) {
        // Also to those that are members no more, or not yet.
        self.out.extend(self.heard_ms.keys());
    }
}
