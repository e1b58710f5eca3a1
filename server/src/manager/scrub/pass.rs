//! The thread that takes one brick through a pass. It ends early when the pass is no longer wanted or the brick is not
//! ready, and a later thread continues from the recorded progress.

use super::{Scrubber, lock};
use crate::manager::heal::Asker;
use crate::manager::heal::restore::compare_set;
use crate::manager::node::now_ms;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_common::scrub::{Cursor, Phase, Progress, Turn, turn_of};
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_jobs::{Host, Job, JobKind, Step, Task};
use brickfs_lifecycle::checksums::suspect_images;
use brickfs_set::scrub::Reader;
use brickfs_volume::{Volume, coding};
use futures::executor::block_on;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The pass stops waiting for repairs after this long without one.
const REPAIR_PATIENCE: Duration = Duration::from_secs(3);
/// Reading waits for the repairs beyond this many damaged ranges, because the ledger has room for only a few thousand.
const MARKS_AHEAD_MAX: usize = 256;
const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(2);

/// One brick in one pass.
#[derive(Clone)]
pub struct BrickPass {
    scrubber: Arc<Scrubber>,
    asker: Asker,
    volume: VolumeId,
    set: SetId,
    member: MemberMap,
    pass: u64,
}

/// The reading of a brick, as a job.
struct Reading<'a> {
    pass: &'a BrickPass,
    progress: &'a mut Progress,
    shard: Volume,
    reader: Reader,
    disk: Arc<Mutex<()>>,
    /// Held from one step to the next, so that the bricks of a device also rest one after the other.
    turn: Option<OwnedMutexGuard<()>>,
    found_damage: bool,
}

impl Host for BrickPass {
    fn is_wanted(&self) -> bool {
        self.wanted().is_some()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move { sleep(time) })
    }
}

impl Task for Reading<'_> {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        let (pass, progress) = (self.pass, &mut *self.progress);
        self.turn = None;
        if std::mem::take(&mut self.found_damage) && pass.wanted().is_some_and(|set| set.in_sync.len() > 1) {
            pass.await_repairs(MARKS_AHEAD_MAX);
        }
        let turn = self.disk.clone().lock_owned().await;
        // The waiting does not count as work.
        job.rest(pass, Duration::ZERO).await;
        let Some(batch) = pass.wanted().and_then(|_| self.reader.step(&self.shard, pass.set)) else {
            // The brick may have been closed, so a later thread starts another job.
            return self
                .reader
                .take_shortage()
                .map_or(Ok(Step::Done), |error| Err(format!("cannot read the brick: {error}")));
        };
        (self.turn, self.found_damage) = (Some(turn), batch.found_damage);
        progress.files += batch.files;
        progress.bytes += batch.bytes;
        progress.error = progress.error.take().or(batch.error);
        progress.phase = batch.next.map_or(Phase::Comparing, Phase::Reading);
        if batch.next.is_none() {
            return Ok(Step::Done);
        }
        pass.scrubber.progress.set(&pass.member, progress);
        job.count(batch.files, batch.bytes);
        job.set_progress(progress.bytes as f64 / batch.total_bytes as f64);
        Ok(Step::More)
    }
}

impl BrickPass {
    /// The work of `member` in the pass that started at `pass`.
    pub fn new(
        scrubber: Arc<Scrubber>,
        asker: Asker,
        (volume, set): (VolumeId, SetId),
        member: MemberMap,
        pass: u64,
    ) -> BrickPass {
        BrickPass { scrubber, asker, volume, set, member, pass }
    }

    /// Works for as long as it can.
    pub fn run(&self) {
        let Some(mut progress) = self.check_live_data() else { return };
        let Some(state) = self.scrubber.node.upgrade().and_then(|node| node.state().ok()) else { return };
        if let Some(host) = self.scrubber.host()
            && let (Some(shard), Some(checksums)) =
                (host.shard_with(self.volume, self.set), host.checksums(self.volume, self.set))
        {
            // The brick's next tick could come after a short pass, which would then end with a repair pending.
            suspect_images(&shard, self.set, &checksums);
        }
        let has_snapshots = state.volume_by_id(self.volume).is_some_and(|volume| !volume.snapshots.all.is_empty());
        match has_snapshots && state.cluster_version >= CLUSTER_VERSION_0_4 {
            true => progress.images = Some(Default::default()),
            false => end(&self.member, &mut progress),
        }
        self.scrubber.progress.set(&self.member, &progress);
    }

    fn check_live_data(&self) -> Option<Progress> {
        let mut progress = self.scrubber.progress.of(self.member.brick)?.in_pass(self.pass);
        match progress.phase {
            Phase::Reading(cursor) => self.read(cursor, &mut progress)?,
            Phase::Comparing if progress.is_comparing() => {}
            Phase::Comparing | Phase::Ended => return None,
        }
        if self.wanted()?.members.len() > 1 {
            self.await_repairs(0)?;
            progress.phase = Phase::Comparing;
            self.scrubber.progress.set(&self.member, &progress);
            self.take_turn(&mut progress)?;
        }
        Some(progress)
    }

    /// The set, while the pass is wanted.
    fn wanted(&self) -> Option<SetMap> {
        self.scrubber.host()?.volume(self.volume)?;
        let state = self.scrubber.node.upgrade()?.state().ok()?;
        let volume = state.volume_by_id(self.volume).filter(|volume| volume.started)?;
        volume.scrub.filter(|pass| pass.started_ms == self.pass && pass.is_wanted())?;
        volume.map.live_sets().find(|set| set.members.contains(&self.member)).cloned()
    }

    fn read(&self, cursor: Cursor, progress: &mut Progress) -> Option<()> {
        let shard = self.scrubber.host()?.shard_with(self.volume, self.set)?;
        let (device, job) =
            shard.lock().brick(self.set).map(|it| (it.disk().device(), it.jobs().start(JobKind::Scrub)))?;
        let (disk, reader) = (lock(&self.scrubber.disks).entry(device).or_default().clone(), Reader::new(cursor));
        block_on(
            job.run(self, &mut Reading { pass: self, progress, shard, reader, disk, turn: None, found_damage: false }),
        );
        job.finish();
        (progress.phase == Phase::Comparing).then_some(())?;
        self.await_fragments(progress)
    }

    /// Has the brick verify its erasure-coded fragments, and waits for the end.
    fn await_fragments(&self, progress: &mut Progress) -> Option<()> {
        loop {
            self.wanted()?;
            let shard = self.scrubber.host()?.shard_with(self.volume, self.set)?;
            let scrubbed = coding::scrub(&shard, self.set, self.pass)?;
            if scrubbed.is_done {
                progress.bytes += scrubbed.bytes;
                return Some(());
            }
            sleep(POLL_MIN);
        }
    }

    /// Waits until this brick has no more than so many damaged ranges, or its repair makes no progress.
    fn await_repairs(&self, marks_max: usize) -> Option<()> {
        let checksums = || self.scrubber.host()?.checksums(self.volume, self.set);
        let (mut repaired, mut repaired_at) = (0, Instant::now());
        while checksums()?.damaged().len() > marks_max && repaired_at.elapsed() < REPAIR_PATIENCE {
            self.wanted()?;
            sleep(POLL_MIN);
            let count = checksums()?.repaired_pieces();
            if count != repaired {
                (repaired, repaired_at) = (count, Instant::now());
            }
        }
        Some(())
    }

    fn take_turn(&self, progress: &mut Progress) -> Option<()> {
        let begun = Instant::now();
        loop {
            let set = self.wanted()?;
            let statuses = self.scrubber.statuses(self.volume, set.members.iter());
            match turn_of(self.member.brick, &set, self.pass, &statuses) {
                Turn::Wait => sleep((begun.elapsed() / 10).clamp(POLL_MIN, POLL_MAX)),
                Turn::Compare(ready) => return self.compare(ready, progress),
                Turn::Done => return Some(()),
            }
        }
    }

    fn compare(&self, ready: Vec<BrickId>, progress: &mut Progress) -> Option<()> {
        let (this, before) = (self.clone(), self.wanted()?);
        let result = compare_set(
            self.asker.clone(),
            (self.volume, self.set),
            self.pass,
            Arc::new(move || this.wanted().is_some()),
        );
        let set = self.wanted()?;
        match result {
            Ok(report) => {
                progress.compared = compared_bricks(self.member.brick, ready, &report.compared, (&before, &set))?;
                progress.restored = report.healed_count;
            }
            // A failover interrupted it, and it continues from its saved position.
            Err(_) if set.epoch != before.epoch => return None,
            Err(error) => progress.error = Some(format!("cannot compare the replicas: {error:#}")),
        }
        Some(())
    }
}

/// Ends a brick's pass, and logs its result.
pub fn end(member: &MemberMap, progress: &mut Progress) {
    progress.end(now_ms());
    let Progress { files, bytes, .. } = *progress;
    match &progress.error {
        Some(error) => tracing::error!(brick = member.path, "the scrub is incomplete: {error}"),
        None => tracing::info!(brick = member.path, files, bytes, "the scrub is complete"),
    }
}

/// Those of the `ready` bricks whose `names` a comparison reports as compared in full. `None` if the `own` brick dropped out
/// meanwhile, and has to be compared when it is back.
fn compared_bricks(
    own: BrickId,
    mut ready: Vec<BrickId>,
    names: &[String],
    (before, after): (&SetMap, &SetMap),
) -> Option<Vec<BrickId>> {
    let is_compared = |it: &MemberMap| names.contains(&format!("{}:{}", it.node_name, it.path));
    ready.retain(|brick| after.member(*brick).is_some_and(is_compared));
    (ready.contains(&own) || after == before).then_some(ready)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::NodeId;

    #[test]
    fn a_brick_that_leaves_its_set_during_the_comparison_does_not_end_its_pass() {
        let [a, b, c] = [1, 2, 3].map(|number| BrickId([number; 16]));
        let member = |brick: BrickId| {
            let node_name = format!("n{}", brick.0[0]);
            MemberMap { brick, incarnation: 1, node: NodeId(brick.0), node_name, path: "/b".into() }
        };
        let before = SetMap::first(SetId(0), [a, b, c].map(member).into());
        let after = SetMap { epoch: before.epoch + 1, in_sync: vec![a, b], ..before.clone() };
        let names = ["n1:/b", "n2:/b"].map(String::from);
        let compared = |own| compared_bricks(own, vec![a, b, c], &names, (&before, &after));
        assert_eq!([a, c].map(compared), [Some(vec![a, b]), None]);
    }
}
