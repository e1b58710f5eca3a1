//! Keeps the retry of a write from reporting success for bytes that a repair has taken back (R6).

use crate::Volume;
use brickfs_common::fop::Fop;
use brickfs_records::effect::Outcome;
use brickfs_set::Stop;
use brickfs_set::replication::repair::make_readable;
use brickfs_store::checksums::{DAMAGED, Fate};

/// Fails with `DAMAGED` if the stored `result` of a write no longer holds. It waits for a repair that has to decide that.
///
/// The write cannot simply run again, because it would overwrite the later changes of its bytes.
pub async fn check(volume: &Volume, fop: &Fop, result: &Outcome) -> Result<(), Stop> {
    let (Fop::Write { object, data, .. }, Some((length, offset))) = (fop, result.written) else { return Ok(()) };
    let data = &data[..data.len().min(length as usize)];
    let fate = || match volume.lock().brick(object.home).filter(|engine| engine.can_fail_over()) {
        Some(engine) => engine.disk().checksums().fate_of_write(&object.gfid, offset, data),
        None => Ok(Fate::Kept),
    };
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
