//! The recovery scan's check of a file. One without a name was being created or removed when the power failed, unless a
//! repair of the file system has dropped the name. The other replicas tell these cases apart.

use crate::Volume;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{NOWHERE, Step};
use brickfs_replication::key::Key;
use brickfs_set::replication::conflicts;
use brickfs_set::replication::ordered_query::{self, LINKS};
use brickfs_set::transactions::outcome;
use brickfs_set::{SetEngine, Stop};
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

/// How long the replicas may fail to answer before the file is left for later.
const PATIENCE: Duration = Duration::from_secs(1);

/// Deletes a file that has no name on any replica. Returns the number of repairs, or `None` if it has to be checked again.
pub(super) async fn check_file(volume: &Volume, set: SetId, gfid: Gfid) -> Result<Option<usize>, Stop> {
    if let Break(result) = check_here(volume.lock().set(set)?, gfid)? {
        return Ok(result);
    }
    // The first key orders the query after all effects on the file, and the second asks for its link count.
    let answers = ordered_query::ask(volume, set, vec![Key::Object { gfid }, Key::Touch { gfid }], PATIENCE).await?;
    let mut state = volume.lock();
    let context = state.peer_context();
    let engine = state.set(set)?;
    if let Break(result) = check_here(engine, gfid)? {
        return Ok(result);
    }
    let mut aspects = answers.iter().flat_map(|(_, states)| states).flat_map(|state| &state.aspects);
    if aspects.any(|(what, count)| what == LINKS && count != "0") {
        tracing::warn!(%set, %gfid, "the primary has lost the name of a file, which another replica will restore");
        conflicts::note(engine);
        return Ok(Some(0));
    } else if answers.len() == 1 && engine.disk().size_of(&gfid) > 0 {
        // An absent replica may have the name.
        return Ok(None);
    }
    let rest = outcome::rest_without(engine, &context, &gfid)?;
    let unlink = Step::Unlink { gfid: gfid.0, place: NOWHERE, rest };
    tracing::info!(%set, %gfid, "removing a file that a power loss left without a name");
    state.commit(set, None, context.now, vec![unlink], Default::default())?;
    // The file stays if a parked link has lost its record. That must not cause another pass.
    Ok(Some(usize::from(state.set(set)?.store().meta(&gfid).is_err())))
}

/// Continues if the primary has the file without a name.
fn check_here(engine: &mut SetEngine, gfid: Gfid) -> Result<ControlFlow<Option<usize>>, Stop> {
    if engine.held().concerns(&gfid) {
        return Ok(Break(None));
    } else if engine.disk().is_orphan(&gfid) {
        return Ok(Break(Some(0)));
    } else if engine.drop_unfinished(&gfid)? {
        tracing::info!(set = %engine.id(), %gfid, "removing a file whose creation was interrupted by a power loss");
        return Ok(Break(Some(1)));
    }
    match engine.store().link_count(&gfid) {
        Ok(0) => Ok(Continue(())),
        Ok(_) | Err(Errno::ESTALE) => Ok(Break(Some(0))),
        Err(error) => Err(error.into()),
    }
}
