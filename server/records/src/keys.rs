//! What an effect touches, from its steps alone: the keys that put it in its order, that are in doubt with it, that the
//! change index remembers and a heal copies (PROTOCOL 1-3, 17, 21).
//!
//! Whatever applying a step changes is covered by a key, or a member that was away stays different:
//!
//! - a name: its `Entry`, a `Touch` of its directory;
//! - an object's record, attributes, place: its `Object`; what cuts or removes it also its `Data` to the end, because a
//!   member that did so alone has to get them back; of a directory that stands for its entries;
//! - what a transaction keeps here: an `Object` whose gfid is the transaction's id.
//!
//! What is not in the steps is told by the objects: where a directory lies (`RemoveDir` names no place), and which claims
//! go with a directory. Copies that are sent to the limbo because they are in the way (PROTOCOL 26) get there on each
//! member by itself.

use crate::effect::{Effect, Item, Old, Place, Rest, Step};
use crate::handover::HandoverStep;
use brickfs_common::attr::Kind;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_replication::key::{Key, SHAPE_OF_TREE, TO_END};

/// The key of what a brick keeps of a transaction: no object has a transaction's id.
pub fn tx_key(tx: &TxId) -> Key {
    Key::Object { gfid: Gfid(tx.0) }
}

/// The keys of an effect, each once.
pub fn keys_of(effect: &Effect) -> Vec<Key> {
    let mut keys = Keys(Vec::with_capacity(4));
    effect.steps.iter().for_each(|step| keys.add_step(step));
    let objects: Vec<Gfid> = keys.0.iter().filter_map(object_of).collect();
    // Who orders and heals an object orders and heals its touches.
    keys.0.retain(|key| !matches!(key, Key::Touch { gfid } if objects.contains(gfid)));
    keys.0.extend(may_move_directory(effect).then_some(SHAPE_OF_TREE));
    keys.0
}

/// Steps do not say of which kind their objects are; a directory that moves by itself changes a count.
fn may_move_directory(effect: &Effect) -> bool {
    let counts = |step: &Step| matches!(step, Step::TouchDir { subdirs: Some(_), .. });
    let crosses = |item: &Item| matches!(item, Item::Move { from, to, .. } if from.parent != to.parent);
    effect.steps.iter().any(|step| match step {
        Step::Move { from, to, .. } => from.parent != to.parent && effect.steps.iter().any(counts),
        Step::Exchange { from, to, .. } => from.parent != to.parent,
        Step::Finish { items, .. } => items.iter().any(crosses),
        _ => matches!(step, Step::Follow { .. }),
    })
}

/// What an effect does not touch and would be wrong without: of an append the end of the file, of a preparation the end of
/// the transaction that held the same before.
pub fn stands_on(effect: &Effect) -> Vec<Key> {
    let mut keys = Keys(Vec::new());
    for step in &effect.steps {
        match step {
            Step::Write { gfid, offset, append: true, .. } if *offset > 0 => keys.data(gfid, offset - 1, 1),
            Step::Prepare { items, .. } => items.iter().for_each(|item| match item {
                Item::Name { place, .. } => keys.entry(place),
                Item::Drop { gfid, .. } | Item::Move { gfid, .. } | Item::Close { gfid } => keys.object(gfid),
                Item::Handover { gfid, .. } => keys.object(gfid),
            }),
            _ => {}
        }
    }
    keys.0
}

fn object_of(key: &Key) -> Option<Gfid> {
    match key {
        Key::Object { gfid } => Some(*gfid),
        _ => None,
    }
}

struct Keys(Vec<Key>);

impl Keys {
    fn add(&mut self, key: Key) {
        if !self.0.contains(&key) {
            self.0.push(key);
        }
    }

    fn object(&mut self, gfid: &[u8; 16]) {
        self.add(Key::Object { gfid: Gfid(*gfid) });
    }

    fn touch(&mut self, gfid: &[u8; 16]) {
        self.add(Key::Touch { gfid: Gfid(*gfid) });
    }

    /// A file, if it has one, ends here.
    fn data_from(&mut self, gfid: &[u8; 16], start: u64) {
        self.add(Key::Data { gfid: Gfid(*gfid), start, end: TO_END });
    }

    fn data(&mut self, gfid: &[u8; 16], start: u64, length: u64) {
        let end = start.saturating_add(length);
        if start < end {
            self.add(Key::Data { gfid: Gfid(*gfid), start, end });
        }
    }

    /// A name, and what that does to its directory. The mending of a brick unlinks files that have no name.
    fn name(&mut self, place: &Place) {
        if !place.name.is_empty() {
            self.entry(place);
            self.touch(&place.parent);
        }
    }

    /// An item that is not undone keeps its number by a place without a name, which nobody could be healed of.
    fn entry(&mut self, place: &Place) {
        if !place.name.is_empty() {
            self.add(Key::Entry { parent: place.parent(), name: place.name.clone() });
        }
    }

    /// An object that loses a name.
    fn loser(&mut self, gfid: &[u8; 16], rest: Rest) {
        self.object(gfid);
        if rest != Rest::Linked {
            self.data_from(gfid, 0);
        }
    }

    fn add_step(&mut self, step: &Step) {
        match step {
            Step::Make { place, object } => {
                self.name(place);
                self.object(&object.gfid);
            }
            Step::Copy { place, copy } => {
                self.name(place);
                self.object(&copy.gfid);
            }
            Step::Link { gfid, place } | Step::Follow { gfid, to: place, .. } => {
                self.name(place);
                self.object(gfid);
            }
            Step::Unlink { gfid, place, rest } => {
                self.name(place);
                self.loser(gfid, *rest);
            }
            Step::Move { gfid, from, to, replaced } => {
                self.name(from);
                self.name(to);
                self.object(gfid);
                if let Some((old, rest)) = replaced {
                    self.loser(old, *rest);
                }
            }
            Step::Exchange { first, from, second, to } => {
                self.name(from);
                self.name(to);
                self.object(first);
                self.object(second);
            }
            Step::DropClaim { place, .. } => self.entry(place),
            // A count comes in the order in which it was counted.
            Step::TouchDir { gfid, subdirs: Some(_) } => self.object(gfid),
            Step::TouchDir { gfid, subdirs: None } => self.touch(gfid),
            Step::RemoveDir { gfid } => self.loser(gfid, Rest::Gone),
            Step::Xattr { gfid, .. } | Step::Tag { gfid, .. } | Step::Rows { gfid, .. } => self.object(gfid),
            Step::Inherit { copy } => self.object(&copy.gfid),
            Step::SetAttr { gfid, size, .. } => {
                self.object(gfid);
                if let Some(size) = size {
                    self.data_from(gfid, *size);
                }
            }
            Step::Write { gfid, offset, length, .. } => {
                self.data(gfid, *offset, u64::from(*length));
                self.touch(gfid);
            }
            Step::Fallocate { gfid, offset, length, .. } => {
                self.data(gfid, *offset, *length);
                self.object(gfid);
            }
            Step::Prepare { tx, .. } | Step::Commit { tx, .. } | Step::Flushed { tx } | Step::Forget { tx } => {
                self.add(tx_key(tx));
            }
            Step::Finish { tx, items, rests, .. } => {
                self.add(tx_key(tx));
                for (index, item) in items.iter().enumerate() {
                    self.add_item(item, rests.get(index).copied().flatten());
                }
            }
            Step::DeleteOrphan { gfid } => self.loser(gfid, Rest::Gone),
            // Numbers of subdirectories are of one set each, and the later one counts.
            Step::TouchFrom { gfid, subdirs: Some(_), .. } => self.object(gfid),
            Step::TouchFrom { gfid, .. } => self.touch(gfid),
            Step::Note(_) => {}
            Step::Handover(step) => self.add_handover(step),
            Step::Release { tx, parked, .. } => {
                self.add(tx_key(tx));
                parked.iter().for_each(|(_, gfid, rest)| self.loser(gfid, rest.unwrap_or(Rest::Gone)));
            }
        }
    }

    fn add_handover(&mut self, step: &HandoverStep) {
        let replaces_data = matches!(step, HandoverStep::Stage { .. } | HandoverStep::Depart { .. });
        self.loser(&step.gfid().0, if replaces_data { Rest::Gone } else { Rest::Linked });
        if let HandoverStep::Arrive { places, .. }
        | HandoverStep::Depart { places, .. }
        | HandoverStep::AddNames { places, .. }
        | HandoverStep::DropNames { places, .. } = step
        {
            places.iter().for_each(|place| self.name(place));
        }
    }

    /// What the end of a transaction changes here, done or undone.
    fn add_item(&mut self, item: &Item, rest: Option<Rest>) {
        let rest = rest.unwrap_or(Rest::Linked);
        match item {
            Item::Name { place, old: Old::Native(gfid, kind), .. } => {
                self.name(place);
                match kind {
                    // Another item takes it away.
                    Kind::Directory => self.object(gfid),
                    _ => self.loser(gfid, rest),
                }
            }
            Item::Name { place, .. } => self.entry(place),
            Item::Drop { place, gfid } => {
                self.name(place);
                self.loser(gfid, rest);
            }
            Item::Move { gfid, from, to } => {
                self.name(from);
                self.name(to);
                self.object(gfid);
            }
            Item::Close { gfid } => self.loser(gfid, Rest::Gone),
            // It has steps of its own.
            Item::Handover { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::{Claim, Commitment, CopyOf, NewObject, Outcome};
    use crate::meta::Position;
    use brickfs_common::attr::Timestamp;
    use brickfs_common::ids::SetId;

    const D: [u8; 16] = [0xd; 16];
    const E: [u8; 16] = [0xe; 16];
    const F: [u8; 16] = [0xf; 16];
    const G: [u8; 16] = [0x6; 16];
    const TX: TxId = TxId([7; 16]);

    fn place(parent: [u8; 16], name: &str) -> Place {
        Place { parent, name: name.into() }
    }

    fn entry(parent: [u8; 16], name: &str) -> Key {
        Key::Entry { parent: Gfid(parent), name: name.into() }
    }

    fn object(gfid: [u8; 16]) -> Key {
        Key::Object { gfid: Gfid(gfid) }
    }

    fn touch(gfid: [u8; 16]) -> Key {
        Key::Touch { gfid: Gfid(gfid) }
    }

    fn data(gfid: [u8; 16], start: u64, end: u64) -> Key {
        Key::Data { gfid: Gfid(gfid), start, end }
    }

    fn tail(gfid: [u8; 16], start: u64) -> Key {
        data(gfid, start, TO_END)
    }

    fn effect(steps: Vec<Step>) -> Effect {
        let (position, time) = (Position::default(), Timestamp::default());
        Effect { position, time, client: [0; 16], request: 0, steps, outcome: Outcome::default() }
    }

    fn keys(steps: Vec<Step>) -> Vec<Key> {
        keys_of(&effect(steps))
    }

    fn new(gfid: [u8; 16]) -> NewObject {
        let (kind, target) = (Kind::File, Vec::new());
        let (perm, uid, gid, project, rdev) = (0o644, 0, 0, 0, 0);
        NewObject { gfid, kind, perm, uid, gid, project, rdev, target, access_acl: None, default_acl: None }
    }

    fn copy(gfid: [u8; 16]) -> CopyOf {
        let (home, position) = (SetId(1), Position::default());
        CopyOf { gfid, home, position, perm: 0o755, uid: 0, gid: 0, project: 0, default_acl: None }
    }

    fn set_attr(size: Option<u64>) -> Step {
        Step::SetAttr { gfid: F, perm: None, uid: None, gid: None, size, atime: None, mtime: None }
    }

    #[test] // PROTOCOL 17
    fn a_place_without_a_name_is_no_key() {
        let (items, rests) = (vec![Item::Name { place: place([0; 16], ""), new: None, old: Old::Absent }], vec![None]);
        let undone = Step::Finish { tx: TX, is_committed: false, items, rests, parts: 1, is_parked: false };
        assert_eq!(keys(vec![undone]), [tx_key(&TX)]);
    }

    #[test] // PROTOCOL 7
    fn a_preparation_comes_after_the_end_of_what_held_the_same() {
        let items = vec![Item::Name { place: place(D, "f"), new: None, old: Old::Absent }, Item::Close { gfid: E }];
        let prepare = effect(vec![Step::Prepare { tx: TX, part: 0, coordinator: SetId(1), items }]);
        assert_eq!(stands_on(&prepare), [entry(D, "f"), object(E)]);
    }

    #[test] // PROTOCOL 17, 21
    fn names_are_entries_objects_and_touches_of_their_directories() {
        let make = Step::Make { place: place(D, "f"), object: new(F) };
        let count = Step::TouchDir { gfid: D, subdirs: Some(3) };
        assert_eq!(keys(vec![make.clone()]), [entry(D, "f"), touch(D), object(F)]);
        let made = vec![make.clone(), Step::TouchDir { gfid: D, subdirs: None }];
        assert_eq!(keys(made), [entry(D, "f"), touch(D), object(F)], "each once");
        assert_eq!(keys(vec![make, count]), [entry(D, "f"), object(F), object(D)], "a count is no touch");
        assert_eq!(keys(vec![Step::Link { gfid: F, place: place(D, "g") }]), [entry(D, "g"), touch(D), object(F)]);
        let moved = Step::Move { gfid: F, from: place(D, "f"), to: place(E, "g"), replaced: None };
        assert_eq!(keys(vec![moved]), [entry(D, "f"), touch(D), entry(E, "g"), touch(E), object(F)]);
        let swapped = Step::Exchange { first: F, from: place(D, "f"), second: G, to: place(E, "g") };
        assert_eq!(
            keys(vec![swapped]),
            [entry(D, "f"), touch(D), entry(E, "g"), touch(E), object(F), object(G), SHAPE_OF_TREE]
        );
        assert_eq!(keys(vec![Step::DropClaim { place: place(D, "f"), gfid: F }]), [entry(D, "f")]);
    }

    #[test]
    fn what_goes_takes_its_data_with_it() {
        let unlink = |rest| keys(vec![Step::Unlink { gfid: F, place: place(D, "f"), rest }]);
        assert_eq!(unlink(Rest::Linked), [entry(D, "f"), touch(D), object(F)]);
        assert_eq!(unlink(Rest::Gone), [entry(D, "f"), touch(D), object(F), tail(F, 0)]);
        assert_eq!(unlink(Rest::Orphan).len(), 4);
        let nowhere = Place { parent: [0; 16], name: Vec::new() };
        let nameless = Step::Unlink { gfid: F, place: nowhere, rest: Rest::Gone };
        assert_eq!(keys(vec![nameless]), [object(F), tail(F, 0)]);
        let replaced = Some((G, Rest::Gone));
        let moved = keys(vec![Step::Move { gfid: F, from: place(D, "f"), to: place(D, "g"), replaced }]);
        assert!(moved.contains(&object(G)) && moved.contains(&tail(G, 0)) && !moved.contains(&tail(F, 0)));
    }

    #[test] // PROTOCOL 26, 27
    fn directories_are_their_objects_and_what_puts_them_somewhere_that_entry() {
        let made = keys(vec![Step::Copy { place: place(D, "e"), copy: copy(E) }]);
        assert_eq!(made, [entry(D, "e"), touch(D), object(E)]);
        let followed = keys(vec![Step::Follow { gfid: E, to: place(D, "x"), position: Position::default() }]);
        assert_eq!(followed, [entry(D, "x"), touch(D), object(E), SHAPE_OF_TREE]);
        assert_eq!(keys(vec![Step::RemoveDir { gfid: D }]), [object(D), tail(D, 0)]);
        assert_eq!(keys(vec![Step::Inherit { copy: copy(D) }]), [object(D)]);
        assert_eq!(keys(vec![Step::TouchDir { gfid: D, subdirs: None }]), [touch(D)]);
    }

    #[test]
    fn contents_are_ranges_and_a_cut_reaches_to_the_end() {
        let write = |length| keys(vec![Step::Write { gfid: F, offset: 10, length, append: false }]);
        assert_eq!(write(5), [data(F, 10, 15), touch(F)]);
        assert_eq!(write(0), [touch(F)]);
        let allocate = |length| keys(vec![Step::Fallocate { gfid: F, mode: 3, offset: 8, length }]);
        assert_eq!(allocate(4096), [data(F, 8, 4104), object(F)]);
        assert_eq!(allocate(1 << 30), [data(F, 8, 8 + (1 << 30)), object(F)]);
        assert_eq!(allocate(u64::MAX), [tail(F, 8), object(F)]);
        assert_eq!(keys(vec![set_attr(None)]), [object(F)]);
        assert_eq!(keys(vec![set_attr(Some(99))]), [object(F), tail(F, 99)]);
        assert_eq!(keys(vec![Step::Xattr { gfid: F, name: b"user.a".to_vec(), value: None }]), [object(F)]);
    }

    #[test] // PROTOCOL 21
    fn an_append_stands_on_the_end_of_its_file() {
        let step = |offset, append| Step::Write { gfid: F, offset, length: 5, append };
        let stands_on = |step| super::stands_on(&effect(vec![step]));
        assert_eq!(stands_on(step(10, true)), [data(F, 9, 10)]);
        assert!(stands_on(step(0, true)).is_empty() && stands_on(step(10, false)).is_empty());
    }

    #[test] // PROTOCOL 5, 8
    fn transactions_are_an_object_of_their_id_and_what_their_end_changes() {
        let tx = || object(TX.0);
        let claim = Claim { gfid: G, home: SetId(2) };
        let items = vec![
            Item::Name { place: place(D, "a"), new: Some(claim), old: Old::Absent },
            Item::Name { place: place(D, "b"), new: None, old: Old::Native(F, Kind::File) },
            Item::Drop { place: place(D, "c"), gfid: G },
            Item::Move { gfid: E, from: place(D, "d"), to: place(E, "e") },
            Item::Close { gfid: [9; 16] },
            Item::Name { place: place(D, "h"), new: None, old: Old::Native([8; 16], Kind::Directory) },
        ];
        let prepare = Step::Prepare { tx: TX, part: 0, coordinator: SetId(1), items: items.clone() };
        assert_eq!(keys(vec![prepare]), [tx()], "nothing but its record changes");
        let rests = vec![None, Some(Rest::Gone), Some(Rest::Linked), None, None, None];
        let finish = keys(vec![Step::Finish { tx: TX, is_committed: true, items, rests, parts: 1, is_parked: true }]);
        let expected = [
            tx(),
            entry(D, "a"),
            entry(D, "b"),
            touch(D),
            object(F),
            tail(F, 0),
            entry(D, "c"),
            object(G),
            entry(D, "d"),
            entry(E, "e"),
            object(E),
            object([9; 16]),
            tail([9; 16], 0),
            entry(D, "h"),
            object([8; 16]),
            SHAPE_OF_TREE,
        ];
        assert_eq!(finish, expected);
        let parked = vec![(0, F, Some(Rest::Gone)), (1, D, None)];
        let release = keys(vec![Step::Release { tx: TX, parts: 1, parked }]);
        assert_eq!(release, [tx(), object(F), tail(F, 0), object(D), tail(D, 0)]);
        let commitment = Commitment { participants: Vec::new(), change: None };
        for step in [Step::Commit { tx: TX, commitment }, Step::Flushed { tx: TX }, Step::Forget { tx: TX }] {
            assert_eq!(keys(vec![step]), [tx()]);
        }
    }
}
