//! The work that a volume needs apart from requests: periodic steps, map updates and the shutdown. The host calls these
//! on timers and the simulator on its own schedule, as they do `recovery::transactions::pass_barriers`,
//! `recovery::transactions::settle_unfinished`, `stripes::reaper::run` and `rebalance::driver::tick`.

use crate::slots::tell_map;
use crate::ways::Ways;
use crate::{failed_disks, slots};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::NodeId;
use brickfs_common::membership::lease::RENEW_MS;
use brickfs_common::snapshot::split_name;
use brickfs_common::versions::{CLUSTER_VERSION_0_3, CLUSTER_VERSION_0_4, CLUSTER_VERSION_0_5};
use brickfs_jobs::Budget;
use brickfs_set::replication::{disks, driver, durability, pacing, set_aside};
use brickfs_store::format::note_layout;
use brickfs_volume::quotas::surveys;
use brickfs_volume::recovery::pending_scan;
use brickfs_volume::replication;
use brickfs_volume::sessions::{leases, locks, orphans};
use brickfs_volume::{Slot, State, Volume, coding};
use tokio::time::Instant;

/// Ends expired client leases, deletes orphans, and starts the erasure coder and a recovery scan that is due. Call it every second.
pub fn tick_clients(volume: &Volume) {
    orphans::tick(volume);
    coding::tick(volume);
    let mut state = volume.lock();
    forget_ended(&mut state);
    let is_due = state.scans.take_due(Instant::now());
    drop(state);
    if is_due {
        pending_scan::mend_beside(volume);
    }
}

/// Precedes `tick_replicas` if the calls of `rested_ms` may have been left out. Returns how many milliseconds may pass until the
/// next call while the volume is idle, or 0 if something waits for it.
pub fn end_rest(volume: &Volume, rested_ms: u64) -> u64 {
    let mut state = volume.lock();
    let mut may_rest = !state.clients.leases.has_waiters();
    state.bricks().for_each(|engine| may_rest &= driver::end_rest(engine, rested_ms));
    match may_rest {
        // Backups renew no leases.
        true if !state.bricks().any(|engine| engine.leads()) => 2 * RENEW_MS,
        true => RENEW_MS,
        false => 0,
    }
}

/// Renews the replicas' leases, resends what was not acknowledged and watches the disks. Call it every 100 ms, or as
/// `end_rest` allows.
pub fn tick_replicas(volume: &Volume) {
    volume.lock().bricks().for_each(|engine| engine.comparisons().expire());
    slots::close_wiped(volume);
    let budget = Budget::of(&volume.lock().map.options);
    volume.lock().bricks().for_each(|engine| engine.jobs().set_budget(budget));
    driver::tick(volume);
    leases::tick(&mut volume.lock());
    volume.lock().follow_quotas();
    volume.lock().bricks().for_each(|engine| engine.tick_parked());
    surveys::start_all(volume);
    // A mounted image takes no writes, and has no replicas to report to.
    let is_snapshot = split_name(&volume.lock().map.name).1.is_some();
    if !is_snapshot {
        volume.lock().bricks().for_each(disks::watch);
        volume.lock().bricks().for_each(|engine| set_aside::tick(volume, engine));
    }
    volume.lock().bricks().for_each(pacing::tick);
    if volume.world().cluster_version() >= CLUSTER_VERSION_0_3 {
        volume.lock().bricks().for_each(|engine| engine.store().finish_upgrade());
    }
    if volume.world().cluster_version() >= CLUSTER_VERSION_0_4 {
        volume.lock().bricks().for_each(|engine| engine.store().note_cluster_8());
    }
    if volume.world().cluster_version() >= CLUSTER_VERSION_0_5 {
        volume.lock().bricks().for_each(|engine| engine.store().note_cluster_9());
    }
}

/// Starts a flush of every brick that has changed. Call it every few seconds.
pub fn flush(volume: &Volume) {
    durability::flush_changed(volume);
}

/// Opens the bricks that the map has added, and with `retries` also those that failed to open. Asks the manager to
/// continue without the rest, saves the reports of damage, and closes bricks whose disks have failed. Call it every second;
/// it waits for disks.
///
/// Returns whether the volume has to be reopened on this node, for a brick without replicas.
pub fn open_bricks(volume: &Volume, node: NodeId, ways: &Ways, retries: bool) -> bool {
    if volume.world().cluster_version() >= CLUSTER_VERSION_0_5 {
        volume.lock().bricks().for_each(|engine| engine.ask_to_return());
    }
    if slots::open_missing(volume, node, ways, retries) {
        tell_map(volume);
    }
    slots::give_up_missing(volume, node, ways);
    // A failure is logged, and the next call tries again.
    ways.reports.save_all(&ways.notes, volume).ok();
    failed_disks::tend(volume, node, ways, retries)
}

/// Takes over the map of the cluster state with the Raft index `applied`. It waits for disks.
pub fn update_map(volume: &Volume, node: NodeId, applied: u64, map: VolumeMap) {
    // This comes first because it is slow: between the next steps, a brick could be opened by the previous map.
    driver::note_map(volume, &map);
    slots::close_former(volume, &map, node);
    pending_scan::note_resets(volume, &map);
    if map.elastic.is_some() {
        note_layouts(volume, &map);
    }
    replication::driver::on_map(volume, applied, map);
}

/// Closes the bricks. All sessions fail from now on.
pub fn stop(volume: &Volume) {
    let mut state = volume.lock();
    state.is_stopped = true;
    state.clients.by_id.clear();
    state.locks.with(|locks| locks.clear());
    for engine in state.bricks().filter(|engine| !engine.has_failed()) {
        engine.store().note_clean();
    }
    for slot in &mut state.sets {
        *slot = Slot::Failed("the volume is stopped".into());
    }
    leases::tick(&mut state);
}

/// Marks the open bricks before they act on a map. May wait for their disks.
fn note_layouts(volume: &Volume, map: &VolumeMap) {
    let paths: Vec<_> = volume.lock().bricks().map(|engine| engine.disk().path().to_owned()).collect();
    for path in paths {
        if let Err(error) = note_layout(&path, map) {
            tracing::warn!(brick = %path.display(), "cannot note the layout, so an outdated backup would go unnoticed: {error:#}");
        }
    }
}

/// Clients that are gone are no more waited for after a restart.
fn forget_ended(state: &mut State) {
    for id in state.clients.ended.clone() {
        for engine in state.bricks() {
            if let Err(error) = engine.disk().forget_client(&id) {
                tracing::warn!(client = %id, set = %engine.id(), "cannot remove the client's record: {error}");
            }
        }
        // After its record: were it the other way round, a restart in between would believe its greeting.
        if state.locks.with(|locks| locks.end_client(id)) {
            state.clients.lock_terms.note_expiry();
        }
    }
    state.clients.ended.clear();
    locks::look_at_grace(state);
}
