//! Keeps the retry of a write from reporting success for bytes that a repair has taken back (R6).

use crate::{State, Volume};
use brickfs_common::fop::Fop;
use brickfs_common::ids::SetId;
use brickfs_records::effect::Outcome;
use brickfs_set::replication::repair::make_readable;
use brickfs_set::{Asker, Stop};
use brickfs_store::checksums::{Checksums, DAMAGED, Fate};

/// Fails with `DAMAGED` if the stored `result` of a write no longer holds. It waits for a repair that has to decide that.
///
/// The write cannot simply run again, because it would overwrite the later changes of its bytes.
pub async fn check(volume: &Volume, asker: Asker, fop: &Fop, result: &Outcome) -> Result<(), Stop> {
    let (Fop::Write { object, data, .. }, Some((length, offset))) = (fop, result.written) else { return Ok(()) };
    let data = &data[..data.len().min(length as usize)];
    let Some(checksums) = checksums_if_exposed(&mut volume.lock(), asker, object.home) else { return Ok(()) };
    let fate = || checksums.fate_of_write(&object.gfid, offset, data);
    let mut found = fate()?;
    if found == Fate::AwaitsRepair {
        make_readable(volume, object.home, object.gfid, offset..offset + data.len() as u64).await?;
        found = fate()?;
    }
    if found == Fate::Kept {
        return Ok(());
    }
    tracing::warn!(gfid = %object.gfid, offset, "a write from before a crash fails: its data was damaged meanwhile");
    Err(DAMAGED.into())
}

/// The checksums of a replica, unless the request has surely run in its present term, which no crash has interrupted.
fn checksums_if_exposed(state: &mut State, asker: Asker, set: SetId) -> Option<Checksums> {
    let engine = state.brick(set)?;
    let (next_epoch, checksums) = (u32::try_from(engine.primary_since()? + 1).ok()?, engine.disk().checksums().clone());
    state.clients.ran_before(set, asker.client, asker.request, next_epoch).then_some(checksums)
}
