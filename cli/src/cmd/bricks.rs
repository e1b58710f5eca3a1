//! `brickctl volume replace-brick` and `reset-brick`: an order, and then a look every now and then until the brick has
//! everything. Whoever stops looking stops nothing else.

use crate::args::{Format, Global, ReplaceBrick, ResetBrick};
use crate::output::{confirm, print_done};
use anyhow::{Context as _, bail};
use brickfs_admin::{Door, call, unexpected};
use brickfs_cluster::admin::{AdminCall, AdminResult, VolumeStatus};
use brickfs_cluster::health::Problem;
use brickfs_common::coding::Geometry;
use brickfs_common::health::Cause;
use brickfs_common::jobs::JobKind;
use std::time::{Duration, Instant};

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Between two lines that say the same but for a number.
const SAY_EVERY: Duration = Duration::from_secs(5);
/// How long a node usually needs to open a new brick.
const OPENS_WITHIN: Duration = Duration::from_secs(2);
/// The command stops waiting for snapshots when their job has been absent or failing for this long.
const IMAGE_HEAL_WITHIN: Duration = Duration::from_secs(5);
/// How long nobody may answer.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Lets a brick take the place of another one, or stops that.
pub fn replace(global: &Global, door: &Door, order: &ReplaceBrick) -> anyhow::Result<()> {
    let ReplaceBrick { name, old, force, no_wait, .. } = order;
    let Some(new) = &order.new else {
        call(door, &AdminCall::VolumeEndReplace { name: name.clone(), old: old.clone() })?;
        if is_outside(door, name, old) {
            return print_done(global, &format!("{old} will not return to the volume; its files were not deleted."));
        }
        let text = "the data already copied to the new brick was not deleted";
        return print_done(global, &format!("{old} stays in the volume; {text}."));
    };
    let (volume, force, no_compare) = (name.clone(), *force, order.no_compare);
    call(door, &AdminCall::VolumeReplaceBrick { name: volume, old: old.clone(), new: new.clone(), force, no_compare })?;
    if *no_wait {
        let how = format!("see 'brickctl volume status {name}'");
        return print_done(global, &format!("{new} will replace {old} once it is in sync: {how}."));
    }
    wait_until_in_sync(global, door, name, new)?;
    print_done(global, &format!("{new} has replaced {old}. The files in the old brick directory were not deleted."))
}

/// Whether the status shows that a brick is not part of a volume.
fn is_outside(door: &Door, name: &str, brick: &str) -> bool {
    let status = call(door, &AdminCall::VolumeStatus { name: name.to_owned() });
    matches!(status, Ok(AdminResult::Status(it)) if progress_of(&it, &normalise(brick), Duration::ZERO) == Progress::Gone)
}

/// Another disk for a brick.
pub fn reset(global: &Global, door: &Door, order: &ResetBrick) -> anyhow::Result<()> {
    let ResetBrick { name, brick, force, no_wait, no_compare } = order;
    warn_of_missing_images(door, name, brick);
    confirm(global, &format!("{brick} will be emptied and refilled from the other replicas. Continue?"))?;
    call(
        door,
        &AdminCall::VolumeResetBrick {
            name: name.clone(),
            brick: brick.clone(),
            force: *force,
            no_compare: *no_compare,
        },
    )?;
    if *no_wait {
        return print_done(global, &format!("{brick} is being filled: see 'brickctl volume status {name}'."));
    }
    wait_until_in_sync(global, door, name, brick)?;
    print_done(global, &format!("{brick} is in sync."))
}

/// A brick as the cluster writes it.
fn normalise(brick: &str) -> String {
    brick.split('/').filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
}

/// Snapshots do not prevent a reset, although it can drop their last images.
fn warn_of_missing_images(door: &Door, name: &str, brick: &str) {
    let Ok(AdminResult::Status(status)) = call(door, &AdminCall::VolumeStatus { name: name.to_owned() }) else {
        return;
    };
    let brick = normalise(brick);
    let set = status.bricks.iter().find(|it| format!("{}:{}", it.node, it.path) == brick).map(|it| it.set);
    let is_of_other =
        |it: &&Problem| it.cause == Cause::ImagesMissing && it.set == set && it.brick.as_ref() != Some(&brick);
    for problem in status.problems.iter().filter(is_of_other) {
        eprintln!("brickctl: warning: {}, so {brick} may hold the last copy", problem.describe());
    }
}

fn find_problem<'a>(status: &'a VolumeStatus, brick: &str, cause: Cause) -> Option<&'a Problem> {
    status.problems.iter().find(|it| it.cause == cause && it.brick.as_deref() == Some(brick))
}

/// How far a brick is.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Progress {
    InSync,
    /// In words, and how much is left to copy.
    OnItsWay(String, Option<u64>),
    /// It is served, and nothing is copied to it now.
    Idle,
    /// It is none of the volume's.
    Gone,
}

/// `age` is the time since the command. At first, the brick's node may still report the error that the command ends.
fn progress_of(status: &VolumeStatus, brick: &str, age: Duration) -> Progress {
    let is_it = |name: &String| name == brick;
    let Some(report) = status.bricks.iter().find(|it| format!("{}:{}", it.node, it.path) == brick) else {
        let is_named = |it: &Problem| it.cause == Cause::FormerBrick && it.message.starts_with(&format!("{brick} "));
        return match status.problems.iter().any(is_named) {
            true => Progress::OnItsWay("is waiting while the old brick supplies unreadable data".to_owned(), None),
            false => Progress::Gone,
        };
    };
    let set = status.sets.iter().find(|set| set.set == report.set);
    if set.is_some_and(|set| set.in_sync.iter().any(is_it) && !set.held.iter().any(|held| held.brick == brick)) {
        return Progress::InSync;
    }
    let is_copied = set.is_some_and(|set| {
        let replaces = set.replacing.as_ref().is_some_and(|it| it.new == brick && it.state == "catching_up");
        replaces || set.catching_up.iter().any(|left| left.brick == brick)
    });
    let what = match (&report.error, is_copied) {
        (Some(_), _) if age < OPENS_WITHIN => "is being opened".to_owned(),
        (Some(error), _) => format!("is waiting: {error}"),
        (None, true) if let Some(full) = find_problem(status, brick, Cause::Full) => {
            format!("is full: {}", full.fix)
        }
        (None, true) => match [Cause::JobFailing, Cause::ImagesMissing, Cause::Rebuilding]
            .map(|it| find_problem(status, brick, it))
        {
            [Some(failure), ..] => format!("is waiting: {}", failure.message),
            [None, Some(lack), _] | [None, None, Some(lack)] => format!("is catching up ({})", lack.message),
            [None, None, None] => "is catching up".to_owned(),
        },
        (None, false) => return Progress::Idle,
    };
    Progress::OnItsWay(what, report.left)
}

/// A brick on which a heal has failed, as for lack of room, is tried again after a pause.
fn why_idle(door: &Door, name: &str, brick: &str) -> String {
    let sets = match call(door, &AdminCall::VolumeHeal { name: name.to_owned() }) {
        Ok(AdminResult::Heal(info)) => info.sets,
        Ok(_) | Err(_) => Vec::new(),
    };
    let member = sets.into_iter().flat_map(|set| set.members).find(|member| member.brick == brick);
    match member.and_then(|member| member.last_failure) {
        Some(failure) => format!("is waiting for a retry: {}", failure.what),
        None => "is waiting for the primary of its set".to_owned(),
    }
}

fn is_healing_images(door: &Door, name: &str, brick: &str) -> bool {
    let Ok(AdminResult::Jobs(report)) = call(door, &AdminCall::VolumeJobs { name: name.to_owned() }) else {
        return false;
    };
    report.jobs.iter().any(|it| it.brick == brick && it.status.kind == JobKind::ImageHeal && !it.status.failing)
}

/// Whether a problem concerns a set in the erasure-coded group of a brick.
fn is_of_group(status: &VolumeStatus, brick: &str, problem: &Problem) -> bool {
    let sets = status.coding.as_ref().and_then(|it| Geometry::parse(&it.code)).map_or(1, Geometry::sets_per_group);
    let own = status.bricks.iter().find(|it| format!("{}:{}", it.node, it.path) == brick).map(|it| it.set.0 / sets);
    own == problem.set.map(|set| set.0 / sets)
}

fn wait_until_in_sync(global: &Global, door: &Door, name: &str, brick: &str) -> anyhow::Result<()> {
    let brick = &normalise(brick);
    let start = Instant::now();
    let (mut said, mut said_at, mut heard_at) = (None, start, start);
    let mut stalled_since: Option<Instant> = None;
    loop {
        let status = match call(door, &AdminCall::VolumeStatus { name: name.to_owned() }) {
            Ok(AdminResult::Status(status)) => status,
            Ok(other) => return Err(unexpected(&other)),
            Err(error) if heard_at.elapsed() > SILENCE_MAX => {
                return Err(error).context("the operation continues, but no node reports its progress");
            }
            Err(_) => {
                std::thread::sleep(LOOK_EVERY);
                continue;
            }
        };
        heard_at = Instant::now();
        let is_rebuilding = find_problem(&status, brick, Cause::Rebuilding).is_some();
        // The operator has to act, for example by replacing a further brick.
        let is_short = |it: &&Problem| it.cause == Cause::TooFewFragments && is_of_group(&status, brick, it);
        let shortage = status.problems.iter().find(is_short).filter(|_| is_rebuilding);
        let (what, left) = match progress_of(&status, brick, start.elapsed()) {
            Progress::InSync if is_rebuilding => {
                if let Some(stuck) = shortage.or(find_problem(&status, brick, Cause::JobFailing)) {
                    bail!("{brick} is in sync, but cannot be rebuilt yet: {}: {}", stuck.describe(), stuck.fix);
                }
                ("has the replicated data, and is rebuilding its fragments".to_owned(), None)
            }
            Progress::OnItsWay(what, left) if let Some(shortage) = shortage => {
                (format!("{what}, but {}: {}", shortage.message, shortage.fix), left)
            }
            Progress::InSync => {
                let Some(missing) = find_problem(&status, brick, Cause::ImagesMissing) else { return Ok(()) };
                stalled_since = stalled_since.filter(|_| !is_healing_images(door, name, brick));
                if stalled_since.get_or_insert(heard_at).elapsed() > IMAGE_HEAL_WITHIN {
                    eprintln!("brickctl: warning: {}: {}", missing.describe(), missing.fix);
                    return Ok(());
                }
                ("has the live data, and is copying snapshots".to_owned(), None)
            }
            Progress::Gone => bail!("{brick} is no longer part of volume '{name}': the replacement was cancelled"),
            Progress::OnItsWay(what, left) => (what, left),
            Progress::Idle => (why_idle(door, name, brick), None),
        };
        if global.output == Format::Text && (said.as_ref() != Some(&what) || said_at.elapsed() > SAY_EVERY) {
            let left = left.map_or_else(String::new, |left| format!(", {left} left to copy"));
            eprintln!("brickctl: {brick} {what}{left}");
            (said, said_at) = (Some(what), Instant::now());
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_cluster::admin::BrickReport;
    use brickfs_cluster::set_report::{ReplaceReport, SetReport};
    use brickfs_common::ids::{BrickId, SetId};

    #[test]
    fn a_brick_is_followed_until_it_is_in_sync() {
        let report = |path: &str, left| BrickReport {
            node: "n1".into(),
            path: path.into(),
            set: SetId(0),
            brick: BrickId([1; 16]),
            online: true,
            error: None,
            total_bytes: 0,
            free_bytes: 0,
            full: false,
            damage: Vec::new(),
            mending: false,
            building_checksums: false,
            notices: Vec::new(),
            heal_sent_bytes: 0,
            left,
        };
        let replacing =
            ReplaceReport { old: "n1:/a".into(), new: "n1:/b".into(), state: "catching_up".into(), since_ms: 0 };
        let set = SetReport {
            set: SetId(0),
            state: "whole".into(),
            epoch: 1,
            primary: "n1:/a".into(),
            min_in_sync: 1,
            in_sync: vec!["n1:/a".into()],
            held: Vec::new(),
            failed: Vec::new(),
            waits_for: Vec::new(),
            catching_up: Vec::new(),
            out: Vec::new(),
            last_reset: None,
            replacing: Some(replacing),
            to_do: None,
        };
        let bricks = vec![report("/a", None), report("/b", Some(7))];
        let sets = vec![set];
        let mut status = VolumeStatus {
            name: "v".into(),
            started: true,
            healthy: true,
            problems: Vec::new(),
            may_be_old: false,
            bricks,
            sets,
            no_majority: None,
            broken_paths: Vec::new(),
            held_space: Vec::new(),
            drained: Vec::new(),
            coding: None,
        };
        assert_eq!(progress_of(&status, "n1:/a", Duration::ZERO), Progress::InSync);
        assert_eq!(progress_of(&status, "n1:/b", Duration::ZERO), Progress::OnItsWay("is catching up".into(), Some(7)));
        assert_eq!(progress_of(&status, "n1:/c", Duration::ZERO), Progress::Gone);
        status.bricks[1].error = Some("run reset-brick".into());
        for (age, what) in [(Duration::ZERO, "is being opened"), (OPENS_WITHIN, "is waiting: run reset-brick")] {
            assert_eq!(progress_of(&status, "n1:/b", age), Progress::OnItsWay(what.into(), Some(7)));
        }
    }
}
