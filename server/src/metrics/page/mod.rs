//! The status page: one HTML document without scripts or other resources. `html!` escapes every value, so names, paths and
//! comments always appear as text.

mod charts;
mod headline;
mod volume;

use super::figures::VolumeFigures;
use brickfs_cluster::health::Verdict;
use brickfs_cluster::report::{ClusterReport, NodeReport};
use brickfs_cluster::state::{NodeRole, VolumeState};
use brickfs_cluster::summary::Summary;
use brickfs_common::activity::Unanswered;
use maud::{DOCTYPE, Html, html};
use std::sync::Arc;

/// Most mounts of one volume that are listed. The busiest are chosen.
pub const MOUNTS_SHOWN: usize = 50;

/// The cluster as one node sees it.
pub struct Overview {
    /// The nodes and the leader.
    pub cluster: ClusterReport,
    /// What `brickctl status` shows.
    pub summary: Summary,
    /// What is wrong with each brick.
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

impl maud::ToHtml for Badge<'_> {
    fn append_html_to(&self, output: &mut maud::Output) {
        let (class, text) = match *self {
            Badge::Good(text) => ("good", text),
            Badge::Warn(text) => ("warn", text),
            Badge::Bad(text) => ("bad", text),
            Badge::Off(text) => ("off", text),
        };
        output.push(html! { span.badge.(class) { (text) } });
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
                title { "BrickFS: " (overview.map_or("unknown", |it| it.summary.state.name())) }
                style { (Html::from_already_escaped_const(include_str!("page.css"))) }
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

fn cluster(overview: &Overview) -> Html {
    let Overview { cluster, summary, verdict, volumes, unanswered } = overview;
    // A node that is down is among the problems already.
    let is_up = |name: &str| cluster.nodes.iter().any(|node| node.name == name && node.is_reachable);
    html! {
        (headline::render(summary))
        @if let Some(lost) = &cluster.no_majority {
            p.alert { "Without a majority, " (lost.stands_still) ". To recover, " (lost.to_do) "." }
        }
        @for Unanswered { node, reason } in unanswered.iter().filter(|it| is_up(&it.node)) {
            p.alert { "The figures of " (node) " are missing: " (reason) "." }
        }
        @if volumes.is_empty() { h2 { "No volumes" } }
        @for ((state, figures), row) in volumes.iter().zip(&summary.volumes) {
            (volume::render(state, figures, row, verdict, summary.at_ms))
        }
        h2 { "Nodes" }
        table #nodes {
            tr { th { "Node" } th { "State" } th { "Role" } th { "Raft" } th { "Addresses" } th { "Version" } }
            @for report in &cluster.nodes { (node(report, cluster.leader.as_deref())) }
        }
        footer.faint { "Cluster " (cluster.cluster) ", as seen by " (cluster.answered_by) ". " a href="/metrics" { "Metrics" } }
    }
}

fn node(node: &NodeReport, leader: Option<&str>) -> Html {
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
