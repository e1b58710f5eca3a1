//! Each heal as a job of the primary's brick, and the checkpoint of a full heal on the replica's.

use super::super::Replica;
use super::super::shard::Shard;
use super::Origin;
use crate::SetEngine;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::jobs::REFUSED_BY_REPLICA;
use brickfs_jobs::{Job, JobKind, Jobs};
use brickfs_replication::catch_up::PIECE_BYTES;
use brickfs_replication::full_heal::Checkpoint;
use brickfs_replication::heal::estimate::{FileSize, compute_remaining};
use brickfs_replication::key::Key;
use brickfs_replication::progress::Left;
use brickfs_replication::stream::MemberStream;
use std::collections::BTreeMap;
use std::time::Duration;

/// A heal that has run for this long without a failure has got past it. A failing one also has steps that succeed.
const RECOVERED_AFTER_MS: u64 = 20_000;
/// The files whose sizes an estimate uses. They are next in turn, so their inodes are cached.
const SAMPLED_FILES: usize = 8;

/// The heals of the other replicas.
#[derive(Default)]
pub struct HealJobs {
    of: BTreeMap<BrickId, HealJob>,
    is_saving: bool,
}

struct HealJob {
    job: Job,
    charged_to_ms: u64,
    failed_at_ms: Option<u64>,
    /// The data that was sent or compared.
    bytes: u64,
}

impl HealJobs {
    /// Counts a state that was read for a replica.
    pub(super) fn count(&mut self, peer: BrickId, key: &Key, bytes: usize) {
        let Some(heal) = self.of.get_mut(&peer) else { return };
        let bytes = if matches!(key, Key::Data { .. }) { bytes as u64 } else { 0 };
        heal.bytes += bytes;
        heal.job.count(u64::from(matches!(key, Key::Object { .. } | Key::Entry { .. })), bytes);
    }

    pub(super) fn fail(&mut self, peer: BrickId, cause: &str, now_ms: u64) {
        if let Some(heal) = self.of.get_mut(&peer) {
            heal.job.failed(cause);
            heal.failed_at_ms = Some(now_ms);
        }
    }
}

impl HealJob {
    /// The time in which steps are in flight counts as work, which covers the disks at both ends.
    fn keep_to_budget(&mut self, stream: &mut MemberStream, is_in_sync: bool, now_ms: u64) {
        let worked_ms = now_ms.saturating_sub(std::mem::replace(&mut self.charged_to_ms, now_ms));
        if stream.rests_until_ms + worked_ms > now_ms || stream.heals.is_empty() {
            return;
        }
        let rest = self.job.charge(Duration::from_millis(worked_ms));
        // Clients wait for the heal of a replica that is in sync.
        if !rest.is_zero() && !is_in_sync {
            stream.rests_until_ms = now_ms + rest.as_millis() as u64;
        }
    }

    fn show_progress(&self, stream: &MemberStream, size_of: &dyn Fn(&Gfid) -> FileSize) {
        let mut left = Left::of_plan(&stream.plan);
        left.tails.truncate(SAMPLED_FILES);
        left.tails.retain(|(gfid, _)| !stream.plan.dirty().has_object(gfid));
        let left = compute_remaining(&left, size_of).steps as f64;
        let passed =
            stream.plan.full_heal().map(|full| full.passed_keys().saturating_sub(stream.plan.dirty().len() as u64));
        let done = (passed.unwrap_or(stream.steps_done) + self.bytes / PIECE_BYTES) as f64;
        self.job.set_progress(done / (done + left).max(1.0));
    }
}

/// Updates the jobs, and drops what belongs to heals that have ended.
pub(in super::super) fn tick(engine: &mut SetEngine) {
    let (jobs, store, Some(replica)) = (engine.jobs().clone(), &engine.store, &mut engine.replication.replica) else {
        return;
    };
    let (map, is_primary) = (replica.member.map().clone(), replica.is_primary());
    let mut streams = Vec::from_iter(Some(replica.member.stream()).filter(|stream| stream.epoch == map.epoch));
    for peer in map.bricks() {
        let Some(stream) = replica.member.stream_of(peer.brick).filter(|it| !it.plan.is_complete()) else { continue };
        streams.push(stream.id);
        replica.catch_up.jobs.of.entry(peer.brick).or_insert_with(|| {
            let job = jobs.start_for(JobKind::Heal, &format!("{}:{}", peer.node_name, peer.path));
            HealJob { job, charged_to_ms: replica.around.now_ms(), failed_at_ms: None, bytes: 0 }
        });
        update(replica, peer.brick, &|gfid| store.size_of(gfid));
    }
    replica.catch_up.listers.retain(|stream| streams.contains(stream));
    replica.catch_up.jobs.of.retain(|peer, heal| {
        let is_healing = replica.member.stream_of(*peer).is_some_and(|stream| streams.contains(&stream.id));
        let has_ended = !is_primary || map.member(*peer).is_none() || (map.in_sync.contains(peer) && !is_healing);
        if has_ended {
            heal.job.finish();
        }
        // A replica that has failed stays out for a pause, and its job shows why.
        !has_ended && (map.in_sync.contains(peer) || map.catching_up.contains(peer) || heal.failed_at_ms.is_some())
    });
    if !replica.catch_up.jobs.is_saving && replica.member.end_checkpoint() {
        checkpoint_job(&jobs).forget_position();
    }
}

fn update(replica: &mut Replica, peer: BrickId, size_of: &dyn Fn(&Gfid) -> FileSize) {
    let (now_ms, is_in_sync) = (replica.now_ms(), replica.member.map().in_sync.contains(&peer));
    let (Some(stream), Some(heal)) = (replica.member.stream_of(peer), replica.catch_up.jobs.of.get_mut(&peer)) else {
        return;
    };
    heal.keep_to_budget(stream, is_in_sync, now_ms);
    heal.show_progress(stream, size_of);
    let unreadable =
        replica.compares.last_failure.as_ref().filter(|_| stream.has_unreadable()).map(|it| it.what.clone());
    if let Some(cause) = stream.refusal.map(|error| format!("{REFUSED_BY_REPLICA}: {error}")).or(unreadable) {
        replica.catch_up.jobs.fail(peer, &cause, now_ms);
    } else if heal.failed_at_ms.take_if(|at_ms| now_ms >= stream.begun_ms.max(*at_ms) + RECOVERED_AFTER_MS).is_some() {
        heal.job.succeeded();
    }
}

/// A handle for the stored position. The status shows the primary's job instead.
fn checkpoint_job(jobs: &Jobs) -> Job {
    let job = jobs.start(JobKind::Heal);
    job.finish();
    job
}

/// The checkpoint that an earlier process has stored on this incarnation of the brick. An outdated one is deleted.
pub fn load_checkpoint(engine: &SetEngine, incarnation: u64, is_outdated: bool) -> Option<Box<Checkpoint>> {
    let job = checkpoint_job(engine.jobs());
    let checkpoint = job.load(incarnation)?;
    if is_outdated {
        job.forget_position();
    }
    (!is_outdated).then_some(checkpoint)
}

/// Stores a checkpoint, unless the disk is still busy with the previous one.
pub(in super::super) fn save_checkpoint(shard: &impl Shard, engine: &mut SetEngine, checkpoint: Box<Checkpoint>) {
    let (jobs, Some(replica)) = (engine.jobs().clone(), engine.replica_mut()) else { return };
    // These effects are acknowledged, so nobody will ask this replica for them.
    replica.forget_recent(checkpoint.position);
    if std::mem::replace(&mut replica.catch_up.jobs.is_saving, true) {
        return;
    }
    let (origin, (_, incarnation)) = (Origin::of(replica), replica.disk());
    shard.run_blocking(move |shard| {
        checkpoint_job(&jobs).save(incarnation, &checkpoint);
        if let Some(replica) = origin.replica(&mut *shard.lock()) {
            replica.catch_up.jobs.is_saving = false;
            replica.member.checkpoint_saved(checkpoint.position);
        }
    });
}
