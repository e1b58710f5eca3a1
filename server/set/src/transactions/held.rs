//! What transactions hold on one set: names, objects that lose or change a name, directories that are
//! closed (PROTOCOL 5, 7, 9). Pure: no I/O.
//!
//! ```text
//!            prepare                 finish                    release
//!  (nothing) -------> Held --------------------> Finished ------------> (nothing)
//!                       |   committed: done here,    ^  kept while it can still be undone
//!                       |   or undone                |  because of other disks (PROTOCOL 8)
//!                       +-- not parked --> (nothing)-+
//! ```

use brickfs_common::attr::Kind;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, Item, Old, Place};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use tokio::sync::oneshot;

/// Most transactions that one set takes part in at once; above it a preparation is to be asked for again.
pub const HELD_MAX: usize = 65536;

/// A transaction that this set takes part in.
pub struct Holding {
    /// The set that decides it.
    pub coordinator: SetId,
    /// What it means here.
    pub items: Vec<Item>,
    /// How many parts of it are recorded on the brick; 0 where the coordinator shares this set's fate.
    pub parts: u16,
    /// It is done here and only what it parked is kept.
    pub is_finished: bool,
    /// The brick records that it waits to be rolled back.
    pub is_rollback_recorded: bool,
    /// Preparations are counted: what held a thing later has a higher number.
    number: u64,
    waiters: Vec<oneshot::Sender<()>>,
}

/// What is held.
#[derive(Default)]
pub struct Held {
    txs: BTreeMap<TxId, Holding>,
    names: HashMap<Place, TxId>,
    objects: HashMap<[u8; 16], TxId>,
    prepared: u64,
    /// What is to be undone, after what came later: see `next_off`.
    off: BTreeSet<TxId>,
}

/// What an item holds.
#[derive(PartialEq)]
enum Key<'a> {
    Name(&'a Place),
    Object(&'a [u8; 16]),
}

/// Whoever has gone meanwhile needs no waking.
fn wake(waiters: &mut Vec<oneshot::Sender<()>>) {
    for waiter in waiters.drain(..) {
        waiter.send(()).ok();
    }
}

fn key(item: &Item) -> Key<'_> {
    match item {
        Item::Name { place, .. } => Key::Name(place),
        Item::Drop { gfid, .. } | Item::Move { gfid, .. } | Item::Close { gfid } => Key::Object(gfid),
        Item::Handover { gfid, .. } => Key::Object(gfid),
    }
}

impl Holding {
    /// Whether `other` came after this one, on something that both held.
    fn is_before(&self, other: &Holding) -> bool {
        let is_shared = |item: &Item| other.items.iter().any(|later| key(later) == key(item));
        other.is_finished && other.number > self.number && self.items.iter().any(is_shared)
    }
}

impl Held {
    /// Whether nothing at all is held: the usual case, asked before any key is made.
    pub fn is_empty(&self) -> bool {
        self.txs.is_empty()
    }

    /// The transaction that stands in the way of an item, if one does.
    pub fn blocker(&self, tx: &TxId, items: &[Item]) -> Option<TxId> {
        let holder = |item| match key(item) {
            Key::Name(place) => self.names.get(place),
            Key::Object(gfid) => self.objects.get(gfid),
        };
        items.iter().filter_map(holder).find(|other| *other != tx).copied()
    }

    /// The transaction that holds a name.
    pub fn name_holder(&self, place: &Place) -> Option<TxId> {
        self.names.get(place).copied()
    }

    /// The transaction that holds an object.
    pub fn object_holder(&self, gfid: &Gfid) -> Option<TxId> {
        self.objects.get(&gfid.0).copied()
    }

    /// The transaction that will give an object another name.
    pub fn moves(&self, gfid: &Gfid) -> Option<TxId> {
        let is_moved = |item: &Item| matches!(item, Item::Move { gfid: moved, .. } if *moved == gfid.0);
        let tx = self.object_holder(gfid)?;
        self.txs.get(&tx).is_some_and(|holding| holding.items.iter().any(is_moved)).then_some(tx)
    }

    /// The transaction that will give an object another name, or takes this one from it.
    pub fn mover(&self, gfid: &Gfid, place: &Place) -> Option<TxId> {
        let concerns = |item: &Item| match item {
            Item::Move { gfid: moved, from, to } => *moved == gfid.0 && (from == place || to == place),
            _ => item.arrival().is_some_and(|(comes, arrival)| comes == *gfid && arrival.places.contains(place)),
        };
        let tx = self.object_holder(gfid)?;
        self.txs.get(&tx).is_some_and(|holding| holding.items.iter().any(concerns)).then_some(tx)
    }

    /// Whether a transaction that is not finished here will make this set the home of an object.
    pub fn brings(&self, gfid: &Gfid) -> bool {
        self.items_on(gfid).any(|item| item.arrival().is_some())
    }

    /// Whether this set takes part in a handover of an object that is not finished here.
    pub fn hands_over(&self, gfid: &Gfid) -> bool {
        self.items_on(gfid).any(|item| matches!(item, Item::Handover { .. }))
    }

    /// The objects that transactions hold.
    pub fn objects(&self) -> impl Iterator<Item = Gfid> {
        self.objects.keys().copied().map(Gfid)
    }

    fn items_on(&self, gfid: &Gfid) -> impl Iterator<Item = &Item> {
        self.object_holder(gfid).and_then(|tx| self.txs.get(&tx)).into_iter().flat_map(|holding| &holding.items)
    }

    /// The transaction that will take a name from a file. An unlink may have been first: the file must not get the name
    /// again meanwhile, for the transaction could not tell that it is a new one.
    pub fn dropper(&self, gfid: &Gfid, place: &Place) -> Option<TxId> {
        let is_it =
            |item: &Item| matches!(item, Item::Drop { gfid: file, place: from } if *file == gfid.0 && from == place);
        let tx = self.object_holder(gfid)?;
        self.txs.get(&tx).is_some_and(|holding| holding.items.iter().any(is_it)).then_some(tx)
    }

    /// Transactions that hold names of a directory, or change what is in it.
    pub fn holders_in(&self, dir: &Gfid) -> Vec<TxId> {
        let concerns = |item: &Item| match item {
            Item::Move { from, to, .. } => from.parent == dir.0 || to.parent == dir.0,
            Item::Drop { place, .. } => place.parent == dir.0,
            Item::Name { .. } | Item::Close { .. } => false,
            Item::Handover { .. } => {
                item.arrival().is_some_and(|(_, it)| it.places.iter().any(|at| at.parent == dir.0))
            }
        };
        let is_moving = |holding: &Holding| !holding.is_finished && holding.items.iter().any(concerns);
        let mut txs: Vec<_> = self.names.iter().filter(|(place, _)| place.parent == dir.0).map(|(_, tx)| *tx).collect();
        txs.extend(self.txs.iter().filter(|(_, holding)| is_moving(holding)).map(|(tx, _)| *tx));
        txs.sort_unstable();
        txs.dedup();
        txs
    }

    /// Whether any transaction concerns an object, or has done so and may have to undo it.
    pub fn concerns(&self, gfid: &Gfid) -> bool {
        let is_it = |item: &Item| match item {
            Item::Name { new, old, .. } => {
                new.is_some_and(|claim| claim.gfid == gfid.0)
                    || matches!(old, Old::Native(other, _) if *other == gfid.0)
            }
            Item::Drop { gfid: other, .. } | Item::Move { gfid: other, .. } | Item::Close { gfid: other } => {
                *other == gfid.0
            }
            Item::Handover { gfid: other, .. } => *other == gfid.0,
        };
        self.txs.values().any(|holding| holding.items.iter().any(is_it))
    }

    /// As `concerns`, but a claim that merely leads to the object does not count.
    pub fn acts_on(&self, gfid: &Gfid) -> bool {
        let is_it = |item: &Item| match item {
            Item::Name { old, .. } => matches!(old, Old::Native(other, _) if *other == gfid.0),
            _ => key(item) == Key::Object(&gfid.0),
        };
        self.txs.values().any(|holding| holding.items.iter().any(is_it))
    }

    /// Adds items to a transaction. The caller has seen that nothing is in the way.
    pub(super) fn hold(&mut self, tx: TxId, coordinator: SetId, items: Vec<Item>, parts: u16) {
        assert!(self.blocker(&tx, &items).is_none(), "what is held is not held twice");
        self.hold_recorded(tx, coordinator, items, parts);
    }

    /// The same for what a brick has a record of. One that is half healed can have two for one name; it does not lead.
    pub(super) fn hold_recorded(&mut self, tx: TxId, coordinator: SetId, items: Vec<Item>, parts: u16) {
        for item in &items {
            match key(item) {
                Key::Name(place) => drop(self.names.insert(place.clone(), tx)),
                Key::Object(gfid) => drop(self.objects.insert(*gfid, tx)),
            }
        }
        let holding = self.holding(tx, coordinator);
        holding.items.extend(items);
        holding.parts += parts;
    }

    /// Adds a part of a transaction that is done here: it keeps nobody out. A part without items calls the transaction off.
    pub(super) fn hold_finished(&mut self, tx: TxId, coordinator: SetId, items: Vec<Item>) {
        if let Some(holding) = self.txs.get_mut(&tx).filter(|_| items.is_empty()) {
            holding.parts += 1;
            holding.is_rollback_recorded = true;
            self.off.insert(tx);
            return;
        }
        let holding = self.holding(tx, coordinator);
        holding.is_finished = true;
        holding.items.extend(items);
        holding.parts += 1;
    }

    fn holding(&mut self, tx: TxId, coordinator: SetId) -> &mut Holding {
        let (items, waiters) = (Vec::new(), Vec::new());
        let new = || Holding {
            coordinator,
            items,
            parts: 0,
            is_finished: false,
            is_rollback_recorded: false,
            number: 0,
            waiters,
        };
        let holding = self.txs.entry(tx).or_insert_with(new);
        self.prepared += 1;
        holding.number = self.prepared;
        holding
    }

    /// What is done here is to be undone; false if it is not done here.
    pub(super) fn call_off(&mut self, tx: &TxId) -> bool {
        let is_done = self.txs.get(tx).is_some_and(|holding| holding.is_finished);
        self.off.extend(is_done.then_some(*tx));
        is_done
    }

    /// The items of what waits to be undone.
    fn items_off(&self) -> impl Iterator<Item = &Item> {
        self.off.iter().filter_map(|tx| self.txs.get(tx)).flat_map(|holding| &holding.items)
    }

    /// Whether a name that has this claim, or none, is going to get back what it led to before.
    pub fn gives_back(&self, parent: &Gfid, name: &[u8], claim: Option<Claim>) -> bool {
        self.items_off().any(|item| match item {
            Item::Name { place, new, old } => {
                place.parent == parent.0 && place.name == name && *new == claim && *old != Old::Absent
            }
            _ => false,
        })
    }

    /// Whether a transaction that is done here and may still be undone has taken a name from an object.
    pub fn may_give_back(&self, gfid: &Gfid, place: &Place) -> bool {
        let took_it = |item: &Item| match item {
            Item::Drop { gfid: of, place: from } | Item::Move { gfid: of, from, .. } => *of == gfid.0 && from == place,
            Item::Close { gfid: of } => *of == gfid.0,
            Item::Name { .. } | Item::Handover { .. } => false,
        };
        self.txs.values().any(|holding| holding.is_finished && holding.items.iter().any(took_it))
    }

    /// Whether something that waits to be undone would have to wait for a transaction with these items too.
    pub fn would_delay_undoing(&self, items: &[Item]) -> bool {
        self.items_off().any(|off| items.iter().any(|item| key(item) == key(off)))
    }

    /// Of what is to be undone, one after which nothing was done to the same things that may be undone too.
    pub(super) fn next_off(&mut self) -> Option<TxId> {
        let is_last = |holding: &Holding| !self.txs.values().any(|other| holding.is_before(other));
        let tx = *self.off.iter().find(|tx| self.txs.get(tx).is_some_and(is_last))?;
        self.off.take(&tx)
    }

    /// A transaction.
    pub fn get(&self, tx: &TxId) -> Option<&Holding> {
        self.txs.get(tx)
    }

    /// The transactions that hold something.
    pub fn unfinished(&self) -> impl Iterator<Item = &Holding> {
        BTreeSet::from_iter(self.names.values().chain(self.objects.values()))
            .into_iter()
            .filter_map(|tx| self.txs.get(tx))
    }

    /// The unfinished transactions that bring an object into a directory here.
    pub fn arriving(&self) -> Vec<TxId> {
        let brings = |item: &Item| matches!(item, Item::Move { .. }) || item.arrival().is_some();
        self.txs.iter().filter(|(_, it)| !it.is_finished && it.items.iter().any(brings)).map(|(tx, _)| *tx).collect()
    }

    /// The files from which finished transactions have taken a name.
    pub fn parked_files(&self) -> impl Iterator<Item = (TxId, Gfid)> {
        let file = |item: &Item| match *item {
            Item::Name { old: Old::Native(gfid, Kind::File), .. } | Item::Drop { gfid, .. } => Some(Gfid(gfid)),
            _ => None,
        };
        let finished = self.txs.iter().filter(|(_, holding)| holding.is_finished);
        finished.flat_map(move |(tx, holding)| holding.items.iter().filter_map(file).map(|gfid| (*tx, gfid)))
    }

    /// Whether the brick has records or parked objects of any transaction.
    pub fn has_records(&self) -> bool {
        self.txs.values().any(|it| it.parts > 0 || it.is_finished)
    }

    /// Number of transactions.
    pub fn len(&self) -> usize {
        self.txs.len()
    }

    /// Whether a transaction is finished here, and only what it has parked is kept.
    pub fn is_finished(&self, tx: &TxId) -> bool {
        self.txs.get(tx).is_some_and(|holding| holding.is_finished)
    }

    /// All transactions that another set decides, with that set: what is finished here may have to be undone
    /// after a power loss there.
    pub fn decided_elsewhere(&self, here: SetId) -> Vec<(TxId, SetId)> {
        let others = self.txs.iter().filter(|(_, holding)| holding.coordinator != here);
        let mut txs: Vec<_> = others.map(|(tx, holding)| (*tx, holding.coordinator)).collect();
        txs.sort_unstable();
        txs
    }

    fn free_keys(&mut self, tx: &TxId) {
        self.names.retain(|_, holder| holder != tx);
        self.objects.retain(|_, holder| holder != tx);
    }

    /// The transaction is done here; what it parked may still be given back.
    pub(super) fn finish(&mut self, tx: &TxId) {
        self.free_keys(tx);
        if let Some(holding) = self.txs.get_mut(tx) {
            holding.is_finished = true;
            wake(&mut holding.waiters);
        }
    }

    /// Forgets a transaction and wakes who waited for it.
    pub(super) fn release(&mut self, tx: &TxId) -> Option<Holding> {
        self.free_keys(tx);
        self.off.remove(tx);
        let mut holding = self.txs.remove(tx)?;
        wake(&mut holding.waiters);
        Some(holding)
    }

    /// Resolves when the transaction is done here; `None` if it is.
    pub(super) fn wait(&mut self, tx: &TxId) -> Option<oneshot::Receiver<()>> {
        let holding = self.txs.get_mut(tx).filter(|holding| !holding.is_finished)?;
        let (sender, receiver) = oneshot::channel();
        holding.waiters.retain(|waiter| !waiter.is_closed());
        holding.waiters.push(sender);
        Some(receiver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_records::effect::Old;

    fn name(n: &str) -> Item {
        let place = Place { parent: [0; 16], name: n.as_bytes().to_vec() };
        Item::Name { place, new: None, old: Old::Absent }
    }

    #[test] // PROTOCOL 7
    fn one_transaction_holds_a_key_until_it_is_done() {
        let (a, b) = (TxId([1; 16]), TxId([2; 16]));
        let mut held = Held::default();
        held.hold(a, SetId(0), vec![name("x"), Item::Close { gfid: [9; 16] }], 1);
        held.hold(a, SetId(0), vec![name("y")], 1);
        assert_eq!(held.blocker(&b, &[name("z"), name("y")]), Some(a));
        assert_eq!(
            held.blocker(&b, &[Item::Drop { place: Place { parent: [0; 16], name: vec![] }, gfid: [9; 16] }]),
            Some(a)
        );
        assert_eq!(held.blocker(&a, &[name("x")]), None);
        assert_eq!(held.holders_in(&Gfid([0; 16])), [a]);
        let mut waiting = held.wait(&a).unwrap();
        assert!(waiting.try_recv().is_err());
        held.finish(&a);
        assert!(waiting.try_recv().is_ok());
        assert_eq!(held.blocker(&b, &[name("x"), name("y")]), None);
        assert!(held.wait(&a).is_none(), "a finished transaction keeps nobody");
        assert_eq!(held.release(&a).map(|h| (h.parts, h.items.len())), Some((2, 3)));
        assert!(held.is_empty() && held.decided_elsewhere(SetId(1)).is_empty());
    }
}
