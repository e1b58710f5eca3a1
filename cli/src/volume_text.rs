//! Volumes as text for people: what they are, how their bricks and sets are.

use crate::output::{not_healthy, size, table};
use crate::problem_text::{causes_of, describe_problems, describe_reason};
use crate::raft_table::describe_no_majority;
use crate::snapshot_text::{describe_drained, describe_held};
use brickfs_admin::clock::date;
use brickfs_cluster::admin::{VolumeInfo, VolumeStatus};
use brickfs_cluster::coding::CodingStatus;
use brickfs_cluster::health::Problem;
use brickfs_cluster::set_report::{LeftReport, ReplaceReport, SetReport};
use brickfs_common::coding::Geometry;
use brickfs_common::health::Cause;
use std::fmt::Write as _;

/// A volume as `volume info` prints it.
pub fn describe_volume(info: &VolumeInfo) -> String {
    let mut text = String::new();
    let replica = u64::from(info.replica.max(1));
    let stripe = u64::from(info.stripe.max(1));
    let count = info.bricks.len() as u64;
    let _ = writeln!(text, "Volume Name: {}", info.name);
    let _ = writeln!(text, "Type: {}", info.kind);
    let _ = writeln!(text, "Volume ID: {}", info.id);
    let _ = writeln!(text, "Status: {}", info.status);
    let groups = count / replica / stripe;
    let code = info.coding.as_deref().and_then(Geometry::parse);
    let _ = match stripe {
        _ if let Some(code) = code => {
            let groups = count / u64::from(code.width());
            writeln!(text, "Number of Bricks: {groups} x ({} + {}) = {count}", code.data(), code.parity())
        }
        1 if replica > 1 => writeln!(text, "Number of Bricks: {groups} x {replica} = {count}"),
        _ => writeln!(text, "Number of Bricks: {groups} x {stripe} x {replica} = {count}"),
    };
    if let Some(bytes) = info.block_bytes {
        let _ = writeln!(text, "Block Size: {}", size(bytes));
    }
    for mirror in &info.mirrors {
        let _ = writeln!(text, "Mirror: {}", mirror.describe());
    }
    let _ = writeln!(text, "Bricks:");
    for (i, brick) in info.bricks.iter().enumerate() {
        let sets = code.map(|code| u64::from(code.sets_per_group())).or((stripe > 1).then_some(stripe));
        let group = sets.map_or_else(String::new, |sets| format!("group {}, ", u64::from(brick.set.0) / sets));
        let _ = writeln!(text, "Brick{}: {}:{} ({group}set {})", i + 1, brick.node, brick.path, brick.set);
    }
    if !info.options.is_empty() {
        let _ = writeln!(text, "Options Reconfigured:");
        for (key, value) in &info.options {
            let _ = writeln!(text, "{key}: {value}");
        }
    }
    text
}

/// How a volume is, as `volume status` prints it.
pub fn describe_status(status: &VolumeStatus) -> String {
    let state = if status.started { "started" } else { "stopped" };
    let health = if status.healthy { "healthy".to_owned() } else { not_healthy(status.may_be_old, &status.problems) };
    let mut text = format!("Volume {}: {state}, {health}\n", status.name);
    let mut rows = vec![["BRICK", "SET", "ONLINE", "SIZE", "FREE"].map(str::to_owned).to_vec()];
    for brick in &status.bricks {
        let online = if brick.online { "yes" } else { "no" };
        rows.push(vec![
            format!("{}:{}", brick.node, brick.path),
            brick.set.to_string(),
            online.to_owned(),
            size(brick.total_bytes),
            size(brick.free_bytes),
        ]);
    }
    text.push_str(&table(&rows));
    if !status.sets.is_empty() {
        text.push_str(&describe_sets(&status.sets, &status.problems));
    }
    text.extend(status.coding.as_ref().map(describe_coding));
    text.push_str(&describe_no_majority(status.no_majority.as_ref()));
    text.extend(status.broken_paths.iter().map(crate::path_text::describe_broken_path));
    let is_new = |problem: &Problem| !matches!(problem.cause, Cause::NoMajority | Cause::BrokenPath | Cause::Stopped);
    text.push_str(&describe_problems(&status.problems, |problem| is_new(problem).then(String::new)));
    for brick in &status.bricks {
        // The list of problems has a limit, and an older brickd sends none.
        let is_listed = causes_of(&status.problems, &format!("{}:{}", brick.node, brick.path)).next().is_some();
        if let Some(error) = brick.error.as_ref().filter(|_| !is_listed) {
            let _ = writeln!(text, "{}:{}: {error}", brick.node, brick.path);
        }
        if brick.full && !is_listed {
            let what = "full, so writes to its set fail with ENOSPC: delete files, grow its file system or add bricks";
            let _ = writeln!(text, "{}:{}: {what}", brick.node, brick.path);
        }
        if let Some(left) = brick.left {
            let _ = writeln!(text, "{}:{}: {left} objects, names and data ranges left to copy", brick.node, brick.path);
        }
        if brick.mending {
            let _ = writeln!(text, "{}:{}: recovery scan in progress after a power loss", brick.node, brick.path);
        }
        if brick.building_checksums {
            let _ =
                writeln!(text, "{}:{}: computing checksums; some reads are not verified yet", brick.node, brick.path);
        }
        for notice in &brick.notices {
            let _ = writeln!(text, "{}:{}: {notice}", brick.node, brick.path);
        }
        for damage in &brick.damage {
            let _ = writeln!(text, "{}:{}: damaged: {damage}", brick.node, brick.path);
        }
    }
    text + &describe_held(&status.name, &status.held_space) + &describe_drained(&status.drained)
}

fn describe_coding(CodingStatus { code, on, coded_bytes, waiting_bytes, failures_left }: &CodingStatus) -> String {
    let coded = coded_bytes.map_or("not counted yet".to_owned(), size);
    match on {
        true => {
            let waiting = size(*waiting_bytes);
            format!(
                "Erasure code {code}: coded: {coded}; waiting: {waiting}; further bricks that may fail: {failures_left}\n"
            )
        }
        false => {
            format!("Erasure code {code} is off: still coded: {coded}; further bricks that may fail: {failures_left}\n")
        }
    }
}

/// A line for each set, and one for each brick that is not in sync, or is held.
fn describe_sets(sets: &[SetReport], problems: &[Problem]) -> String {
    let mut rows =
        vec![["SET", "STATE", "EPOCH", "PRIMARY", "IN SYNC", "CATCHING UP", "OUT"].map(str::to_owned).to_vec()];
    rows.extend(sets.iter().map(|set| {
        let members = set.in_sync.len() + set.catching_up.len() + set.out.len();
        vec![
            set.set.to_string(),
            set.state.clone(),
            set.epoch.to_string(),
            set.primary.clone(),
            format!("{} of {members}", set.working_count()),
            set.catching_up.len().to_string(),
            set.out.len().to_string(),
        ]
    }));
    let mut text = table(&rows);
    for set in sets {
        let held = "is held (no changes are accepted until it is back or another brick has caught up)";
        for (left, what) in [(&set.held, held), (&set.catching_up, "is catching up"), (&set.out, "is out")] {
            left.iter().for_each(|left| text.push_str(&describe_left(set, left, what, problems)));
        }
        for brick in &set.waits_for {
            let _ =
                writeln!(text, "set {}: blocked until {brick} is back or a majority of voters can remove it", set.set);
        }
        if let Some(to_do) = &set.to_do {
            let _ = writeln!(text, "set {}: {}", set.set, crate::manual::locate_pages(to_do));
        }
        if let Some(replacing) = &set.replacing {
            let ReplaceReport { old, new, state, since_ms } = replacing;
            let what = match state.as_str() {
                "waiting" => "is waiting for its node or for the primary",
                _ => "is catching up",
            };
            let _ = writeln!(text, "set {}: {new} is replacing {old} since {}: it {what}", set.set, date(*since_ms));
        }
        if let Some(reset) = &set.last_reset {
            let _ = writeln!(text, "set {}: was reset to the data of {} in epoch {}", set.set, reset.from, reset.epoch);
        }
    }
    text
}

fn describe_left(set: &SetReport, left: &LeftReport, what: &str, problems: &[Problem]) -> String {
    let why = describe_reason(left.reason, &left.brick, problems);
    let since = left.since_ms.map_or_else(String::new, |since_ms| format!(" since {}", date(since_ms)));
    format!("set {}: {} {what}{since} (epoch {}): {}\n", set.set, left.brick, left.epoch, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::{SetId, VolumeId};
    use brickfs_common::membership::left::LeftReason;

    #[test]
    fn sets_are_shown_with_who_is_missing_since_when_and_why() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let out = LeftReport { brick: "n2:/b".into(), reason: LeftReason::Lost, since_ms: Some(0), epoch: 7 };
        let set = SetReport {
            set: SetId(1),
            state: "degraded".into(),
            epoch: 7,
            primary: "n1:/b".into(),
            min_in_sync: 1,
            in_sync: names(&["n1:/b"]),
            held: Vec::new(),
            failed: Vec::new(),
            waits_for: Vec::new(),
            catching_up: Vec::new(),
            out: vec![out],
            last_reset: None,
            replacing: None,
            to_do: None,
        };
        let status = VolumeStatus {
            name: "vol".into(),
            started: true,
            healthy: false,
            problems: Vec::new(),
            may_be_old: false,
            bricks: Vec::new(),
            sets: vec![set.clone()],
            no_majority: None,
            broken_paths: Vec::new(),
            held_space: Vec::new(),
            drained: Vec::new(),
            coding: None,
        };
        let text = describe_status(&status);
        assert!(text.contains("1    degraded  7      n1:/b    1 of 2   0            1\n"), "{text}");
        let line = "set 1: n2:/b is out since 1970-01-01 00:00:00 UTC (epoch 7): lost: its node was unreachable\n";
        assert!(text.ends_with(line), "{text}");
        let replacing =
            ReplaceReport { old: "n2:/b".into(), new: "n3:/b".into(), state: "catching_up".into(), since_ms: 0 };
        let text = describe_sets(&[SetReport { replacing: Some(replacing), ..set.clone() }], &[]);
        assert!(text.contains("n3:/b is replacing n2:/b since 1970-01-01 00:00:00 UTC: it is catching up"), "{text}");
        let held = LeftReport { brick: "n1:/b".into(), reason: LeftReason::Failed, since_ms: None, epoch: 8 };
        let mut set = SetReport { held: vec![held], ..set };
        set.advise("vol");
        let text = describe_sets(&[set], &[]);
        assert!(text.contains("0 of 2") && text.contains("n1:/b is held (no changes are accepted"), "{text}");
        assert!(text.contains("'brickctl volume reset-set vol 1 --from NODE:/PATH --accept-loss'"), "{text}");
    }

    #[test]
    fn a_volume_with_replicas_counts_its_bricks_as_sets_times_copies() {
        let info = VolumeInfo {
            name: "vol".into(),
            id: VolumeId([1; 16]),
            kind: "Distributed-Replicate".into(),
            status: "started".into(),
            replica: 2,
            stripe: 1,
            block_bytes: None,
            coding: None,
            generation: 1,
            bricks: Vec::new(),
            options: std::collections::BTreeMap::new(),
            mirrors: Vec::new(),
            notes: Vec::new(),
        };
        assert!(describe_volume(&info).contains("Number of Bricks: 0 x 2 = 0\n"));
        assert!(describe_volume(&VolumeInfo { replica: 1, ..info }).contains("Number of Bricks: 0 x 1 x 1 = 0\n"));
    }
}
