//! Refuses calls from other sets that a layout change or a handover has made premature or out of date. The answer is
//! always EHOSTDOWN, so the operation behind the call starts again with what is true by then.

use crate::brick::set::SetEngine;
use crate::brick::volume::PeerCall;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;

/// Checks a call before the set answers it.
pub fn check(engine: &mut SetEngine, call: &PeerCall) -> Result<(), Errno> {
    let (transit, held) = (&engine.transit, &engine.held);
    let Some(map) = &transit.map else { return Ok(()) };
    let mut home_of = |dir: &Gfid| engine.store.meta(dir).ok().filter(|_| map.has_moves()).map(|meta| meta.home);
    let is_refused = match call {
        PeerCall::Look { place } | PeerCall::Reclaim { place, .. } => return transit.check_owner(engine.id, place),
        PeerCall::Confirm { gfid, .. } => transit.may_have_left(gfid),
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
    if is_refused { Err(Errno::EHOSTDOWN) } else { Ok(()) }
}
