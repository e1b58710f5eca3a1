//! What waits until the log on the disk names the files that it writes over (`replica::overwrites`): calls of clients, and
//! effects of the primary on a backup.

use super::{State, Volume};
use crate::brick::store::BrickStore as _;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::replicate::message::Action;

impl Volume {
    /// Names files in the log of a set that are to be written over, and flushes it with nothing locked meanwhile.
    pub(super) fn name_overwritten(&self, state: &mut State, set: SetId) {
        let Some(replica) = state.replica(set) else { return };
        let Some(note) = replica.overwrites.begin_naming() else { return };
        replica.naming_since_ms = Some(replica.now_ms());
        let process = Some(replica.process());
        state.make_log_room(set);
        let Some(engine) = state.replicated(set) else { return };
        let mark = engine.replica.as_ref().map(|replica| replica.member.journal().mark()).unwrap_or_default();
        let noted = engine.note(mark, note);
        let (flusher, me) = (engine.store.log_flusher(), self.clone());
        state.world.run_blocking(Box::new(move || {
            let named = noted.and_then(|()| flusher());
            me.end_naming(set, process, named);
        }));
    }

    fn end_naming(&self, set: SetId, process: Option<(BrickId, u64, u64)>, named: Result<(), Errno>) {
        let mut state = self.lock();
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
            if is_current && let Err(error) = state.perform(set, action) {
                tracing::error!(%set, "a replica cannot continue: {error}");
            }
        }
        if let Some(replica) = state.replica(set) {
            replica.is_unlocked = true;
        }
        self.drive(&mut state, set);
    }
}
