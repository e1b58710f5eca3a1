//! The first phase on a participant: checks that its part of a transaction is possible, and locks the names and objects.

use super::{Context, power_loss};
use crate::leases::recalls::recall_prepared;
use crate::transactions::held::HELD_MAX;
use crate::{Look, SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, CopyOf, Item, Old, Outcome, Place, Step};
use brickfs_records::handover::Role;
use tokio::sync::oneshot;

/// A successful prepare.
pub struct Prepared {
    /// What the names led to, in the order of the `Name` items.
    pub olds: Vec<Old>,
    /// Whether anything was locked. If not, the set needs no second phase.
    pub is_held: bool,
}

/// Prepares this set's part. `None`: another transaction is in the way, or the coordinator's view is out of date.
pub fn prepare(
    set: &mut SetEngine,
    context: &Context,
    tx: TxId,
    coordinator: SetId,
    items: &[Item],
) -> Result<Option<Prepared>, Stop> {
    if set.held().len() >= HELD_MAX || set.held().would_delay_undoing(items) {
        // Its client asks again; barriers make room, and let go what the undoing waits for.
        return Err(Stop::UNAVAILABLE);
    }
    if in_the_way(set, &tx, items).is_some() {
        return Ok(None);
    }
    let (mut olds, mut held) = (Vec::new(), Vec::new());
    for item in items {
        match item {
            Item::Name { place, new, .. } => {
                set.transit().check_owner(set.id, place)?;
                let old = old_of(set.look_below(&place.parent(), &place.name)?);
                olds.push(old);
                held.push(Item::Name { place: place.clone(), new: *new, old });
            }
            Item::Close { gfid } => {
                let dir = Gfid(*gfid);
                set.directories.invalidate_descriptions();
                if !set.store.has_dir(&dir)? {
                    // Claims that were denied and left go with the directory.
                    if set.store.has_claims(&dir)? {
                        held.push(item.clone());
                    }
                    continue;
                }
                if set.has_entries(&dir)? {
                    return Err(Errno::ENOTEMPTY.into());
                }
                held.push(item.clone());
            }
            Item::Move { gfid, from, to } => {
                let own: Vec<Gfid> = leaving(set, to).map(|(gfid, _)| Gfid(gfid)).into_iter().collect();
                power_loss::check_way(set, to, &own)?;
                // It may have been unlinked since its coordinator asked.
                if !set.store.bears(&Gfid(*gfid), &from.parent(), &from.name)? {
                    return Ok(None);
                }
                // Its coordinator has seen to it that the directory is here.
                match set.takes_entries(&to.parent())? {
                    Ok(true) => held.push(item.clone()),
                    Err(closing) if closing == tx => held.push(item.clone()),
                    Ok(false) | Err(_) => return Ok(None),
                }
            }
            Item::Handover { gfid, role: Role::Redirect(_) } => {
                // A copy that is on its way here names the old home.
                set.directories.invalidate_descriptions();
                held.extend(set.store.has_dir(&Gfid(*gfid))?.then(|| item.clone()));
            }
            Item::Drop { .. } | Item::Handover { .. } => held.push(item.clone()),
        }
    }
    let is_held = !held.is_empty();
    if is_held {
        hold(set, context, tx, coordinator, held)?;
    }
    Ok(Some(Prepared { olds, is_held }))
}

/// Locks items, with a record on the brick if this set can outlive the coordinator.
pub fn hold(
    set: &mut SetEngine,
    context: &Context,
    tx: TxId,
    coordinator: SetId,
    items: Vec<Item>,
) -> Result<(), Stop> {
    let has_record = coordinator != set.id && context.needs_record(set.id, coordinator);
    if has_record {
        let part = set.held().get(&tx).map_or(0, |holding| holding.parts);
        let step = Step::Prepare { tx, part, coordinator, items: items.clone() };
        set.commit(None, context.now, vec![step], Default::default())?;
    }
    if coordinator != set.id {
        recall_prepared(set, tx, &items);
    }
    set.transactions.held.hold(tx, coordinator, items, u16::from(has_record));
    Ok(())
}

/// Locks a staged file while its data arrives. There is no record, so a restart or a failover ends the handover.
pub fn hold_staged(set: &mut SetEngine, tx: TxId, source: SetId, gfid: Gfid) {
    set.transactions.held.hold(tx, source, vec![Item::Handover { gfid: gfid.0, role: Role::Receiving }], 0);
}

/// Restores locks after a restart from the record of a coordinator on the same device.
pub fn hold_again(set: &mut SetEngine, tx: TxId, coordinator: SetId, items: Vec<Item>) {
    if set.held().get(&tx).is_none() && set.held().blocker(&tx, &items).is_none() {
        set.transactions.held.hold(tx, coordinator, items, 0);
    }
}

/// Resolves when a transaction unlocks its items here. `None` if it holds none.
pub fn wait(set: &mut SetEngine, tx: &TxId) -> Option<oneshot::Receiver<()>> {
    set.transactions.held.wait(tx)
}

/// Another transaction that keeps these items from being prepared.
pub fn in_the_way(set: &mut SetEngine, tx: &TxId, items: &[Item]) -> Option<TxId> {
    let mut others = Vec::new();
    for item in items {
        match item {
            // A closed directory takes no name.
            Item::Name { place, .. } => others.extend(set.closer_of(&place.parent())),
            // Also where the directory is not: a claim below it needs no copy of it.
            Item::Close { gfid } => others.extend(set.held().holders_in(&Gfid(*gfid))),
            Item::Move { to, .. } => {
                others.extend(leaving(set, to).map(|(_, other)| other));
                others.extend(set.closer_of(&to.parent()));
            }
            Item::Drop { place, .. } => others.extend(set.closer_of(&place.parent())),
            Item::Handover { .. } => {}
        }
    }
    set.held().blocker(tx, items).or(others.into_iter().find(|other| other != tx))
}

/// A transaction that still has to vacate the place of one of these directory copies.
pub fn place_holder(set: &mut SetEngine, copies: &[(Place, CopyOf)]) -> Option<TxId> {
    if set.held().is_empty() {
        return None;
    }
    copies.iter().find_map(|(place, _)| leaving(set, place).map(|(_, tx)| tx))
}

/// The object that another transaction has to remove from a place before `comes` may take it.
pub fn awaited_at(set: &mut SetEngine, tx: &TxId, place: &Place, comes: Option<Gfid>) -> Option<[u8; 16]> {
    let dropped = comes.and_then(|gfid| Some((gfid.0, set.held().dropper(&gfid, place)?)));
    leaving(set, place).into_iter().chain(dropped).find(|(_, other)| other != tx).map(|(gfid, _)| gfid)
}

/// The object at a place, and the transaction that will remove it. That may have committed already, and the name may
/// belong to another object.
fn leaving(set: &mut SetEngine, place: &Place) -> Option<([u8; 16], TxId)> {
    if set.held().is_empty() {
        return None;
    }
    let there = set.native(&place.parent(), &place.name).ok()??;
    let tx = set.held().name_holder(place).or_else(|| set.held().object_holder(&there.gfid))?;
    Some((there.gfid.0, tx))
}

/// The result of a lookup in the form that transactions record.
pub fn old_of(look: Look) -> Old {
    match look {
        Look::Native(meta) => Old::Native(meta.gfid.0, meta.kind),
        Look::Claim(claim) => Old::Claim(claim),
        Look::Absent | Look::Held(_) => Old::Absent,
    }
}

/// Replaces or removes a claim outside a transaction, for a repair or a handover.
pub fn replace_claim(
    set: &mut SetEngine,
    now: Timestamp,
    place: Place,
    old: Old,
    new: Option<Claim>,
) -> Result<(), Stop> {
    let (tx, items) = (TxId([0; 16]), vec![Item::Name { place, new, old }]);
    let step = Step::Finish { tx, is_committed: true, items, rests: vec![None], parts: 0, is_parked: false };
    set.transactions.name_changes += 1;
    set.commit(None, now, vec![step], Outcome::default()).map(drop)
}

/// Removes a stale claim from a name that an object of this set bears.
pub fn drop_shadowed_claim(set: &mut SetEngine, now: Timestamp, place: Place, claim: Claim) -> Result<(), Stop> {
    set.transactions.name_changes += 1;
    set.commit(None, now, vec![Step::DropClaim { place, gfid: claim.gfid }], Outcome::default()).map(drop)
}
