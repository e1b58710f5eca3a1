//! The job that moves the parts of earlier releases out of `orphans` (`store::posix::parts`). It runs on every replica,
//! and needs no saved position, because what is left in `orphans` is what is left to do.

use crate::Volume;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::snapshot::split_name;
use brickfs_jobs::{Host, Job, JobKind, Step, Task};
use brickfs_store::BrickStore;
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Found, Walker};
use futures::future::BoxFuture;
use std::time::Duration;

const PARTS_PER_STEP: Limit<usize> = Limit { real: 64, small: 4 };

/// A brick whose jobs run for as long as it is open.
pub(super) struct Brick(pub Volume, pub SetId);

impl Brick {
    fn with<T>(&self, work: impl FnOnce(&mut dyn BrickStore) -> T) -> Option<T> {
        let mut state = self.0.lock();
        let is_stopped = state.is_stopped;
        state.brick(self.1).filter(|engine| !is_stopped && !engine.has_failed()).map(|engine| work(engine.store()))
    }
}

impl Host for Brick {
    fn is_wanted(&self) -> bool {
        self.with(|_| ()).is_some()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.0.world().rest(time)
    }
}

/// Starts the job on the bricks that need it.
pub(super) fn start(volume: &Volume) {
    let mut state = volume.lock();
    // A restore may be reading a snapshot's image.
    if split_name(&state.map.name).1.is_some() {
        return;
    }
    for engine in state.bricks() {
        if engine.jobs().is_running(JobKind::StripeParts) || engine.disk().unfiled_parts(Walker::START, 1).is_empty() {
            continue;
        }
        let (job, brick) =
            (engine.jobs().start_for(JobKind::StripeParts, "upgrade"), Brick(volume.clone(), engine.id()));
        let walker = Walker::new(engine.disk().path(), &[Area::Orphans], Walker::START);
        let run = async move {
            job.run(&brick, &mut Filing { brick: &brick, walker, after: Walker::START }).await;
        };
        volume.world().run_apart("stripe-parts", Box::pin(run));
    }
}

struct Filing<'a> {
    brick: &'a Brick,
    /// Only reads ahead: the store has listed `orphans` already.
    walker: Walker,
    after: Gfid,
}

impl Task for Filing<'_> {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        let parts = self.brick.with(|store| store.unfiled_parts(self.after, PARTS_PER_STEP.get())).unwrap_or_default();
        for &gfid in &parts {
            self.walker.warm(&[Found { gfid, area: Area::Orphans }]);
            let filed = self.brick.with(|store| store.file_part(&gfid)).unwrap_or(Ok(false));
            let is_filed = filed.map_err(|error| format!("cannot move part {gfid} to .brickfs/handles: {error}"))?;
            job.count(u64::from(is_filed), 0);
            self.after = gfid;
        }
        job.set_progress(u128::from_be_bytes(self.after.0) as f64 / u128::MAX as f64);
        Ok(if parts.is_empty() { Step::Done } else { Step::More })
    }
}
