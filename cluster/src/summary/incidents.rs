//! Describes each cause once, and decides whether BrickFS is removing it by itself.
//!
//! In doubt, a problem needs a person: an operator who is told to wait must not wait for ever.

use crate::health::groups::{Group, by_cause, list_names};
use crate::health::{Health, Observed, ObservedVolume, Problem};
use crate::spares::brick_name;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::{Cause, Impact};
use brickfs_common::jobs::JobKind;
use brickfs_common::membership::left::LeftReason;
use brickfs_common::size_text::size;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The fix for a brick that is out of sync, and that nothing heals at the moment.
const NOT_HEALING: &str = "it is not being healed now; if no other problem explains that, see 'brickctl volume status VOLUME' \
    and the log of its node";

/// One cause, with everything that follows from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Incident {
    /// The kind of trouble.
    pub cause: Cause,
    /// The worst that it means for any data.
    pub impact: Impact,
    /// Whether it will not end by itself.
    pub needs_person: bool,
    /// What was observed, and what that means for the volumes.
    pub message: String,
    /// What an operator should do.
    pub fix: String,
    /// The volumes that it affects.
    pub volumes: Vec<String>,
    /// The bricks that it affects, as `NODE:/PATH`.
    pub bricks: Vec<String>,
}

/// A brick with its surroundings.
#[derive(Clone, Copy)]
struct Place<'a> {
    volume: &'a ObservedVolume,
    set: &'a SetMap,
    member: &'a MemberMap,
}

/// All bricks of the observed volumes, by `NODE:/PATH`.
struct Places<'a>(BTreeMap<String, Place<'a>>);

pub(super) fn list(observed: &Observed, health: &Health<'_>, backlogs: &BTreeMap<&str, u64>) -> Vec<Incident> {
    let places = Places::of(observed);
    // A refill is the cure for its old brick, and not a problem beside it.
    let absent: Vec<&str> =
        health.problems().iter().filter(|it| is_absence(it)).flat_map(|it| it.brick.as_deref()).collect();
    let is_cure = |problem: &Problem| {
        let new = match problem.cause {
            Cause::OutOfSync | Cause::ImagesMissing | Cause::Rebuilding => problem.brick.as_deref(),
            Cause::SpareUsed => problem.message.split(": ").next(),
            _ => None,
        };
        let old = new.and_then(|new| places.0.get(new)).and_then(Place::replaced_by_it);
        old.is_some_and(|old| absent.contains(&brick_name(old).as_str()))
    };
    let problems: Vec<&Problem> = health.problems().iter().copied().filter(|problem| !is_cure(problem)).collect();
    let mut groups = by_cause(&problems);
    if let Some(lost) = &observed.raft.no_majority {
        let is_voter =
            |it: &Group<'_>| it.first().silent_node().is_some_and(|node| lost.missing.iter().any(|it| it == node));
        let voters: Vec<Group<'_>> = groups.extract_if(.., |group| is_voter(group)).collect();
        match groups.iter_mut().find(|group| group.first().cause == Cause::NoMajority) {
            Some(majority) => voters.into_iter().for_each(|voter| majority.absorb(voter)),
            None => groups.extend(voters),
        }
    }
    let mut incidents: Vec<Incident> = groups.iter().map(|group| describe(group, &places, backlogs)).collect();
    incidents.sort_by_key(|incident| std::cmp::Reverse((incident.impact, incident.needs_person)));
    incidents
}

fn is_absence(problem: &Problem) -> bool {
    matches!(problem.cause, Cause::NodeUnreachable | Cause::NotServed | Cause::DiskFailed | Cause::DiskHangs)
}

fn describe(group: &Group<'_>, places: &Places<'_>, backlogs: &BTreeMap<&str, u64>) -> Incident {
    let (first, bricks) = (group.first(), group.bricks());
    let stuck = group.problems().iter().find(|problem| !places.ends_by_itself(problem));
    let mut parts = vec![group.describe()];
    parts.extend(Some(group.describe_volumes()).filter(|volumes| !volumes.is_empty()));
    let incoming = bricks.iter().filter_map(|brick| places.0.get(*brick)?.replacement());
    let incoming: Vec<String> = incoming.map(|new| brick_name(new.member)).collect();
    let incoming: Vec<&str> = incoming.iter().map(String::as_str).collect();
    parts.extend((!incoming.is_empty()).then(|| format!("being replaced by {}", list_names(&incoming))));
    let backlog: u64 = bricks.iter().filter_map(|brick| backlogs.get(brick)).sum();
    parts.extend((backlog > 0 && incoming.is_empty()).then(|| format!("{} to heal", size(backlog))));
    let fix = match stuck {
        Some(problem) if problem.cause == Cause::OutOfSync => {
            NOT_HEALING.replace("VOLUME", problem.volume.as_deref().unwrap_or_default())
        }
        None if !incoming.is_empty() => {
            "wait until the new brick is filled, then repair or remove the old disk".to_owned()
        }
        _ => first.fix.clone(),
    };
    Incident {
        cause: first.cause,
        impact: group.impact(),
        needs_person: stuck.is_some(),
        message: parts.join("; "),
        fix,
        volumes: group.volumes().into_keys().map(str::to_owned).collect(),
        bricks: bricks.into_iter().map(str::to_owned).collect(),
    }
}

impl<'a> Places<'a> {
    fn of(observed: &'a Observed) -> Places<'a> {
        let mut places = BTreeMap::new();
        for volume in &observed.volumes {
            for set in volume.state.map.live_sets() {
                places.extend(set.bricks().map(|member| (brick_name(member), Place { volume, set, member })));
            }
        }
        Places(places)
    }

    /// A repair that another problem blocks still counts, because that other problem needs a person.
    fn ends_by_itself(&self, problem: &Problem) -> bool {
        let place = problem.brick.as_deref().and_then(|brick| self.0.get(brick));
        match problem.cause {
            Cause::NoLeader | Cause::VotersChanging | Cause::Unconfirmed => true,
            // Only a recovery scan explains why that would last.
            Cause::NoPrimary => {
                place.and_then(|it| it.volume.bricks.get(&it.member.brick)).is_some_and(|it| it.is_mending)
            }
            Cause::CorruptReplica | Cause::ImagesMissing | Cause::Rebuilding | Cause::LessRedundancy => true,
            Cause::CorruptImage => {
                let volume =
                    self.0.values().map(|it| it.volume).find(|it| Some(&it.state.map.name) == problem.volume.as_ref());
                let mut damage = volume.into_iter().flat_map(|it| it.bricks.values()).flat_map(|it| &it.image_damage);
                damage.all(|damage| !damage.missing && damage.error.is_none())
            }
            Cause::OutOfSync | Cause::Held => place.is_some_and(Place::is_recovering),
            Cause::NotServed | Cause::DiskFailed | Cause::DiskHangs => {
                problem.impact == Impact::Degraded
                    && place.and_then(Place::replacement).is_some_and(|it| it.is_recovering())
            }
            _ => false,
        }
    }
}

impl<'a> Place<'a> {
    /// The brick that is being filled to take its place.
    fn replacement(&self) -> Option<Place<'a>> {
        let incoming = self.set.incoming.as_ref().filter(|incoming| incoming.replaces == self.member.brick)?;
        Some(Place { member: &incoming.member, ..*self })
    }

    /// The brick whose place it is going to take.
    fn replaced_by_it(&self) -> Option<&'a MemberMap> {
        let incoming = self.set.incoming.as_ref().filter(|incoming| incoming.member.brick == self.member.brick)?;
        self.set.member(incoming.replaces)
    }

    /// Whether it is being healed, or only has to be admitted again.
    fn is_recovering(&self) -> bool {
        let Place { volume, set, member } = *self;
        let works = |member: &MemberMap| volume.outage(member).is_none();
        if !works(member) || !set.member(set.primary).is_some_and(works) {
            return false;
        }
        let (name, mut jobs) =
            (brick_name(member), volume.bricks.get(&set.primary).into_iter().flat_map(|it| &it.jobs));
        if jobs.any(|job| job.kind == JobKind::Heal && job.subject == name && job.failing) {
            return false;
        }
        let is_healed = set.catching_up.contains(&member.brick)
            || set.in_sync.contains(&member.brick) && !set.held.contains_key(&member.brick);
        // A brick that was dropped for one of these reasons is tried again, but will probably be dropped again.
        let reason = set.left.get(&member.brick).map(|left| left.reason);
        let is_suspect = matches!(reason, Some(LeftReason::Failed | LeftReason::Slow | LeftReason::Full));
        // No reason is recorded for a brick that replaces another.
        is_healed || !is_suspect && self.replaced_by_it().is_none()
    }
}
