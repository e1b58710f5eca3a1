//! The section of one volume: its throughput, bricks, mounts, snapshots and quotas.

use super::charts::{self, Latency};
use super::{Badge, MOUNTS_SHOWN, headline};
use crate::metrics::figures::{BrickFigures, SnapshotFigures, VolumeFigures};
use brickfs_cluster::health::{Health, Verdict};
use brickfs_cluster::mirror::report::MirrorRow;
use brickfs_cluster::resize_report::{Operation, ResizeState, ResizeStatus};
use brickfs_cluster::set_report::SetReport;
use brickfs_cluster::state::VolumeState;
use brickfs_cluster::summary::SummaryVolume;
use brickfs_common::activity::ActivityReport;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::{Cause, Impact};
use brickfs_common::quota::report::{QuotaRow, QuotaState, WARN_PERCENT};
use brickfs_common::size_text::size;
use brickfs_common::volume_spec::has_checksums;
use maud::{Html, html};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Most sets of one volume that are listed. Those in trouble are chosen first.
const SETS_MAX: usize = 128;
/// The same for quotas, of which the fullest are chosen.
const QUOTAS_SHOWN: usize = 50;

fn figures_of<'a>(member: &MemberMap, volume: &'a VolumeFigures) -> Option<&'a BrickFigures> {
    let id = member.brick.to_string();
    volume.bricks.iter().find(|brick| brick.brick == id)
}

pub(super) fn render(
    volume: &VolumeState,
    figures: &VolumeFigures,
    row: &SummaryVolume,
    verdict: &Verdict,
    now_ms: u64,
) -> Html {
    let rate = figures.per_second;
    html! {
        section {
            h2 { "Volume " (volume.map.name) " " (headline::badge(row.state)) }
            @if let Some(comment) = volume.map.options.get("comment") { p.comment { (comment) } }
            @if volume.started { p { "Space: " (headline::space(&row.capacity, "the sets that do not report")) } }
            p.faint {
                (volume.type_name())
                @if volume.started {
                    " · mounts: " (figures.clients) " · read " (size(rate.read_bytes)) "/s · written "
                    (size(rate.written_bytes)) "/s · " (rate.operations) " operations/s"
                }
            }
            @if volume.started { (charts::throughput(&figures.throughput, now_ms)) }
            @if let Some(run) = &figures.resize { (rebalance(run)) }
            (bricks(volume, figures, verdict, now_ms))
            @if !figures.mounts.is_empty() { (mounts(figures)) }
            @if let Some(it) = &figures.snapshots { (snapshots(it)) }
            @for mirror in MirrorRow::list(&volume.mirrors) { p.mirror { "Mirror " (mirror.describe()) } }
            @if !figures.quotas.is_empty() { (quotas(&figures.quotas)) }
        }
    }
}

fn bricks(volume: &VolumeState, figures: &VolumeFigures, verdict: &Verdict, now_ms: u64) -> Html {
    let (health, reports) = (verdict.volume(&volume.map.name), verdict.sets(&volume.map.name));
    let mut sets: Vec<&SetMap> = volume.map.live_sets().collect();
    let hidden = sets.len().saturating_sub(SETS_MAX);
    if hidden > 0 {
        sets.sort_by_cached_key(|set| {
            Reverse(health.problems().iter().find(|it| it.set == Some(set.id)).map(|it| it.impact))
        });
        sets.truncate(SETS_MAX);
    }
    let latencies: BTreeMap<&str, Latency> =
        figures.bricks.iter().map(|brick| (brick.brick.as_str(), Latency::of(&brick.latency, now_ms))).collect();
    let all: Vec<&Latency> = latencies.values().collect();
    html! {
        table.bricks {
            tr { th { "Set" } th { "Brick" } th { "State" } th { "Disk" } th { "Disk latency" } th { "Checksums" } }
            @for set in sets {
                @for (index, member) in set.bricks().enumerate() {
                    @let brick = figures_of(member, figures);
                    tr {
                        @if index == 0 {
                            td.set data-label="Set" rowspan=(set.bricks().count()) { (set.id) " " (set_state(set, reports)) }
                        }
                        td.brick { (member.node_name) ":" (member.path) }
                        td { @if volume.started { (brick_state(set, member, figures, &health)) } }
                        td.figure data-label="Disk" { (disk(brick)) }
                        td.figure data-label="Latency" {
                            @if let Some(it) = brick.and_then(|brick| latencies.get(brick.brick.as_str())) { (it.render(&all)) }
                        }
                        td.figure data-label="Checksums" {
                            @if has_checksums(&volume.map.options) { (checksums(brick)) } @else { "off" }
                        }
                    }
                }
            }
        }
        @if hidden > 0 { p.faint { (hidden) " more sets are listed by 'brickctl volume status'." } }
    }
}

fn mounts(figures: &VolumeFigures) -> Html {
    let mounts =
        ActivityReport::merge([ActivityReport { mounts: figures.mounts.clone(), ..Default::default() }]).mounts;
    html! {
        table.mounts {
            tr { th { "Mount" } th { "Address" } th { "Version" } th { "Read" } th { "Written" } th { "Operations" } }
            @for mount in mounts.iter().take(MOUNTS_SHOWN) {
                tr {
                    td.brick data-label="Mount" {
                        (mount.origin.host.as_deref().or(mount.certificate.as_deref()).unwrap_or("unknown"))
                        @if let Some(pid) = mount.origin.pid { span.faint { " PID " (pid) } }
                    }
                    td { (mount.address.as_deref().unwrap_or("local")) }
                    td { (mount.origin.version.as_deref().unwrap_or_default()) }
                    td data-label="Read" { (size(mount.per_second.read_bytes)) "/s" }
                    td data-label="Written" { (size(mount.per_second.written_bytes)) "/s" }
                    td data-label="Operations" { (mount.per_second.operations) "/s" }
                }
            }
        }
        @if figures.clients > MOUNTS_SHOWN as u64 { p.faint { "'brickctl volume clients' lists all mounts." } }
    }
}

fn snapshots(figures: &SnapshotFigures) -> Html {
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

fn quotas(rows: &[QuotaRow]) -> Html {
    let mut fullest: Vec<&QuotaRow> = rows.iter().collect();
    fullest.sort_by_key(|row| Reverse(row.percent()));
    html! {
        table.quotas {
            tr { th { "Quota" } th { "Data" } th { "Inodes" } th { "State" } }
            @for row in fullest.iter().take(QUOTAS_SHOWN) {
                tr {
                    td.brick data-label="Quota" { (row.path) }
                    td {
                        @if let Some(limit) = row.limits.bytes {
                            meter max=(limit) high=(limit / 100 * WARN_PERCENT) value=(row.used.bytes) {}
                        }
                        (size(row.used.bytes)) @if let Some(limit) = row.limits.bytes { " of " (size(limit)) }
                    }
                    td data-label="Inodes" { (row.used.inodes) @if let Some(limit) = row.limits.inodes { " of " (limit) } }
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

fn set_state(set: &SetMap, reports: &[SetReport]) -> Html {
    let Some(report) = reports.iter().find(|report| report.set == set.id) else { return html! {} };
    let badge = match report.state.as_str() {
        state @ "whole" => Badge::Good(state),
        state @ "degraded" => Badge::Warn(state),
        state => Badge::Bad(state),
    };
    html! { (badge) }
}

fn brick_state(set: &SetMap, member: &MemberMap, volume: &VolumeFigures, health: &Health<'_>) -> Html {
    let (figures, id) = (figures_of(member, volume), member.brick.to_string());
    let name = format!("{}:{}", member.node_name, member.path);
    let state = match health.problems().iter().find(|problem| problem.brick.as_ref() == Some(&name)) {
        Some(problem) if matches!(problem.cause, Cause::NodeUnreachable | Cause::NoAnswer) => Badge::Off("no answer"),
        Some(problem) if problem.impact > Impact::Degraded => Badge::Bad(problem.cause.name()),
        Some(problem) => Badge::Warn(problem.cause.name()),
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
            p { (size(backlog.bytes)) " to heal" }
        }
    }
}

fn disk(brick: Option<&BrickFigures>) -> Html {
    let Some(brick) = brick.filter(|brick| brick.total_bytes > 0) else { return html! {} };
    let used = brick.total_bytes.saturating_sub(brick.free_bytes);
    html! {
        meter max=(brick.total_bytes) high=(brick.total_bytes / 10 * 9) value=(used) {}
        (size(brick.free_bytes)) " free of " (size(brick.total_bytes))
        @if brick.is_full { " " (Badge::Bad("full")) }
    }
}

fn checksums(brick: Option<&BrickFigures>) -> Html {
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

fn rebalance(run: &ResizeStatus) -> Html {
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
