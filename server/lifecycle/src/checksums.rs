//! Makes the bricks of a shard follow the option `checksums`, and drives the upkeep and the jobs of their ledgers.

use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::SetId;
use brickfs_common::snapshot::split_name;
use brickfs_common::versions::{CLUSTER_VERSION_0_4, CLUSTER_VERSION_0_5};
use brickfs_common::volume_spec::has_checksums;
use brickfs_jobs::{Host, Job, JobKind, Step, Task};
use brickfs_set::replication::shard::Shard;
use brickfs_store::BrickStore;
use brickfs_store::checksums::{Checkpoint, Checksums};
use brickfs_volume::Volume;
use futures::future::BoxFuture;
use std::time::Duration;

/// The time that `volume sync` spends on missing checksums.
const SYNC_BUDGET: Duration = Duration::from_millis(500);
/// The pause of a job that waits for a checkpoint.
const CHECKPOINT_POLL: Duration = Duration::from_millis(200);

/// Call it every second. It waits for disks.
pub fn tick(volume: &Volume, checkpoint: Checkpoint) {
    let mut state = volume.lock();
    let is_wanted = has_checksums(&state.map.options);
    if split_name(&state.map.name).1.is_some() {
        // The ledger of an image is frozen.
        return;
    }
    let mut bricks = Vec::new();
    // An older release would change files without updating the ledger.
    for engine in state.bricks().filter(|engine| !engine.has_failed() && engine.disk().refuses_older_releases()) {
        let (disk, jobs) = (engine.disk(), engine.jobs().clone());
        bricks.push((engine.id(), disk.checksums().clone(), disk.flusher(), jobs, disk.has_cluster_8()));
    }
    drop(state);
    let budget =
        if checkpoint == Checkpoint::Complete { SYNC_BUDGET / bricks.len().max(1) as u32 } else { Duration::ZERO };
    for (set, checksums, flush, jobs, may_extend) in bricks {
        suspect_images(volume, set, &checksums);
        if may_extend {
            checksums.allow_extended_forms();
        }
        match is_wanted {
            true => checksums.keep_up(budget, checkpoint, flush),
            false => checksums.turn_off(),
        }
        if checksums.has_work() && !jobs.is_running(JobKind::Checksums) {
            let (job, mut task) = (jobs.start(JobKind::Checksums), Backlog { volume: volume.clone(), set, checksums });
            Shard::spawn(volume, async move { _ = job.run(&task.clone(), &mut task).await });
        }
    }
}

/// Creates the ledger of a brick that is being opened. Data that arrived before the first tick would otherwise be hashed
/// from the disk, with any damage that it has by then.
///
/// A brick that is in sync leaves an unusable ledger to the tick, because deleting it can keep clients waiting for long.
pub(crate) fn prepare_for_writes(store: &mut dyn BrickStore, map: &VolumeMap, is_in_sync: bool, cluster_version: u32) {
    let is_image = split_name(&map.name).1.is_some();
    let is_due = !is_image && (!is_in_sync || store.checksums().is_absent());
    if is_due && cluster_version >= CLUSTER_VERSION_0_5 && has_checksums(&map.options) {
        store.finish_upgrade();
        store.note_cluster_8();
        store.note_cluster_9();
        if store.refuses_older_releases() {
            // The next tick tries again, and reports a failure.
            store.checksums().turn_on().ok();
        }
    }
}

/// The newest image may share the blocks that were found damaged, and their repair does not reach it.
pub fn suspect_images(volume: &Volume, set: SetId, checksums: &Checksums) {
    let found = checksums.take_found();
    if !found.is_empty()
        && volume.world().cluster_version() >= CLUSTER_VERSION_0_4
        && let (Some(images), Some(state)) = (volume.world().images(), volume.world().volume_state())
        && let Some(newest) = state.snapshots.all.iter().rev().find_map(|it| images.of_snapshot(it.id, set))
    {
        found.into_iter().for_each(|(gfid, range)| _ = images.damage.note(&newest.member, newest.number, gfid, range));
    }
}

/// The job that completes a brick's ledger. The ledger stores its position, because only a checkpoint makes its work durable.
#[derive(Clone)]
struct Backlog {
    volume: Volume,
    set: SetId,
    checksums: Checksums,
}

impl Host for Backlog {
    fn is_wanted(&self) -> bool {
        self.volume.lock().brick(self.set).is_some_and(|engine| !engine.has_failed())
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(time))
    }
}

impl Task for Backlog {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        let checksums = self.checksums.clone();
        let worked = Shard::blocking(&self.volume, move || checksums.work()).await;
        let worked =
            worked.map_err(|_| "it was interrupted")?.map_err(|error| format!("cannot add checksums: {error}"))?;
        job.count(worked.files, worked.bytes);
        worked.share.into_iter().for_each(|share| job.set_progress(share));
        Ok(match worked.is_done {
            true => Step::Done,
            false if worked.must_wait => Step::Wait(CHECKPOINT_POLL),
            false => Step::More,
        })
    }
}
