//! `brickctl peer probe`: runs `peer join` on each host through SSH. Every host gets a token of its own, on standard input.

use super::peer::make_token;
use crate::args::{Format, Global};
use crate::output::{print_error, print_json, write_out};
use crate::ssh::{self, Destination, Finished};
use crate::{Outcome, gluster};
use anyhow::{Context as _, bail};
use brickfs_admin::{Door, call, unexpected};
use brickfs_common::cluster::admin::{AdminCall, AdminResult};
use brickfs_common::cluster::report::ClusterReport;
use brickfs_common::ids::ClusterId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const JOIN: &str = "brickctl -o json peer join --token -";
/// Long enough to answer the prompts of `ssh`. The token of a failed attempt stays valid for as long.
const TOKEN_LIFE: Duration = Duration::from_secs(300);
const EXIT_NOT_FOUND: i32 = 127;
const REASON_MAX_CHARS: usize = 400;

/// The result for one host.
#[derive(Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
enum State {
    Joined { node: String },
    AlreadyMember { node: String, reachable: bool },
    Failed { error: String },
}

#[derive(Serialize)]
struct Row<'a> {
    host: &'a str,
    #[serde(flatten)]
    state: State,
}

/// The part of the output of `peer join` that matters here. Another release may print more.
#[derive(Deserialize)]
struct Membership {
    cluster: ClusterId,
    name: String,
}

/// Tries every host, and fails if any of them did.
pub fn run(global: &Global, door: &Door, hosts: &[String]) -> anyhow::Result<Outcome> {
    let destinations = hosts.iter().map(|host| Destination::parse(host)).collect::<Result<Vec<_>, _>>()?;
    // A local brickd that does not answer is reported once, not for each host.
    call(door, &AdminCall::Node {})?;
    let mut rows = Vec::new();
    for (host, destination) in hosts.iter().zip(&destinations) {
        let state = probe(global, door, destination);
        let state = state.unwrap_or_else(|error| State::Failed { error: format!("{error:#}") });
        report(global.output, host, &state)?;
        rows.push(Row { host, state });
    }
    if global.output == Format::Json {
        print_json(&rows)?;
    }
    let has_failed = rows.iter().any(|row| matches!(row.state, State::Failed { .. }));
    Ok(if has_failed { Outcome::Failed } else { Outcome::Fine })
}

fn report(format: Format, host: &str, state: &State) -> anyhow::Result<()> {
    let text = match state {
        State::Failed { error } => {
            print_error(format, &format!("{host}: {error}"), 1);
            return Ok(());
        }
        State::Joined { node } => format!("Node '{node}' has joined the cluster.\n"),
        State::AlreadyMember { node, reachable: true } => format!("Node '{node}' is already a member.\n"),
        State::AlreadyMember { node, reachable: false } => {
            format!("Node '{node}' is already a member, but is unreachable: see 'brickctl cluster status'.\n")
        }
    };
    if format == Format::Text { write_out(&text) } else { Ok(()) }
}

fn probe(global: &Global, door: &Door, destination: &Destination) -> anyhow::Result<State> {
    let before = match call(door, &AdminCall::ClusterStatus {})? {
        AdminResult::Cluster(report) => report,
        other => return Err(unexpected(&other)),
    };
    // An unreachable member is still contacted: it may have lost its state, or have to join again after a restore.
    let member = gluster::find_node(global, destination.host());
    if let Some(node) = member.clone().filter(|node| is_reachable(&before, node)) {
        return Ok(State::AlreadyMember { node, reachable: true });
    }
    let token = make_token(door, Some(TOKEN_LIFE))?.token;
    let finished = destination.run(JOIN, token.0.as_bytes()).context("cannot run ssh")?;
    if finished.code != Some(0) {
        let reason = explain(&finished, &token.0);
        let is_down = finished.code == Some(ssh::EXIT_NO_CONNECTION) || reason.starts_with("cannot reach brickd");
        return match member.filter(|_| is_down) {
            Some(node) => Ok(State::AlreadyMember { node, reachable: false }),
            None => bail!("{reason}"),
        };
    }
    match read_membership(&finished.stdout).filter(|joined| joined.cluster == before.cluster) {
        Some(Membership { name, .. }) if is_reachable(&before, &name) => {
            Ok(State::AlreadyMember { node: name, reachable: true })
        }
        Some(Membership { name, .. }) => Ok(State::Joined { node: name }),
        None => bail!("ssh succeeded, but '{JOIN}' did not report a join there: check 'brickctl peer list'"),
    }
}

fn is_reachable(cluster: &ClusterReport, name: &str) -> bool {
    cluster.nodes.iter().any(|node| node.name == name && node.is_reachable)
}

/// The remote shell's start-up and logout files may print something too.
fn read_membership(output: &str) -> Option<Membership> {
    serde_json::Deserializer::from_str(&output[output.rfind("{\n")?..]).into_iter().next()?.ok()
}

/// One printable line, without the token even if the host has echoed it.
fn explain(finished: &Finished, token: &str) -> String {
    let errors = finished.stderr.replace(token, "TOKEN");
    let error_in =
        |line: &str| Some(serde_json::from_str::<serde_json::Value>(line).ok()?["error"].as_str()?.to_owned());
    let last_line = errors.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or("no message");
    let reason = match (errors.lines().find_map(error_in), finished.code) {
        (Some(error), _) => error,
        (None, Some(EXIT_NOT_FOUND)) => "brickctl is not installed there: install BrickFS on it first".to_owned(),
        (None, Some(ssh::EXIT_NO_CONNECTION)) => format!("ssh failed: {}", last_line.trim_start_matches("ssh: ")),
        (None, _) => format!("'{JOIN}' failed there: {last_line}"),
    };
    reason.chars().take(REASON_MAX_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
