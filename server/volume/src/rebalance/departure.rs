//! What follows the commit of a handover at its source: once the commit is on the disk, the object is removed here and
//! the others may learn of it. A restart or a failover repeats this until the transaction is flushed everywhere.

use super::calls::{Call, Reply};
use super::{Site, ask, flush, relink, steps};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::handover::HandoverStep;
use brickfs_set::admission::transit::Withheld;
use brickfs_set::leases::recalls;
use brickfs_set::transactions::{coordinator, handover};
use brickfs_set::{SetEngine, Stop};

/// Removes the object of a commit that is on the disk, and lets the others learn of the commit. A file with very many
/// names is left to `relink` first.
pub(super) fn depart(engine: &mut SetEngine, now: Timestamp, tx: &TxId) -> Result<(), Stop> {
    let committed = engine.coordinator().commitment(tx).filter(|_| engine.transit().withheld.contains_key(tx));
    let Some((home, gfid, arrival)) = committed.and_then(|it| it.handover()) else { return Ok(()) };
    let arrival = arrival.clone();
    if relink::is_due(engine, &gfid, &arrival)? {
        engine.withhold(*tx, Withheld::Relinking { is_running: false });
        return Ok(());
    }
    let step = match arrival.kind {
        Kind::Directory if is_homed_here(engine, &gfid)? => Some(HandoverStep::Redirect { gfid, home }),
        Kind::Directory => None,
        _ => Some(HandoverStep::Depart { gfid, places: arrival.places.clone() }),
    };
    if let Some(step) = step {
        recalls::recall_departed(engine, *tx, gfid, &arrival.places);
        let mut restored = handover::restore_parents(engine, (arrival.kind, &arrival.places), -1)?;
        if arrival.kind == Kind::Directory {
            // Subdirectories may have left since its image was taken. This step has the count reported to its new home.
            let subdirs = Some(engine.store().meta(&gfid)?.subdirs);
            restored.push(HandoverStep::Restore { gfid, mtime: None, subdirs });
        }
        steps::apply(engine, now, std::iter::once(step).chain(restored))?;
    }
    engine.end_departure(*tx, gfid);
    Ok(())
}

/// Whether the object has yet to depart. An object that cannot be read may still be here, so that is an error.
fn is_homed_here(engine: &mut SetEngine, gfid: &Gfid) -> Result<bool, Errno> {
    match engine.store().meta(gfid) {
        Err(Errno::ESTALE) => Ok(false),
        meta => Ok(meta?.home == engine.id()),
    }
}

/// Ends the departures that a restart, a failover or a failed flush has interrupted.
pub async fn resume(site: Site<'_>) -> Result<(), Stop> {
    let withheld = site.with(|engine, _| Ok(engine.transit().withheld.clone()))?;
    for (tx, _) in withheld.into_iter().filter(|(_, why)| *why == Withheld::Relinking { is_running: false }) {
        let (volume, set) = (site.volume.for_background(), site.set);
        let task = async move { relink::run(Site { volume: &volume, set }, tx, None).await };
        site.volume.world().run_apart("brick-relink", Box::pin(task));
    }
    let interrupted: Vec<(TxId, SetId)> = site.with(|engine, _| {
        let recovered = engine.transit().withheld.iter().filter(|(_, why)| **why == Withheld::Recovered);
        Ok(recovered.filter_map(|(tx, _)| Some((*tx, engine.coordinator().commitment(tx)?.handover()?.0))).collect())
    })?;
    if interrupted.is_empty() {
        return Ok(());
    }
    flush(site.volume, site.set).await?;
    let mut result = Ok(());
    for (tx, to) in interrupted {
        result = result.and(resume_one(site, tx, to).await);
    }
    result
}

/// The destination keeps its record until this set has flushed the departure. If it has none, it was given up or reset,
/// and the object here is the only one.
pub(super) async fn is_lost(site: Site<'_>, tx: TxId, to: SetId) -> Result<bool, Stop> {
    Ok(site.map().is_retired(to) || matches!(ask(site.volume, to, Call::Holds { tx }).await?, Reply::Holds(false)))
}

/// Departs, or cancels the handover if its destination is lost. This set must have been flushed.
pub(super) async fn resume_one(site: Site<'_>, tx: TxId, to: SetId) -> Result<(), Stop> {
    let is_lost = is_lost(site, tx, to).await?;
    site.with(|engine, now| {
        let committed = engine.coordinator().commitment(&tx).filter(|_| engine.transit().withheld.contains_key(&tx));
        let Some((_, gfid, _)) = committed.and_then(|it| it.handover()) else { return Ok(()) };
        if !is_lost || !is_homed_here(engine, &gfid)? {
            return depart(engine, now, &tx);
        }
        tracing::warn!(set = %engine.id(), %gfid, %to, "a move is cancelled, because its destination has lost the object");
        coordinator::cancel_handover(engine, now, tx, gfid)
    })
}
