//! Derives recalls from a set's changes and transactions. The rule only watches: what waits is the reply.

use super::table::Changed;
use crate::SetEngine;
use crate::admission::rules::Rule;
use crate::commit::Change;
use brickfs_common::ids::{ClientId, Gfid, TxId};
use brickfs_common::leases::LeaseKey;
use brickfs_records::effect::{Item, Old, Place, Step};
use brickfs_records::set_xattrs;
use brickfs_records::stripe_record::STRIPE_XATTR;
use brickfs_replication::key::Key;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use tokio::time::Instant;

fn object(gfid: &[u8; 16]) -> LeaseKey {
    LeaseKey::Object(Gfid(*gfid))
}

fn names(place: &Place) -> LeaseKey {
    LeaseKey::Names(place.parent())
}

/// The admission rule.
pub struct RecallLeases;

impl Rule for RecallLeases {
    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        set.leases.with(|table| {
            if !table.has_sessions() {
                return;
            }
            let author = change.author().filter(|it| table.will_apply(it.client, it.request)).map(|it| it.client);
            let mut changed = Changed { author: author.or(set.acting_for), ..Changed::default() };
            let queues = changed.author.is_some_and(|author| table.permits.is_holder(author));
            for step in change.steps() {
                match step {
                    // Its next removal needs the lease. A touch that misses its reply is repeated without an author.
                    Step::TouchFrom { gfid, .. } if queues => changed.named.push(object(gfid)),
                    // The preparation has recalled these, and none was granted since.
                    Step::Finish { tx, items, .. } if is_prepared(set, tx) => {
                        items.iter().flat_map(keys_of_item).for_each(|key| table.withhold((set.id, key)));
                    }
                    #[cfg(feature = "simulated")]
                    Step::Write { .. } if Mistake::WriteRecallsNothing.is_planted() => {}
                    step => add_step(&mut changed, step, change.keys()),
                }
            }
            table.change(set.id, &changed, Instant::now());
        });
    }
}

fn is_prepared(set: &SetEngine, tx: &TxId) -> bool {
    set.held().get(tx).is_some_and(|holding| !holding.is_finished && holding.coordinator != set.id)
}

fn add_step(Changed { named, others, transaction, .. }: &mut Changed, step: &Step, heal_keys: &[Key]) {
    match step {
        Step::Make { place, object: made } => named.extend([names(place), object(&made.gfid)]),
        Step::Link { gfid, place } => named.extend([names(place), object(gfid)]),
        // Writes to a striped file bypass its home, so nobody may keep a lease.
        Step::Xattr { gfid, name, .. } if name == STRIPE_XATTR => others.push(object(gfid)),
        Step::Xattr { name, .. } if set_xattrs::belongs_to_set(name) => {}
        Step::SetAttr { gfid, .. } | Step::Xattr { gfid, .. } => named.push(object(gfid)),
        // The removal of a subdirectory names its parent only in this step.
        Step::TouchDir { gfid, .. } => named.extend(both_keys(gfid)),
        Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } => named.push(object(gfid)),
        Step::Unlink { gfid, place, .. } => {
            named.push(names(place));
            others.push(object(gfid));
        }
        Step::Move { gfid, from, to, replaced } => {
            // The reply has the moved object's attributes, so its author needs no lookup of the new name.
            named.extend([names(from), names(to), object(gfid)]);
            others.extend(replaced.iter().flat_map(|(gfid, _)| both_keys(gfid)));
        }
        Step::Exchange { first, from, second, to } => {
            named.extend([names(from), names(to)]);
            others.extend([object(first), object(second)]);
        }
        Step::RemoveDir { gfid } => others.extend(both_keys(gfid)),
        // A touch may arrive after its author's reply.
        Step::TouchFrom { gfid, .. } | Step::DeleteOrphan { gfid } => others.push(object(gfid)),
        // It has an author only where it changes the coordinator's own claims.
        Step::Finish { items, .. } => named.extend(items.iter().flat_map(keys_of_item)),
        Step::Release { parked, .. } => others.extend(parked.iter().map(|(_, gfid, _)| object(gfid))),
        Step::Commit { tx, .. } => *transaction = Some(Gfid(tx.0)),
        Step::Handover(_) => others.extend(heal_keys.iter().map(|key| match key {
            Key::Entry { parent, .. } => LeaseKey::Names(*parent),
            Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => LeaseKey::Object(*gfid),
        })),
        // Clients see neither directory copies nor denied claims.
        Step::Copy { .. } | Step::Follow { .. } | Step::Inherit { .. } | Step::DropClaim { .. } => {}
        // No program sees a project.
        Step::Tag { .. } => {}
        // Nor does it see whether a row is coded.
        Step::Rows { .. } => {}
        Step::Prepare { .. } | Step::Flushed { .. } | Step::Forget { .. } | Step::Note(_) => {}
    }
}

fn both_keys(gfid: &[u8; 16]) -> [LeaseKey; 2] {
    [object(gfid), LeaseKey::Names(Gfid(*gfid))]
}

fn keys_of_item(item: &Item) -> Vec<LeaseKey> {
    match item {
        Item::Name { place, old: Old::Native(gfid, _), .. } | Item::Drop { place, gfid } => {
            vec![names(place), object(gfid)]
        }
        Item::Name { place, .. } => vec![names(place)],
        Item::Move { gfid, from, to } => vec![names(from), names(to), object(gfid)],
        Item::Close { gfid } => both_keys(gfid).into(),
        Item::Handover { gfid, .. } => {
            let places = item.arrival().into_iter().flat_map(|(_, arrival)| &arrival.places);
            places.map(names).chain([object(gfid)]).collect()
        }
    }
}

/// A participant recalls when it prepares, because it may finish only after the client's reply.
pub fn recall_prepared(set: &SetEngine, tx: TxId, items: &[Item]) {
    #[cfg(feature = "simulated")]
    if Mistake::PrepareRecallsNothing.is_planted() {
        return;
    }
    let others = items.iter().flat_map(keys_of_item).collect();
    let changed = Changed { author: set.acting_for, named: Vec::new(), others, transaction: Some(Gfid(tx.0)) };
    set.leases.with(|table| table.change(set.id, &changed, Instant::now()));
}

/// Recalls the listings that a departing object leaves. The other sets learn of the commit only after this recall, so the
/// new home cannot remove a name that a mount still lists from here.
pub fn recall_departed(set: &SetEngine, tx: TxId, gfid: Gfid, places: &[Place]) {
    let others = places.iter().map(names).chain([LeaseKey::Object(gfid)]).collect();
    let changed = Changed { others, transaction: Some(Gfid(tx.0)), ..Changed::default() };
    set.leases.with(|table| table.change(set.id, &changed, Instant::now()));
}

/// The keys that get no grant, because another set may have committed a change of them.
pub fn prepared_keys(set: &SetEngine) -> Vec<LeaseKey> {
    let foreign = set.held().unfinished().filter(|holding| holding.coordinator != set.id);
    foreign.flat_map(|holding| &holding.items).flat_map(keys_of_item).collect()
}

/// Until the next call, the set's changes are parts of a request that `author` has sent to another set.
pub fn act_for(set: &mut SetEngine, author: Option<ClientId>) {
    set.acting_for = author;
}

/// Recalls one key from all holders, and withholds it from the requests that are running.
pub fn recall_key(set: &SetEngine, key: LeaseKey) {
    set.leases.with(|table| table.change(set.id, &Changed { others: vec![key], ..Changed::default() }, Instant::now()));
}
