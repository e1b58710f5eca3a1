//! What goes wrong, and how it ends.

use super::disk::Disk;
use super::node::Node;
use super::sabotage::Sabotage;
use super::world::{Event, World};
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::ids::NodeId;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::sim::{count_living, index_of};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What kind of faults a history has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Climate {
    /// Of everything some.
    Mixed,
    /// Primaries that are cut off and replaced at once, and many readers: what leases are for.
    Cuts,
    /// Primaries that change often, and clients that ask again late: what becomes of those that return.
    Returns,
    /// Of everything some, and operators with disks: bricks that take the place of others, new disks under a member that
    /// runs, older copies that are put back.
    Disks,
}

impl Climate {
    pub fn of(seed: u64, sabotage: Sabotage) -> Climate {
        match (sabotage, seed % 4) {
            (Sabotage::PromisesNothing | Sabotage::LeadsAtOnce | Sabotage::ServesWithoutGrants, _) => Climate::Cuts,
            (Sabotage::KeepsOtherResults | Sabotage::HealsWithoutRecord, _) => Climate::Returns,
            (Sabotage::BelievesOlderCopies, _) | (Sabotage::None, 1) => Climate::Disks,
            (Sabotage::None, 2) => Climate::Cuts,
            (Sabotage::None, 3) => Climate::Returns,
            _ => Climate::Mixed,
        }
    }

    /// The numbers of `World::fault` that are drawn from.
    fn kinds(self) -> &'static [u64] {
        match self {
            Climate::Mixed => &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17],
            Climate::Cuts => &[4, 6, 12, 12, 16, 16, 16, 17],
            Climate::Returns => &[0, 1, 4, 8, 9, 10, 11, 12, 12, 12, 16, 17],
            Climate::Disks => {
                &[0, 1, 2, 4, 5, 6, 8, 10, 12, 12, 13, 14, 15, 16, 17, 18, 19, 19, 20, 20, 20, 21, 21, 21, 21]
            }
        }
    }
}

impl World {
    pub(super) fn fault(&mut self) {
        if !self.is_stormy {
            return;
        }
        let next = self.rng.between(200, 2200);
        self.after(next, Event::Fault);
        let all = self.nodes.len();
        let (i, other) = (self.rng.below(all as u64) as usize, self.rng.below(all as u64 + 1) as usize);
        let kinds = self.climate.kinds();
        let kind = kinds[self.rng.below(kinds.len() as u64) as usize];
        self.trace(|| format!("fault {kind} at {i} with {other}"));
        match kind {
            0..=2 => {
                self.crash(i);
                let back = self.rng.between(50, 4000);
                self.after(back, Event::Restart(i));
            }
            3 => self.crash(i),
            4 | 5 => self.restart(i),
            6 | 7 if self.nodes[i].member.is_some() && self.paused[i].is_none() => {
                self.paused[i] = Some(Vec::new());
                let pause = self.rng.between(100, 7000);
                self.after(pause, Event::Resume(i));
            }
            // A node alone, with or without its way to the manager.
            8 => self.cut.extend((0..=all).flat_map(|j| [(i, j), (j, i)])),
            9 => self.cut.extend((0..all).flat_map(|j| [(i, j), (j, i)])),
            // One link, in both directions or in one.
            10 => self.cut.extend([(i, other), (other, i)]),
            11 => drop(self.cut.insert((i, other))),
            12 => self.cut.clear(),
            13 => {
                self.manager.is_away = true;
                let away = self.rng.between(500, 5000);
                self.after(away, Event::ManagerBack);
            }
            14 if self.has_power_losses => {
                // Of one host, or of all.
                let hosts = if self.rng.is_one_in(3) { 0..all } else { i..i + 1 };
                for host in hosts {
                    self.crash(host);
                    self.nodes[host].disk.lose_power(&mut self.rng);
                    self.is_lost = false;
                    let back = self.rng.between(50, 3000);
                    self.after(back, Event::Restart(host));
                }
            }
            15 if self.rng.is_one_in(3) => self.wipe(i),
            // The primary alone and taken for lost at once, while the process of another one is restarted (PROTOCOL 15).
            16 | 17 => {
                let primary = index_of(self.manager.set.primary);
                self.cut.extend((0..=all).flat_map(|j| [(primary, j), (j, primary)]));
                self.manager.hear(0, self.manager.set.primary);
                if i != primary && kind == 16 {
                    self.crash(i);
                    let back = self.rng.between(10, 200);
                    self.after(back, Event::Restart(i));
                }
            }
            18 => drop(self.renew(i)),
            19 => self.replace(i),
            20 => self.copies[i] = Some(self.nodes[i].disk.clone()),
            21 => self.put_back(i),
            _ => (),
        }
    }

    pub(super) fn crash(&mut self, i: usize) {
        self.paused[i] = None;
        self.nodes[i].crash();
        self.trace(|| format!("crash {i}"));
    }

    pub(super) fn restart(&mut self, i: usize) {
        if self.nodes[i].member.is_some() {
            return;
        }
        // A machine that starts again has a new clock.
        if self.rng.is_one_in(3) {
            let base_ms = self.rng.below(5000);
            (self.clocks[i].base_ms, self.clocks[i].since_ms) = (base_ms, self.now_ms);
        }
        let now_ms = self.local_ms(i);
        self.nodes[i].start(now_ms);
        self.trace(|| format!("start {i}"));
        self.send_of(i);
    }

    /// A dead member comes back with an empty disk (R7), where the set can do without what it had.
    fn wipe(&mut self, i: usize) {
        if self.nodes[i].member.is_some() {
            return;
        }
        if self.renew(i) {
            let map = (self.manager.index, Arc::new((*self.manager.set).clone()));
            self.nodes[i].wipe(map);
            self.trace(|| format!("wiped {i}"));
            self.restart(i);
        }
    }

    /// A member is to start again empty. If it runs, it goes on with what it has until it hears of that.
    fn renew(&mut self, i: usize) -> bool {
        let (brick, set) = (self.nodes[i].id, self.manager.set.clone());
        let is_up = |brick| self.nodes[index_of(brick)].member.is_some();
        let successor = set.successors(brick).map(|member| member.brick).find(|other| is_up(*other));
        let incarnation = set.member(brick).map_or(0, |member| member.incarnation);
        let is_renewed = self.manager.renew(SetChange::RenewBrick { brick, incarnation, successor });
        if is_renewed {
            self.trace(|| format!("renewed {i}: {}", self.describe()));
            self.copies[i] = None;
            self.send_maps();
        }
        is_renewed
    }

    /// The spare node's brick is to take the place of another one, or is not wanted any more.
    fn replace(&mut self, i: usize) {
        let set = self.manager.set.clone();
        let spare = self.nodes.len() - 1;
        let id = self.nodes[spare].id;
        let old = set.incoming.as_ref().map_or(self.nodes[i].id, |incoming| incoming.replaces);
        let has_place = set.members.iter().any(|member| member.brick == id);
        if has_place || (set.incoming.is_some() && !self.rng.is_one_in(6)) {
            return;
        }
        let incarnation = self.nodes[spare].disk.incarnation;
        let new =
            MemberMap { brick: id, incarnation, node: NodeId(id.0), node_name: String::new(), path: String::new() };
        if self.manager.replace(old, new, self.now_ms) {
            self.trace(|| format!("replacing {old:?}: {}", self.describe()));
            self.send_maps();
        }
    }

    /// The node of a member is stopped, and an older copy of its brick put back. Not where nobody else in sync is there:
    /// such a set waits for its operator. Nor one that is so young that the node cannot tell (two barriers).
    fn put_back(&mut self, i: usize) {
        let id = self.nodes[i].id;
        let others = self.manager.set.in_sync.iter().filter(|brick| **brick != id).map(|brick| index_of(*brick));
        let is_whole = |other: usize| self.nodes[other].member.is_some() && !self.nodes[other].disk.lost_power;
        // One of a former disk is none of this brick's.
        let (known, incarnation) = (self.nodes[i].known, self.nodes[i].disk.incarnation);
        let is_older = |copy: &Disk| copy.incarnation == incarnation && known.tells_older(copy);
        let Some(mut copy) = self.copies[i].take().filter(is_older) else { return };
        if others.into_iter().any(is_whole) {
            self.crash(i);
            // The map is not on the brick.
            copy.map = self.nodes[i].disk.map.take();
            self.nodes[i].disk = copy;
            self.trace(|| format!("an older copy is put back at {i}"));
            self.put_back_count += 1;
            self.restart(i);
        }
    }

    /// The storm is over. Some stay dead, as many as a set survives.
    pub fn calm(&mut self) {
        self.is_stormy = false;
        self.cut.clear();
        self.manager.is_away = false;
        let all = self.nodes.len();
        let dead: BTreeSet<usize> = (0..all).filter(|_| self.rng.is_one_in(5)).collect();
        let in_sync_lives = self.has_source(|i| !dead.contains(&i));
        let set = &self.manager.set;
        let may_stay_dead = count_living(set, &dead) >= set.min_in_sync() && in_sync_lives;
        for i in 0..all {
            if may_stay_dead && dead.contains(&i) {
                self.crash(i);
            } else {
                self.resume(i);
                self.restart(i);
            }
        }
        self.trace(|| format!("calm; dead stay {dead:?}: {may_stay_dead}"));
    }

    /// Whether a member of the last in_sync is there that has all of it, or all of them are, so that it can be told who
    /// has most (R4, PROTOCOL 19).
    pub fn in_sync_lives(&self) -> bool {
        self.has_source(|i| self.nodes[i].member.is_some())
    }

    fn has_source(&self, lives: impl Fn(usize) -> bool) -> bool {
        let mut in_sync = self.manager.set.in_sync.iter().map(|brick| index_of(*brick));
        let is_whole = |i: usize| lives(i) && !self.nodes[i].disk.lost_power;
        let is_older = |i: usize| self.nodes[i].disk.older_since.is_some();
        in_sync.clone().any(is_whole) || (in_sync.clone().all(lives) && !in_sync.all(is_older))
    }

    /// Whether all that live are in sync, and the set takes changes.
    pub fn is_healed(&self) -> bool {
        let set = &self.manager.set;
        // Those that are none of the set, or not any more, are left alone.
        let living = self.nodes.iter().filter(|node| node.member.is_some() && set.member(node.id).is_some());
        living.map(|node| node.id).all(|id| set.in_sync.contains(&id)) && !set.is_read_only()
    }

    /// A difference between members in sync.
    pub fn find_difference(&self) -> Option<String> {
        let set = &self.manager.set;
        let is_member = |node: &&Node| node.member.is_some() && set.member(node.id).is_some();
        let living: Vec<_> = self.nodes.iter().filter(is_member).collect();
        let first = living.first()?;
        let other = living.iter().find(|node| node.disk.files.state != first.disk.files.state)?;
        let (a, b) = (&first.disk.files.state, &other.disk.files.state);
        let name = a.names.iter().find(|(place, name)| b.names.get(*place) != Some(*name));
        let object = a.objects.iter().find(|(gfid, object)| b.objects.get(*gfid) != Some(*object));
        let theirs = object.map(|(gfid, _)| b.objects.get(gfid));
        Some(format!("members {:?} and {:?} differ: {name:?} {object:?} {theirs:?}", first.id, other.id))
    }
}
