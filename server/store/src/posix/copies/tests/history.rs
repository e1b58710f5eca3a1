//! Effects at random, as a volume decides them: each can be applied where it comes.

use super::brick::{Brick, SET};
use crate::BrickStore as _;
use crate::posix::apply::{ACCESS_ACL, DEFAULT_ACL};
use crate::sim::rng::Rng;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Effect, Item, NewObject, Old, Outcome, Place, Rest, Step};
use brickfs_records::meta::Position;

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// How often the dice are cast for one effect.
const TRIES: usize = 8;
pub const OTHER: SetId = SetId(1);

/// A transaction that holds something here.
#[derive(Clone)]
pub struct Held {
    pub tx: TxId,
    pub items: Vec<Item>,
    pub is_finished: bool,
}

/// Makes effects for one brick.
#[derive(Clone)]
pub struct History {
    /// Distinguishes what is made in this branch.
    pub branch: u8,
    pub position: Position,
    pub has_copies: bool,
    pub(super) made: u64,
    pub(super) files: Vec<Gfid>,
    pub(super) dirs: Vec<Gfid>,
    pub(super) copies: Vec<Gfid>,
    pub(super) held: Vec<Held>,
    pub(super) commits: Vec<(TxId, bool)>,
}

pub fn acl(user: u32) -> Vec<u8> {
    let entries: [(u16, u16, u32); 5] =
        [(1, 7, u32::MAX), (2, 5, user), (4, 5, u32::MAX), (16, 5, u32::MAX), (32, 1, u32::MAX)];
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, perm, id) in entries {
        bytes.extend_from_slice(&tag.to_le_bytes());
        bytes.extend_from_slice(&perm.to_le_bytes());
        bytes.extend_from_slice(&id.to_le_bytes());
    }
    bytes
}

impl History {
    pub fn new(has_copies: bool) -> History {
        let position = Position { epoch: 1, seq: 100 };
        let (files, dirs, copies) = (Vec::new(), vec![Gfid::ROOT], Vec::new());
        History { branch: 0, position, has_copies, made: 0, files, dirs, copies, held: Vec::new(), commits: Vec::new() }
    }

    /// The next effect, if the dice fall on something that can be done.
    pub fn next(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Effect> {
        let steps = (0..TRIES).find_map(|_| self.steps(rng, brick))?;
        self.position.seq += 1;
        let time = Timestamp { sec: 1_700_000_000 + self.position.seq as i64, nsec: u32::from(self.branch) };
        Some(Effect { position: self.position, time, client: [0; 16], request: 0, steps, outcome: Outcome::default() })
    }

    fn steps(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        match rng.below(if self.has_copies { 42 } else { 36 }) {
            0..=4 => self.make(rng, brick),
            5..=6 => self.write(rng, brick),
            7 => self.cut(rng, brick),
            8..=11 => self.attributes(rng, brick),
            12..=14 => self.link(rng, brick),
            15..=16 => self.unlink(rng, brick),
            17..=20 => self.remove_dir(rng, brick),
            21..=24 => self.rename(rng, brick),
            25..=27 => self.exchange(rng, brick),
            28 => self.claim(rng, brick),
            29..=31 => self.prepare(rng, brick),
            32..=34 => self.settle(rng, brick),
            35 => self.commit(rng),
            36..=37 => self.copy(rng, brick),
            _ => self.change_copy(rng, brick),
        }
    }

    pub(super) fn gfid(&mut self, rng: &mut Rng) -> Gfid {
        self.made += 1;
        let mut gfid = [self.branch; 16];
        gfid[2] = 0x55; // never the root's
        gfid[0] = rng.below(4) as u8;
        gfid[1] = rng.below(256) as u8; // so that objects are healed in another order than they were made in
        gfid[8..].copy_from_slice(&(self.made | u64::from(self.branch) << 32).to_be_bytes());
        Gfid(gfid)
    }

    pub(super) fn is_held(&self, gfid: &Gfid) -> bool {
        let holds = |item: &Item| match item {
            Item::Name { old: Old::Native(held, _), .. } => *held == gfid.0,
            Item::Name { .. } | Item::Handover { .. } => false,
            Item::Drop { gfid: held, .. } | Item::Move { gfid: held, .. } | Item::Close { gfid: held } => {
                *held == gfid.0
            }
        };
        self.held.iter().any(|held| held.items.iter().any(holds))
    }

    fn is_place_held(&self, place: &Place) -> bool {
        let holds = |item: &Item| match item {
            Item::Name { place: held, .. } | Item::Drop { place: held, .. } => held == place,
            Item::Move { from, to, .. } => from == place || to == place,
            Item::Close { gfid } => *gfid == place.parent,
            Item::Handover { .. } => false,
        };
        self.held.iter().any(|held| held.items.iter().any(holds))
    }

    fn dir(&self, rng: &mut Rng, brick: &mut Brick) -> Option<Gfid> {
        let dir = rng.pick(&self.dirs);
        (brick.store.has_dir(&dir).unwrap() && !self.is_held(&dir)).then_some(dir)
    }

    fn place(&self, rng: &mut Rng, brick: &mut Brick) -> Option<Place> {
        let parent = self.dir(rng, brick)?.0;
        let place = Place { parent, name: rng.pick(&NAMES).into() };
        (!self.is_place_held(&place)).then_some(place)
    }

    /// The object at a place that is homed here.
    fn native(&self, brick: &mut Brick, place: &Place) -> Option<(Gfid, Kind)> {
        let meta = brick.store.entry(&place.parent(), &place.name).unwrap()?;
        (meta.kind != Kind::Directory || meta.home == SET).then_some((meta.gfid, meta.kind))
    }

    pub(super) fn free_place(&self, rng: &mut Rng, brick: &mut Brick) -> Option<Place> {
        let place = self.place(rng, brick)?;
        self.native(brick, &place).is_none().then_some(place)
    }

    /// A name with an object that nothing holds.
    pub(super) fn named(&self, rng: &mut Rng, brick: &mut Brick) -> Option<(Place, Gfid, Kind)> {
        let place = self.place(rng, brick)?;
        let (gfid, kind) = self.native(brick, &place)?;
        (!self.is_held(&gfid)).then_some((place, gfid, kind))
    }

    fn file(&self, rng: &mut Rng, brick: &mut Brick) -> Option<Gfid> {
        if self.files.is_empty() {
            return None;
        }
        let gfid = rng.pick(&self.files);
        brick.store.meta(&gfid).is_ok_and(|meta| meta.kind == Kind::File).then_some(gfid)
    }

    pub(super) fn rest(&self, rng: &mut Rng, brick: &mut Brick, gfid: &Gfid) -> Rest {
        match brick.store.link_count(gfid).unwrap() {
            0 | 1 if rng.is_one_in(3) => Rest::Orphan,
            0 | 1 => Rest::Gone,
            _ => Rest::Linked,
        }
    }

    pub(super) fn touch(&self, brick: &mut Brick, dir: [u8; 16], delta: i32) -> Step {
        let subdirs = brick.store.meta(&Gfid(dir)).unwrap().subdirs.saturating_add_signed(delta);
        Step::TouchDir { gfid: dir, subdirs: (delta != 0).then_some(subdirs) }
    }

    pub(super) fn touches(&self, brick: &mut Brick, from: &Place, to: &Place, kind: Kind, lost: i32) -> Vec<Step> {
        let delta = i32::from(kind == Kind::Directory);
        if from.parent == to.parent {
            return vec![self.touch(brick, to.parent, -lost)];
        }
        vec![self.touch(brick, from.parent, -delta), self.touch(brick, to.parent, delta - lost)]
    }

    fn make(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let place = self.free_place(rng, brick)?;
        let kind = rng.pick(&[
            Kind::File,
            Kind::File,
            Kind::File,
            Kind::Directory,
            Kind::Directory,
            Kind::Symlink,
            Kind::Fifo,
        ]);
        let gfid = self.gfid(rng);
        let has_acl = kind != Kind::Symlink && rng.is_one_in(4);
        let object = NewObject {
            gfid: gfid.0,
            kind,
            perm: rng.pick(&[0o644, 0o755, 0o2750, 0o4711]),
            uid: rng.below(3) as u32,
            gid: rng.below(3) as u32,
            project: rng.below(2) as u32,
            rdev: 0,
            target: if kind == Kind::Symlink { b"some/where".to_vec() } else { Vec::new() },
            access_acl: has_acl.then(|| acl(5)),
            default_acl: (has_acl && kind == Kind::Directory).then(|| acl(6)),
        };
        let mut steps = Vec::new();
        if let Some(claim) = brick.store.claim(&place.parent(), &place.name).unwrap() {
            steps.push(Step::DropClaim { place: place.clone(), gfid: claim.gfid });
        }
        let touch = self.touch(brick, place.parent, i32::from(kind == Kind::Directory));
        match kind {
            Kind::Directory => self.dirs.push(gfid),
            _ => self.files.push(gfid),
        }
        steps.extend([Step::Make { place, object }, touch]);
        Some(steps)
    }

    fn write(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let gfid = self.file(rng, brick)?.0;
        let offset = rng.pick(&[0, 4096, 10_000, 70_000, 200_000]);
        Some(vec![Step::Write { gfid, offset, length: 1 + rng.below(30_000) as u32, append: false }])
    }

    fn cut(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let gfid = self.file(rng, brick)?.0;
        let (offset, length) = (rng.below(150_000) as u64, 1 + rng.below(80_000) as u64);
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let mode = rng.pick(&[punch, punch, libc::FALLOC_FL_KEEP_SIZE, 0, libc::FALLOC_FL_ZERO_RANGE]);
        Some(vec![Step::Fallocate { gfid, mode, offset, length }])
    }

    fn attributes(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (_, gfid, kind) = self.named(rng, brick)?;
        let is_plain = kind != Kind::Symlink;
        let name = rng.pick(&["user.a", "user.b", ACCESS_ACL, DEFAULT_ACL, "security.capability"]);
        let fits = match name {
            DEFAULT_ACL => kind == Kind::Directory,
            "security.capability" => kind == Kind::File,
            _ => is_plain,
        };
        if rng.is_one_in(2) && fits {
            let value = match name {
                ACCESS_ACL | DEFAULT_ACL => acl(rng.below(9) as u32),
                "security.capability" => [&[1, 0, 0, 2][..], &[1; 16]].concat(),
                _ => vec![rng.below(256) as u8; 1 + rng.below(300)],
            };
            let value = (!rng.is_one_in(3)).then_some(value);
            return Some(vec![Step::Xattr { gfid: gfid.0, name: name.into(), value }]);
        }
        let time = |rng: &mut Rng| Timestamp { sec: 1_000_000 + rng.below(1000) as i64, nsec: 7 };
        Some(vec![Step::SetAttr {
            gfid: gfid.0,
            perm: (is_plain && rng.is_one_in(2)).then(|| rng.pick(&[0o600, 0o777, 0o6755])),
            uid: rng.is_one_in(3).then(|| rng.below(9) as u32),
            gid: rng.is_one_in(3).then(|| rng.below(9) as u32),
            size: (kind == Kind::File && rng.is_one_in(2)).then(|| rng.below(120_000) as u64),
            atime: None,
            mtime: rng.is_one_in(2).then(|| time(rng)),
        }])
    }

    fn link(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (_, gfid, kind) = self.named(rng, brick)?;
        let place = self.free_place(rng, brick)?;
        let touch = self.touch(brick, place.parent, 0);
        (kind != Kind::Directory).then(|| vec![Step::Link { gfid: gfid.0, place }, touch])
    }

    fn unlink(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (place, gfid, kind) = self.named(rng, brick).filter(|(_, _, kind)| *kind != Kind::Directory)?;
        assert_ne!(kind, Kind::Directory);
        let rest = self.rest(rng, brick, &gfid);
        let touch = self.touch(brick, place.parent, 0);
        Some(vec![Step::Unlink { gfid: gfid.0, place, rest }, touch])
    }

    /// No entry of this set is in it, nothing holds it, no claim is kept for it.
    pub(super) fn is_empty(&self, brick: &mut Brick, dir: &Gfid) -> bool {
        let names = brick.store.names(dir).unwrap();
        let is_used = |item: &Item| match item {
            Item::Name { place, .. } | Item::Drop { place, .. } => place.parent == dir.0,
            Item::Move { from, to, .. } => from.parent == dir.0 || to.parent == dir.0,
            Item::Close { gfid } => *gfid == dir.0,
            Item::Handover { .. } => false,
        };
        names.into_iter().all(|name| self.native(brick, &Place { parent: dir.0, name }).is_none())
            && !self.held.iter().any(|held| held.items.iter().any(is_used))
            && !brick.store.claim_parents().unwrap().contains(dir)
    }

    fn remove_dir(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (place, gfid, kind) = self.named(rng, brick)?;
        if kind != Kind::Directory || !self.is_empty(brick, &gfid) {
            return None;
        }
        let touch = self.touch(brick, place.parent, -1);
        Some(vec![Step::RemoveDir { gfid: gfid.0 }, touch])
    }

    /// Whether a directory may go to a place: not into itself, but for a copy that lies in the way (PROTOCOL 26).
    pub(super) fn may_go(&self, brick: &mut Brick, gfid: &Gfid, kind: Kind, to: &Gfid) -> bool {
        if kind != Kind::Directory {
            return true;
        }
        let mut at = *to;
        loop {
            if at == *gfid {
                return false;
            }
            match brick.store.dir_place(&at).unwrap() {
                Some((parent, _)) => at = parent,
                None => return true,
            }
        }
    }

    fn rename(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (from, gfid, kind) = self.named(rng, brick)?;
        let to = self.place(rng, brick)?;
        if from == to || !self.may_go(brick, &gfid, kind, &to.parent()) {
            return None;
        }
        let old = self.native(brick, &to);
        let (mut replaced, mut lost) = (None, 0);
        if let Some((old, old_kind)) = old {
            if old == gfid || self.is_held(&old) || (kind == Kind::Directory) != (old_kind == Kind::Directory) {
                return None;
            }
            if kind == Kind::Directory
                && (!self.is_empty(brick, &old) || !self.may_go(brick, &old, kind, &from.parent()))
            {
                return None;
            }
            lost = i32::from(kind == Kind::Directory);
            let rest = if lost > 0 { Rest::Gone } else { self.rest(rng, brick, &old) };
            replaced = Some((old.0, rest));
        }
        let touches = self.touches(brick, &from, &to, kind, lost);
        let mut steps = vec![Step::Move { gfid: gfid.0, from, to, replaced }];
        steps.extend(touches);
        Some(steps)
    }

    fn exchange(&mut self, rng: &mut Rng, brick: &mut Brick) -> Option<Vec<Step>> {
        let (from, first, kind) = self.named(rng, brick)?;
        let (to, second, other) = self.named(rng, brick)?;
        let may = self.may_go(brick, &first, kind, &to.parent()) && self.may_go(brick, &second, other, &from.parent());
        if first == second || !may || kind != other {
            return None;
        }
        let touches = [self.touch(brick, from.parent, 0), self.touch(brick, to.parent, 0)];
        let mut steps = vec![Step::Exchange { first: first.0, from, second: second.0, to }];
        steps.extend(touches);
        Some(steps)
    }

    /// What only this branch may name.
    pub fn forked(&self, branch: u8, position: Position) -> History {
        History { branch, position, ..self.clone() }
    }
}
