//! The recovery scan's check of a file. One without a name was being created or removed when the power failed, unless a
//! repair of the file system has dropped the name. Another replica may still have that. Otherwise the cases look alike, so a
//! file with data goes to `lost+found`.

use super::lost_and_found;
use crate::rebalance::live_sets;
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{NOWHERE, Step};
use brickfs_records::meta::{IS_UNNAMED, Meta};
use brickfs_records::stripe_record::IS_STRIPED;
use brickfs_replication::heal::agreement::is_nothing;
use brickfs_replication::key::Key;
use brickfs_set::replication::conflicts;
use brickfs_set::replication::ordered_query::{self, Answers, LINKS};
use brickfs_set::transactions::{outcome, power_loss};
use brickfs_set::{SetEngine, Stop};
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs;
use brickfs_store::posix::handle_path;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

/// How long the replicas may fail to answer before the file is left for later.
const PATIENCE: Duration = Duration::from_secs(1);

/// Rescues or deletes a file that has no name on any in-sync replica. Returns the number of repairs, or `None` if it has to
/// be checked again. It does not wait for an absent replica, because leases and snapshots wait for the scan.
pub(super) async fn check_file(volume: &Volume, set: SetId, gfid: Gfid) -> Result<Option<usize>, Stop> {
    if let Break(result) = check_here(volume.lock().set(set)?, gfid)? {
        return Ok(result);
    }
    // The first key orders the query after all effects on the file, and the second asks for its link count.
    let answers = ordered_query::ask(volume, set, vec![Key::Object { gfid }, Key::Touch { gfid }], PATIENCE).await?;
    let has_name = any_has_name(&answers);
    // Another replica has completed the removal.
    let is_deleted = answers.iter().any(|(_, states)| states.first().is_some_and(is_nothing));
    let lost = lost_file(volume.lock().set(set)?, gfid)?.filter(|_| !has_name && !is_deleted);
    if let Some(meta) = lost
        && !has_moved(volume, set, gfid).await?
    {
        return rescue(volume, set, &meta).await;
    }
    let mut state = volume.lock();
    let context = state.peer_context();
    let engine = state.set(set)?;
    if let Break(result) = check_here(engine, gfid)? {
        return Ok(result);
    }
    if has_name {
        tracing::warn!(%set, %gfid, "the primary has lost the name of a file, which another replica will restore");
        conflicts::note(engine);
        return Ok(Some(0));
    }
    let rest = outcome::rest_without(engine, &context, &gfid)?;
    let unlink = Step::Unlink { gfid: gfid.0, place: NOWHERE, rest };
    tracing::info!(%set, %gfid, "removing a file that a power loss left without a name");
    state.commit(set, None, context.now, vec![unlink], Default::default())?;
    power_loss::note_removed(state.set(set)?);
    // The file stays if a parked link has lost its record. That must not cause another pass.
    Ok(Some(usize::from(state.set(set)?.store().meta(&gfid).is_err())))
}

fn any_has_name(answers: &Answers) -> bool {
    let mut aspects = answers.iter().flat_map(|(_, states)| states).flat_map(|state| &state.aspects);
    aspects.any(|(what, count)| what == LINKS && count != "0")
}

/// The record of a file of this set that has data, and no link except its handle. A parked link belongs to a removal.
pub fn lost_file(engine: &mut SetEngine, gfid: Gfid) -> Result<Option<Meta>, Errno> {
    let handle = engine.disk().path().join(DOT_DIR).join("handles").join(handle_path(&gfid));
    let stat = match fs::lstat(handle.as_path()).map_err(|error| Errno(error.raw_os_error())) {
        Ok(stat) if stat.st_nlink == 1 => stat,
        Ok(_) | Err(Errno::ENOENT) => return Ok(None),
        Err(error) => return Err(error),
    };
    let meta = match engine.store().meta(&gfid) {
        Err(Errno::ESTALE) => return Ok(None),
        meta => meta?,
    };
    let has_data = stat.st_size > 0 || meta.flags & IS_STRIPED != 0;
    let is_lost = has_data && meta.kind == Kind::File && meta.home == engine.id() && meta.flags & IS_UNNAMED == 0;
    Ok(is_lost.then_some(meta))
}

/// Whether a rebalance has given the file another home, so that this is the rest of its old copy.
async fn has_moved(volume: &Volume, set: SetId, gfid: Gfid) -> Result<bool, Stop> {
    if !volume.lock().map.has_moves() {
        return Ok(false);
    }
    for other in live_sets(volume) {
        if other != set
            && let PeerReply::Attr(Some(attr)) = volume.peer(other, PeerCall::GetAttr { gfid }).await?
            && attr.home == other
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn rescue(volume: &Volume, set: SetId, meta: &Meta) -> Result<Option<usize>, Stop> {
    match lost_and_found::rescue(volume, set, NOWHERE, meta).await {
        Err(Stop::Failed(Errno::EACCES)) => {
            let handle = handle_path(&meta.gfid);
            let line = format!(".brickfs/handles/{handle} has lost its name, and lost+found is not private to root");
            volume.lock().set(set)?.store().report_lasting_damage(line);
            Ok(Some(0))
        }
        rescued => Ok(rescued?.map(|()| 1)),
    }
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
