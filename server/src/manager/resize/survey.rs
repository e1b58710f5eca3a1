//! Surveys: the plan of a rebalance or a removal, and the names that `force` would lose. A survey walks every brick and
//! may outlast an admin call, so it runs on its own thread. `brickctl` repeats its request, with a job number of its
//! choice, until the answer is there. A survey changes nothing, so a restarted node simply begins again.

use super::checks::{self, set_failed};
use super::{check_replica, sets_of};
use crate::manager::Manager;
use crate::manager::snapshots::space;
use crate::manager::task_table::{Limit, NotStarted, Task, TaskTable};
use anyhow::anyhow;
use brickfs_cluster::resize_plan::{Loss, SurveyAnswer, compute_plan, weights_of};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Most surveys that run on a node at once.
const RUNNING_MAX: usize = 4;
/// Most results that are kept for a request whose answer was lost. The oldest one goes first.
const KEPT_MAX: usize = 16;
/// How long a request waits for the result before it answers `Running`.
const WAIT: Duration = Duration::from_secs(1);

type Work = Box<dyn FnOnce() -> anyhow::Result<SurveyAnswer> + Send>;

/// The arguments of a survey.
pub struct SurveyOrder<'a> {
    /// The volume.
    pub name: &'a str,
    /// The replica count that the operator has given.
    pub replica: Option<u16>,
    /// The bricks to remove; none for a rebalance.
    pub bricks: &'a [String],
    /// List what `force` would lose, instead of planning moves.
    pub is_force: bool,
}

/// The surveys of this node, by job number.
#[derive(Default)]
pub struct Surveys(TaskTable<u64, Surveyed>);

type Surveyed = Result<SurveyAnswer, String>;

impl Surveys {
    fn start(&self, number: u64, work: Work) -> anyhow::Result<Arc<Task<u64, Surveyed>>> {
        let mut tasks = self.0.lock();
        if let Some(task) = tasks.find(|task| *task.state() == number) {
            return Ok(task);
        }
        let started = tasks.start(
            Limit::Running { max: RUNNING_MAX, kept: KEPT_MAX },
            std::thread::Builder::new().name("survey".into()),
            number,
            move |_| work().map_err(|error| format!("{error:#}")),
            |_| Err("the survey failed inside brickd; see its log".to_owned()),
        );
        started.map_err(|reason| match reason {
            NotStarted::Full => {
                anyhow!("this node is computing {RUNNING_MAX} plans already: try again when one has ended")
            }
            NotStarted::NoThread(error) => anyhow::Error::new(error).context("cannot start a thread for the survey"),
        })
    }
}

/// Starts the survey with this number unless it is known, and waits briefly for its result.
pub(in crate::manager) fn run(manager: &Manager, number: u64, order: &SurveyOrder<'_>) -> anyhow::Result<SurveyAnswer> {
    let found = manager.part(Surveys::default).0.lock().find(|task| *task.state() == number);
    let task = match found {
        Some(task) => task,
        None => manager.part(Surveys::default).start(number, prepare_survey(manager, order)?)?,
    };
    task.wait(WAIT).unwrap_or(Ok(SurveyAnswer::Running)).map_err(|error| anyhow!(error))
}

/// Refuses what the command itself would refuse, so that nobody waits for a walk in vain.
fn prepare_survey(manager: &Manager, order: &SurveyOrder<'_>) -> anyhow::Result<Work> {
    let (volume, host) = (manager.volume(order.name)?, manager.bricks.host());
    check_replica(&volume, order.replica)?;
    let is_removal = order.is_force || !order.bricks.is_empty();
    let leaving = if is_removal { sets_of(&volume.map, order.bricks)? } else { BTreeSet::new() };
    if order.is_force {
        super::checked_force(manager, &volume, leaving.clone())?;
        return Ok(Box::new(move || {
            let found = host.names_on(volume.map.id, &leaving);
            let (lost_count, lost) = found.map_err(|failure| set_failed(&volume.map, failure))?;
            Ok(SurveyAnswer::Loss(Loss { lost_count, lost }))
        }));
    }
    super::try_start(manager, &volume, leaving.clone())?;
    let disks = checks::check_sets_ready(manager, &volume)?;
    let held = space::held(manager, &volume)?;
    Ok(Box::new(move || {
        let map = &volume.map;
        let layout =
            if is_removal { map.layout_without(&weights_of(map), &leaving) } else { map.coming_layout().clone() };
        let surveys = host.survey(map.id, &layout, &leaving).map_err(|failure| set_failed(map, failure))?;
        Ok(SurveyAnswer::Plan(compute_plan(
            map,
            &leaving,
            &surveys,
            &disks,
            &held,
            volume.coding.filter(|it| it.is_on).map(|it| it.geometry),
        )))
    }))
}
