//! Compares that go on: each has a thread and a number that who asked for it has chosen. One ends when nobody asks for it any
//! more: a `brickctl` that was interrupted leaves nothing behind.

use super::Asker;
use super::compare::Comparing;
use super::{find_volume, place_of};
use crate::brick::set::replication::comparison::Purpose;
use crate::manager::Manager;
use crate::manager::brick_path::parse_brick;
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

/// Tells a comparison whether to continue.
pub type IsWanted = Arc<dyn Fn() -> bool + Send + Sync>;

/// One of them.
pub struct Job {
    volume: String,
    /// It ends when nobody has asked for it for this long.
    patience: Duration,
    asked_at: Mutex<Instant>,
    is_wanted: IsWanted,
    now: Mutex<HealJob>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Plain values: nothing can leave them half changed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Job {
    pub(super) fn new(volume: &str, patience: Duration) -> Job {
        let now =
            HealJob { set: SetId(0), done_permille: 0, differences_count: 0, doing: None, result: None, error: None };
        Job {
            volume: volume.to_owned(),
            patience,
            asked_at: Mutex::new(Instant::now()),
            is_wanted: Arc::new(|| true),
            now: Mutex::new(now),
        }
    }

    /// A job that no client polls.
    pub(super) fn unattended(is_wanted: IsWanted) -> Job {
        Job { is_wanted, ..Job::new("", Duration::MAX) }
    }

    fn is_over(&self) -> bool {
        let now = lock(&self.now);
        now.result.is_some() || now.error.is_some()
    }

    pub(super) fn is_abandoned(&self) -> bool {
        lock(&self.asked_at).elapsed() > self.patience
    }

    pub(super) fn look(&self) -> HealJob {
        *lock(&self.asked_at) = Instant::now();
        lock(&self.now).clone()
    }

    /// Notes how it stands. An error: nobody wants to know.
    pub(super) fn note(&self, change: impl FnOnce(&mut HealJob)) -> anyhow::Result<()> {
        change(&mut lock(&self.now));
        anyhow::ensure!((self.is_wanted)(), "the comparison was stopped");
        if self.is_abandoned() {
            bail!("no client asked for its progress for {} s", self.patience.as_secs());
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
        let job = Arc::new(Job::new(volume, PATIENCE));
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
    from: Option<&str>,
    number: u64,
) -> anyhow::Result<HealJob> {
    // The parts of striped files are checked also where there are no replicas.
    let striped = manager.volume(name).ok().filter(|volume| volume.started && volume.map.stripes.is_some());
    let volume = striped.map_or_else(|| find_volume(&*manager.state()?, name), Ok)?;
    let sources = sources(&volume, from)?;
    let (job, is_new) = manager.heals.begin(number, name)?;
    if is_new {
        let (asker, run, is_named) = (manager.asker(), job.clone(), from.is_some());
        let compare = move || {
            let begin = |set, may_heal| {
                let action = if may_heal { action } else { HealAction::Check };
                Comparing::new(asker.clone(), volume.map.id, set, action, run.clone())
                    .named(is_named)
                    .resumable(Purpose::Check, number)
            };
            let ended = catch_unwind(AssertUnwindSafe(|| {
                check_stripes(&asker, &volume, compare_all(&volume, &sources, begin)?)
            }));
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

/// The sets that may be healed, each with the brick whose version wins where there is no majority.
fn sources(volume: &VolumeState, from: Option<&str>) -> anyhow::Result<Vec<(SetId, BrickId)>> {
    let Some(from) = from else { return Ok(volume.map.live_sets().map(|set| (set.id, set.primary)).collect()) };
    let (name, from) = (&volume.map.name, parse_brick(from)?.to_string());
    let mut members = volume.map.live_sets().flat_map(|set| set.members.iter().map(move |member| (set, member)));
    match members.find(|(_, member)| place_of(member) == from) {
        Some((set, member)) if set.in_sync.contains(&member.brick) => Ok(vec![(set.id, member.brick)]),
        Some(_) => bail!("brick {from} is out of sync: wait until it has caught up, or choose another brick"),
        None => bail!("{from} is not a brick of volume '{name}': see 'brickctl volume info {name}'"),
    }
}

fn compare_all(
    volume: &VolumeState,
    sources: &[(SetId, BrickId)],
    begin: impl Fn((SetId, BrickId), bool) -> Comparing,
) -> anyhow::Result<CompareReport> {
    let (mut sets, count) = (Vec::new(), volume.map.live_sets().count());
    for (index, set) in volume.map.live_sets().enumerate() {
        let source = sources.iter().find(|(id, _)| *id == set.id).copied();
        let comparing = begin(source.unwrap_or((set.id, set.primary)), source.is_some());
        let compared = comparing.over(index, count).run().with_context(|| format!("set {}", set.id))?;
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
    super::publish::missing_parts(asker, &volume.map, &faults);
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
