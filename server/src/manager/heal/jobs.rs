//! Compares that go on: each has a thread and a number that who asked for it has chosen. One ends when nobody asks for it any
//! more: a `brickctl` that was interrupted leaves nothing behind.

use super::Asker;
use super::compare::Comparing;
use super::find_volume;
use crate::manager::Manager;
use anyhow::{Context as _, anyhow, bail};
use brickfs_common::cluster::heal_report::{CompareReport, HealAction, HealJob, SetCompare};
use brickfs_common::cluster::state::VolumeState;
use brickfs_common::ids::{BrickId, SetId};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A compare that nobody has asked for so long ends.
const PATIENCE: Duration = Duration::from_secs(30);
/// So long is it known what came of one.
const KEPT: Duration = Duration::from_secs(300);

/// The compares that this node runs or has run.
#[derive(Default)]
pub struct Jobs(Mutex<BTreeMap<u64, Arc<Job>>>);

/// One of them.
pub struct Job {
    volume: String,
    asked_at: Mutex<Instant>,
    now: Mutex<HealJob>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Plain values: nothing can leave them half changed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Job {
    fn new(volume: &str) -> Job {
        let now =
            HealJob { set: SetId(0), done_permille: 0, differences_count: 0, doing: None, result: None, error: None };
        Job { volume: volume.to_owned(), asked_at: Mutex::new(Instant::now()), now: Mutex::new(now) }
    }

    fn is_over(&self) -> bool {
        let now = lock(&self.now);
        now.result.is_some() || now.error.is_some()
    }

    fn look(&self) -> HealJob {
        *lock(&self.asked_at) = Instant::now();
        lock(&self.now).clone()
    }

    /// Notes how it stands. An error: nobody wants to know.
    pub(super) fn note(&self, change: impl FnOnce(&mut HealJob)) -> anyhow::Result<()> {
        change(&mut lock(&self.now));
        if lock(&self.asked_at).elapsed() > PATIENCE {
            bail!("no client asked for its progress for {} s", PATIENCE.as_secs());
        }
        Ok(())
    }
}

impl Jobs {
    /// A job of this number that is there already, or a new one with `true`.
    fn begin(&self, number: u64, volume: &str) -> anyhow::Result<(Arc<Job>, bool)> {
        let mut jobs = lock(&self.0);
        jobs.retain(|_, job| !job.is_over() || lock(&job.asked_at).elapsed() < KEPT);
        if let Some(job) = jobs.get(&number) {
            return Ok((job.clone(), false));
        }
        if jobs.values().any(|job| job.volume == volume && !job.is_over()) {
            bail!("the bricks of volume '{volume}' are being compared already: wait until that has finished");
        }
        let job = Arc::new(Job::new(volume));
        jobs.insert(number, job.clone());
        Ok((job, true))
    }

    fn find(&self, number: u64) -> anyhow::Result<Arc<Job>> {
        let found = lock(&self.0).get(&number).cloned();
        found.context("brickd restarted, which cancelled the comparison: run the command again")
    }
}

/// Begins to compare the bricks of a volume, and to heal what differs.
pub(in crate::manager) fn begin(
    manager: &Manager,
    name: &str,
    action: HealAction,
    number: u64,
) -> anyhow::Result<HealJob> {
    // The parts of striped files are checked also where there are no replicas.
    let striped = manager.volume(name).ok().filter(|volume| volume.started && volume.map.stripes.is_some());
    let volume = striped.map_or_else(|| find_volume(&*manager.state()?, name), Ok)?;
    let (job, is_new) = manager.heals.begin(number, name)?;
    if is_new {
        let (asker, run) = (manager.asker(), job.clone());
        let compare = move || {
            let begin = |set| Comparing::new(asker.clone(), volume.map.id, set, action, run.clone());
            let ended = catch_unwind(AssertUnwindSafe(|| check_stripes(&asker, &volume, compare_all(&volume, begin)?)));
            let ended = ended.unwrap_or_else(|_| Err(anyhow!("it failed inside brickd; see its log")));
            let mut now = lock(&run.now);
            match ended {
                Ok(report) => now.result = Some(report),
                Err(error) => now.error = Some(format!("{error:#}")),
            }
        };
        let started = std::thread::Builder::new().name("heal-compare".into()).spawn(compare);
        if let Err(error) = started {
            lock(&job.now).error = Some(format!("cannot start a thread for it: {error}"));
        }
    }
    Ok(job.look())
}

/// How that stands.
pub(in crate::manager) fn poll(heals: &Jobs, number: u64) -> anyhow::Result<HealJob> {
    Ok(heals.find(number)?.look())
}

fn compare_all(volume: &VolumeState, begin: impl Fn((SetId, BrickId)) -> Comparing) -> anyhow::Result<CompareReport> {
    let (mut sets, count) = (Vec::new(), volume.map.sets.len());
    for set in volume.map.live_sets() {
        let compared = begin((set.id, set.primary)).over(count).run().with_context(|| format!("set {}", set.id))?;
        sets.push(compared);
    }
    let is_equal = |set: &SetCompare| set.notes.is_empty() && set.differences_count == set.healed_count;
    Ok(CompareReport { volume: volume.map.name.clone(), equal: sets.iter().all(is_equal), sets, stripe_faults: None })
}

fn check_stripes(asker: &Asker, volume: &VolumeState, report: CompareReport) -> anyhow::Result<CompareReport> {
    if volume.map.stripes.is_none() {
        return Ok(report);
    }
    let host = asker.bricks.upgrade().context("brickd is stopping")?.host().clone();
    let faults = host.stripe_faults(volume.map.id).map_err(|_| anyhow!("the volume was stopped meanwhile"))?;
    Ok(CompareReport { equal: report.equal && faults.is_empty(), stripe_faults: Some(faults), ..report })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compare_begins_once_and_one_volume_has_one() {
        let jobs = Jobs::default();
        let (first, is_new) = jobs.begin(1, "v").unwrap();
        assert!(is_new && !jobs.begin(1, "v").unwrap().1, "its answer was lost");
        assert!(jobs.begin(2, "v").err().unwrap().to_string().contains("already"));
        assert!(jobs.begin(3, "w").unwrap().1 && jobs.find(9).is_err());
        first.note(|now| now.error = Some("ended".to_owned())).unwrap();
        assert!(jobs.begin(2, "v").unwrap().1);
        assert_eq!(jobs.find(1).unwrap().look().error.as_deref(), Some("ended"));
    }
}
