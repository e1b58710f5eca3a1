//! What the manager asks about the bricks of a started volume. These functions block their caller. Those behind the
//! status and the metrics never wait for a stalled shard; the others refuse to begin on one.

use super::{Host, Served, Shard, lock, probes};
use crate::brick::history::History;
use crate::brick::host::status::{BrickStatus, brick_status};
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_common::volume_spec::{ReadCheck, has_checksums, read_check_of};
use brickfs_lifecycle::checksums;
use brickfs_lifecycle::ways::AskRestore;
use brickfs_set::replication::inspect;
use brickfs_set::replication::inspect::{Answer, Question};
use brickfs_set::{Stop, scrub};
use brickfs_store::checksums::{Checkpoint, Checksums};
use brickfs_volume::{Slot, Volume};
use futures::executor::block_on;
use futures::future::join_all;
use std::sync::Arc;

impl Served {
    /// Puts a short question to all shards. A shard that does not respond gives `None`.
    pub(super) fn ask_all<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Volume) -> T + Clone + Send + 'static,
    ) -> Vec<Option<T>> {
        block_on(join_all(self.shards().iter().map(|shard| shard.ask(question.clone()))))
    }

    /// The same as `ask_all`, without the silent shards whose sets have all moved away.
    pub(super) fn ask_needed<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Volume) -> T + Clone + Send + 'static,
    ) -> Vec<Option<T>> {
        let answers = self.ask_all(question).into_iter().enumerate();
        answers.filter(|(index, answer)| answer.is_some() || !self.is_vacated(*index)).map(|(_, it)| it).collect()
    }
}

impl Host {
    /// A handle for long work that asks all sets of a volume.
    pub(crate) fn volume(&self, id: VolumeId) -> Option<Volume> {
        Some(self.served(id)?.any_shard().volume.clone())
    }

    /// The same, or `Retry` if the volume is not served or does not respond.
    pub(crate) fn responding_volume(&self, id: VolumeId) -> Result<Volume, Stop> {
        let shard = self.served(id).map(|served| served.any_shard().clone());
        shard.filter(|shard| !shard.health.is_stalled()).map(|shard| shard.volume.clone()).ok_or(Stop::UNAVAILABLE)
    }

    /// A handle for long work on this node's brick of a set.
    pub(crate) fn shard_with(&self, id: VolumeId, set: SetId) -> Option<Volume> {
        let shard = self.served(id)?.shard_of(set).clone();
        (!shard.health.is_stalled()).then(|| shard.volume.clone())
    }

    /// The checksums of that brick, if it is open.
    pub(crate) fn checksums(&self, id: VolumeId, set: SetId) -> Option<Checksums> {
        Some(self.shard_with(id, set)?.lock().brick(set)?.disk().checksums().clone())
    }

    /// Recalls the cache leases of that brick, after a change that is not an effect.
    pub(crate) fn recall_leases(&self, id: VolumeId, set: SetId) {
        if let Some(shard) = self.shard_with(id, set) {
            shard.lock().brick(set).inspect(|engine| engine.recall_all_leases());
        }
    }

    /// Ends the reports that a comparison of all data, which began `age` ago, has disproved.
    pub(crate) fn clear_reports(&self, id: VolumeId, set: SetId, age: std::time::Duration) -> std::io::Result<()> {
        let Some(shard) = self.shard_with(id, set) else { return Ok(()) };
        shard.lock().brick(set).into_iter().for_each(|engine| self.reports().clear(id, engine, age));
        self.reports().save_all(self.notes_dir(), &shard)
    }

    /// How long the disk of that brick has taken for its test writes in the last hour.
    pub fn disk_latency(&self, id: VolumeId, set: SetId) -> History {
        self.served(id).map(|served| served.shard_of(set).probes.latency(set)).unwrap_or_default()
    }

    /// Tests the disks of a volume's bricks, so that their status is fresh. It waits no longer than `within` for slow disks.
    pub fn test_disks(&self, id: VolumeId, within: std::time::Duration) -> std::io::Result<()> {
        let Some(served) = self.served(id) else { return Ok(()) };
        let (running, ended) = std::sync::mpsc::channel::<()>();
        for shard in served.shards().iter().filter(|shard| !shard.health.is_stalled()) {
            let (shard, running) = (shard.clone(), running.clone());
            std::thread::Builder::new().name("disk-test".to_owned()).spawn(move || {
                shard.probes.run_now(&shard.volume);
                drop((shard, running));
            })?;
        }
        drop(running);
        ended.recv_timeout(within).ok();
        Ok(())
    }

    /// Whether a volume is read here without a lease.
    pub fn stands_in(&self, id: VolumeId) -> bool {
        self.served(id).is_some_and(|served| served.stands_in())
    }

    /// Tells the bricks where to request comparisons.
    pub fn restore_with(&self, restore: AskRestore) {
        self.context.ways.restore.get_or_init(|| restore);
    }

    /// Answers what `volume heal` asks of a brick of this node. May take seconds.
    pub fn answer_heal(&self, id: VolumeId, set: SetId, brick: BrickId, question: Question) -> Result<Answer, Stop> {
        let served = self.served_with(id, brick).ok_or(Stop::UNAVAILABLE)?;
        let (shard, is_short) = (served.shard_of(set), matches!(question, Question::Health));
        let answer = move |volume: &Volume| inspect::answer_heal(volume, set, brick, question);
        match is_short || shard.health.is_stalled() {
            true => block_on(shard.ask(answer)).unwrap_or(Err(Stop::UNAVAILABLE)),
            false => answer(&shard.volume),
        }
    }

    /// Makes the checksums of a volume's bricks durable, and returns the bricks where that failed. May take seconds.
    pub fn store_checksums(&self, id: VolumeId) -> Vec<(SetId, String)> {
        let (Some(served), mut failed) = (self.served(id), Vec::new()) else { return Vec::new() };
        for shard in served.shards().iter().filter(|shard| !shard.health.is_stalled()) {
            checksums::tick(&shard.volume, Checkpoint::Complete);
            let mut state = shard.volume.lock();
            failed
                .extend(state.bricks().filter_map(|engine| Some((engine.id(), engine.disk().checksums().problem()?))));
        }
        failed
    }

    /// The replicas whose disks are missing or hang. This one does not block.
    pub fn unserved_replicas(&self) -> Vec<BrickId> {
        let has_trouble = |shard: &Arc<Shard>| shard.health.is_stalled() || !lock(&shard.unopened).is_empty();
        let open: Vec<_> =
            lock(&self.table).started.values().filter(|it| it.shards().iter().any(has_trouble)).cloned().collect();
        let mut bricks = Vec::new();
        for served in open {
            for set in served.newest_map().sets.iter().filter(|set| set.members.len() > 1) {
                let Some(shard) = served.index_of_brick(set).map(|index| &served.shards()[index]) else { continue };
                if shard.health.is_stalled() || lock(&shard.unopened).contains(&set.id) {
                    bricks.extend(set.member_on(self.node()).map(|member| member.brick));
                }
            }
        }
        bricks
    }

    /// The bricks of a served volume.
    pub fn volume_status(&self, id: VolumeId) -> Vec<BrickStatus> {
        let annexes: Vec<_> =
            lock(&self.table).annexes.values().filter(|it| it.id == id && it.is_open()).cloned().collect();
        self.served(id).iter().chain(&annexes).flat_map(|served| Host::bricks_of(served)).collect()
    }

    fn bricks_of(served: &Served) -> Vec<BrickStatus> {
        let node = served.context.node;
        let (answers, map) = (served.ask_all(move |volume| statuses(node, volume)), served.newest_map());
        let silent = map.sets.iter().filter(|set| matches!(answers.get(served.index_of(set.id)), Some(None)));
        let mut bricks: Vec<BrickStatus> =
            silent.filter_map(|set| brick_status(node, set, &Slot::Failed(String::new()))).collect();
        bricks.iter_mut().for_each(|brick| brick.take_offline(probes::not_responding()));
        for (index, answer) in answers.into_iter().enumerate() {
            bricks.extend(answer.into_iter().flatten().filter(|brick| served.index_of(brick.set) == index));
        }
        for brick in bricks.iter_mut().filter(|brick| brick.online) {
            brick.faults.extend(served.shard_of(brick.set).probes.hazard(brick.set));
            if let Some(fault) = served.shard_of(brick.set).probes.fault(brick.set) {
                brick.take_offline(fault);
            }
        }
        for brick in &mut bricks {
            brick.damage.extend(served.context.ways.reports.losses(served.id, brick.brick));
        }
        bricks.sort_by_key(|brick| brick.set);
        bricks
    }
}

fn statuses(node: NodeId, volume: &Volume) -> Vec<BrickStatus> {
    let mut state = volume.lock();
    let slots = state.map.sets.iter().zip(&state.sets);
    let mut bricks: Vec<BrickStatus> = slots.filter_map(|(set, slot)| brick_status(node, set, slot)).collect();
    let checks_reads = read_check_of(&state.map.options) != ReadCheck::Off;
    if has_checksums(&state.map.options) {
        for status in &mut bricks {
            if let Some(engine) = state.brick(status.set) {
                scrub::describe(engine, status);
            }
        }
    }
    drop(state);
    for brick in bricks.iter_mut().filter(|brick| checks_reads && !inspect::undecided(volume, brick.set).is_empty()) {
        brick
            .set_faults
            .push(Fault::new(Cause::ReplicasDiffer, "some files are unreadable because their replicas differ"));
    }
    bricks
}

/// Logs what is wrong with bricks that have just been opened.
pub(super) fn report_bricks(node: NodeId, opened: &Volume) {
    let volume = opened.lock().map.name.clone();
    for brick in statuses(node, opened) {
        if !brick.online {
            let error = brick.error.as_deref().unwrap_or("unknown");
            tracing::error!(volume, set = brick.set.0, path = brick.path, error, "brick is not served");
        }
        for damage in &brick.damage {
            tracing::error!(volume, set = brick.set.0, path = brick.path, damage, "brick is damaged");
        }
    }
}
