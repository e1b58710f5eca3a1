//! The status page: one HTML document without scripts or other resources. `html!` escapes every value, so names, paths and
//! comments always appear as text.

use super::figures::{BrickFigures, SnapshotFigures, VolumeFigures};
use brickfs_common::activity::Unanswered;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::cluster::report::{ClusterReport, NodeReport};
use brickfs_common::cluster::resize_report::{Operation, ResizeState, ResizeStatus};
use brickfs_common::cluster::set_report::SetReport;
use brickfs_common::cluster::state::{NodeRole, VolumeState};
use brickfs_common::health::{Cause, Health, Impact, PROBLEMS_SHOWN, Problem, Verdict};
use brickfs_common::jobs::JobStatus;
use brickfs_common::mirror::report::MirrorRow;
use brickfs_common::quota::report::{QuotaRow, QuotaState, WARN_PERCENT};
use brickfs_common::size_text::size;
use brickfs_common::volume_spec::has_checksums;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use std::cmp::Reverse;
use std::sync::Arc;

/// Most sets of one volume that are listed. Those in trouble are chosen first.
const SETS_MAX: usize = 128;
/// The same for quotas, of which the fullest are chosen.
const QUOTAS_SHOWN: usize = 50;
/// The same for jobs, of which the failing ones come first.
const JOBS_SHOWN: usize = 50;

/// The cluster as one node sees it.
pub struct Overview {
    /// The nodes and the leader.
    pub cluster: ClusterReport,
    /// What is wrong.
    pub verdict: Verdict,
    /// Each volume, with the figures of all nodes together.
    pub volumes: Vec<(Arc<VolumeState>, VolumeFigures)>,
    /// The nodes whose figures are missing.
    pub unanswered: Vec<Unanswered>,
}

/// A state in a word or two, and how good it is.
#[derive(Clone, Copy)]
enum Badge<'a> {
    Good(&'a str),
    Warn(&'a str),
    Bad(&'a str),
    Off(&'a str),
}

impl maud::Render for Badge<'_> {
    fn render(&self) -> Markup {
        let (class, text) = match *self {
            Badge::Good(text) => ("good", text),
            Badge::Warn(text) => ("warn", text),
            Badge::Bad(text) => ("bad", text),
            Badge::Off(text) => ("off", text),
        };
        html! { span.badge.(class) { (text) } }
    }
}

fn health_badge(health: &Health<'_>) -> Badge<'static> {
    match health.problems().first() {
        None => Badge::Good("healthy"),
        Some(worst) if worst.impact == Impact::Unknown => Badge::Warn("health unknown"),
        Some(_) => Badge::Bad("not healthy"),
    }
}

fn problem_badge(problem: &Problem) -> Badge<'static> {
    if problem.impact > Impact::Degraded { Badge::Bad(problem.cause.name()) } else { Badge::Warn(problem.cause.name()) }
}

fn problems(health: &Health<'_>) -> Markup {
    html! {
        h2 { "Problems" }
        table #problems {
            tr { th { "Cause" } th { "Impact" } th { "Volume" } th { "Details" } }
            @for problem in health.problems().iter().take(PROBLEMS_SHOWN) {
                tr {
                    td { (problem_badge(problem)) }
                    td { (problem.impact.name()) }
                    td { (problem.volume.as_deref().unwrap_or_default()) }
                    td { (problem.describe()) p.faint { "Fix: " (problem.fix) } }
                }
            }
        }
    }
}

/// The page, or a notice that the node could not put it together.
pub fn render(overview: Option<&Overview>) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                link rel="icon" href="data:,";
                title { "BrickFS status" }
                style { (PreEscaped(include_str!("page.css"))) }
            }
            body {
                @match overview {
                    Some(overview) => (cluster(overview)),
                    None => p.alert { "This node cannot get the status in time. A disk may hang: run 'brickctl doctor'." },
                }
            }
        }
    };
    page.into_string()
}

fn cluster(overview: &Overview) -> Markup {
    let Overview { cluster, verdict, volumes, unanswered } = overview;
    let health = verdict.cluster();
    html! {
        h1 { "BrickFS " (health_badge(&health)) }
        p.faint { "Cluster " (cluster.cluster) ", as seen by " (cluster.answered_by) ". " a href="/metrics" { "Metrics" } }
        @if let Some(lost) = &cluster.no_majority {
            p.alert { "There is no Raft majority: " (lost.stands_still) ". To recover, " (lost.to_do) "." }
        }
        @for Unanswered { node, reason } in unanswered {
            p.alert { "The figures of " (node) " are missing: " (reason) "." }
        }
        @if !health.is_healthy() { (problems(&health)) }
        h2 { "Nodes" }
        table #nodes {
            tr { th { "Node" } th { "State" } th { "Role" } th { "Raft" } th { "Addresses" } th { "Version" } }
            @for report in &cluster.nodes { (node(report, cluster.leader.as_deref())) }
        }
        @if volumes.is_empty() { h2 { "No volumes" } }
        @for (state, figures) in volumes { (volume(state, figures, verdict)) }
    }
}

fn node(node: &NodeReport, leader: Option<&str>) -> Markup {
    let state = match (node.is_reachable, node.unreachable_from.is_empty()) {
        (true, true) => Badge::Good("up"),
        (true, false) => Badge::Warn("partly reachable"),
        (false, _) => Badge::Bad("unreachable"),
    };
    html! {
        tr {
            td { (node.name) }
            td { (state) }
            td { @if node.role == NodeRole::Witness { "witness" } @else { "server" } }
            td { @if leader == Some(&node.name) { strong { "leader" } } @else if node.is_voter { "voter" } @else { "learner" } }
            td { (node.addresses.join(", ")) }
            td { (node.version.as_deref().unwrap_or("unknown")) }
        }
    }
}

fn figures_of<'a>(member: &MemberMap, volume: &'a VolumeFigures) -> Option<&'a BrickFigures> {
    let id = member.brick.to_string();
    volume.bricks.iter().find(|brick| brick.brick == id)
}

fn volume(volume: &VolumeState, figures: &VolumeFigures, verdict: &Verdict) -> Markup {
    let (health, reports) = (verdict.volume(&volume.map.name), verdict.sets(&volume.map.name));
    let badge = if volume.started { health_badge(&health) } else { Badge::Off("stopped") };
    let mut sets: Vec<&SetMap> = volume.map.live_sets().collect();
    let hidden = sets.len().saturating_sub(SETS_MAX);
    if hidden > 0 {
        sets.sort_by_cached_key(|set| {
            Reverse(health.problems().iter().find(|it| it.set == Some(set.id)).map(|it| it.impact))
        });
        sets.truncate(SETS_MAX);
    }
    let rate = figures.per_second;
    html! {
        section {
            h2 { "Volume " (volume.map.name) " " (badge) }
            @if let Some(comment) = volume.map.options.get("comment") { p.comment { (comment) } }
            p.faint {
                (volume.type_name())
                @if volume.started {
                    " · mounts: " (figures.clients) " · read " (size(rate.read_bytes)) "/s · written "
                    (size(rate.written_bytes)) "/s · " (rate.operations) " operations/s"
                }
            }
            @if let Some(run) = &figures.resize { (rebalance(run)) }
            table {
                tr { th { "Set" } th { "Brick" } th { "State" } th { "Disk" } th { "Checksums" } }
                @for set in sets {
                    @for (index, member) in set.bricks().enumerate() {
                        tr {
                            @if index == 0 { td rowspan=(set.bricks().count()) { (set.id) " " (set_state(set, reports)) } }
                            td.brick { (member.node_name) ":" (member.path) }
                            td { @if volume.started { (brick_state(set, member, figures, &health)) } }
                            td { (disk(figures_of(member, figures))) }
                            td { @if has_checksums(&volume.map.options) { (checksums(figures_of(member, figures))) } @else { "off" } }
                        }
                    }
                }
            }
            @if hidden > 0 { p.faint { (hidden) " more sets are listed by 'brickctl volume status'." } }
            (jobs(volume, figures))
            @if let Some(it) = &figures.snapshots { (snapshots(it)) }
            @for mirror in MirrorRow::list(&volume.map) { p.mirror { "Mirror " (mirror.describe()) } }
            @if !figures.quotas.is_empty() { (quotas(&figures.quotas)) }
        }
    }
}

fn jobs(volume: &VolumeState, figures: &VolumeFigures) -> Markup {
    let bricks = volume.map.live_sets().flat_map(SetMap::bricks).filter_map(|it| Some((it, figures_of(it, figures)?)));
    let mut jobs: Vec<_> = bricks.flat_map(|(member, brick)| brick.jobs.iter().map(move |job| (member, job))).collect();
    jobs.sort_by_key(|(_, job)| !job.failing);
    html! {
        @if !jobs.is_empty() {
            table.jobs {
                tr { th { "Brick" } @for heading in JobStatus::HEADINGS { th { (heading) } } th { "State" } }
                @for (member, job) in jobs.iter().take(JOBS_SHOWN) {
                    tr {
                        td.brick { (member.node_name) ":" (member.path) }
                        @for cell in job.cells() { td { (cell) } }
                        td {
                            @match &job.error {
                                Some(error) if job.failing => { (Badge::Bad("failing")) p { (error) } },
                                Some(error) => { (Badge::Warn("retrying")) p { (error) } },
                                None => (Badge::Good("running")),
                            }
                        }
                    }
                }
            }
        }
        @if jobs.len() > JOBS_SHOWN { p.faint { "'brickctl volume jobs' lists all " (jobs.len()) " jobs." } }
    }
}

fn snapshots(figures: &SnapshotFigures) -> Markup {
    let is_overdue = figures.interval_s.is_some_and(|interval| figures.age_s.is_none_or(|age| age > 2 * interval));
    html! {
        p.snapshots {
            "Snapshots: " (figures.count) "."
            @if let Some(age) = figures.age_s { " The newest is " (age / 3_600) " h " (age / 60 % 60) " min old." }
            @if is_overdue { " " (Badge::Warn("overdue")) }
            @if let Some(failure) = &figures.failure { " The last attempt failed, " (failure) }
        }
    }
}

fn quotas(rows: &[QuotaRow]) -> Markup {
    let mut fullest: Vec<&QuotaRow> = rows.iter().collect();
    fullest.sort_by_key(|row| Reverse(row.percent()));
    html! {
        table.quotas {
            tr { th { "Quota" } th { "Data" } th { "Inodes" } th { "State" } }
            @for row in fullest.iter().take(QUOTAS_SHOWN) {
                tr {
                    td.brick { (row.path) }
                    td {
                        @if let Some(limit) = row.limits.bytes {
                            meter max=(limit) high=(limit / 100 * WARN_PERCENT) value=(row.used.bytes) {}
                        }
                        (size(row.used.bytes)) @if let Some(limit) = row.limits.bytes { " of " (size(limit)) }
                    }
                    td { (row.used.inodes) @if let Some(limit) = row.limits.inodes { " of " (limit) } }
                    td {
                        @match row.percent() {
                            Some(100..) => (Badge::Bad("full")),
                            Some(percent @ WARN_PERCENT..) => (Badge::Warn(&format!("{percent}% full"))),
                            _ if row.state == QuotaState::Active => (Badge::Good("active")),
                            _ => {},
                        }
                        @if row.state != QuotaState::Active { " " (Badge::Warn(row.state.name())) }
                    }
                }
            }
        }
        @if rows.len() > QUOTAS_SHOWN { p.faint { "'brickctl volume quota' lists all " (rows.len()) " quotas." } }
    }
}

fn set_state(set: &SetMap, reports: &[SetReport]) -> Markup {
    let Some(report) = reports.iter().find(|report| report.set == set.id) else { return html! {} };
    let badge = match report.state.as_str() {
        state @ "whole" => Badge::Good(state),
        state @ "degraded" => Badge::Warn(state),
        state => Badge::Bad(state),
    };
    html! { (badge) }
}

fn brick_state(set: &SetMap, member: &MemberMap, volume: &VolumeFigures, health: &Health<'_>) -> Markup {
    let (figures, id) = (figures_of(member, volume), member.brick.to_string());
    let name = format!("{}:{}", member.node_name, member.path);
    let state = match health.problems().iter().find(|problem| problem.brick.as_ref() == Some(&name)) {
        Some(problem) if matches!(problem.cause, Cause::NodeUnreachable | Cause::NoAnswer) => Badge::Off("no answer"),
        Some(problem) => problem_badge(problem),
        None if set.recalled.is_some() => Badge::Off("waiting"),
        None if set.members.len() == 1 => Badge::Good("online"),
        None if set.primary == member.brick => Badge::Good("primary"),
        None => Badge::Good("in sync"),
    };
    html! {
        (state)
        @if let Some(error) = figures.and_then(|brick| brick.error.as_ref()) { p { (error) } }
        @if figures.is_some_and(|brick| brick.is_mending) { p { "A recovery scan is running." } }
        @if let Some(backlog) = volume.backlogs.iter().find(|backlog| backlog.brick == id) {
            p {
                @if let Some(percent) = backlog.done_percent { progress max="100" value=(percent) {} }
                (backlog.items) " items and " (size(backlog.bytes)) " to heal"
            }
        }
    }
}

fn disk(brick: Option<&BrickFigures>) -> Markup {
    let Some(brick) = brick.filter(|brick| brick.total_bytes > 0) else { return html! {} };
    let used = brick.total_bytes.saturating_sub(brick.free_bytes);
    html! {
        meter max=(brick.total_bytes) high=(brick.total_bytes / 10 * 9) value=(used) {}
        (size(brick.free_bytes)) " free of " (size(brick.total_bytes))
        @if brick.is_full { " " (Badge::Bad("full")) }
    }
}

fn checksums(brick: Option<&BrickFigures>) -> Markup {
    let Some(figures) = brick.and_then(|brick| brick.checksums.as_ref()) else { return html! {} };
    let ledger = &figures.ledger;
    let age = match figures.scrub_age_s / 60 {
        minutes @ 0..120 => format!("{minutes} min"),
        minutes @ 120..2_880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    };
    html! {
        (ledger.describe_coverage())
        @if figures.was_scrubbed { ", scrubbed " (age) " ago" } @else { ", never scrubbed" }
        @if ledger.damaged_bytes > 0 { " " (Badge::Bad(&format!("{} damaged", size(ledger.damaged_bytes)))) }
        @if ledger.repaired_bytes > 0 { " " (Badge::Warn(&format!("{} repaired", size(ledger.repaired_bytes)))) }
        @if let Some(bytes) = figures.scrubbed_bytes {
            p { progress max=(ledger.data_bytes.max(1)) value=(bytes) {} "scrubbing" }
        }
    }
}

fn rebalance(run: &ResizeStatus) -> Markup {
    let name = match run.operation {
        Some(Operation::Rebalance) => "Rebalance",
        Some(Operation::RemoveBrick) => "Removal of bricks",
        Some(Operation::AddBrick) | None => return html! {},
    };
    let state = match run.state {
        ResizeState::Planned | ResizeState::Running => Badge::Warn("running"),
        ResizeState::Paused => Badge::Off("paused"),
        ResizeState::Stopped => Badge::Off("stopped"),
        ResizeState::Completed => Badge::Good("completed"),
        ResizeState::Failed => Badge::Bad("failed"),
    };
    html! {
        p.rebalance {
            (name) " " (state) " "
            @if run.left.files > 0 { progress max=(run.moved.files + run.left.files) value=(run.moved.files) {} }
            (run.moved.files) " files and " (size(run.moved.bytes)) " moved, "
            (run.left.files) " files and " (size(run.left.bytes)) " left, " (run.skipped_count) " skipped"
            @if let Some(note) = &run.note { "; " (note) }
        }
    }
}
