//! `brickctl peer probe`: runs `peer join` on each host through SSH. Every host gets a token of its own, on standard input.

use super::peer::make_token;
use crate::args::{Format, Global};
use crate::output::{print_error, print_json, write_out};
use crate::ssh::{self, Destination, Finished};
use crate::{Outcome, gluster};
use anyhow::{Context as _, bail};
use brickfs_admin::{Door, TOO_NEW, call, unexpected};
use brickfs_cluster::admin::{AdminCall, AdminResult};
use brickfs_cluster::report::ClusterReport;
use brickfs_common::cluster::address::parse_address;
use brickfs_common::ids::ClusterId;
use brickfs_host::ip;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::Duration;

const JOIN: &str = "brickctl -o json peer join --token -";
/// `JOIN`, through `sudo` for a user who may not administer `brickd`. The login shell need not be a POSIX one, and `sudo` may
/// have another `PATH`.
const JOIN_SCRIPT: &str = r#"sh -c 'program=$(command -v brickctl) || exit 127; [ "$(id -u)" = 0 ] || "$program" peer list </dev/null >/dev/null 2>&1 || set -- sudo -n; exec "$@" "$program" -o json peer join --token -'"#;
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
            _ = print_error(format, &format!("{host}: {error}"), 1);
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
    let (named, is_first) = (destination.resolve(), before.nodes.len() == 1);
    if is_first {
        advertise_towards(door, named.clone())?;
    }
    let joined = join(door, destination, &before, member);
    match &joined {
        Ok(State::Joined { node }) if global.output == Format::Text => note_other_network(door, node, &named),
        // The next probe chooses again, and the join's error matters more.
        Err(_) if is_first => drop(advertise_towards(door, Vec::new())),
        _ => {}
    }
    joined
}

/// Tells the operator if a node that has joined is not reached at the address that was named.
fn note_other_network(door: &Door, node: &str, named: &[IpAddr]) {
    let Ok(AdminResult::Peers(peers)) = call(door, &AdminCall::PeerList {}) else { return };
    let Some(peer) = peers.iter().find(|peer| peer.name == node) else { return };
    let hosts = peer.addresses.iter().filter_map(|address| parse_address(address).ok());
    let is_named = hosts.flat_map(|(host, _)| ip::resolve(host)).any(|address| named.contains(&address));
    if !is_named && named.iter().any(|address| !address.is_loopback()) {
        eprintln!(
            "brickctl: note: '{node}' advertises {}, not the address that you named; to change the network, set 'advertise' on every node",
            peer.addresses.join(", ")
        );
    }
}

/// Lets the first node of a cluster move to the network on which the second one is.
fn advertise_towards(door: &Door, towards: Vec<IpAddr>) -> anyhow::Result<()> {
    match call(door, &AdminCall::PeerAdvertise { towards }) {
        // An older brickd keeps its address.
        Err(error) if !format!("{error:#}").contains(TOO_NEW) => Err(error),
        _ => Ok(()),
    }
}

/// `member` is the node that the host's name stands for.
fn join(
    door: &Door,
    destination: &Destination,
    before: &ClusterReport,
    member: Option<String>,
) -> anyhow::Result<State> {
    let token = make_token(door, Some(TOKEN_LIFE))?.token;
    let finished = destination.run(JOIN_SCRIPT, token.0.as_bytes()).context("cannot run ssh")?;
    if finished.code != Some(0) {
        let reason = explain(&finished, &token.0);
        let is_down = finished.code == Some(ssh::EXIT_NO_CONNECTION) || reason.starts_with("cannot reach brickd");
        return match member.filter(|_| is_down) {
            Some(node) => Ok(State::AlreadyMember { node, reachable: false }),
            None => bail!("{reason}"),
        };
    }
    match read_membership(&finished.stdout).filter(|joined| joined.cluster == before.cluster) {
        Some(Membership { name, .. }) if is_reachable(before, &name) => {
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
    // A login that is turned away explains itself on standard output.
    let said = last_lines(&finished.stdout.replace(token, "TOKEN")).into_iter().chain(last_lines(&errors));
    let said = said.reduce(|all, line| format!("{all} / {line}")).unwrap_or_else(|| "no message".to_owned());
    let is_from_sudo = errors.lines().any(|line| line.contains("sudo") || line.starts_with("Sorry, user "));
    let reason = match (errors.lines().find_map(error_in), finished.code) {
        (Some(error), _) => error,
        (None, Some(ssh::EXIT_NO_CONNECTION)) if said.contains("Permission denied") => {
            format!("ssh failed: {said} (give USER@HOST with a user who may log in and use sudo)")
        }
        (None, Some(ssh::EXIT_NO_CONNECTION)) => format!("ssh failed: {said}"),
        (None, _) if is_from_sudo => {
            format!("sudo failed there (allow it without a password, or use 'brickctl peer token'): {said}")
        }
        (None, Some(EXIT_NOT_FOUND)) => "brickctl is not installed there: install BrickFS on it first".to_owned(),
        (None, _) => format!("the login or '{JOIN}' failed there: {said}"),
    };
    reason.chars().take(REASON_MAX_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// The last two lines that say something. `ssh` often gives the cause before its last line.
fn last_lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(|line| line.trim().trim_start_matches("ssh: "));
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("Warning: Permanently added"));
    let mut last: Vec<String> = lines.rev().take(2).map(str::to_owned).collect();
    last.reverse();
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(code: i32, stdout: &str, stderr: &str) -> String {
        explain(&Finished { code: Some(code), stdout: stdout.to_owned(), stderr: stderr.to_owned() }, "secret")
    }

    #[test]
    fn a_failed_login_shows_its_cause() {
        let cloud =
            explained(142, "Log in as \"admin\". secret\n\n", "Warning: Permanently added 'n2' to the list.\r\n");
        assert!(cloud.ends_with("failed there: Log in as \"admin\". TOKEN"), "{cloud}");
        let keys = explained(255, "", "Banner\nReceived disconnect: Too many authentication failures\nDisconnected\n");
        assert_eq!(keys, "ssh failed: Received disconnect: Too many authentication failures / Disconnected");
        let no_sudo = explained(127, "", "sh: 1: exec: sudo: not found\n");
        assert!(no_sudo.starts_with("sudo failed there"), "{no_sudo}");
    }
}
