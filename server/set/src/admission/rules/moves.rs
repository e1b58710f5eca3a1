//! Protects objects that are moving between sets. Requests for a sealed object wait, throttled writers wait for their
//! allowance, and changes of a file that is being copied are noted. Calls from other sets that a layout change or a
//! handover has made premature or out of date get `Retry`, so their operations start again with what is true by then.

use super::{Call, PeerAccess, Rule, Verdict, wait_if};
use crate::commit::Change;
use crate::{SetEngine, Stop};
use brickfs_common::fop::Fop;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Item, Step};
use brickfs_records::set_xattrs;
use brickfs_replication::key::Key;

pub struct Moves;

impl Rule for Moves {
    fn check_request(&self, set: &mut SetEngine, &Call { fop, has_result, .. }: &Call<'_>) -> Verdict {
        if !set.transit.has_moves() || has_result || !fop.goes_to_home() || matches!(fop, Fop::Release { .. }) {
            return Ok(());
        }
        let used = if matches!(fop, Fop::CopyRange { .. }) { 2 } else { 1 };
        wait_if(fop.objects()[..used].iter().flatten().any(|object| set.transit.is_sealed(&object.gfid)))
    }

    fn check_peer_call(&self, set: &mut SetEngine, access: PeerAccess<'_>) -> Verdict {
        if let PeerAccess::Prepare(items, _) = access {
            return wait_if(items.iter().any(|item| renames_sealed(set, item)));
        }
        let dir = match access {
            PeerAccess::Touch(dir) => Some(*dir),
            PeerAccess::Inherit(copy) => Some(Gfid(copy.gfid)),
            _ => None,
        };
        let may_have_moved = dir.filter(|dir| *dir != Gfid::ROOT && set.transit.has_moves());
        let home = may_have_moved.and_then(|dir| set.store.meta(&dir).ok()).map(|meta| meta.home);
        let (transit, held) = (&set.transit, set.held());
        let Some(map) = &transit.map else { return Ok(()) };
        wait_if(match access {
            PeerAccess::Name(place) => return Ok(transit.check_owner(set.id, place)?),
            // The question waits for a name that the handover lists. Other names may be on their way too.
            PeerAccess::Confirm(gfid, place) => {
                transit.may_have_left(gfid) || held.brings(gfid) && held.mover(gfid, place).is_none()
            }
            PeerAccess::Attributes(gfid) => transit.may_have_left(gfid) || held.brings(gfid),
            PeerAccess::Describe(dir) => transit.is_sealed(dir) || held.brings(dir),
            PeerAccess::Touch(&Gfid::ROOT) => transit.is_root_closed(set.id),
            PeerAccess::Touch(dir) => transit.is_sealed(dir) || home.is_some_and(|home| home != set.id),
            PeerAccess::Inherit(copy) if copy.gfid == Gfid::ROOT.0 => map.is_frozen() || copy.home != map.root_home,
            PeerAccess::Inherit(copy) => home.is_some_and(|home| home != copy.home),
            // The record of the handover is all that says who has to be told of the arrival.
            PeerAccess::Release(tx) => {
                let items = held.get(tx).into_iter().flat_map(|holding| &holding.items);
                items.filter_map(|item| item.arrival()).any(|(gfid, _)| transit.awaited.contains_key(&gfid))
            }
            PeerAccess::Prepare(..) | PeerAccess::MakeCopies(_) | PeerAccess::Other => false,
        })
    }

    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        if is_exempt(set, change) {
            return Ok(());
        }
        let transit = &set.transit;
        let changes_root = |step: &Step| matches!(step, Step::SetAttr { gfid, .. } | Step::Xattr { gfid, .. } | Step::Tag { gfid, .. } if *gfid == Gfid::ROOT.0);
        if change.steps().iter().filter(|step| !set_xattrs::is_stored_by(step)).any(changes_root)
            && transit.is_root_closed(set.id)
        {
            // The root does not come back, so the client needs the next map.
            return Err(Stop::UNAVAILABLE.into());
        }
        let is_throttled = |key: &Key| match key {
            Key::Data { gfid, .. } => transit.leaving.get(gfid).is_some_and(|leaving| leaving.allowance == Some(0)),
            _ => false,
        };
        wait_if(change.objects().any(|gfid| transit.is_sealed(&gfid)) || change.keys().iter().any(is_throttled))
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        if !is_exempt(set, change) {
            set.transit.note(change);
        }
    }
}

/// Whether the volume has never been resized, or the change is a step of a move.
fn is_exempt(set: &SetEngine, change: &Change) -> bool {
    set.transit.map.is_none() || change.steps().iter().any(|step| matches!(step, Step::Handover(_)))
}

/// Whether an item takes a name from an object that is about to leave. Its handover does not hold the names that this
/// set owns, nor those that `relink` moves.
fn renames_sealed(set: &mut SetEngine, item: &Item) -> bool {
    let gfid = match item {
        _ if set.transit.leaving.is_empty() => None,
        Item::Drop { gfid, .. } | Item::Move { gfid, .. } => Some(Gfid(*gfid)),
        Item::Name { place, .. } => set.native(&place.parent(), &place.name).ok().flatten().map(|meta| meta.gfid),
        Item::Close { .. } | Item::Handover { .. } => None,
    };
    gfid.and_then(|gfid| set.transit.leaving.get(&gfid)).is_some_and(|leaving| leaving.is_sealed || leaving.keeps_names)
}
