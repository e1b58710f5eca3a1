//! The job that counts a brick's usage again (`store::usage`).

use crate::Volume;
use brickfs_common::ids::SetId;
use brickfs_jobs::{Host, Job, JobKind, Step, Task};
use brickfs_store::BrickStore;
use brickfs_store::limit::Limit;
use brickfs_store::usage::RecountStep;
use brickfs_store::walker::{Area, Walker};
use futures::future::BoxFuture;
use std::time::Duration;

const LISTED_AT_ONCE: Limit<usize> = Limit { real: 256, small: 5 };
const WAIT: Duration = Duration::from_millis(250);
/// The pause that lets requests have the lock.
const YIELD: Duration = Duration::from_micros(200);

/// Keeps the usage of this node's bricks up to date. Call it every second; it waits for disks.
pub fn tick_usage(volume: &Volume) {
    let mut state = volume.lock();
    if state.quotas.all.is_empty() {
        return;
    }
    let (mut saves, mut due) = (Vec::new(), Vec::new());
    for engine in state.bricks() {
        saves.extend(engine.store().tick_usage());
        if !engine.store().usage().1 && !engine.jobs().is_running(JobKind::QuotaCount) {
            due.push((engine.id(), engine.jobs().start(JobKind::QuotaCount)));
        }
    }
    drop(state);
    for (set, job) in due {
        let brick = Brick { volume: volume.for_background(), set, job };
        let run = async move { _ = brick.job.run(&brick, &mut Recount { brick: &brick, walk: None }).await };
        volume.world().run_apart("brick-quota", Box::pin(run));
    }
    saves.into_iter().for_each(|save| save());
}

/// A brick, until it is closed.
struct Brick {
    volume: Volume,
    set: SetId,
    job: Job,
}

impl Brick {
    fn with<T>(&self, work: impl FnOnce(&mut dyn BrickStore) -> T) -> Option<T> {
        self.volume
            .lock()
            .brick(self.set)
            .filter(|engine| engine.jobs().has(&self.job))
            .map(|engine| work(engine.store()))
    }
}

impl Host for Brick {
    fn is_wanted(&self) -> bool {
        self.with(|_| ()).is_some()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.volume.world().rest(time)
    }
}

struct Recount<'a> {
    brick: &'a Brick,
    /// The walk, with the number of its listing.
    walk: Option<(u64, Walker)>,
}

impl Task for Recount<'_> {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        let next = self.brick.with(|store| Some((store.recount_usage()?, store.path().to_owned())));
        self.brick.sleep(YIELD).await;
        let (listing, from, path) = match next.flatten() {
            None => return Ok(Step::Done),
            Some((RecountStep::Wait, _)) => return Ok(Step::Wait(WAIT)),
            Some((RecountStep::Count(_), _)) => return Ok(Step::More),
            Some((RecountStep::Map(files), _)) => {
                for gfid in files {
                    self.brick.with(|store| store.warm_file(&gfid)).flatten().into_iter().for_each(|warm| warm());
                    let mapped = self.brick.with(|store| store.map_file(&gfid)).transpose();
                    mapped.map_err(|error| format!("cannot map the blocks of file {gfid}: {error}"))?;
                }
                return Ok(Step::More);
            }
            Some((RecountStep::List(listing, from), path)) => (listing, from, path),
        };
        self.walk.take_if(|(number, _)| *number != listing);
        let start = || (listing, Walker::new(&path, &[Area::Files, Area::Dirs, Area::Orphans], from));
        let (_, walker) = self.walk.get_or_insert_with(start);
        let found =
            walker.step(LISTED_AT_ONCE.get()).map_err(|error| format!("cannot list the brick's files: {error}"))?;
        walker.warm(&found);
        job.count(found.len() as u64, 0);
        job.set_progress(walker.progress());
        let gfids = found.into_iter().map(|found| found.gfid).collect();
        self.brick.with(|store| store.list_for_recount(listing, gfids, walker.position()));
        Ok(Step::More)
    }
}
