//! Compares that go on: each has a thread and a number that who asked for it has chosen. One ends when nobody asks for it any
//! more: a `brickctl` that was interrupted leaves nothing behind.

use super::Asker;
use super::compare::Comparing;
use super::{find_volume, place_of};
use crate::manager::Manager;
use crate::manager::brick_path::parse_brick;
use crate::manager::task_table::{Limit, NotStarted, Task, TaskTable};
use anyhow::{Context as _, anyhow, bail};
use brickfs_common::cluster::heal_report::{CompareReport, HealAction, HealJob, SetCompare};
use brickfs_common::cluster::state::{VOLUMES_MAX, VolumeState};
use brickfs_common::ids::{BrickId, SetId};
use brickfs_set::replication::comparison::Purpose;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A compare that nobody has asked for so long ends.
const PATIENCE: Duration = Duration::from_secs(30);
/// So long is it known what came of one.
const KEPT: Duration = Duration::from_secs(300);
/// Each volume can have one running comparison.
const LIMIT: Limit = Limit::Running { max: VOLUMES_MAX, kept: VOLUMES_MAX };

/// The compares that this node runs or has run.
#[derive(Default)]
pub struct Jobs(TaskTable<Comparison, Compared>);

struct Comparison {
    number: u64,
    volume: String,
    job: Arc<Job>,
}

type Compared = Result<CompareReport, String>;

/// Tells a comparison whether to continue.
pub type IsWanted = Arc<dyn Fn() -> bool + Send + Sync>;

/// The progress of a comparison, and whether anybody still wants it.
pub struct Job {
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
    pub(super) fn new(patience: Duration) -> Job {
        let now =
            HealJob { set: SetId(0), done_permille: 0, differences_count: 0, doing: None, result: None, error: None };
        Job { patience, asked_at: Mutex::new(Instant::now()), is_wanted: Arc::new(|| true), now: Mutex::new(now) }
    }

    /// A job that no client polls.
    pub(super) fn unattended(is_wanted: IsWanted) -> Job {
        Job { is_wanted, ..Job::new(Duration::MAX) }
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
    /// Starts `work` unless a comparison has this number already, and returns the status.
    fn begin(
        &self,
        number: u64,
        volume: &str,
        work: impl FnOnce(&Arc<Job>) -> anyhow::Result<CompareReport> + Send + 'static,
    ) -> anyhow::Result<HealJob> {
        let mut tasks = self.0.lock();
        tasks.remove_if(|task| !task.is_running() && lock(&task.state().job.asked_at).elapsed() >= KEPT);
        if let Some(task) = tasks.find(|task| task.state().number == number) {
            return Ok(status(&task));
        }
        if tasks.find(|task| task.state().volume == volume && task.is_running()).is_some() {
            bail!("the bricks of volume '{volume}' are being compared already: wait until that has finished");
        }
        let job = Arc::new(Job::new(PATIENCE));
        let started = tasks.start(
            LIMIT,
            std::thread::Builder::new().name("heal-compare".into()),
            Comparison { number, volume: volume.to_owned(), job: job.clone() },
            move |task| work(&task.state().job).map_err(|error| format!("{error:#}")),
            |_| Err("it failed inside brickd; see its log".to_owned()),
        );
        match started {
            Ok(task) => Ok(status(&task)),
            Err(NotStarted::Full) => bail!("{VOLUMES_MAX} volumes are being compared already: try again later"),
            Err(NotStarted::NoThread(error)) => {
                Ok(HealJob { error: Some(format!("cannot start a thread for it: {error}")), ..job.look() })
            }
        }
    }
}

fn status(task: &Task<Comparison, Compared>) -> HealJob {
    // The result is read first, so that it comes with the final progress.
    match (task.result(), task.state().job.look()) {
        (None, progress) => progress,
        (Some(Ok(report)), progress) => HealJob { result: Some(report), ..progress },
        (Some(Err(error)), progress) => HealJob { error: Some(error), ..progress },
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
    let (asker, is_named) = (manager.asker(), from.is_some());
    manager.heals.begin(number, name, move |job| {
        let begin = |set, may_heal| {
            let action = if may_heal { action } else { HealAction::Check };
            Comparing::new(asker.clone(), volume.map.id, set, action, job.clone())
                .named(is_named)
                .resumable(Purpose::Check, number)
        };
        check_stripes(&asker, &volume, compare_all(&volume, &sources, begin)?)
    })
}

/// How that stands.
pub(in crate::manager) fn poll(heals: &Jobs, number: u64) -> anyhow::Result<HealJob> {
    let found = heals.0.lock().find(|task| task.state().number == number);
    let task = found.context("brickd restarted, which cancelled the comparison: run the command again")?;
    Ok(status(&task))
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
        let (end, ended) = std::sync::mpsc::channel::<&str>();
        jobs.begin(1, "v", move |_| bail!(ended.recv()?)).unwrap();
        let first = jobs.0.lock().find(|_| true).unwrap();
        let begin = |number, volume| jobs.begin(number, volume, |_| bail!("another"));
        assert!(begin(1, "v").unwrap().error.is_none(), "its answer was lost");
        assert!(begin(2, "v").err().unwrap().to_string().contains("already"));
        assert!(begin(3, "w").is_ok() && poll(&jobs, 9).is_err());
        end.send("ended").unwrap();
        assert!(first.wait(KEPT).is_some() && begin(2, "v").is_ok());
        assert_eq!(poll(&jobs, 1).unwrap().error.as_deref(), Some("ended"));
    }
}
