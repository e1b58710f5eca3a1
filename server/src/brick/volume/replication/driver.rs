//! Drives the state machines of this node's replicas (`docs/internals/replication.md`). A set with one brick has none.
//!
//! ```text
//! message, map, tick, end of a flush ─▶ state machine ─▶ actions, performed in order under the volume's lock
//! new primary ─▶ read the transaction records ─▶ admit requests ─▶ resolve the transactions
//! ```

use super::key_listing::Wanted;
use super::{actions, flush, key_listing, overwrites};
use crate::brick::lifecycle::slots::TO_OPEN;
use crate::brick::records::effect::Step;
use crate::brick::records::format::DOT_DIR;
use crate::brick::set;
use crate::brick::set::Stop;
use crate::brick::set::directories::{inherited, touches};
use crate::brick::set::replication::older::OlderCopy;
use crate::brick::set::replication::past;
use crate::brick::set::transactions::{power_loss, scan_record};
#[cfg(test)]
use crate::brick::sim::mistakes::Mistake;
use crate::brick::volume::data::disks;
use crate::brick::volume::data::remote_flush::expect_unflushed;
use crate::brick::volume::namespace::listing::Snapshots;
use crate::brick::volume::recovery::replay::{healed_directories, untold};
use crate::brick::volume::recovery::transactions;
use crate::brick::volume::sessions::locks;
use crate::brick::volume::{Slot, State, Volume};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::replicate::message::{Action, Message};
use brickfs_common::replicate::rollback::Rollback;
use brickfs_transport::round_trips::{Leg, traced};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::Instant;

/// Lets a reply of a set wait until all that it may have looked at is on all members that are needed (R1, R10), and
/// this member still leads. False: it must not go, who asked asks again.
pub async fn settle_reply(volume: &Volume, set: SetId) -> bool {
    if !volume.has_replicas() || volume.is_without_lease {
        return true;
    }
    let waiting = match volume.lock().replicated(set) {
        None => return true,
        // What was begun in a former reign must not leave in this one's name.
        Some(engine) if !engine.leads() => return false,
        Some(engine) => engine.replica.as_mut().and_then(|replica| replica.settle()),
    };
    match waiting {
        None => true,
        Some(waiting) => traced(Leg::Backups, &set, waiting).await.unwrap_or(false),
    }
}

/// Whether a replicated set is led here, and no other one.
pub fn leads_only(volume: &Volume, set: SetId) -> bool {
    if !volume.has_replicas() {
        return false;
    }
    let mut state = volume.lock();
    let mut led = state.open_sets().map(|engine| (engine.id(), engine.replica.is_some()));
    led.next() == Some((set, true)) && led.next().is_none()
}

/// Flushes a set on all its members; answers its life.
pub async fn flush_replicated(volume: &Volume, set: SetId) -> Result<u64, Stop> {
    let waiting = {
        let mut state = volume.lock();
        // Also that it leads.
        let engine = state.set(set)?;
        let waiting = engine.replica.as_mut().and_then(|replica| replica.flush());
        // Now: until the flush has begun nothing that comes behind it leaves the set, and the next tick is 100 ms away.
        drive(volume, &mut state, set);
        waiting
    };
    if let Some(waiting) = waiting
        && !waiting.await.unwrap_or(false)
    {
        return Err(Stop::UNAVAILABLE);
    }
    Ok(volume.lock().set(set)?.life())
}

/// The disk of a member could not be read; what is to be answered.
pub fn read_failed(volume: &Volume, set: SetId, error: Errno) -> Stop {
    volume.lock().replicated(set).map_or(error.into(), |engine| engine.disk_failed("a read", error))
}

/// A message of another member.
pub fn on_member_message(volume: &Volume, set: SetId, from: BrickId, to: BrickId, message: Message) {
    let mut state = volume.lock();
    disks::report_disk_at_start(&mut state, set, from, &message);
    let Some(engine) = state.replicated(set) else { return };
    let Some(replica) = engine.replica.as_mut().filter(|replica| replica.me == to) else { return };
    if replica.is_stopping && !replica.member.map().in_sync.contains(&to) {
        return;
    }
    replica.early.keep(replica.member.map().epoch, from, &message);
    match replica.member.find_rollback(from, &message) {
        None => {
            let now_ms = replica.now_ms();
            replica.member.on_message(now_ms, from, message);
            drive(volume, &mut state, set);
        }
        Some(Rollback::Backup(stream)) => replica.tell(from, Message::RolledBack(stream)),
        Some(Rollback::Own) => {
            let closed = close_as_older_copy(&mut state, set);
            // Closing may wait for the disk.
            drop(state);
            drop(closed);
        }
    }
}

/// Bricks in sync note by which map their members go on. May wait for their disks.
pub fn note_map(volume: &Volume, map: &VolumeMap) {
    let mut state = volume.lock();
    let in_sync = state.bricks().filter_map(|engine| {
        let me = engine.replica.as_ref()?.me;
        let set = map.sets.get(usize::from(engine.id().0)).filter(|set| set.in_sync.contains(&me))?;
        Some((set, me, engine.disk().path().join(DOT_DIR)))
    });
    let in_sync: Vec<(&SetMap, BrickId, PathBuf)> = in_sync.collect();
    drop(state);
    for (set, me, dot_dir) in in_sync {
        if let Err(error) = past::note(&dot_dir, set, me)
            && let Some(engine) = volume.lock().replicated(set.id)
        {
            engine.fail("writing the epoch history", error.into());
        }
    }
}

/// A newer map, or the one in force for a brick that was opened by an older one.
pub fn on_map(volume: &Volume, applied: u64, map: VolumeMap) {
    // Before its member acts by it.
    note_map(volume, &map);
    let mut state = volume.lock();
    // That may have waited for a disk, and a newer one may have come meanwhile.
    if applied > state.applied {
        state.world.follow(&map);
        state.update_map(map);
        state.applied = applied;
    }
    let (applied, map) = (state.applied, state.map.clone());
    let mut early = Vec::new();
    for set in &map.sets {
        let Some(engine) = state.replicated(set.id) else { continue };
        let Some(replica) = &mut engine.replica else { continue };
        let now_ms = replica.now_ms();
        let (was_primary, epoch) = (replica.is_primary(), replica.member.map().epoch);
        replica.member.on_map(applied, Arc::new(set.clone()), now_ms);
        // Between two epochs that are not neighbours another member may have led.
        if replica.is_primary() && (!was_primary || replica.member.map().epoch > epoch + 1) {
            replica.since_epoch = replica.member.map().epoch;
            replica.leads = false;
        }
        if replica.member.map().epoch != epoch {
            replica.request_lease();
            early.extend(replica.early.take().into_iter().map(|(from, message)| (set.id, from, replica.me, message)));
            // What is open was compared by another member, or with others.
            state.clients.forget_compared();
        }
        drive(volume, &mut state, set.id);
    }
    drop(state);
    for (set, from, to, message) in early {
        on_member_message(volume, set, from, to, message);
    }
}

/// Time has passed. Called several times a second.
pub fn tick_members(volume: &Volume) {
    if !volume.has_replicas() {
        return;
    }
    let mut state = volume.lock();
    for set in state.set_ids().collect::<Vec<_>>() {
        let Some(engine) = state.replicated(set) else { continue };
        let has_failed = engine.failed.is_some();
        let Some(replica) = &mut engine.replica else { continue };
        replica.tick();
        if has_failed {
            // Asked until the map shows it: another member leads, or the set takes no changes.
            replica.member.fail();
        }
        drive(volume, &mut state, set);
    }
}

/// Time for barriers.
pub fn flush_members(volume: &Volume) {
    if !volume.has_replicas() {
        return;
    }
    let mut state = volume.lock();
    for set in state.set_ids().collect::<Vec<_>>() {
        let Some(engine) = state.replicated(set) else { continue };
        // What a primary writes to files is not counted in `applied`, which says whether names have to be flushed.
        let has_changed = std::mem::take(&mut engine.has_written) || engine.applied != engine.flushed;
        let is_well = engine.failed.is_none();
        if let Some(replica) = &mut engine.replica
            && (has_changed || is_well && replica.is_barrier_unsure())
        {
            replica.member.barrier();
        }
        drive(volume, &mut state, set);
    }
}

/// Does what a member asks for, and begins to lead where it is time to.
pub fn drive(volume: &Volume, state: &mut State, set: SetId) {
    while let Some(engine) = state.replicated(set)
        && let Some(action) = engine.replica.as_mut().and_then(|replica| replica.next_action())
    {
        let performed = match action {
            Action::Flush { asked, .. } => {
                let replica = state.replica(set);
                let asked = replica.and_then(|replica| replica.flushes.ask(asked));
                flush::begin_flush(volume, state, set, asked);
                Ok(())
            }
            Action::Sync { asked, objects } => {
                let begun = state.replica(set).and_then(|replica| replica.syncs.ask(asked, objects));
                flush::begin_sync(volume, state, set, begun);
                Ok(())
            }
            Action::List { stream, to, of, from } => {
                key_listing::begin_list(volume, state, set, Wanted { stream, to, of, from });
                Ok(())
            }
            action => actions::perform(state, set, action),
        };
        if let Err(error) = performed {
            // R8: what it was told it cannot do.
            tracing::error!(%set, "a replica cannot continue: {error}");
            if let Some(engine) = state.replicated(set) {
                engine.fail("the replica's log", error);
                engine.replica.as_mut().into_iter().for_each(|replica| replica.member.fail());
            }
        }
    }
    overwrites::name_overwritten(volume, state, set);
    let Some(engine) = state.replicated(set) else { return };
    let Some(replica) = &mut engine.replica else { return };
    let can_lead = replica.is_primary() && replica.admit(&[], false).is_ok();
    if !replica.is_primary() {
        if std::mem::take(&mut replica.leads) {
            tracing::info!(%set, "this brick is no longer the primary of its set");
            set::transactions::step_down(engine);
        }
    } else if replica.leads && can_lead {
        actions::tell_cut_write(state, set);
    } else if can_lead {
        begin_to_lead(volume, state, set);
    }
    state.brick(set).into_iter().for_each(|engine| engine.wake_parked());
}

/// From now on operations are decided here.
fn begin_to_lead(volume: &Volume, state: &mut State, set: SetId) {
    let context = state.peer_context();
    let Some(engine) = state.replicated(set) else { return };
    let read = set::transactions::load(engine);
    #[cfg(test)]
    if Mistake::SkipsTransactions.is_planted() {
        set::transactions::coordinator::lose_commits(engine);
    }
    match read.and_then(|()| engine.disk().loss()) {
        Ok(loss) => engine.loss = loss,
        Err(error) => {
            tracing::error!(%set, "cannot read the brick's transaction and recovery records: {error}");
            return;
        }
    }
    let Some(replica) = &mut engine.replica else { return };
    replica.leads = true;
    replica.compares.differing.forget();
    let (since_epoch, is_in_doubt) = (replica.since_epoch, replica.is_to_be_made_good());
    tracing::info!(%set, epoch = replica.member.map().epoch, "this brick is now the primary of its set");
    let is_unseen = is_in_doubt || scan_record::is_pending(engine);
    power_loss::end_scan(engine);
    if is_unseen {
        // All members had lost power: what other sets decided may be lost here, and who led before may not have heard
        // all of it (PROTOCOL 8).
        power_loss::begin(engine);
        if let Err(error) = scan_record::replicate(engine, &context) {
            tracing::debug!(%set, "cannot yet tell the other replicas that a recovery scan is pending: {error}");
        }
    }
    actions::tell_cut_write(state, set);
    // What they have open and locked here they say when they greet again (PROTOCOL 16).
    state.clients.expect_at_failover(set, since_epoch);
    locks::look_at_grace(state);
    state.are_orphans_swept = false;
    expect_unflushed(&mut state.sets);
    // Else when all members are equal.
    if is_unseen && !is_in_doubt {
        state.scans.schedule_soon(Instant::now());
    }
    state.snapshots = Snapshots::new();
    // Others may not have heard what the former primary was about to tell them.
    let Some(engine) = state.replicated(set) else { return };
    let mut records = engine.store().log_records();
    healed_directories(&records).for_each(|dir| touches::note_recount(engine, dir));
    records.retain(|record| !matches!(record.steps.first(), Some(Step::Note(_))));
    records.iter().for_each(|effect| inherited::note_effect(engine, effect));
    let last = untold(&records).map(|effect| (set, effect.clone())).collect();
    let me = volume.clone();
    state.world.spawn(Box::pin(async move { transactions::recover(&me, last).await }));
}

/// Marks a brick that went back in time and takes it out of service. It is reopened as an older copy, and healed.
fn close_as_older_copy(state: &mut State, set: SetId) -> Option<Slot> {
    let engine = state.replicated(set)?;
    let epoch = engine.replica.as_ref()?.member.map().epoch;
    let reason = match OlderCopy::look(&engine.disk().path().join(DOT_DIR), Some(epoch)) {
        Ok(_) => TO_OPEN.to_owned(),
        Err(error) => {
            tracing::error!(%set, "the brick lacks acknowledged changes and is not served: {error:#}");
            format!("it lacks acknowledged changes: {error:#}")
        }
    };
    state.clients.forget_results(set, None);
    Some(std::mem::replace(state.sets.get_mut(usize::from(set.0))?, Slot::Failed(reason)))
}
