//! The admission rule that refuses clients' growth beyond a quota with EDQUOT. Overwrites, removals and the set's own
//! work always pass. The rule only asks for surveys; `volume::quotas::surveys` makes them.

use super::allowance::{Allowance, Decision, Start};
use crate::admission::queued_room::{QUOTA_OVERDRAFT, allow_overdraft};
use crate::admission::rules::{Obstacle, Rule, Verdict};
use crate::commit::Change;
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::quota::{BLOCK_BYTES, Limits, Project, Quotas, Totals, Usage};
use brickfs_records::effect::Step;
use brickfs_store::files::Allocation;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// Most requests whose first check is remembered.
const ASKERS_MAX: usize = 32_768;
/// A request waits for space to be freed for at most this long, however many further files are deleted meanwhile.
const FREEING_WAIT_MAX: Duration = Duration::from_secs(8);
/// A survey does not wait for a set for this long after it has failed to answer.
const SKIP_SILENT_FOR: Duration = Duration::from_secs(3);

/// A request that has had to wait.
#[derive(Clone, Copy)]
struct Asker {
    /// The first survey that begins after its arrival.
    fresh_from: u64,
    arrived: Instant,
}

#[derive(Default)]
pub(super) struct State {
    allowances: BTreeMap<Project, Allowance>,
    /// The quotas that the next survey is about.
    wanted: BTreeSet<Project>,
    surveys_begun: u64,
    is_surveying: bool,
    askers: HashMap<(ClientId, u64), Asker>,
    /// The last figures of the other sets, which count while they do not answer.
    reported: BTreeMap<(Project, SetId), Usage>,
    silent: BTreeMap<SetId, Instant>,
}

impl State {
    /// Forgets the quotas that are gone.
    pub(super) fn retain(&mut self, table: &Quotas) {
        self.allowances.retain(|project, _| table.all.contains_key(project));
        self.reported.retain(|(project, _), _| table.all.contains_key(project));
    }
}

/// A survey that has begun.
pub struct Survey {
    starts: BTreeMap<Project, Start>,
    own: Totals,
    /// The sets that are not worth waiting for.
    pub skipped: BTreeSet<SetId>,
}

impl Survey {
    /// The quotas that it is about.
    pub fn projects(&self) -> Vec<Project> {
        self.starts.keys().copied().collect()
    }
}

/// This set's usage of each quota, with the quotas below it, and whether that is exact.
pub fn usage(set: &mut SetEngine) -> (Totals, bool) {
    let (mut totals, is_exact) = set.store.usage();
    super::replaced::subtract(set, &mut totals);
    (set.quotas.table.sum_up(&totals), is_exact)
}

/// What the other sets have to count beyond this set's usage of a quota.
pub fn reserved(set: &SetEngine, project: Project) -> Usage {
    set.quotas.limits.allowances.get(&project).map_or(Usage::NONE, Allowance::reserved)
}

/// Makes the next change of this request need a new survey. Calls from other sets all have the same request number, so one
/// that comes soon after another shares its wait for freed space.
pub fn forget(set: &mut SetEngine, client: ClientId, request: u64) {
    let State { askers, surveys_begun, .. } = &mut set.quotas.limits;
    let recent = askers.remove(&(client, request)).filter(|asker| asker.arrived.elapsed() < 2 * FREEING_WAIT_MAX);
    askers.extend(recent.map(|asker| ((client, request), Asker { fresh_from: *surveys_begun + 1, ..asker })));
}

/// Whether the caller has to start a task that calls `begin_survey` until there is none.
pub fn needs_surveyor(set: &mut SetEngine) -> bool {
    let state = &mut set.quotas.limits;
    !state.wanted.is_empty() && !std::mem::replace(&mut state.is_surveying, true)
}

/// That task ends.
pub fn end_surveyor(set: &mut SetEngine) {
    set.quotas.limits.is_surveying = false;
}

/// The wanted quotas that a change has not fitted into.
pub fn short_quotas(set: &SetEngine) -> Vec<Project> {
    let State { allowances, wanted, .. } = &set.quotas.limits;
    wanted.iter().copied().filter(|project| allowances.get(project).is_some_and(Allowance::is_short)).collect()
}

/// Whether a set has lately failed to answer.
pub fn is_silent(set: &SetEngine, other: SetId) -> bool {
    set.quotas.limits.silent.get(&other).is_some_and(|since| since.elapsed() < SKIP_SILENT_FOR)
}

/// Begins a survey, if one is wanted. `freeing` says for each of the `short_quotas` whether another set is about to free
/// space. The sets have to be asked that before their usage, or the space could be freed between the two answers.
pub fn begin_survey(set: &mut SetEngine, freeing: &BTreeMap<Project, bool>) -> Option<Survey> {
    if set.quotas.limits.wanted.is_empty() {
        return None;
    }
    let own = usage(set).0;
    let freeing_here = if freeing.is_empty() { BTreeSet::new() } else { super::freeing::quotas(set) };
    let State { allowances, wanted, surveys_begun, silent, .. } = &mut set.quotas.limits;
    *surveys_begun += 1;
    let begin = |project| {
        let is_freeing = freeing.get(&project).map(|elsewhere| *elsewhere || freeing_here.contains(&project));
        (project, allowances.entry(project).or_default().begin_survey(*surveys_begun, is_freeing))
    };
    silent.retain(|_, since| since.elapsed() < SKIP_SILENT_FOR);
    let starts = std::mem::take(wanted).into_iter().map(begin).collect();
    Some(Survey { starts, own, skipped: silent.keys().copied().collect() })
}

/// Ends a survey with the answer of each other set. The caller wakes the parked requests.
pub fn end_survey(set: &mut SetEngine, survey: Survey, answers: &[(SetId, Option<Totals>)]) {
    let state = &mut set.quotas.limits;
    for (other, _) in answers.iter().filter(|(other, answer)| answer.is_none() && !survey.skipped.contains(other)) {
        state.silent.insert(*other, Instant::now());
    }
    for (project, start) in survey.starts {
        let mut used = survey.own.get(&project).copied().unwrap_or_default();
        for (other, answer) in answers {
            let reported = state.reported.entry((project, *other)).or_default();
            answer.iter().for_each(|totals| *reported = totals.get(&project).copied().unwrap_or_default());
            used += *reported;
        }
        state.allowances.entry(project).or_default().end_survey(start, used);
    }
}

/// Makes the survey of a volume's only set.
fn survey_alone(set: &mut SetEngine) {
    let freeing = short_quotas(set).into_iter().map(|project| (project, false)).collect();
    begin_survey(set, &freeing).into_iter().for_each(|survey| end_survey(set, survey, &[]));
}

/// Asks for the surveys that `free_bytes` needs. Overwrites cause none by themselves.
pub fn refresh(set: &mut SetEngine, project: Project) {
    let super::QuotaState { table, limits: state, .. } = &mut set.quotas;
    for (project, _) in limited(table, project).filter(|(_, limits)| limits.bytes.is_some()) {
        if !state.is_surveying && state.allowances.get(&project).is_none_or(Allowance::is_due) {
            state.wanted.insert(project);
        }
    }
    if set.quotas.sets == 1 {
        survey_alone(set);
    }
}

/// The bytes that the quotas above a project leave if the other sets use their slack. `None` without a recent survey.
pub fn free_bytes(set: &SetEngine, project: Project) -> Option<u64> {
    let super::QuotaState { table, sets, limits: state, .. } = &set.quotas;
    let free = |(project, limits): (Project, Limits)| {
        let used = state.allowances.get(&project).and_then(Allowance::used);
        let slacks = limits.slack(*sets).bytes.saturating_mul(sets.saturating_sub(1) as u64);
        limits.bytes.map(|limit| used.map(|used| limit.saturating_sub(used.bytes).saturating_sub(slacks)))
    };
    limited(table, project).filter_map(free).try_fold(u64::MAX, |least, free| Some(least.min(free?)))
}

/// The rule.
pub struct QuotaLimits;

impl Rule for QuotaLimits {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let (Some(author), Some((project, growth))) = (change.author(), growth_of(set, change)?) else { return Ok(()) };
        let request = (author.client, author.request);
        let state = &set.quotas.limits;
        let new = Asker { fresh_from: state.surveys_begun + 1, arrived: Instant::now() };
        let asker = state.askers.get(&request).copied().unwrap_or(new);
        // A single set surveys at once: for the usage, and then perhaps for a reservation or before a refusal.
        for _ in 0..4 {
            let mut decision = decide(set, project, growth, asker, Usage::NONE);
            if decision == Decision::Refuse && allow_overdraft(set, change) {
                decision = decide(set, project, growth, asker, QUOTA_OVERDRAFT);
            }
            match decision {
                Decision::Allow => return Ok(()),
                Decision::Refuse => return Err(Errno::EDQUOT.into()),
                Decision::Wait => break,
                Decision::Survey if set.quotas.sets > 1 => break,
                Decision::Survey => survey_alone(set),
            }
        }
        let askers = &mut set.quotas.limits.askers;
        if askers.len() >= ASKERS_MAX {
            askers.clear();
        }
        askers.insert(request, asker);
        Err(Obstacle::Wait)
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        let Ok(Some((project, growth))) = growth_of(set, change) else { return };
        let super::QuotaState { table, sets, limits: state, .. } = &mut set.quotas;
        for (project, limits) in limited(table, project) {
            if state.allowances.entry(project).or_default().count(limits.slack(*sets), growth) && *sets > 1 {
                state.wanted.extend((!state.is_surveying).then_some(project));
            }
        }
        change.author().and_then(|author| state.askers.remove(&(author.client, author.request)));
    }
}

/// The quotas with limits that a project counts for.
fn limited(table: &Quotas, project: Project) -> impl Iterator<Item = (Project, Limits)> {
    table.chain(project).map(|(project, quota)| (project, quota.limits)).filter(|it| it.1 != Limits::default())
}

fn decide(set: &mut SetEngine, project: Project, growth: Usage, asker: Asker, overdraft: Usage) -> Decision {
    let super::QuotaState { table, sets, limits: state, .. } = &mut set.quotas;
    let decide = |(project, limits): (Project, Limits)| {
        let slack = if *sets > 1 { limits.slack(*sets) } else { Limits::default().slack(1) };
        let limits = Limits {
            bytes: limits.bytes.map(|limit| limit.saturating_add(overdraft.bytes)),
            inodes: limits.inodes.map(|limit| limit.saturating_add(overdraft.inodes)),
        };
        match state.allowances.entry(project).or_default().decide((limits, slack), growth, asker.fresh_from) {
            Decision::Wait if asker.arrived.elapsed() >= FREEING_WAIT_MAX => Decision::Refuse,
            decision => decision,
        }
    };
    let decisions: Vec<Decision> = limited(table, project).map(decide).collect();
    if decisions.contains(&Decision::Refuse) {
        for (project, limits) in limited(table, project) {
            if !growth.is_within(limits.slack(*sets)) {
                state.allowances.entry(project).or_default().cancel();
            }
        }
        Decision::Refuse
    } else if decisions.contains(&Decision::Wait) {
        Decision::Wait
    } else if decisions.contains(&Decision::Survey) {
        state.wanted.extend(limited(table, project).map(|(project, _)| project));
        Decision::Survey
    } else {
        Decision::Allow
    }
}

/// The project that a client's change adds to, and the most that it adds.
fn growth_of(set: &mut SetEngine, change: &Change) -> Result<Option<(Project, Usage)>, Stop> {
    if set.quotas.table.all.is_empty() || change.author().is_none() {
        return Ok(None);
    }
    for step in change.steps() {
        match *step {
            Step::Make { ref object, .. } => return Ok(Some((object.project, Usage { bytes: 0, inodes: 1 }))),
            Step::Write { gfid, offset, length, .. } => return data_growth(set, gfid, (offset, length.into()), false),
            Step::Fallocate { gfid, mode, offset, length } => match Allocation::of(mode)? {
                Allocation::Reserve { keeps_size } | Allocation::Zero { keeps_size } => {
                    return data_growth(set, gfid, (offset, length), keeps_size);
                }
                Allocation::Punch => {}
            },
            _ => {}
        }
    }
    Ok(None)
}

fn data_growth(
    set: &mut SetEngine,
    gfid: [u8; 16],
    (offset, length): (u64, u64),
    keeps_size: bool,
) -> Result<Option<(Project, Usage)>, Stop> {
    let (gfid, project) = (Gfid(gfid), set.store.meta(&Gfid(gfid))?.project);
    if !set.quotas.table.all.contains_key(&project) || length == 0 {
        return Ok(None);
    }
    let attr = set.store.attr(&gfid)?;
    let rounded = |bytes: u64| bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES);
    let (start, end, size) =
        (offset - offset % BLOCK_BYTES, rounded(offset.saturating_add(length)), rounded(attr.size));
    if keeps_size && end > size {
        // Blocks beyond the end of a file are not counted, so they would escape the quota.
        return Err(Errno::EOPNOTSUPP.into());
    }
    let filled = if start < size { set.store.holes_in(&gfid, start..end.min(size))? } else { 0 };
    let bytes = end.saturating_sub(start.max(size)) + filled;
    Ok((bytes > 0).then_some((project, Usage { bytes, inodes: 0 })))
}
