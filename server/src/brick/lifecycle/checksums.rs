//! Makes the bricks of a shard follow the option `checksums`, and drives the upkeep of their ledgers.

use crate::brick::store::checksums::Checkpoint;
use crate::brick::volume::Volume;
use brickfs_common::snapshot::split_name;
use brickfs_common::volume_spec::has_checksums;
use std::time::Duration;

/// The time for adding missing checksums in each tick. A second's pause follows, so this takes a third of a disk's time.
const TICK_BUDGET: Duration = Duration::from_millis(500);

/// Call it every second. It waits for disks.
pub fn tick(volume: &Volume, checkpoint: Checkpoint) {
    let mut state = volume.lock();
    let is_wanted = has_checksums(&state.map.options);
    // An image keeps the ledger that it was made with, also one that failed to open. Building one would read all of its data.
    let is_snapshot = split_name(&state.map.name).1.is_some();
    // An older release would change files without updating the ledger.
    let stores = state.bricks().filter(|engine| !engine.has_failed() && engine.disk().refuses_older_releases());
    let bricks: Vec<_> = stores.map(|engine| (engine.disk().checksums().clone(), engine.disk().flusher())).collect();
    drop(state);
    let budget = TICK_BUDGET / bricks.len().max(1) as u32;
    for (checksums, flush) in bricks {
        match is_wanted || (is_snapshot && checksums.is_on()) {
            true => checksums.keep_up(budget, checkpoint, flush),
            false if is_snapshot => {}
            false => checksums.turn_off(),
        }
    }
}
