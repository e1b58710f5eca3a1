//! Handles an open brick whose path leads elsewhere, because it was covered by a mount, unmounted or renamed.
//!
//! The brick still works through its anchor, but it would be missing at the next start. So a replica is closed if its set
//! can do without it. `slots` then takes it out of the set, and opens it again once it is at its path. Any other brick
//! stays in service, and the status reports it. Both kinds are marked, see `displacement`.

use crate::failed_disks;
use crate::ways::Ways;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::{BrickId, SetId};
use brickfs_store::displacement;
use brickfs_store::renew::DISPLACED;
use brickfs_volume::Volume;

fn can_spare(set: &SetMap, brick: BrickId) -> bool {
    set.members.len() > 1 && (!set.in_sync.contains(&brick) || set.successors(brick).count() >= set.min_in_sync())
}

/// Closes a displaced brick if other replicas can take over. Call it regularly while the brick is displaced.
pub fn hand_over(volume: &Volume, set: SetId, ways: &Ways) {
    let mut state = volume.lock();
    // `failed_disks` has to record a disk's error before it closes the brick.
    let working = state.brick(set).filter(|engine| !engine.has_failed());
    let Some((brick, _)) = working.and_then(|engine| engine.replaceable_brick()) else { return };
    if state.map.sets.get(usize::from(set.0)).is_some_and(|set| can_spare(set, brick)) {
        let closed = failed_disks::take_out(&mut state, set, DISPLACED, ways);
        // Closing may wait for the disk.
        drop(state);
        drop(closed);
    }
}

/// The member that is open in this shard. Only a replica knows its own ID.
fn open_member(volume: &Volume, set: SetId) -> Option<MemberMap> {
    let mut state = volume.lock();
    let own = state.brick(set).and_then(|engine| engine.replaceable_brick());
    let set = state.map.sets.get(usize::from(set.0))?;
    match (own, &set.members[..]) {
        (Some((brick, _)), _) => set.member(brick).cloned(),
        (None, [member]) => Some(member.clone()),
        (None, _) => None,
    }
}

/// Marks a brick if it is displaced, so that no copy at its path is opened in its place.
pub fn mark(volume: &Volume, set: SetId, ways: &Ways) -> std::io::Result<()> {
    open_member(volume, set).map_or(Ok(()), |member| displacement::mark_if_displaced(&member, &ways.notes))
}

/// Deletes the mark of a brick that is at its path again.
pub fn unmark(volume: &Volume, set: SetId, ways: &Ways) -> anyhow::Result<()> {
    open_member(volume, set).map_or(Ok(()), |member| displacement::check_and_clear(&member, &ways.notes))
}
