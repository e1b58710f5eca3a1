//! Objects below a directory that its home has lost with the power. Only that set runs a recovery scan, so they stay on
//! the others. They cannot move without their directory, and would keep a leaving set from ever becoming empty. So the
//! mover has all sets repair that directory as their scans would, which moves its contents to `lost+found`.

use super::calls::{Call, Reply};
use super::{Site, ask, is_upgraded, live_sets};
use crate::recovery::scan;
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use brickfs_set::Stop;
use futures::future::join_all;

/// Ends a walk that renames lead in a circle.
const DEPTH_MAX: usize = 4_096;

/// Starts the repair, if `dir` or a directory above it is lost. The next pass tries again after any failure.
pub async fn rescue_below(site: Site<'_>, dir: ObjectRef) {
    let map = site.map();
    // After a forced removal, directories without a home get a new one.
    if !map.is_leaving(site.set) || map.is_after_loss() || !is_upgraded(site.volume) {
        return;
    }
    if let Some(dir) = first_unknown(site.volume, dir).await {
        join_all(live_sets(site.volume).into_iter().map(|set| ask(site.volume, set, Call::RepairCopy { dir }))).await;
    }
}

/// The first directory on the way to the root that its home does not know.
async fn first_unknown(volume: &Volume, mut at: ObjectRef) -> Option<Gfid> {
    for _ in 0..DEPTH_MAX {
        match volume.peer(at.home, PeerCall::Describe { dir: at.gfid, is_patient: false }).await {
            Ok(PeerReply::Described(described)) if described.parent.gfid != Gfid::ROOT => at = described.parent,
            Err(Stop::Failed(Errno::ENOENT)) => return Some(at.gfid),
            Ok(_) | Err(_) => break,
        }
    }
    None
}

/// Answers `Call::RepairCopy`. The repair asks other sets, so the caller does not wait for it.
pub fn repair_copy(site: Site<'_>, dir: Gfid) -> Result<Reply, Stop> {
    let home = site.with(|engine, _| Ok(engine.store().meta(&dir)?.home))?;
    let (volume, set) = (site.volume.for_background(), site.set);
    site.volume.world().spawn(Box::pin(async move {
        if home != set && is_lost(&volume, ObjectRef { gfid: dir, home }).await == Ok(true) {
            scan::mend_lost_dir(&volume, set, dir).await;
        }
    }));
    Ok(Reply::Done)
}

/// The directory may have moved to any set, and a set may overlook it until its recovery scan has ended. So it has to be
/// missing both before and after a moment at which no scan is pending.
async fn is_lost(volume: &Volume, dir: ObjectRef) -> Result<bool, Stop> {
    if volume.sure_attr_of(dir).await?.is_some() {
        return Ok(false);
    }
    let answers = join_all(live_sets(volume).into_iter().map(|set| ask(volume, set, Call::IsScanned))).await;
    Ok(answers.iter().all(|answer| matches!(answer, Ok(Reply::Done))) && volume.sure_attr_of(dir).await?.is_none())
}
