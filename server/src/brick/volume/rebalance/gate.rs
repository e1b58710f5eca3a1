//! Refuses calls from other sets that a layout change or a handover has made premature or out of date. The answer is
//! `Retry`, so the operation behind the call starts again with what is true by then. Also refuses claims and directory
//! copies for which a full set has no room.

use crate::brick::records::effect::Item;
use crate::brick::set::{SetEngine, Stop};
use crate::brick::volume::PeerCall;
use crate::brick::volume::data::space::{check_records, wait_for_inodes};
use brickfs_common::ids::Gfid;

/// Checks a call before the set answers it.
pub fn check(engine: &mut SetEngine, call: &PeerCall) -> Result<(), Stop> {
    match call {
        PeerCall::Prepare { items, .. } if items.iter().any(|item| renames_sealed(engine, item)) => {
            return Err(Stop::UNAVAILABLE);
        }
        // The record, the claim and the directory of the claim.
        PeerCall::Prepare { items, .. } if items.iter().any(|item| matches!(item, Item::Name { new: Some(_), .. })) => {
            check_records(engine, 3)?
        }
        PeerCall::Prepare { coordinator, .. } if *coordinator != engine.id => wait_for_inodes(engine)?,
        // Each copy has a handle.
        PeerCall::MakeCopies { copies, .. } => check_records(engine, 2 * copies.len() as u64)?,
        _ => {}
    }
    let (transit, held) = (&engine.transit, &engine.held);
    let Some(map) = &transit.map else { return Ok(()) };
    let mut home_of = |dir: &Gfid| engine.store.meta(dir).ok().filter(|_| map.has_moves()).map(|meta| meta.home);
    let is_refused = match call {
        PeerCall::Look { place } | PeerCall::Reclaim { place, .. } => return transit.check_owner(engine.id, place),
        // The question waits for a name that the handover lists. Other names may be on their way too.
        PeerCall::Confirm { gfid, place } => {
            transit.may_have_left(gfid) || held.brings(gfid) && held.mover(gfid, place).is_none()
        }
        PeerCall::GetAttr { gfid } => transit.may_have_left(gfid) || held.brings(gfid),
        PeerCall::Describe { dir, .. } => transit.is_sealed(dir) || held.brings(dir),
        PeerCall::Touch { dir: Gfid::ROOT, .. } => transit.is_root_closed(engine.id),
        PeerCall::Touch { dir, .. } => transit.is_sealed(dir) || home_of(dir).is_some_and(|home| home != engine.id),
        PeerCall::Inherit { copy } if copy.gfid == Gfid::ROOT.0 => map.is_frozen() || copy.home != map.root_home,
        PeerCall::Inherit { copy } => home_of(&Gfid(copy.gfid)).is_some_and(|home| home != copy.home),
        // The record of the handover is all that says who has to be told of the arrival.
        PeerCall::Release { tx } => {
            let items = held.get(tx).into_iter().flat_map(|holding| &holding.items);
            items.filter_map(|item| item.arrival()).any(|(gfid, _)| transit.awaited.contains_key(&gfid))
        }
        _ => false,
    };
    if is_refused { Err(Stop::UNAVAILABLE) } else { Ok(()) }
}

/// Whether an item takes a name from an object that is about to leave. Its handover does not hold the names that this
/// set owns, nor those that `relink` moves.
fn renames_sealed(engine: &mut SetEngine, item: &Item) -> bool {
    let gfid = match item {
        _ if engine.transit.leaving.is_empty() => None,
        Item::Drop { gfid, .. } | Item::Move { gfid, .. } => Some(Gfid(*gfid)),
        Item::Name { place, .. } => engine.native(&place.parent(), &place.name).ok().flatten().map(|meta| meta.gfid),
        Item::Close { .. } | Item::Handover { .. } => None,
    };
    gfid.and_then(|gfid| engine.transit.leaving.get(&gfid))
        .is_some_and(|leaving| leaving.is_sealed || leaving.keeps_names)
}
