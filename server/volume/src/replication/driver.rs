//! Passes messages and maps to the sets of a shard, and gives their replication what it needs (`set::replication::shard`).

use crate::namespace::listing::Snapshots;
use crate::namespace::prefetch::{self, Turn};
use crate::recovery::replay::{healed_directories, untold};
use crate::recovery::transactions;
use crate::sessions::clients::Clients;
use crate::sessions::{leases, locks};
use crate::{Slot, State, TO_OPEN, Volume};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{BrickId, ClientId, Gfid, SetId};
use brickfs_common::replicate::position::Position;
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::effect::{Effect, Step};
use brickfs_records::findings::Finding;
use brickfs_replication::message::Message;
use brickfs_set::directories::{inherited, touches};
use brickfs_set::replication::driver::{self, RolledBack};
use brickfs_set::replication::shard::{Event, ReplicatedResults, Shard, ShardState};
use brickfs_set::replication::{forwarding, replies};
use brickfs_set::transactions::{power_loss, scan_record};
use brickfs_set::{SetEngine, Stop};
use std::sync::MutexGuard;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Waits until the present state of a set that is led here cannot be lost in a failover. If it returns false, nothing that
/// depends on that state may leave, and the caller has to retry.
pub async fn settle_reply(volume: &Volume, set: SetId) -> bool {
    if volume.is_without_lease {
        return true;
    }
    let confirmation = replies::confirm_as_primary(&mut *volume.lock(), set);
    confirmation.wait(set).await
}

/// Handles a message from another replica.
pub fn on_member_message(volume: &Volume, set: SetId, from: BrickId, to: BrickId, mut message: Message) {
    let mut state = volume.lock();
    // A former primary's grant lets its successor serve at once, so the mounts must have given up their cache leases.
    if matches!(message, Message::Request(_)) && !state.is_here(set) {
        let wait = volume.leases().wait(|table| table.awaited_by(set));
        if !wait.is_over() {
            let me = volume.clone();
            return volume.spawn(async move {
                if wait.end().await.is_ok() {
                    on_member_message(&me, set, from, to, message);
                }
            });
        }
    }
    let read = match prefetch::for_message(volume, &mut state, set, &message) {
        Turn::Now => return take_message(volume, state, set, (from, to), message),
        Turn::After(read) => read,
        Turn::Never => return,
    };
    state.brick(set).into_iter().for_each(|engine| forwarding::pass_on(engine, &mut message));
    let me = volume.clone();
    volume.spawn(async move {
        read.await;
        take_message(&me, me.lock(), set, (from, to), message);
    });
}

fn take_message(
    volume: &Volume,
    mut state: MutexGuard<'_, State>,
    set: SetId,
    bricks: (BrickId, BrickId),
    message: Message,
) {
    let reason = match driver::on_message(volume, &mut state, set, bricks, message) {
        Ok(()) => return,
        Err(RolledBack::Marked) => TO_OPEN.to_owned(),
        Err(RolledBack::Unmarked(error)) => {
            tracing::error!(%set, "the brick lacks acknowledged changes and is not served: {error:#}");
            format!("it lacks acknowledged changes: {error:#}")
        }
    };
    let closed = std::mem::replace(&mut state.sets[usize::from(set.0)], Slot::Failed(reason));
    // Closing may wait for the disk.
    drop(state);
    drop(closed);
}

/// Takes over a newer map, or shows the current one to a brick that was opened with an older one.
pub fn on_map(volume: &Volume, applied: u64, map: VolumeMap) {
    driver::note_map(volume, &map);
    let mut state = volume.lock();
    // That may have waited for a disk, and a newer map may have come meanwhile.
    if applied > state.applied {
        state.world.follow(&map);
        state.update_map(map);
        state.applied = applied;
    }
    let (applied, map) = (state.applied, state.map.clone());
    let early: Vec<_> = map.sets.iter().map(|set| (set.id, driver::on_map(volume, &mut state, applied, set))).collect();
    leases::review(&mut state);
    drop(state);
    for (set, messages) in early {
        messages.into_iter().for_each(|(from, to, message)| on_member_message(volume, set, from, to, message));
    }
}

/// Takes over the clients and the unfinished work of the former primary.
fn begin_term(volume: &Volume, state: &mut State, set: SetId, since_epoch: u64, is_healing: bool) {
    let context = state.peer_context();
    let Some(engine) = state.brick(set) else { return };
    engine.recall_all_leases();
    let needs_scan = is_healing || scan_record::is_pending(engine);
    power_loss::end_scan(engine);
    if needs_scan {
        // All replicas have lost power, so what other sets decided may be missing here (PROTOCOL 8).
        power_loss::begin(engine);
        if let Err(error) = scan_record::replicate(engine, &context) {
            tracing::debug!(%set, "cannot yet tell the other replicas that a recovery scan is pending: {error}");
        }
    }
    // Other sets may not have heard what the former primary was about to tell them.
    let mut records = engine.store().log_records();
    healed_directories(&records).for_each(|dir| touches::note_recount(engine, dir));
    records.retain(|record| !matches!(record.steps.first(), Some(Step::Note(_))));
    records.iter().for_each(|effect| inherited::note_effect(engine, effect));
    // Clients report their open files and locks in their next handshake (PROTOCOL 16).
    state.clients.expect_at_failover(set, since_epoch);
    locks::look_at_grace(state);
    state.are_orphans_swept = false;
    state.snapshots = Snapshots::new();
    if needs_scan && !is_healing {
        state.scans.schedule_soon(Instant::now());
    }
    let (me, last) = (volume.for_background(), untold(&records).map(|effect| (set, effect.clone())).collect());
    volume.spawn(async move { transactions::recover(&me, last).await });
}

impl Shard for Volume {
    type State = State;

    fn lock(&self) -> MutexGuard<'_, State> {
        Volume::lock(self)
    }

    fn notify(&self, state: &mut State, set: SetId, event: Event) {
        match event {
            Event::TermBegan { since_epoch, is_healing } => begin_term(self, state, set, since_epoch, is_healing),
            // The open files were compared by another primary, or with other replicas.
            Event::EpochChanged => state.clients.forget_compared(),
            Event::ScanDue => state.scans.schedule_soon(Instant::now()),
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.world().spawn(Box::pin(task));
    }

    fn note_finding(&self, set: SetId, finding: &Finding) {
        // An older node would not clear it.
        if self.world().cluster_version() >= CLUSTER_VERSION_0_3 {
            self.world().note_finding(set, finding);
        }
    }

    fn restore(&self, set: SetId, file: Option<Gfid>) -> oneshot::Receiver<bool> {
        let (done, result) = oneshot::channel();
        self.world().restore(set, file, done);
        result
    }

    fn run_blocking(&self, work: impl FnOnce(&Volume) + Send + 'static) {
        let volume = self.for_background();
        self.world().run_blocking(Box::new(move || work(&volume)));
    }
}

impl ShardState for State {
    fn map(&self) -> &VolumeMap {
        &self.map
    }

    fn bricks(&mut self) -> impl Iterator<Item = &mut SetEngine> {
        State::bricks(self)
    }

    fn brick(&mut self, set: SetId) -> Option<&mut SetEngine> {
        State::brick(self, set)
    }

    fn set(&mut self, set: SetId) -> Result<&mut SetEngine, Stop> {
        State::set(self, set)
    }

    fn now(&mut self) -> Timestamp {
        State::now(self)
    }

    fn make_log_room(&mut self, set: SetId) {
        State::make_log_room(self, set);
    }

    fn results(&mut self) -> &mut dyn ReplicatedResults {
        &mut self.clients
    }
}

impl ReplicatedResults for Clients {
    fn contains(&self, effect: &Effect) -> bool {
        self.has_result(effect)
    }

    fn of_set(&self, set: SetId) -> Vec<Effect> {
        self.kept_results(set)
    }

    fn forget(&mut self, set: SetId, positions: Option<&[Position]>) {
        self.forget_results(set, positions);
    }

    fn leased_clients(&self) -> Vec<ClientId> {
        self.with_lease()
    }

    fn add_leased_client(&mut self, client: ClientId) {
        self.note_leased_elsewhere(client);
    }
}
