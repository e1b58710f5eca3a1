//! The members of this node's replica sets: what happens to their machines, and what becomes of it; `actions` does what
//! they ask for (see `docs/internals/replication.md`). A set with one member has no machine, and nothing here concerns it.
//!
//! ```text
//! message, map, tick, flush done ─▶ member ─▶ actions, performed in order under the volume's lock
//! begins to lead ─▶ what the brick says of transactions is read ─▶ calls are taken ─▶ transactions are settled
//! ```

use super::list::Wanted;
use super::listing::Snapshots;
use super::replay::untold;
use super::sync::expect_unflushed;
use super::{Slot, State, Volume};
use crate::brick::effect::Step;
use crate::brick::format::DOT_DIR;
use crate::brick::held::Held;
use crate::brick::replica::older::OlderCopy;
use crate::brick::replica::past;
use crate::brick::slots::TO_OPEN;
use crate::brick::store::BrickStore;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_common::replicate::message::{Action, Message};
use brickfs_common::replicate::rollback::Rollback;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::Instant;

impl Volume {
    /// Lets a reply of a set wait until all that it may have looked at is on all members that are needed (R1, R10), and
    /// this member still leads. False: it must not go, who asked asks again.
    pub(super) async fn settle_reply(&self, set: SetId) -> bool {
        if !self.has_replicas() || self.is_without_lease {
            if let Some(played) = self.world().acknowledgement() {
                played.await;
            }
            return true;
        }
        let waiting = match self.lock().replicated(set) {
            None => return true,
            // What was begun in a former reign must not leave in this one's name.
            Some(engine) if !engine.leads() => return false,
            Some(engine) => engine.replica.as_mut().and_then(|replica| replica.settle()),
        };
        match waiting {
            None => true,
            Some(waiting) => waiting.await.unwrap_or(false),
        }
    }

    /// Whether a replicated set is led here, and no other one.
    pub(super) fn leads_only(&self, set: SetId) -> bool {
        if !self.has_replicas() {
            return false;
        }
        let mut state = self.lock();
        let mut led = state.open_sets().map(|engine| (engine.id, engine.replica.is_some()));
        led.next() == Some((set, true)) && led.next().is_none()
    }

    /// Flushes a set on all its members; answers its life.
    pub(super) async fn flush_replicated(&self, set: SetId) -> Result<u64, Errno> {
        let waiting = {
            let mut state = self.lock();
            // Also that it leads.
            let engine = state.set(set)?;
            let waiting = engine.replica.as_mut().and_then(|replica| replica.flush());
            // Now: until the flush has begun nothing that comes behind it leaves the set, and the next tick is 100 ms away.
            self.drive(&mut state, set);
            waiting
        };
        if let Some(waiting) = waiting
            && !waiting.await.unwrap_or(false)
        {
            return Err(Errno::EHOSTDOWN);
        }
        Ok(self.lock().set(set)?.life)
    }
}

impl Volume {
    /// The disk of a member could not be read; what is to be answered.
    pub(super) fn read_failed(&self, set: SetId, error: Errno) -> Errno {
        self.lock().replicated(set).map_or(error, |engine| engine.disk_failed("a read", error))
    }

    /// A message of another member.
    pub fn on_member_message(&self, set: SetId, from: BrickId, to: BrickId, message: Message) {
        let mut state = self.lock();
        state.report_disk_at_start(set, from, &message);
        let Some(engine) = state.replicated(set) else { return };
        let Some(replica) = engine.replica.as_mut().filter(|replica| replica.me == to) else { return };
        match replica.member.find_rollback(from, &message) {
            None => {
                let now_ms = replica.now_ms();
                replica.member.on_message(now_ms, from, message);
                self.drive(&mut state, set);
            }
            Some(Rollback::Backup(stream)) => replica.tell(from, Message::RolledBack(stream)),
            Some(Rollback::Own) => {
                let closed = state.close_as_older_copy(set);
                // Closing may wait for the disk.
                drop(state);
                drop(closed);
            }
        }
    }

    /// Bricks in sync note by which map their members go on. May wait for their disks.
    pub fn note_map(&self, map: &VolumeMap) {
        let mut state = self.lock();
        let in_sync = state.bricks().filter_map(|engine| {
            let me = engine.replica.as_ref()?.me;
            let set = map.sets.get(usize::from(engine.id.0)).filter(|set| set.in_sync.contains(&me))?;
            Some((set, me, engine.store.path().join(DOT_DIR)))
        });
        let in_sync: Vec<(&SetMap, BrickId, PathBuf)> = in_sync.collect();
        drop(state);
        for (set, me, dot_dir) in in_sync {
            if let Err(error) = past::note(&dot_dir, set, me)
                && let Some(engine) = self.lock().replicated(set.id)
            {
                engine.fail("writing the epoch history", error.into());
            }
        }
    }

    /// A newer map, or the one in force for a brick that was opened by an older one.
    pub fn on_map(&self, applied: u64, map: VolumeMap) {
        // Before its member acts by it.
        self.note_map(&map);
        let mut state = self.lock();
        // That may have waited for a disk, and a newer one may have come meanwhile.
        if applied > state.applied {
            state.world.follow(&map);
            state.update_map(map);
            state.applied = applied;
        }
        let (applied, map) = (state.applied, state.map.clone());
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
                // What is open was compared by another member, or with others.
                state.clients.forget_compared();
            }
            self.drive(&mut state, set.id);
        }
    }

    /// Time has passed. Called several times a second.
    pub fn tick_members(&self) {
        if !self.has_replicas() {
            return;
        }
        let mut state = self.lock();
        for set in state.set_ids().collect::<Vec<_>>() {
            let Some(engine) = state.replicated(set) else { continue };
            let has_failed = engine.failed.is_some();
            let Some(replica) = &mut engine.replica else { continue };
            replica.tick();
            if has_failed {
                // Asked until the map shows it: another member leads, or the set takes no changes.
                replica.member.fail();
            }
            self.drive(&mut state, set);
        }
    }

    /// Time for barriers.
    pub fn flush_members(&self) {
        if !self.has_replicas() {
            return;
        }
        let mut state = self.lock();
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
            self.drive(&mut state, set);
        }
    }

    /// Does what a member asks for, and begins to lead where it is time to.
    pub(super) fn drive(&self, state: &mut State, set: SetId) {
        while let Some(engine) = state.replicated(set)
            && let Some(action) = engine.replica.as_mut().and_then(|replica| replica.next_action())
        {
            let performed = match action {
                Action::Flush { asked, .. } => {
                    let replica = state.replica(set);
                    let asked = replica.and_then(|replica| replica.flushes.ask(asked));
                    self.begin_flush(state, set, asked);
                    Ok(())
                }
                Action::Sync { asked, objects } => {
                    let begun = state.replica(set).and_then(|replica| replica.syncs.ask(asked, objects));
                    self.begin_sync(state, set, begun);
                    Ok(())
                }
                Action::List { stream, to, of, from } => {
                    self.begin_list(state, set, Wanted { stream, to, of, from });
                    Ok(())
                }
                action => state.perform(set, action),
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
        self.name_overwritten(state, set);
        let Some(engine) = state.replicated(set) else { return };
        let Some(replica) = &mut engine.replica else { return };
        let can_lead = replica.is_primary() && replica.admit(&[], false).is_ok();
        if !replica.is_primary() {
            // They ask where the map says; in their order, for this member may be about to hear that it leads.
            replica.blocked.wake_all();
            replica.turns.give();
            if std::mem::take(&mut replica.leads) {
                tracing::info!(%set, "this brick is no longer the primary of its set");
                // Operations that wait for a transaction are asked again elsewhere: they must not go on here.
                engine.held = Held::default();
                engine.forget_waiters();
            }
        } else if replica.leads && can_lead {
            replica.wake_blocked();
            replica.turns.give();
            state.tell_cut_write(set);
        } else if can_lead {
            self.begin_to_lead(state, set);
        }
    }

    /// From now on operations are decided here.
    fn begin_to_lead(&self, state: &mut State, set: SetId) {
        let context = state.peer_context();
        let Some(engine) = state.replicated(set) else { return };
        match engine.read_transactions().and_then(|()| engine.store.loss()) {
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
        let is_unseen = is_in_doubt || engine.is_unseen();
        engine.in_doubt = is_unseen;
        if is_unseen {
            // All members had lost power: what other sets decided may be lost here, and who led before may not have heard
            // all of it (PROTOCOL 8).
            engine.note_lost_power();
            if let Err(error) = engine.record_unseen(&context) {
                tracing::debug!(%set, "cannot yet tell the other replicas that a recovery scan is pending: {error}");
            }
        }
        state.tell_cut_write(set);
        // What they have open and locked here they say when they greet again (PROTOCOL 16).
        state.clients.expect_at_failover(set, since_epoch);
        state.look_at_grace();
        state.are_orphans_swept = false;
        expect_unflushed(&mut state.sets);
        // Else when all members are equal.
        if is_unseen && !is_in_doubt {
            state.scans.schedule_soon(Instant::now());
        }
        state.snapshots = Snapshots::new();
        if let Some(replica) = state.replica(set) {
            replica.turns.give();
        }
        // Others may not have heard what the former primary was about to tell them.
        let Some(engine) = state.replicated(set) else { return };
        let mut records = engine.store.log_records();
        records.retain(|record| !matches!(record.steps.first(), Some(Step::Note(_))));
        records.iter().for_each(|effect| engine.note_untold_of(effect));
        let last = untold(&records).map(|effect| (set, effect.clone())).collect();
        let me = self.clone();
        state.world.spawn(Box::pin(async move { me.recover(last).await }));
    }
}

impl State {
    /// Marks a brick that went back in time and takes it out of service. It is reopened as an older copy, and healed.
    fn close_as_older_copy(&mut self, set: SetId) -> Option<Slot> {
        let engine = self.replicated(set)?;
        let epoch = engine.replica.as_ref()?.member.map().epoch;
        let reason = match OlderCopy::look(&engine.store.path().join(DOT_DIR), Some(epoch)) {
            Ok(_) => TO_OPEN.to_owned(),
            Err(error) => {
                tracing::error!(%set, "the brick lacks acknowledged changes and is not served: {error:#}");
                format!("it lacks acknowledged changes: {error:#}")
            }
        };
        self.clients.forget_results(set, None);
        Some(std::mem::replace(self.sets.get_mut(usize::from(set.0))?, Slot::Failed(reason)))
    }
}

impl State {}
