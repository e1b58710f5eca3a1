//! Asks all sets for their usage. There is no exchange in the background: an idle quota costs nothing.

use super::ask;
use super::calls::{Call, Reply, SetUsage};
use crate::namespace::lookup;
use crate::{PeerCall, PeerReply, Ran, State, Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_common::quota::report::{QuotaReport, QuotaRow, QuotaState, Room};
use brickfs_common::quota::{PATH_MAX_BYTES, Project, Quota, Quotas, Scope, Stage, Totals};
use brickfs_common::versions::CLUSTER_VERSION_0_6;
use brickfs_set::Stop;
use brickfs_set::quotas::limits::{self, Survey};
use brickfs_set::quotas::replaced;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// A set that takes longer counts with its last answer.
const ANSWER_WITHIN: Duration = Duration::from_millis(1_500);

async fn usage_of(volume: &Volume, set: SetId, projects: Option<Vec<Project>>) -> Option<SetUsage> {
    match timeout(ANSWER_WITHIN, ask(volume, set, Call::Usage(projects))).await {
        Ok(Ok(Reply::Usage(usage))) => Some(usage),
        _ => None,
    }
}

/// Asks the other sets whether they are about to free space in the quotas that a change has not fitted into. Nobody waits
/// for the space of a set that does not answer.
async fn ask_freeing(volume: &Volume, set: SetId) -> BTreeMap<Project, bool> {
    let (short, others) = {
        let mut state = volume.lock();
        let (map, can_ask) = (state.map.clone(), state.world.cluster_version() >= CLUSTER_VERSION_0_6);
        let Some(engine) = state.brick(set) else { return BTreeMap::new() };
        let short = limits::short_quotas(engine);
        if short.is_empty() {
            return BTreeMap::new();
        }
        let is_asked = |other: &SetId| can_ask && *other != set && !limits::is_silent(engine, *other);
        (short, Vec::from_iter(map.sets_in_use().filter(is_asked)))
    };
    let ask = |other: SetId| timeout(ANSWER_WITHIN, ask(volume, other, Call::Freeing(short.clone())));
    let asked: Vec<_> = others.into_iter().map(ask).collect();
    let mut freeing: BTreeMap<Project, bool> = short.iter().map(|project| (*project, false)).collect();
    for answer in join_all(asked).await {
        if let Ok(Ok(Reply::Freeing(projects))) = answer {
            freeing.extend(projects.into_iter().map(|project| (project, true)));
        }
    }
    freeing
}

fn begin(state: &mut State, set: SetId, freeing: &BTreeMap<Project, bool>) -> Option<Survey> {
    let context = state.peer_context();
    let engine = state.brick(set)?;
    replaced::refresh(engine, &context);
    limits::begin_survey(engine, freeing)
}

/// Makes the surveys that the rules of a set have asked for, beside the caller.
pub fn start(volume: &Volume, state: &mut State, set: SetId) {
    if !state.brick(set).is_some_and(limits::needs_surveyor) {
        return;
    }
    let background = volume.for_background();
    let next = move |volume: &Volume, freeing: BTreeMap<Project, bool>| {
        let mut state = volume.lock();
        let survey = begin(&mut state, set, &freeing);
        if survey.is_none() {
            limits::end_surveyor(state.brick(set)?);
        }
        survey
    };
    volume.world().spawn(Box::pin(async move {
        while let Some(survey) = next(&background, ask_freeing(&background, set).await) {
            complete(&background, set, survey).await;
        }
    }));
}

/// The same for all sets, whose parked requests may have asked again.
pub fn start_all(volume: &Volume) {
    let state = &mut *volume.lock();
    if !state.quotas.all.is_empty() {
        state.set_ids().for_each(|set| start(volume, state, set));
    }
}

/// Makes a survey for a caller that cannot be parked. False if the set's rules have not asked for one.
pub async fn run_now(volume: &Volume, set: SetId) -> bool {
    let freeing = ask_freeing(volume, set).await;
    let Some(survey) = begin(&mut volume.lock(), set, &freeing) else { return false };
    complete(volume, set, survey).await;
    true
}

async fn complete(volume: &Volume, set: SetId, survey: Survey) {
    let others: Vec<SetId> = volume.lock().map.sets_in_use().filter(|other| *other != set).collect();
    let ask = |other: SetId| {
        let projects = (!survey.skipped.contains(&other)).then(|| survey.projects());
        async move {
            let Some(projects) = projects else { return (other, None) };
            (other, usage_of(volume, other, Some(projects)).await.map(|usage| usage.totals))
        }
    };
    let asked: Vec<_> = others.into_iter().map(ask).collect();
    let answers = join_all(asked).await;
    if let Some(engine) = volume.lock().brick(set) {
        limits::end_survey(engine, survey, &answers);
        engine.wake_parked();
    }
}

/// The usage of the whole volume.
#[derive(Default)]
struct Sum {
    totals: Totals,
    is_estimate: bool,
    queued: u64,
    silent: Vec<SetId>,
}

async fn sum_up(volume: &Volume, projects: Option<Vec<Project>>) -> Sum {
    let sets: Vec<SetId> = volume.lock().map.sets_in_use().collect();
    let asked: Vec<_> = sets.iter().map(|set| usage_of(volume, *set, projects.clone())).collect();
    let mut sum = Sum::default();
    for (set, answer) in sets.iter().zip(join_all(asked).await) {
        let Some(usage) = answer else {
            sum.silent.push(*set);
            continue;
        };
        usage.totals.into_iter().for_each(|(project, used)| *sum.totals.entry(project).or_default() += used);
        (sum.is_estimate, sum.queued) = (sum.is_estimate || !usage.is_exact, sum.queued + usage.queued);
    }
    sum
}

/// Answers a mount's query for the space that the quotas of an object leave.
pub async fn answer_query(volume: &Volume, request: u64, object: ObjectRef) -> Ran {
    let (project, quotas) = {
        let mut state = volume.lock();
        (state.attr_at_home(object)?.project, state.quotas.clone())
    };
    let chain: Vec<(Project, &Quota)> = quotas.chain(project).collect();
    if chain.is_empty() {
        return Err(Errno::ENODATA.into());
    }
    let totals = sum_up(volume, Some(chain.iter().map(|(project, _)| *project).collect())).await.totals;
    let room = Room::of(chain.iter().map(|(it, quota)| (quota.limits, totals.get(it).copied().unwrap_or_default())));
    Ok(FopReply { result: Ok(Answer::Data(room.encode())), ..done(request) })
}

/// The usage of these quotas, in the order of their numbers. Their paths are the stored ones unless it `finds_paths`.
pub async fn report(volume: &Volume, quotas: &Quotas, finds_paths: bool) -> QuotaReport {
    let Sum { totals, is_estimate, queued, silent } = sum_up(volume, None).await;
    // After a restore, for example, files may lack the numbers of quotas that have long been set.
    let is_retagging = quotas.wanted.max(quotas.round.map(|round| round.scope)) == Some(Scope::Whole);
    let mut rows = Vec::new();
    for (project, quota) in &quotas.all {
        let found =
            if finds_paths && silent.is_empty() { path_of(volume, quota).await } else { Err(Stop::UNAVAILABLE) };
        let state = match quota.stage {
            _ if quota.is_removed => QuotaState::Removing,
            _ if !silent.is_empty() => QuotaState::Incomplete,
            _ if found == Ok(None) => QuotaState::Dangling,
            Stage::Tagged if is_retagging => QuotaState::Tagging,
            Stage::Tagged if is_estimate => QuotaState::Recounting,
            Stage::Tagged => QuotaState::Active,
            Stage::Waiting | Stage::Tagging | Stage::Untagging => QuotaState::Tagging,
        };
        let (path, used) = (found.ok().flatten().unwrap_or(quota.path.clone()), totals.get(project).copied());
        rows.push(QuotaRow { path, limits: quota.limits, used: used.unwrap_or_default(), state });
    }
    QuotaReport { quotas: rows, queued_directories: queued, silent_sets: silent }
}

/// The present path of a quota's directory, or `None` if that has been deleted.
async fn path_of(volume: &Volume, quota: &Quota) -> Result<Option<String>, Stop> {
    let (mut at, mut path) = (quota.directory(), String::new());
    while at.gfid != Gfid::ROOT {
        let Some(attr) = volume.sure_attr_of(at).await? else { return Ok(None) };
        match volume.peer(attr.home, PeerCall::Describe { dir: at.gfid, is_patient: false }).await? {
            PeerReply::Described(found) if path.len() <= PATH_MAX_BYTES => {
                (at, path) = (found.parent, format!("/{}{path}", String::from_utf8_lossy(&found.name)));
            }
            _ => return Err(Errno::ENAMETOOLONG.into()),
        }
    }
    Ok(Some(if path.is_empty() { "/".to_owned() } else { path }))
}

/// The directory at a path, with its project.
pub async fn find_directory(volume: &Volume, names: &[Name]) -> Result<(ObjectRef, Project), Stop> {
    let dir = lookup::find_dir(volume, names).await?;
    Ok((dir, volume.sure_attr_of(dir).await?.ok_or(Errno::ENOENT)?.project))
}
