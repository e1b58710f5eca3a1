//! The status page: one HTML document without scripts or other resources. `html!` escapes every value, so names, paths and
//! comments always appear as text.

use super::figures::{BrickFigures, VolumeFigures};
use brickfs_common::activity::Unanswered;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::cluster::report::{ClusterReport, NodeReport};
use brickfs_common::cluster::resize_report::{Operation, ResizeState, ResizeStatus};
use brickfs_common::cluster::state::{NodeRole, VolumeState};
use brickfs_common::size_text::size;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use std::sync::Arc;

/// Most sets of one volume that are listed. Those in trouble are chosen first.
const SETS_MAX: usize = 128;

/// The cluster as one node sees it.
pub struct Overview {
    /// The nodes and the leader.
    pub cluster: ClusterReport,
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

/// From worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Bad,
    Unknown,
    Good,
}

impl Health {
    fn badge(self) -> Badge<'static> {
        match self {
            Health::Bad => Badge::Bad("not healthy"),
            Health::Unknown => Badge::Warn("health unknown"),
            Health::Good => Badge::Good("healthy"),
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
    let Overview { cluster, volumes, unanswered } = overview;
    let own = match cluster.healthy {
        true => Health::Good,
        false if cluster.may_be_old => Health::Unknown,
        false => Health::Bad,
    };
    let started = volumes.iter().filter(|(volume, _)| volume.started);
    let health =
        started.map(|(volume, figures)| volume_health(volume, figures, cluster)).fold(own, Health::min).badge();
    html! {
        h1 { "BrickFS " (health) }
        p.faint { "Cluster " (cluster.cluster) ", as seen by " (cluster.answered_by) ". " a href="/metrics" { "Metrics" } }
        @if let Some(lost) = &cluster.no_majority {
            p.alert { "There is no Raft majority: " (lost.stands_still) ". To recover, " (lost.to_do) "." }
        }
        @for Unanswered { node, reason } in unanswered {
            p.alert { "The figures of " (node) " are missing: " (reason) "." }
        }
        h2 { "Nodes" }
        table #nodes {
            tr { th { "Node" } th { "State" } th { "Role" } th { "Raft" } th { "Addresses" } th { "Version" } }
            @for report in &cluster.nodes { (node(report, cluster.leader.as_deref())) }
        }
        @if volumes.is_empty() { h2 { "No volumes" } }
        @for (state, figures) in volumes { (volume(state, figures, cluster)) }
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

fn set_health(set: &SetMap, volume: &VolumeFigures, cluster: &ClusterReport) -> Health {
    let of_brick = |member: &MemberMap| match figures_of(member, volume) {
        Some(brick) if brick.is_online && brick.error.is_none() && !brick.is_full && brick.damaged == 0 => Health::Good,
        // A node that is up sends no figures if it is slow or runs an older release.
        None if cluster.nodes.iter().any(|node| node.id == member.node && node.is_reachable) => Health::Unknown,
        Some(_) | None => Health::Bad,
    };
    set.members.iter().map(of_brick).fold(if set.is_whole() { Health::Good } else { Health::Bad }, Health::min)
}

fn volume_health(volume: &VolumeState, figures: &VolumeFigures, cluster: &ClusterReport) -> Health {
    volume.map.live_sets().map(|set| set_health(set, figures, cluster)).fold(Health::Good, Health::min)
}

fn volume(volume: &VolumeState, figures: &VolumeFigures, cluster: &ClusterReport) -> Markup {
    let health = if volume.started { volume_health(volume, figures, cluster).badge() } else { Badge::Off("stopped") };
    let mut sets: Vec<&SetMap> = volume.map.live_sets().collect();
    let hidden = sets.len().saturating_sub(SETS_MAX);
    if hidden > 0 {
        sets.sort_by_cached_key(|set| set_health(set, figures, cluster));
        sets.truncate(SETS_MAX);
    }
    let rate = figures.per_second;
    html! {
        section {
            h2 { "Volume " (volume.map.name) " " (health) }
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
                tr { th { "Set" } th { "Brick" } th { "State" } th { "Disk" } }
                @for set in sets {
                    @for (index, member) in set.bricks().enumerate() {
                        tr {
                            @if index == 0 { td rowspan=(set.bricks().count()) { (set.id) " " (set_state(set, figures)) } }
                            td.brick { (member.node_name) ":" (member.path) }
                            td { @if volume.started { (brick_state(set, member, figures)) } }
                            td { (disk(figures_of(member, figures))) }
                        }
                    }
                }
            }
            @if hidden > 0 { p.faint { (hidden) " more sets are listed by 'brickctl volume status'." } }
        }
    }
}

fn set_state(set: &SetMap, volume: &VolumeFigures) -> Markup {
    let Some(report) = volume.sets.iter().find(|report| report.set == set.id) else { return html! {} };
    let badge = match report.state.as_str() {
        state @ "whole" => Badge::Good(state),
        state @ "degraded" => Badge::Warn(state),
        state => Badge::Bad(state),
    };
    html! { (badge) }
}

fn brick_state(set: &SetMap, member: &MemberMap, volume: &VolumeFigures) -> Markup {
    let (figures, id) = (figures_of(member, volume), member.brick.to_string());
    let is_in_sync = set.in_sync.contains(&member.brick);
    let state = match figures {
        None => Badge::Off("no answer"),
        Some(brick) if !brick.is_online => Badge::Bad("offline"),
        Some(_) if set.catching_up.contains(&member.brick) => Badge::Warn("healing"),
        Some(_) if !is_in_sync => Badge::Bad("out of sync"),
        Some(brick) if brick.error.is_some() => Badge::Bad("failed"),
        Some(brick) if brick.damaged > 0 => Badge::Bad("damaged"),
        Some(_) if set.members.len() == 1 => Badge::Good("online"),
        Some(_) if set.primary == member.brick => Badge::Good("primary"),
        Some(_) => Badge::Good("in sync"),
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
