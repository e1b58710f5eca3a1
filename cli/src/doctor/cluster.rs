//! The checks that need a running `brickd`, which answers for the whole cluster.

use super::findings::{About, Check, Findings};
use super::network::{self, Target, UPGRADE};
use super::{certificates, machine};
use brickfs_admin::{Door, ask_once, unexpected};
use brickfs_client::security::identity::Identity;
use brickfs_client::security::revocation::Revocations;
use brickfs_client::security::tls::Credentials;
use brickfs_common::cluster::admin::{AdminCall, AdminResult, NodeInfo, VolumeStatus};
use brickfs_common::cluster::host_facts::HostReport;
use brickfs_common::cluster::report::ClusterReport;
use brickfs_common::health::{Cause, Problem};
use std::path::Path;
use std::time::Duration;

/// Longer than a node waits for another node's answer.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the checks. `state_dir` is where the node's certificate is, for a `brickd` that is too old to say so itself.
pub async fn check(findings: &mut Findings, door: &Door, node: &NodeInfo, state_dir: Option<&Path>) {
    findings.about(Check::Service, &node.name).ok(format!("brickd {} is running", node.version));
    if let Err(error) = ask_and_check(findings, door, node, state_dir).await {
        findings.about(Check::Service, &node.name).problem(
            format!("brickd could not answer, so some checks were skipped: {error:#}"),
            "read its log with 'journalctl -u brickd', or run the checks on another node",
        );
    }
}

async fn ask_and_check(
    findings: &mut Findings,
    door: &Door,
    node: &NodeInfo,
    state_dir: Option<&Path>,
) -> anyhow::Result<()> {
    let ask = async |call: AdminCall| ask_once(door, &call, TIMEOUT).await;
    let report = match ask(AdminCall::ClusterStatus {}).await? {
        AdminResult::Cluster(report) => report,
        other => return Err(unexpected(&other)),
    };
    check_nodes(findings, &report);
    check_versions(findings, &report);
    let hosts = match ask(AdminCall::InspectHosts {}).await {
        Ok(AdminResult::Hosts(hosts)) => hosts,
        Ok(other) => return Err(unexpected(&other)),
        Err(error) => vec![HostReport { node: node.name.clone(), facts: None, error: Some(format!("{error:#}")) }],
    };
    hosts.iter().for_each(|host| check_host(findings, host));
    let own_facts = hosts.iter().find(|host| host.node == node.name).and_then(|host| host.facts.as_ref());
    let state_dir = own_facts.map(|facts| Path::new(&facts.state.path)).or(state_dir);
    check_network(findings, door, node, &report, state_dir).await;
    if let AdminResult::Clients(clients) = ask(AdminCall::ClientList {}).await? {
        clients.iter().for_each(|client| certificates::check_listed_client(findings, client));
    }
    if let AdminResult::Volumes(volumes) = ask(AdminCall::VolumeList {}).await? {
        for volume in volumes.into_iter().filter(|volume| volume.status == "started") {
            if let AdminResult::Status(status) = ask(AdminCall::VolumeStatus { name: volume.name }).await? {
                check_volume(findings, &status);
            }
        }
    }
    Ok(())
}

fn check_nodes(findings: &mut Findings, report: &ClusterReport) {
    let is_of_spare = |problem: &Problem| matches!(problem.cause, Cause::SpareUsed | Cause::SpareUnusable);
    for problem in report.problems.iter().filter(|problem| is_of_spare(problem)) {
        add_problem(&mut findings.about(Check::Cluster, "spares"), problem, problem.describe());
    }
    let mut about = findings.about(Check::Cluster, "Raft");
    // The other problems are reported below with their nodes and volumes.
    let own = report.problems.iter().filter(|it| it.volume.is_none() && it.cause != Cause::NodeUnreachable);
    own.filter(|problem| !is_of_spare(problem))
        .for_each(|problem| add_problem(&mut about, problem, problem.describe()));
    if !report.healthy && !report.may_be_old && report.problems.is_empty() {
        // An older brickd does not list them.
        match &report.no_majority {
            Some(lost) => about.problem("there is no majority of the voters", &lost.to_do),
            None => about.problem("the cluster is not healthy", "see 'brickctl cluster status'"),
        }
    }
    if let Some(leader) = &report.leader {
        about.ok(format!("{leader} leads"));
    }
    if report.nodes.len() == 2 {
        about.warning(
            "one of the two nodes has the only vote, so replicated volumes accept no writes if it fails",
            "join a third node, or a witness that runs 'brickd --witness'",
        );
    }
    for node in &report.nodes {
        for from in &node.unreachable_from {
            let (check, fix) = network::diagnose(&node.name, &from.reason);
            findings.about(check, &node.name).problem(format!("{} cannot reach it: {}", from.from, from.reason), fix);
        }
        if !node.is_reachable && node.unreachable_from.is_empty() {
            let (check, fix) = network::diagnose(&node.name, "");
            findings.about(check, &node.name).problem(format!("it does not answer {}", report.answered_by), fix);
        }
        if let Some(ends_ms) = node.certificate_ends_ms {
            certificates::check_node(findings, &node.name, ends_ms);
        }
    }
}

fn check_versions(findings: &mut Findings, report: &ClusterReport) {
    let own = env!("CARGO_PKG_VERSION");
    let known: Vec<(&str, &str)> =
        report.nodes.iter().filter_map(|node| Some((node.name.as_str(), node.version.as_deref()?))).collect();
    let protocols = || report.nodes.iter().filter_map(|node| Some((&node.name, node.protocol?)));
    let newest = protocols().map(|(_, protocol)| protocol.max).max().unwrap_or_default();
    for (node, protocol) in protocols().filter(|(_, protocol)| protocol.max < newest) {
        findings.about(Check::Versions, node).warning(
            format!("it speaks protocol {protocol}, so the cluster cannot use the features of protocol {newest}"),
            "finish the upgrade: install the new release there, without the setting max_protocol",
        );
    }
    let mut about = findings.about(Check::Versions, "nodes");
    if known.iter().all(|(_, version)| *version == own) {
        return about.ok(format!("brickctl and all reachable nodes run {own}"));
    }
    let list: Vec<String> = known.iter().map(|(node, version)| format!("{node} {version}")).collect();
    about.warning(format!("the releases differ: brickctl {own}, {}", list.join(", ")), UPGRADE);
}

fn check_host(findings: &mut Findings, host: &HostReport) {
    match (&host.facts, host.error.as_deref().unwrap_or_default()) {
        (Some(facts), _) => machine::check(findings, &host.node, facts),
        (None, error) if error.contains("unknown variant") => findings
            .about(Check::Versions, &host.node)
            .warning("its brickd is too old to report on disks and kernels, so they were not checked", UPGRADE),
        (None, error) => findings.about(Check::Service, &host.node).problem(
            format!("its disks and kernel could not be checked: {error}"),
            "run 'brickctl doctor' on that node",
        ),
    }
}

/// Probes every advertised address. The nodes themselves try only until one answers, and never try their own.
async fn check_network(
    findings: &mut Findings,
    door: &Door,
    node: &NodeInfo,
    report: &ClusterReport,
    state_dir: Option<&Path>,
) {
    let (credentials, local) = match door {
        Door::Host { away, .. } => (Some(away.credentials().clone()), None),
        Door::Socket(_) => {
            let identity = state_dir.and_then(|dir| Identity::load(dir).ok().flatten());
            let identity = identity.filter(|identity| identity.who().id == node.node);
            (identity.map(|identity| Credentials::new(identity, Revocations::default())), Some(node.name.as_str()))
        }
    };
    let Some(credentials) = credentials else {
        return findings.about(Check::Clocks, &node.name).warning(
            "the node's certificate cannot be read, so clocks and advertised addresses were not checked",
            "run the checks as root, and pass its state directory with --state",
        );
    };
    certificates::check_authority(findings, credentials.identity().authority());
    let reachable = report.nodes.iter().filter(|node| node.is_reachable);
    let targets: Vec<Target> =
        reachable.map(|node| Target { name: node.name.clone(), addresses: node.addresses.clone() }).collect();
    network::check(findings, &credentials, &targets, local).await;
}

fn add_problem(about: &mut About<'_>, problem: &Problem, message: String) {
    match problem.cause {
        Cause::Unconfirmed => about.warning(message, &problem.fix),
        _ => about.problem(message, &problem.fix),
    }
}

/// Adds the verdict on a volume.
fn check_volume(findings: &mut Findings, status: &VolumeStatus) {
    let name = &status.name;
    let see_status = format!("see 'brickctl volume status {name}' and docs/troubleshooting.md");
    // An older brickd lists no problems.
    for brick in status.bricks.iter().filter(|_| status.problems.is_empty()) {
        if let Some(error) = brick.error.as_ref().or(brick.damage.first()) {
            findings.about(Check::Bricks, format!("{}:{}", brick.node, brick.path)).problem(error, &see_status);
        }
    }
    for problem in status.problems.iter().filter(|problem| problem.volume.is_some()) {
        match &problem.brick {
            Some(brick) => add_problem(&mut findings.about(Check::Bricks, brick), problem, problem.message.clone()),
            None => {
                add_problem(&mut findings.about(Check::Cluster, format!("volume {name}")), problem, problem.describe())
            }
        }
    }
    let mut about = findings.about(Check::Cluster, format!("volume {name}"));
    match (status.healthy, status.may_be_old) {
        (true, _) => about.ok("healthy"),
        (false, true) => about.warning("no Raft leader has confirmed its health", "try again in a few seconds"),
        (false, false) => {
            about.problem("it is not healthy", format!("fix the other problems first, then {see_status}"))
        }
    }
}
