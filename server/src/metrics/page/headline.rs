//! The top of the page: the same verdict, capacity, problems and jobs as in `brickctl status`.

use super::Badge;
use brickfs_cluster::summary::{Incident, Severity, Space, Summary};
use brickfs_common::health::Impact;
use brickfs_common::size_text::size;
use maud::{Html, html};

/// Most jobs that are listed.
const JOBS_SHOWN: usize = 50;

pub(super) fn badge(state: Severity) -> Badge<'static> {
    match state {
        Severity::Stopped => Badge::Off(state.name()),
        Severity::Healthy => Badge::Good(state.name()),
        Severity::Unknown | Severity::Degraded => Badge::Warn(state.name()),
        Severity::Unavailable => Badge::Bad(state.name()),
    }
}

/// A meter with its figures. `missing` says what incomplete figures leave out.
pub(super) fn space(space: &Space, missing: &str) -> Html {
    html! {
        @if space.total_bytes > 0 {
            meter max="100" high="90" value=(space.used_percent()) {}
            (size(space.free_bytes)) " free of " (size(space.total_bytes))
            @if !space.complete { ", without " (missing) }
        } @else {
            "unknown"
        }
    }
}

pub(super) fn render(summary: &Summary) -> Html {
    html! {
        h1 { "BrickFS " (badge(summary.state)) }
        p.headline { (summary.headline) }
        @if summary.capacity.total_bytes > 0 {
            p #capacity { "Disks: " (space(&summary.capacity, "those that do not report")) }
        }
        @if !summary.problems.is_empty() {
            h2 { "Problems" }
            ul #problems { @for problem in &summary.problems { (incident(problem)) } }
        }
        @if summary.problems_count > summary.problems.len() {
            p.faint { "These are the worst of " (summary.problems_count) " problems." }
        }
        @if !summary.jobs.is_empty() { (jobs(summary)) }
    }
}

fn incident(problem: &Incident) -> Html {
    let cause = problem.cause.name();
    html! {
        li {
            (if problem.impact > Impact::Degraded { Badge::Bad(cause) } else { Badge::Warn(cause) }) " " (problem.message)
            p.faint { @if problem.needs_person { "Fix: " } @else { "Automatic: " } (problem.fix) }
        }
    }
}

fn jobs(summary: &Summary) -> Html {
    html! {
        h2 { "Jobs" }
        table.jobs {
            tr { th { "Job" } th { "Volume" } th { "Brick" } th { "Progress" } }
            @for job in summary.jobs.iter().take(JOBS_SHOWN) {
                tr {
                    td { (job.kind) @if job.error.is_some() { " " (Badge::Warn("not advancing")) } }
                    td { (job.volume) }
                    td.brick { (job.brick.as_deref().unwrap_or_default()) }
                    td {
                        @if let Some(percent) = job.done_percent { progress max="100" value=(percent) {} }
                        (job.describe_progress())
                    }
                }
            }
        }
        @if summary.jobs_count > JOBS_SHOWN { p.faint { "'brickctl volume jobs' lists all " (summary.jobs_count) " jobs." } }
    }
}
