//! Deletes orphans: files without a name, which are kept while a client has them open or may still announce that.

use crate::stripes::reaper;
use crate::{State, Volume};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::SetId;
use brickfs_set::Stop;
use tokio::time::Instant;

/// Orphans that are deleted in one tick: half a second's work, so that the next one is not late.
const SWEEP_MAX: usize = 4_096;
/// Those that are deleted while others wait.
const SWEEP_TURN: usize = 32;

/// Ends what silent clients hold and deletes orphans that nobody has open. Called every second.
pub fn tick(volume: &Volume) {
    let mut state = volume.lock();
    let led_elsewhere: Vec<SetId> = state.bricks().filter(|engine| !engine.leads()).map(|engine| engine.id()).collect();
    for (gfid, home) in state.clients.end_silent(Instant::now(), &led_elsewhere) {
        delete_if_orphan(&mut state, ObjectRef { gfid, home });
    }
    if state.clients.is_grace() || std::mem::replace(&mut state.are_orphans_swept, true) {
        return;
    }
    let orphans = orphans_to_delete(&mut state);
    drop(state);
    sweep(volume, &orphans);
}

/// Deletes orphans, a few at a time: every file that was removed in a grace time is one. What is left is for the next
/// tick.
fn sweep(volume: &Volume, orphans: &[ObjectRef]) {
    for turn in orphans[..orphans.len().min(SWEEP_MAX)].chunks(SWEEP_TURN) {
        let begun = Instant::now();
        let mut state = volume.lock();
        turn.iter().for_each(|orphan| delete_if_orphan(&mut state, *orphan));
        if !state.are_orphans_swept {
            return;
        }
        drop(state);
        // What serves programs has the lock for at least as long.
        std::thread::sleep(begun.elapsed());
    }
    if orphans.len() > SWEEP_MAX {
        volume.lock().are_orphans_swept = false;
    }
}

/// The orphans of the sets that are led here, without those that somebody has open.
fn orphans_to_delete(state: &mut State) -> Vec<ObjectRef> {
    let (mut orphans, opens) = (Vec::new(), state.clients.opens());
    for home in state.set_ids().collect::<Vec<_>>() {
        let found = state.set(home).and_then(|engine| Ok(engine.store().orphans()?)).unwrap_or_default();
        let left = found.into_iter().filter(|gfid| !opens.is_open(gfid));
        let left = left.map(|gfid| ObjectRef { gfid, home });
        orphans.extend(left.filter(|orphan| !reaper::keeps(state, *orphan)));
    }
    orphans
}

/// Deletes an orphan that nobody has open, or may still say so.
pub fn delete_if_orphan(state: &mut State, object: ObjectRef) {
    if state.clients.opens().is_open(&object.gfid) || reaper::keeps(state, object) {
        return;
    }
    let now = state.now();
    let Ok(engine) = state.set(object.home) else { return };
    match engine.delete_orphan(now, &object.gfid) {
        Ok(()) => {}
        // Too much is on its way to other members, or it is being healed there: the next tick looks again.
        Err(Stop::Retry(_)) => state.are_orphans_swept = false,
        Err(error) => tracing::warn!(gfid = %object.gfid, "an orphan could not be deleted: {error}"),
    }
}
