//! Effects of what lies between sets: claims, transactions, copies of directories.

use super::brick::Brick;
use super::history::{Held, History, OTHER, acl};
use crate::BrickStore as _;
use crate::sim::rng::Rng;
use brickfs_common::attr::Kind;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_records::effect::{Claim, Commitment, CopyOf, Item, Old, Rest, Step};
use brickfs_records::meta::Position;

impl History {
    pub(super) fn claim(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let place = self.free_place(rng, brick)?;
        if let Some(claim) = brick.store.claim(&place.parent(), &place.name).unwrap()
            && rng.is_one_in(2)
        {
            return Some(vec![Step::DropClaim { place, gfid: claim.gfid }]);
        }
        let items = vec![Item::Name { place, new: Some(self.new_claim(rng)), old: Old::Absent }];
        let (tx, rests) = (TxId([0; 16]), vec![None]);
        Some(vec![Step::Finish { tx, is_committed: true, items, rests, parts: 0, is_parked: false }])
    }

    fn new_claim(&mut self, rng: &mut Rng) -> Claim {
        Claim { gfid: self.gfid(rng).0, home: OTHER }
    }

    pub(super) fn prepare(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (place, gfid, kind) = self.named(rng, brick)?;
        let is_dir = kind == Kind::Directory;
        let old = Old::Native(gfid.0, kind);
        let items = match rng.below(4) {
            0 if is_dir && self.is_empty(brick, &gfid) => {
                vec![Item::Name { place, new: None, old }, Item::Close { gfid: gfid.0 }]
            }
            1 if !is_dir => vec![Item::Drop { place, gfid: gfid.0 }],
            2 if !is_dir => vec![Item::Name { place, new: Some(self.new_claim(rng)), old }],
            _ => {
                let to = self.free_place(rng, brick)?;
                if !self.may_go(brick, &gfid, kind, &to.parent()) {
                    return None;
                }
                vec![Item::Move { gfid: gfid.0, from: place, to }]
            }
        };
        let tx = TxId(self.gfid(rng).0);
        self.held.push(Held { tx, items: items.clone(), is_finished: false });
        Some(vec![Step::Prepare { tx, part: 0, coordinator: OTHER, items }])
    }

    /// Finishes or undoes a transaction, or lets go what it has parked.
    pub(super) fn settle(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        if self.held.is_empty() {
            return None;
        }
        let index = rng.below(self.held.len());
        let Held { tx, items, is_finished } = self.held[index].clone();
        if is_finished && rng.is_one_in(3) && self.can_be_given_back(brick, &items) {
            // The coordinator has lost the commit with its disk's power.
            self.held.remove(index);
            let rests = vec![None; items.len()];
            return Some(vec![Step::Finish { tx, is_committed: false, items, rests, parts: 1, is_parked: false }]);
        }
        if is_finished {
            self.held.remove(index);
            return Some(vec![self.release(rng, brick, tx, &items)]);
        }
        let is_committed = !rng.is_one_in(4);
        let (mut rests, mut touches) = (Vec::new(), Vec::new());
        for item in &items {
            let mut rest = None;
            match item {
                Item::Name { old: Old::Native(gfid, kind), place, .. } if *kind != Kind::Directory => {
                    rest = Some(self.rest(rng, brick, &Gfid(*gfid)));
                    touches.push(self.touch(brick, place.parent, 0));
                }
                Item::Name { .. } | Item::Handover { .. } => {}
                Item::Drop { gfid, place } => {
                    rest = Some(self.rest(rng, brick, &Gfid(*gfid)));
                    touches.push(self.touch(brick, place.parent, 0));
                }
                Item::Move { gfid, from, to } => {
                    let kind = brick.store.meta(&Gfid(*gfid)).unwrap().kind;
                    touches.extend(self.touches(brick, from, to, kind, 0));
                    // Somebody may have moved a directory above since it was held.
                    if is_committed && !self.may_go(brick, &Gfid(*gfid), kind, &to.parent()) {
                        return None;
                    }
                }
                Item::Close { gfid } => {
                    let (parent, _) = brick.store.dir_place(&Gfid(*gfid)).unwrap().unwrap();
                    touches.push(self.touch(brick, parent.0, -1));
                }
            }
            rests.push(rest);
        }
        match is_committed {
            true => self.held[index].is_finished = true,
            false => drop(self.held.remove(index)),
        }
        let mut steps = vec![Step::Finish { tx, is_committed, items, rests, parts: 1, is_parked: is_committed }];
        if is_committed {
            steps.extend(touches);
        }
        Some(steps)
    }

    /// Nobody has taken the places since.
    fn can_be_given_back(&self, brick: &mut Brick, items: &[Item]) -> bool {
        items.iter().all(|item| match item {
            Item::Name { place, .. } | Item::Drop { place, .. } | Item::Move { from: place, .. } => {
                let is_here = brick.store.has_dir(&place.parent()).unwrap();
                is_here && brick.store.entry(&place.parent(), &place.name).unwrap().is_none()
            }
            Item::Close { .. } | Item::Handover { .. } => true,
        }) && !items.iter().any(|item| matches!(item, Item::Move { .. }))
    }

    fn release(&self, rng: &mut Rng, brick: &mut Brick, tx: TxId, items: &[Item]) -> Step {
        let mut parked = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let (gfid, is_file) = match item {
                Item::Name { old: Old::Native(gfid, kind), .. } if *kind != Kind::Directory => (gfid, true),
                Item::Drop { gfid, .. } => (gfid, true),
                Item::Close { gfid } => (gfid, false),
                _ => continue,
            };
            let rest = is_file.then(|| match brick.store.link_count(&Gfid(*gfid)) {
                Ok(0) if rng.is_one_in(3) => Rest::Orphan,
                Ok(0) | Err(_) => Rest::Gone,
                Ok(_) => Rest::Linked,
            });
            parked.push((index as u16, *gfid, rest));
        }
        Step::Release { tx, parts: 1, parked }
    }

    pub(super) fn commit(&mut self, rng: &mut Rng) -> Option<Vec<Step>> {
        if self.commits.len() < 3 || rng.is_one_in(2) {
            let tx = TxId(self.gfid(rng).0);
            self.commits.push((tx, false));
            let participants = vec![(OTHER, vec![Item::Close { gfid: self.gfid(rng).0 }])];
            return Some(vec![Step::Commit { tx, commitment: Commitment { participants, change: None } }]);
        }
        let index = rng.below(self.commits.len());
        let tx = self.commits[index].0;
        if std::mem::replace(&mut self.commits[index].1, true) {
            self.commits.remove(index);
            return Some(vec![Step::Forget { tx }]);
        }
        Some(vec![Step::Flushed { tx }])
    }

    fn copy_of(&self, rng: &mut Rng, gfid: Gfid) -> CopyOf {
        let position = Position { epoch: 1, seq: self.position.seq };
        let default_acl = rng.is_one_in(3).then(|| acl(8));
        let perm = rng.pick(&[0o755, 0o2755]);
        CopyOf { gfid: gfid.0, home: OTHER, position, perm, uid: 1, gid: 2, project: 0, default_acl }
    }

    pub(super) fn copy(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let place = self.free_place(rng, brick)?;
        let gfid = self.gfid(rng);
        self.dirs.push(gfid);
        self.copies.push(gfid);
        Some(vec![Step::Copy { place, copy: self.copy_of(rng, gfid) }])
    }

    pub(super) fn change_copy(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let gfid = if self.copies.is_empty() { return None } else { rng.pick(&self.copies) };
        if !brick.store.has_dir(&gfid).unwrap() || self.is_held(&gfid) {
            return None;
        }
        match rng.below(3) {
            0 => Some(vec![Step::Inherit { copy: self.copy_of(rng, gfid) }]),
            1 if self.is_empty(brick, &gfid) => Some(vec![Step::RemoveDir { gfid: gfid.0 }]),
            _ => {
                let to = self.free_place(rng, brick)?;
                let may = self.may_go(brick, &gfid, Kind::Directory, &to.parent());
                may.then(|| vec![Step::Follow { gfid: gfid.0, to, position: self.position }])
            }
        }
    }
}
