//! After all replicas of a set lose power, the primary runs a recovery scan (PROTOCOL 8, 19). Every replica stores a "scan
//! pending" record, in the form of a transaction that is never decided, so a new primary resumes the scan. A replica
//! writes the record when it opens after a power loss, and the heal then spreads or removes it. After `reset-set`, a mark on
//! the primary's brick stands for the record until that is replicated.

use super::scan_schedule::PAUSE_FIRST;
use super::{outbox, scan_job};
use crate::{Volume, replication};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::SetId;
use brickfs_set::replication::status;
use brickfs_set::transactions::{power_loss, scan_record};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A set that an operator has reset goes back in time, and with it names and directories of what lives on other sets:
/// all of them are looked through.
pub fn note_resets(volume: &Volume, map: &VolumeMap) {
    let mut state = volume.lock();
    if map.sets.len() == 1 || state.map.sets.iter().zip(&map.sets).all(|(old, new)| old.last_reset == new.last_reset) {
        return;
    }
    for engine in state.bricks() {
        if engine.replaceable_brick().is_some_and(|(brick, _)| map.sets.iter().any(|set| set.primary == brick)) {
            engine.store().note_unseen(true);
        }
    }
    state.scans.schedule_soon(Instant::now());
}

/// Looks through the bricks on a thread of its own, if power may have been lost.
pub fn mend_beside(volume: &Volume) {
    let mut state = volume.lock();
    let context = state.peer_context();
    // Each with since when it is led here.
    let mut concerned = BTreeMap::new();
    for engine in state.open_sets().filter(|engine| status::needs_scan(engine)) {
        concerned.insert(engine.id(), engine.primary_since());
        if engine.can_fail_over()
            && let Err(error) = scan_record::replicate(engine, &context)
        {
            tracing::info!(set = %engine.id(), "the other replicas do not know yet that a recovery scan is running: {error}");
        }
    }
    if concerned.is_empty() {
        return;
    }
    if std::mem::replace(&mut state.scans.is_running, true) {
        return state.scans.schedule_soon(Instant::now());
    }
    drop(state);
    volume.world().run_apart("brick-mend", Box::pin(look_at(volume.clone(), concerned)));
}

async fn look_at(volume: Volume, concerned: BTreeMap<SetId, Option<u64>>) {
    tracing::info!("power may have been lost: starting a recovery scan");
    for set in concerned.keys() {
        // With the record on all members the mark here is needed no more: it would stay if another member went on.
        if replication::driver::settle_reply(&volume, *set).await
            && let Some(engine) = volume.lock().brick(*set)
            && scan_record::exists(engine)
        {
            engine.store().note_unseen(false);
        }
    }
    let repairs = scan_job::scan_shards(std::slice::from_ref(&volume)).await;
    let mut state = volume.lock();
    state.scans.is_running = false;
    let Some(total) = repairs else { return state.scans.schedule_soon(Instant::now()) };
    tracing::info!(mended = total, "the recovery scan has finished");
    let context = state.peer_context();
    let mut is_noted = true;
    for engine in state.bricks() {
        let Some(since) = concerned.get(&engine.id()) else { continue };
        match since {
            None => engine.store().note_mended(),
            // It was led by another one meanwhile, and not looked at here.
            Some(_) if !engine.leads() || engine.primary_since() != *since => continue,
            Some(_) => is_noted &= scan_record::remove(engine, &context).is_ok(),
        }
        power_loss::end_scan(engine);
    }
    if !is_noted {
        state.scans.schedule_soon(Instant::now());
    }
}

/// Starts one scan over all shards of a volume without replicas, if any of their bricks may have lost power. The other
/// bricks can hold files in directories that it has lost, so it keeps its mark until all are done.
pub fn scan_together(shards: Vec<Volume>) {
    let Some(first) = shards.iter().find(|it| it.lock().open_sets().any(|set| status::needs_scan(set))).cloned() else {
        return;
    };
    first.world().run_apart("brick-mend", Box::pin(scan_until_done(shards)));
}

async fn scan_until_done(shards: Vec<Volume>) {
    // The shards could not ask each other while they were opened.
    for volume in &shards {
        outbox::end_doubts(volume).await;
    }
    tracing::info!("power may have been lost: starting a recovery scan");
    loop {
        let repairs = scan_job::scan_shards(&shards).await;
        if shards.iter().any(|volume| volume.lock().is_stopped) {
            return;
        }
        if let Some(total) = repairs {
            tracing::info!(mended = total, "the recovery scan has finished");
            break;
        }
        shards[0].world().rest(PAUSE_FIRST).await;
    }
    for volume in &shards {
        for engine in volume.lock().open_sets().filter(|engine| status::needs_scan(engine)) {
            engine.store().note_mended();
            power_loss::end_scan(engine);
        }
    }
}
