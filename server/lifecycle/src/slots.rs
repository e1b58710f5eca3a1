//! The bricks of this node follow the map of a volume that is served: a set of several members gets another brick here, or
//! another disk for one, or none any more; and a brick that could not be opened may be there later.
//!
//! ```text
//! newer map ─▶ close what it does not name ─▶ the members hear of it ─▶ (once a second) open what it names
//!                                                                          │ not there: looked at again every 5 s
//!                                                                          └▶ in sync by the map: its set goes on without it
//! ```
//!
//! Closing comes first: a process that knows the new epoch would answer for a disk that is not the member's any more (R7).
//! Opening waits for disks, and comes apart: sets that have lost a member wait for their map.

use crate::failed_disks;
use crate::open::open_set;
use crate::ways::Ways;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, NodeId, SetId};
use brickfs_common::membership::set::{LeaveReason, Standing};
use brickfs_common::membership::transition::SetChange;
use brickfs_set::replication::SetAsk;
use brickfs_set::replication::status::is_wiped;
use brickfs_volume::{Slot, Volume};
use brickfs_volume::{TO_OPEN, replication};

/// Of a slot whose brick was open.
const WIPED: &str = "its directory was emptied or rolled back while it was being served";

/// The brick that a map names on a node, and which of its disks.
fn named(set: &SetMap, node: NodeId) -> Option<(BrickId, u64)> {
    set.member_on(node).map(|member| (member.brick, member.incarnation))
}

/// The brick that is open.
fn opened(slot: &Slot) -> Option<(BrickId, u64)> {
    match slot {
        Slot::Open(engine) => engine.replaceable_brick(),
        Slot::Failed(_) | Slot::Elsewhere => None,
    }
}

/// Makes room for new sets, and closes bricks that this map does not name here. Before the map is taken over.
pub fn close_former(volume: &Volume, map: &VolumeMap, node: NodeId) {
    let named = |set: &SetMap| named(set, node).filter(|_| volume.world().serves(set));
    let mut state = volume.lock();
    let mut closed = Vec::new();
    for set in &map.sets[state.sets.len().min(map.sets.len())..] {
        state.sets.push(named(set).map_or(Slot::Elsewhere, |_| Slot::Failed(TO_OPEN.to_owned())));
    }
    for set in map.sets.iter().filter(|set| set.members.len() != 1) {
        let known = state.map.sets.get(usize::from(set.id.0));
        // Since a restore: now it is known who is in sync.
        let has_waited = set.recalled.is_none() && known.is_some_and(|known| known.recalled.is_some());
        let Some(slot) = state.sets.get_mut(usize::from(set.id.0)) else { continue };
        let wanted = named(set);
        let next = match (&*slot, wanted) {
            (Slot::Open(_), Some(_)) if opened(slot) == wanted => continue,
            (Slot::Elsewhere, None) => continue,
            (Slot::Failed(_), Some(_)) if !has_waited => continue,
            (_, Some(_)) => Slot::Failed(TO_OPEN.to_owned()),
            (_, None) => Slot::Elsewhere,
        };
        if let Some((brick, incarnation)) = opened(slot) {
            tracing::info!(set = %set.id, %brick, incarnation, "the brick no longer belongs to its set and was closed");
            // Its process might come back as another one's.
            state.clients.forget_results(set.id, None);
        }
        closed.extend(state.sets.get_mut(usize::from(set.id.0)).map(|slot| std::mem::replace(slot, next)));
    }
    drop(state);
    // Its files and its index may wait for the disk.
    drop(closed);
}

/// Closes bricks of sets with several members that somebody has wiped: they are what they would be at a start, missing
/// or an older copy (R7).
pub fn close_wiped(volume: &Volume) {
    let mut state = volume.lock();
    let wiped: Vec<SetId> = state.bricks().filter_map(|engine| is_wiped(engine).then_some(engine.id())).collect();
    let mut closed = Vec::new();
    for set in wiped {
        tracing::error!(volume = %state.map.name, %set, "brick is not served: {WIPED}");
        state.clients.forget_results(set, None);
        closed.push(std::mem::replace(&mut state.sets[usize::from(set.0)], Slot::Failed(WIPED.to_owned())));
    }
    drop(state);
    drop(closed);
}

/// Opens bricks of sets with several members that the map names here and that are not open; `is_late`: also those that
/// could not be opened before. Answers whether any is open now: it has to hear of the newest map.
pub fn open_missing(volume: &Volume, node: NodeId, ways: &Ways, is_late: bool) -> bool {
    let missing = |slot: &Slot| matches!(slot, Slot::Failed(why) if is_late || why == TO_OPEN);
    let (applied, map, sets) = {
        let state = volume.lock();
        if state.is_stopped {
            return false;
        }
        // A single brick is opened here only when it is added. Later it needs the recovery of a start.
        let is_new = |slot: &Slot| matches!(slot, Slot::Failed(why) if why == TO_OPEN);
        let all = state.map.sets.iter().zip(&state.sets);
        let eligible = all.filter(|(set, slot)| set.members.len() > 1 || is_new(slot));
        let sets: Vec<_> =
            eligible.filter(|(_, slot)| missing(slot)).map(|(set, slot)| (set.id, is_new(slot))).collect();
        (state.applied, state.map.clone(), sets)
    };
    let mut has_opened = false;
    for (set, is_new) in sets {
        let set = &map.sets[usize::from(set.0)];
        if !volume.world().may_open(set) {
            continue;
        }
        if is_new || set.member_on(node).is_none_or(|member| failed_disks::may_open(member, ways)) {
            has_opened |= open_again(volume, applied, &map, set, node, ways);
        }
    }
    has_opened
}

fn open_again(volume: &Volume, applied: u64, map: &VolumeMap, set: &SetMap, node: NodeId, ways: &Ways) -> bool {
    let result = open_set(applied, map, set, node, ways).inspect_err(|_| failed_disks::note_unopened(set, ways));
    let mut state = volume.lock();
    let wanted = state.map.sets.get(usize::from(set.id.0)).and_then(|set| named(set, node));
    // `close_former` empties the slot before the map changes.
    let is_elsewhere = matches!(state.sets.get(usize::from(set.id.0)), Some(Slot::Elsewhere));
    if state.is_stopped || is_elsewhere || wanted != named(set, node) {
        // Something else is wanted meanwhile.
        return false;
    }
    let leased = state.clients.with_lease();
    let Some(slot) = state.sets.get_mut(usize::from(set.id.0)) else { return false };
    match result {
        Ok((engine, effects)) => {
            // They were noted on the bricks that were open when they greeted (PROTOCOL 16).
            if let Err(error) = leased.iter().try_for_each(|client| engine.disk().note_client(client)) {
                tracing::warn!(set = %set.id, "a restart may not wait for this brick's clients to reclaim their locks: {error}");
            }
            state.put_brick(engine);
            effects.iter().for_each(|effect| state.clients.remember(set.id, effect));
            tracing::info!(volume = %map.name, set = %set.id, "the brick is served");
            true
        }
        // Since it was tried all bricks have said what they know: it is opened by that map, at once.
        Err(_) if set.recalled.is_some() && matches!(&*slot, Slot::Failed(why) if why == TO_OPEN) => false,
        Err(error) => {
            let line = format!("{error:#}");
            if !matches!(slot, Slot::Failed(known) if *known == line) {
                tracing::error!(volume = %map.name, set = %set.id, "brick is not served: {line}");
            }
            *slot = Slot::Failed(line);
            false
        }
    }
}

/// The sets whose bricks here could not be opened, or were closed.
pub fn unopened(volume: &Volume) -> Vec<SetId> {
    let state = volume.lock();
    let slots = state.map.sets.iter().zip(&state.sets);
    slots.filter(|(_, slot)| matches!(slot, Slot::Failed(_))).map(|(set, _)| set.id).collect()
}

/// Sets go on without a brick that is not served here, though its node answers (R3).
pub fn give_up_missing(volume: &Volume, node: NodeId, ways: &Ways) {
    let state = volume.lock();
    if state.is_stopped {
        // All its bricks are closed, and none is missing.
        return;
    }
    // One that nobody has tried to open yet may be in sync since a restore.
    let is_missing = |slot: &Slot| matches!(slot, Slot::Failed(why) if why != TO_OPEN);
    for (set, slot) in state.map.sets.iter().zip(&state.sets) {
        let Some((brick, _)) = named(set, node).filter(|_| is_missing(slot)) else { continue };
        if set.members.len() == 1 || set.standing(brick) == Some(Standing::Out) || set.held.contains_key(&brick) {
            continue;
        }
        let successor = set.successors(brick).next().map(|member| member.brick).filter(|_| set.primary == brick);
        let change = SetChange::RemoveMember { brick, reason: LeaveReason::Lost, successor };
        (ways.manager)(SetAsk { volume: state.map.id, set: set.id, epoch: set.epoch, change });
    }
}

/// The volume, shared, has opened a brick: its member hears of what has been committed since.
pub fn tell_map(volume: &Volume) {
    let (applied, map) = {
        let state = volume.lock();
        (state.applied, state.map.clone())
    };
    replication::driver::on_map(volume, applied, VolumeMap::clone(&map));
}
