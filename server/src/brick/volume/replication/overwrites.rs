//! Before old data is overwritten, the log on the disk has to name the file (`replica::overwrites`). This module writes that
//! record, and resumes the requests and the replicated effects that waited for it.

use super::{actions, driver};
use crate::brick::volume::{State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::replicate::message::Action;

/// Names files in the log of a set that are to be written over, and flushes it with nothing locked meanwhile.
pub fn name_overwritten(volume: &Volume, state: &mut State, set: SetId) {
    let Some(replica) = state.replica(set) else { return };
    let Some(note) = replica.overwrites.begin_naming() else { return };
    replica.naming_since_ms = Some(replica.now_ms());
    let process = Some(replica.process());
    state.make_log_room(set);
    let Some(engine) = state.replicated(set) else { return };
    let mark = engine.replica.as_ref().map(|replica| replica.member.journal().mark()).unwrap_or_default();
    let noted = engine.note(mark, note);
    let (flusher, me) = (engine.disk().log_flusher(), volume.clone());
    state.world.run_blocking(Box::new(move || {
        let named = noted.and_then(|()| flusher());
        end_naming(&me, set, process, named);
    }));
}

fn end_naming(volume: &Volume, set: SetId, process: Option<(BrickId, u64, u64)>, named: Result<(), Errno>) {
    let mut state = volume.lock();
    let Some(engine) = state.replicated(set) else { return };
    if engine.replica.as_ref().map(|replica| replica.process()) != process {
        return;
    }
    if let Err(error) = named {
        engine.fail("a flush of the log", error);
    }
    let Some(replica) = &mut engine.replica else { return };
    if named.is_err() {
        replica.member.fail();
    }
    replica.naming_since_ms = None;
    replica.overwrites.end_naming();
    let delayed = replica.take_delayed();
    for action in delayed {
        // What another stream has brought since goes on from a report that does not have it (R2).
        let is_current = matches!(&action, Action::Apply { stream, .. } | Action::TakeOver { stream, .. }
        if state.replica(set).is_some_and(|replica| {
            replica.member.stream() == *stream && replica.member.map().epoch == stream.epoch
        }));
        if is_current && let Err(error) = actions::perform(&mut state, set, action) {
            tracing::error!(%set, "a replica cannot continue: {error}");
        }
    }
    driver::drive(volume, &mut state, set);
}
