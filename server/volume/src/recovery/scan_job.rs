//! The recovery scan as a job. The sets that are scanned together go through their passes in step, because a repair on one
//! can reveal damage on another.
//!
//! ```text
//! pass ─▶ another one, until it repairs nothing ─▶ what was left, until nothing is ─▶ counts on other sets ─▶ done
//!              ▲                                          │
//!              └────────────── after a repair ────────────┘
//! ```

use super::scan_pass::SetScan;
use super::scan_schedule::{PAUSE_FIRST, PAUSE_MAX};
use super::{outbox, transactions};
use crate::Volume;
use crate::checkpoints::{self, Checkpoints};
use crate::rebalance::{Site, cause_of, flush, live_sets};
use brickfs_common::ids::SetId;
use brickfs_jobs::{Host, Job, JobKind, Step, Task};
use brickfs_records::set_xattrs::SCAN_XATTR;
use brickfs_set::replication::status;
use brickfs_set::{SetEngine, Stop};
use futures::future::{BoxFuture, join_all};
use std::time::Duration;

/// A scan that needs more passes and retries than this counts as failing, and pauses between them.
const ROUNDS_MAX: u32 = 8;

/// The sets that a shard leads, each with its life and whether it needs a scan, and the volume's resets.
type Situation = (Vec<(SetId, u64, bool)>, u64);

/// `None` once the volume is stopped.
fn situation(volume: &Volume) -> Option<Situation> {
    let mut state = volume.lock();
    let sets = state.open_sets().map(|engine| (engine.id(), engine.life(), status::needs_scan(engine))).collect();
    (!state.is_stopped).then(|| (sets, checkpoints::resets(&state.map)))
}

/// The shards of a scan. It is interrupted when their situation changes, and the next one goes on from its positions.
struct Shards<'a>(Vec<(&'a Volume, Situation)>);

impl Host for Shards<'_> {
    fn is_wanted(&self) -> bool {
        self.0.iter().all(|(volume, known)| situation(volume).as_ref() == Some(known))
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.0[0].0.world().rest(time)
    }
}

/// Scans all sets that these shards lead. Returns the number of repairs, or `None` if it was interrupted.
pub async fn scan_shards(shards: &[Volume]) -> Option<usize> {
    let host = Shards(shards.iter().map(|volume| Some((volume, situation(volume)?))).collect::<Option<_>>()?);
    let mut sets = Vec::new();
    for (volume, (led, _)) in &host.0 {
        for &(set, life, is_needed) in led {
            let site = Site { volume, set };
            let read = |engine: &mut SetEngine, _| Ok((engine.disk().loss()?, engine.can_fail_over()));
            sets.push((site, life, is_needed, site.with(read).ok()?));
        }
    }
    // Each power loss has its own number, and may have done damage behind the saved position.
    let losses: Vec<u64> = sets.iter().map(|(.., (loss, _))| *loss).collect();
    let mut scans = Vec::new();
    for &(site, life, is_needed, (loss, is_replicated)) in &sets {
        let run = if is_replicated { is_needed.then(|| vec![loss]) } else { Some(losses.clone()) };
        scans.push(SetScan::resume(site, life, run.map(|run| Checkpoints::new(SCAN_XATTR, &site.map(), &run))));
    }
    let (first, ..) = sets.iter().find(|(_, _, is_needed, _)| *is_needed).or(sets.first())?;
    let job = first.with(|engine, _| Ok(engine.jobs().start(JobKind::RecoveryScan))).ok()?;
    for volume in shards {
        outbox::wait_until_settled(volume).await;
    }
    let mut scan = Scan { host: &host, shards, sets: scans, rounds: 0, is_after_power_loss: true };
    job.run(&host, &mut scan).await.then(|| scan.sets.iter().map(SetScan::repairs).sum())
}

/// Scans a set after `remove-brick force`. False if it was interrupted.
pub async fn scan_survivor(site: Site<'_>, host: &dyn Host, checkpoints: Checkpoints) -> bool {
    let start =
        |engine: &mut SetEngine, _| Ok((engine.jobs().start_for(JobKind::RecoveryScan, "remove-brick"), engine.life()));
    let Ok((job, life)) = site.with(start) else { return false };
    let (shards, sets) = (std::slice::from_ref(site.volume), vec![SetScan::resume(site, life, Some(checkpoints))]);
    job.run(host, &mut Scan { host, shards, sets, rounds: 0, is_after_power_loss: false }).await
}

struct Scan<'a> {
    host: &'a dyn Host,
    shards: &'a [Volume],
    sets: Vec<SetScan<'a>>,
    rounds: u32,
    is_after_power_loss: bool,
}

impl Task for Scan<'_> {
    /// One round, which is paced turn by turn. Only its end shows whether a scan that has failed before is getting anywhere.
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        if let Some(excess) = self.rounds.checked_sub(ROUNDS_MAX) {
            job.rest(self.host, (PAUSE_FIRST * (1 << excess.min(8))).min(PAUSE_MAX)).await;
        }
        // Three barriers give back or delete what transactions have parked.
        for _ in 0..3 {
            for volume in self.shards {
                transactions::pass_barriers(volume).await;
            }
        }
        if !self.work(job).await.map_err(cause_of)? {
            return Ok(Step::More);
        }
        let obstacle = self.sets.iter().find_map(SetScan::obstacle);
        if self.begin_next_round().await {
            // Names with a wrong project are left until the quotas' round has reached them, which is no failure.
            let is_tagging = self.shards[0].world().volume_state().is_some_and(|state| state.quotas.needs_round());
            if is_tagging && self.rounds + 1 >= ROUNDS_MAX {
                return Ok(Step::Wait(PAUSE_FIRST));
            }
            self.rounds += 1;
            let cause =
                || obstacle.unwrap_or_else(|| "every pass finds more to repair: see the log of brickd".to_owned());
            return if self.rounds < ROUNDS_MAX { Ok(Step::More) } else { Err(cause()) };
        }
        self.rounds = 0;
        if self.is_after_power_loss {
            self.sets.iter_mut().for_each(SetScan::begin_counts);
            if !self.work(job).await.map_err(cause_of)? {
                return Ok(Step::More);
            }
            self.sets.iter().try_for_each(|set| checkpoints::remove(set.site(), SCAN_XATTR)).map_err(cause_of)?;
        }
        Ok(Step::Done)
    }
}

impl Scan<'_> {
    /// Runs each set until it has nothing to do. False if the scan was interrupted.
    async fn work(&mut self, job: &Job) -> Result<bool, Stop> {
        for index in 0..self.sets.len() {
            while self.sets[index].has_work() {
                if !job.pace(self.host).await {
                    return Ok(false);
                }
                job.count(self.sets[index].turn().await? as u64, 0);
                job.set_progress(self.sets.iter().map(SetScan::share_done).sum::<f64>() / self.sets.len() as f64);
                if self.rounds < ROUNDS_MAX {
                    job.succeeded();
                }
            }
        }
        Ok(self.host.is_wanted())
    }

    /// False if none is needed.
    async fn begin_next_round(&mut self) -> bool {
        if self.sets.iter().any(SetScan::has_repaired) {
            // The next pass should find a restored claim only if its set cannot lose it again.
            let volume = &self.shards[0];
            join_all(live_sets(volume).into_iter().map(|set| flush(volume, set))).await;
        }
        // After a restart, some sets may be a pass behind.
        let latest = self.sets.iter().map(SetScan::pass).max().unwrap_or(0);
        if self.sets.iter().any(|set| set.pass() < latest) {
            self.sets.iter_mut().filter(|set| set.pass() < latest).for_each(SetScan::begin_next_pass);
        } else if self.sets.iter().any(SetScan::needs_another_pass) {
            self.sets.iter_mut().for_each(SetScan::begin_next_pass);
        } else {
            self.sets.iter_mut().for_each(SetScan::retry_left);
        }
        self.sets.iter().any(SetScan::has_work)
    }
}
