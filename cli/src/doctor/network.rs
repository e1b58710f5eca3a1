//! Connects from this machine to the nodes of its cluster, and judges their ports and clocks.

use super::THIS_MACHINE;
use super::findings::{Check, Findings};
use brickfs_admin::clock::span;
use brickfs_client::probe::{ClockOffset, probe};
use brickfs_client::security::tls::Credentials;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// From here on, file times depend visibly on the node that sets them.
const SKEW_WARNING_MS: i64 = 2_000;
/// Nodes refuse new certificates at five minutes.
const SKEW_PROBLEM_MS: i64 = 60_000;
/// What to do about a wrong clock.
pub const CLOCK_FIX: &str = "synchronise all nodes and clients with NTP, for example with 'timedatectl set-ntp true'";

/// What to do about different releases.
pub const UPGRADE: &str = "upgrade the older machines; see docs/upgrade.md";

/// A node and the addresses at which it should answer.
pub struct Target {
    /// Its name, or its address if the name is unknown.
    pub name: String,
    /// Each as `HOST:PORT`.
    pub addresses: Vec<String>,
}

/// Probes all targets at once. `local` is the target that runs on this machine, if any.
pub async fn check(findings: &mut Findings, credentials: &Arc<Credentials>, targets: &[Target], local: Option<&str>) {
    let mut probes = JoinSet::new();
    for (index, target) in targets.iter().enumerate() {
        for address in target.addresses.clone() {
            let credentials = credentials.clone();
            probes.spawn(async move { (index, probe(&address, &credentials).await, address) });
        }
    }
    let (results, mut clocks) = (probes.join_all().await, Vec::new());
    for (index, target) in targets.iter().enumerate() {
        let own = || results.iter().filter(|(of, ..)| *of == index);
        let answer = own().find_map(|(_, result, address)| Some((result.as_ref().ok()?, address)));
        if let Some((offset, address)) = answer {
            findings.about(Check::Ports, &target.name).ok(format!("it answers at {address}"));
            clocks.extend(offset.map(|offset| (target.name.as_str(), offset)));
        }
        for error in own().filter_map(|(_, result, _)| result.as_ref().err()) {
            let (check, fix) = diagnose(&target.name, &format!("{error:#}"));
            let message = format!("{THIS_MACHINE} cannot reach it: {error:#}");
            let mut about = findings.about(check, &target.name);
            if answer.is_some() { about.warning(message, fix) } else { about.problem(message, fix) }
        }
    }
    if !clocks.iter().any(|(name, _)| Some(*name) == local) {
        clocks.push((THIS_MACHINE, ClockOffset::default()));
    }
    check_clocks(findings, clocks);
}

/// Sorts the reason for a failed connection to `node` under a check, and chooses the fix. Reasons that other nodes report
/// arrive as text, so the text is all there is to go by.
pub fn diagnose(node: &str, reason: &str) -> (Check, String) {
    let has_any = |parts: &[&str]| parts.iter().any(|part| reason.contains(part));
    if has_any(&["not valid yet", "has expired", "CertificateExpired"]) {
        (Check::Clocks, format!("compare 'date -u' on both machines, and {CLOCK_FIX}"))
    } else if has_any(&["removed", "evoked"]) {
        (Check::Certificates, "a client needs a new bundle from 'brickctl client add'; a node must join again".into())
    } else if has_any(&["not signed by this cluster", "different cluster", "UnknownCA"]) {
        (
            Check::Certificates,
            "another cluster answers there: check the address, and after a restore get a new bundle".into(),
        )
    } else if has_any(&["speaks protocol", "no protocol version in common"]) {
        (Check::Versions, UPGRADE.into())
    } else if has_any(&["lookup", "resolve"]) {
        (Check::Ports, format!("add the host name to DNS or /etc/hosts, or correct 'advertise' on {node}"))
    } else if has_any(&["Connection refused"]) {
        (Check::Ports, format!("start brickd on {node}; if it runs, check 'listen' and 'advertise' in its brickd.toml"))
    } else {
        (
            Check::Ports,
            format!("check that {node} and its brickd are running, and that no firewall blocks its TCP port"),
        )
    }
}

/// Compares each clock with the median one, so that the odd one out is named. Only a difference that the bounds prove counts.
fn check_clocks(findings: &mut Findings, mut clocks: Vec<(&str, ClockOffset)>) {
    if clocks.len() < 2 {
        return;
    }
    let middle = |offset: &ClockOffset| offset.min_ms.midpoint(offset.max_ms);
    clocks.sort_by_key(|(_, offset)| middle(offset));
    // Of two medians, take the one that agrees better with this machine.
    let (low, high) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
    let (reference_name, reference) = if middle(&low.1).abs() <= middle(&high.1).abs() { low } else { high };
    for (name, offset) in clocks {
        let difference = middle(&offset) - middle(&reference);
        let direction = if difference > 0 { "ahead of" } else { "behind" };
        let amount = span(Duration::from_millis(difference.unsigned_abs()));
        let message = format!("its clock is about {amount} {direction} that of {reference_name}");
        let mut about = findings.about(Check::Clocks, name);
        match (offset.min_ms - reference.max_ms).max(reference.min_ms - offset.max_ms) {
            SKEW_PROBLEM_MS.. => about.problem(message, CLOCK_FIX),
            SKEW_WARNING_MS..SKEW_PROBLEM_MS => about.warning(message, CLOCK_FIX),
            _ => about.ok("no difference to the other clocks was measured"),
        }
    }
}
