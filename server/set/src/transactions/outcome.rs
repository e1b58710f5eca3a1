//! The second phase on a participant: carries out its part of a transaction, or undoes it. What the part removes is only
//! parked until the release, because a coordinator that loses power can still take its commit back.

use super::{Context, handover, power_loss};
use crate::directories::touches;
use crate::{Repair, SetEngine, Stop};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::effect::{Item, Old, Place, Rest, Step};

/// A parked object: the index of its item, its gfid, and what becomes of it if it is a file.
type Parked = (u16, [u8; 16], Option<Rest>);

/// Carries out or undoes the prepared part. The coordinator's `items` count only if the prepare was lost.
pub fn finish(
    set: &mut SetEngine,
    context: &Context,
    tx: &TxId,
    is_committed: bool,
    items: &[Item],
) -> Result<(), Stop> {
    let is_committed = is_committed || handover::has_names(set, tx)?;
    if is_committed {
        power_loss::hold_lost_parts(set, context, tx, items)?;
    } else if is_final(set, tx) {
        return release(set, context, tx);
    }
    if is_committed || !set.transactions.held.call_off(tx) {
        return decide_part(set, context, tx, is_committed, items);
    }
    undo_called_off(set, context)?;
    record_waiting_rollback(set, context, tx)
}

/// Records a rollback that has to wait as a part without items, so that its names also wait after a restart or failover (N2).
fn record_waiting_rollback(set: &mut SetEngine, context: &Context, tx: &TxId) -> Result<(), Stop> {
    let waiting = set.held().get(tx).filter(|holding| !holding.is_rollback_recorded);
    if let Some(holding) = waiting.filter(|_| context.cluster_version >= CLUSTER_VERSION_0_3) {
        let (part, coordinator) = (holding.parts, holding.coordinator);
        let step = Step::Prepare { tx: *tx, part, coordinator, items: Vec::new() };
        set.commit(None, context.now, vec![step], Default::default())?;
        set.transactions.held.hold_finished(*tx, coordinator, Vec::new());
    }
    Ok(())
}

/// Deletes what a finished transaction has parked, and forgets the transaction.
pub fn release(set: &mut SetEngine, context: &Context, tx: &TxId) -> Result<(), Stop> {
    let Some(holding) = set.held().get(tx) else { return Ok(()) };
    let (items, parts) = (without_moved(&holding.items, &[]), holding.parts);
    let mut parked = Vec::new();
    for (index, item) in items.iter().enumerate() {
        parked.extend(parked_by(set, context, index, item)?);
    }
    let step = Step::Release { tx: *tx, parts, parked };
    set.commit(None, context.now, vec![step], Default::default())?;
    set.transactions.held.release(tx);
    undo_called_off(set, context)
}

/// Whether a finished part stays although its coordinator no longer knows it. That holds for a handover, because the
/// object may have been written since, and for the transactions of a removed set.
fn is_final(set: &SetEngine, tx: &TxId) -> bool {
    set.held().get(tx).filter(|holding| holding.is_finished).is_some_and(|holding| {
        holding.items.iter().any(|item| matches!(item, Item::Handover { .. }))
            || set.transit().map.as_ref().is_some_and(|map| map.is_retired(holding.coordinator))
    })
}

/// Undoes revoked transactions, the latest first (N2), whatever order their coordinator revoked them in. A later
/// transaction of another coordinator has to be undone or released before.
fn undo_called_off(set: &mut SetEngine, context: &Context) -> Result<(), Stop> {
    while let Some(next) = set.transactions.held.next_off() {
        decide_part(set, context, &next, false, &[])?;
    }
    Ok(())
}

fn decide_part(
    set: &mut SetEngine,
    context: &Context,
    tx: &TxId,
    is_committed: bool,
    items: &[Item],
) -> Result<(), Stop> {
    let (mut items, parts, coordinator) = match set.held().get(tx) {
        Some(holding) if holding.is_finished && is_committed => return Ok(()),
        Some(holding) => (
            without_moved(&holding.items, if is_committed { items } else { &[] }),
            holding.parts,
            Some(holding.coordinator),
        ),
        None if is_committed => (without_moved(items, &[]), 0, None),
        None => return Ok(()),
    };
    if !is_committed && parts == 0 {
        set.transactions.held.release(tx);
        set.note_arrivals(&items, false);
        return Ok(());
    }
    if set.is_in_doubt() && parts == 0 {
        // A loss of power has brought entries back: a directory that has some stays, and so does an object whose new
        // place is taken, until the brick is looked through.
        items.retain(|item| power_loss::can_be_done(set, item).unwrap_or(true));
    }
    let late = match is_committed {
        true => drop_lost_moves(set, &mut items).map(|()| Vec::new())?,
        false => spare_later(set, context, &mut items)?,
    };
    let is_parked = parts > 0 && is_committed;
    let mut changes = Vec::new();
    let mut rests = Vec::with_capacity(items.len());
    for item in &items {
        rests.push(choose_rest(set, context, item)?);
        if is_committed {
            entry_changes(set, item, &mut changes)?;
        }
    }
    tracing::debug!(set = %set.id, %tx, is_committed, ?items, "a transaction is decided");
    let mut steps = if is_committed { handover::steps_to_finish(set, &items)? } else { Vec::new() };
    let handovers: Vec<Item> = items.iter().filter(|item| matches!(item, Item::Handover { .. })).cloned().collect();
    if !late.is_empty() {
        steps.push(Step::Release { tx: *tx, parts: 0, parked: late });
    }
    steps.push(Step::Finish { tx: *tx, is_committed, items, rests, parts, is_parked });
    steps.extend(touches::recount_steps(set, &changes)?);
    set.transactions.name_changes += 1;
    let effect = set.commit(None, context.now, steps, Default::default())?;
    touches::note(set, &effect, false);
    set.note_arrivals(&handovers, is_committed);
    match coordinator {
        Some(_) if is_parked => set.transactions.held.finish(tx),
        _ => drop(set.transactions.held.release(tx)),
    }
    Ok(())
}

/// The items without the removal of objects that the same transaction moves elsewhere, as an exchange does. `all`
/// may add moves that cannot be redone after a power loss. Their objects stay for the recovery scan.
fn without_moved(items: &[Item], all: &[Item]) -> Vec<Item> {
    let moves = |gfid: &[u8; 16]| {
        items.iter().chain(all).any(|item| matches!(item, Item::Move { gfid: moved, .. } if moved == gfid))
    };
    let without = |item: &Item| match item {
        Item::Name { place, new, old: Old::Native(gfid, _) } if moves(gfid) => {
            Item::Name { place: place.clone(), new: *new, old: Old::Absent }
        }
        other => other.clone(),
    };
    items.iter().map(without).collect()
}

/// Skips the moves whose source or target a power loss has erased. Moves come last, so parked objects keep their
/// indexes.
fn drop_lost_moves(set: &mut SetEngine, items: &mut Vec<Item>) -> Result<(), Stop> {
    while let Some(Item::Move { gfid, from, to }) = items.last() {
        let gfid = Gfid(*gfid);
        let mut borne = None;
        for place in [from, to] {
            if set.store.bears(&gfid, &place.parent(), &place.name)? {
                borne = Some(place);
            }
        }
        let has_way = set.store.has_dir(&to.parent())?;
        if let Some(place) = borne.filter(|_| has_way) {
            if matches!(set.store.meta(&gfid), Err(Errno::ESTALE)) {
                set.repair(Repair::FileHandle(&gfid, &place.parent(), &place.name))?;
            }
            break;
        }
        tracing::warn!(set = %set.id, %gfid, "the source or target of a move was lost: nothing is moved");
        items.pop();
    }
    Ok(())
}

/// What becomes of a file that an item takes a name from.
fn choose_rest(set: &mut SetEngine, context: &Context, item: &Item) -> Result<Option<Rest>, Stop> {
    let (gfid, place) = match item {
        Item::Name { old: Old::Native(gfid, kind), place, .. } if *kind != Kind::Directory => (gfid, place),
        Item::Drop { gfid, place } => (gfid, place),
        _ => return Ok(None),
    };
    if !set.store.bears(&Gfid(*gfid), &place.parent(), &place.name)? {
        // Taken before a crash: what follows it may be missing.
        let rest = match set.store.link_count(&Gfid(*gfid)) {
            Ok(0) if context.opens.is_open(&Gfid(*gfid)) => Rest::Orphan,
            Ok(0) => Rest::Gone,
            Ok(_) | Err(Errno::ESTALE) => Rest::Linked,
            Err(error) => return Err(error.into()),
        };
        return Ok(Some(rest));
    }
    match rest_without(set, context, &Gfid(*gfid)) {
        // A power loss has kept the name alone.
        Err(Stop::Failed(Errno::ESTALE)) => {
            set.repair(Repair::FileHandle(&Gfid(*gfid), &place.parent(), &place.name))?
        }
        rest => return rest.map(Some),
    }
    rest_without(set, context, &Gfid(*gfid)).map(Some)
}

/// What becomes of a file of this set that loses one name.
pub fn rest_without(set: &mut SetEngine, context: &Context, gfid: &Gfid) -> Result<Rest, Stop> {
    Ok(match set.store.link_count(gfid)? {
        0 | 1 if context.opens.is_open(gfid) => Rest::Orphan,
        0 | 1 => Rest::Gone,
        _ => Rest::Linked,
    })
}

/// The directories whose entries on this set an item changes, and by how many subdirectories.
fn entry_changes(set: &mut SetEngine, item: &Item, changes: &mut Vec<(Gfid, i32)>) -> Result<(), Stop> {
    match item {
        Item::Name { old: Old::Native(_, kind), place, .. } if *kind != Kind::Directory => {
            changes.push((place.parent(), 0));
        }
        Item::Name { .. } => {}
        Item::Drop { place, .. } => changes.push((place.parent(), 0)),
        // Else it is done already.
        Item::Move { gfid, from, to } if set.store.bears(&Gfid(*gfid), &from.parent(), &from.name)? => {
            let is_dir = i32::from(set.store.meta(&Gfid(*gfid))?.kind == Kind::Directory);
            changes.extend([(from.parent(), -is_dir), (to.parent(), is_dir)]);
        }
        Item::Move { .. } | Item::Handover { .. } => {}
        Item::Close { gfid } => {
            let gfid = Gfid(*gfid);
            let is_home = set.store.has_dir(&gfid)? && set.store.meta(&gfid)?.home == set.id;
            if is_home && let Some((parent, _)) = set.store.dir_place(&gfid)? {
                changes.push((parent, -1));
            }
        }
    }
    Ok(())
}

/// Keeps an undo from restoring an object to a name that is taken, or to a directory that is gone. Returns the parked
/// objects that are deleted instead.
fn spare_later(set: &mut SetEngine, context: &Context, items: &mut [Item]) -> Result<Vec<Parked>, Stop> {
    let mut late = Vec::new();
    for (index, item) in items.iter_mut().enumerate() {
        if !is_taken(set, item)? {
            continue;
        }
        late.extend(parked_by(set, context, index, item)?);
        if let Item::Move { gfid, to, .. } = &*item
            && set.store.bears(&Gfid(*gfid), &to.parent(), &to.name)?
        {
            // It stays, at a name that is another's by now.
            power_loss::note_stray(set, to.clone());
        }
        *item = match item.clone() {
            Item::Name { place, new, .. } => Item::Name { place, new, old: Old::Absent },
            _ => Item::Name { place: Place { parent: [0; 16], name: Vec::new() }, new: None, old: Old::Absent },
        };
    }
    Ok(late)
}

/// Whether the place is unavailable to which an undo would restore an item.
fn is_taken(set: &mut SetEngine, item: &Item) -> Result<bool, Stop> {
    let (own, place) = match item {
        Item::Name { old: Old::Absent, .. } | Item::Handover { .. } => return Ok(false),
        Item::Name { old, new, place } => {
            let own = if let Old::Native(gfid, _) = old { Some(*gfid) } else { None };
            let is_later = |claim| Some(claim) != *new && *old != Old::Claim(claim);
            let has_no_way = own.is_some() && has_no_way(set, place)?;
            if has_no_way || set.store.claim(&place.parent(), &place.name)?.is_some_and(is_later) {
                return Ok(true);
            }
            (own, place.clone())
        }
        Item::Drop { place, .. } | Item::Move { from: place, .. } if has_no_way(set, place)? => return Ok(true),
        Item::Drop { place, gfid } | Item::Move { gfid, from: place, .. } => (Some(*gfid), place.clone()),
        Item::Close { gfid } => match set.store.dir_place(&Gfid(*gfid))? {
            Some((parent, name)) => (Some(*gfid), Place { parent: parent.0, name }),
            None => return Ok(false),
        },
    };
    let there = set.native(&place.parent(), &place.name)?;
    // A file that is there may be parked as well: rename(2) between two names of one file does nothing.
    Ok(there.is_some_and(|meta| Some(meta.gfid.0) != own || meta.kind != Kind::Directory))
}

/// Whether the directory of a place is missing, and no undo can restore it.
fn has_no_way(set: &mut SetEngine, place: &Place) -> Result<bool, Stop> {
    Ok(!set.store.has_dir(&place.parent())? && !set.held().concerns(&place.parent()))
}

/// The object that an item of a finished transaction has parked.
fn parked_by(set: &mut SetEngine, context: &Context, index: usize, item: &Item) -> Result<Option<Parked>, Stop> {
    let (gfid, is_file) = match item {
        Item::Name { old: Old::Native(gfid, kind), .. } if *kind != Kind::Directory => (gfid, true),
        Item::Drop { gfid, .. } => (gfid, true),
        Item::Close { gfid } => (gfid, false),
        _ => return Ok(None),
    };
    let rest = match is_file {
        true => match set.store.link_count(&Gfid(*gfid)) {
            Ok(0) if context.opens.is_open(&Gfid(*gfid)) => Some(Rest::Orphan),
            Ok(0) => Some(Rest::Gone),
            Ok(_) => Some(Rest::Linked),
            Err(Errno::ESTALE) => Some(Rest::Gone),
            Err(error) => return Err(error.into()),
        },
        false => None,
    };
    Ok(Some((index as u16, *gfid, rest)))
}
