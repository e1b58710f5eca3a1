//! Handles an open brick whose path leads elsewhere, because it was covered by a mount, unmounted or renamed.
//!
//! The brick still works through its anchor, but it would be missing at the next start. So a replica is closed if its set
//! can do without it. `slots` then takes it out of the set, and opens it again once it is at its path. Any other brick
//! stays in service, and only the status reports it.

use crate::failed_disks;
use crate::ways::Ways;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, SetId};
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
