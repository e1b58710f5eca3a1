//! Which way a mount goes: to the `brickd` of this machine, if that is meant, else over the network with an installed
//! client bundle (`brickctl client install`). While that `brickd` is down, see `backup_servers`.

use crate::backup_servers::{self, names_this_machine};
use crate::cli::{DEFAULT_SOCKET, MountPlan};
use crate::hosts::is_this_machine;
use anyhow::{Context as _, anyhow, ensure};
use brickfs_client::away::{Away, explain};
use brickfs_client::security::bundle::Bundle;
use brickfs_client::security::installed::{Installed, addresses_for, choose, dir_of, load};
use brickfs_client::volume::{ConnectError, ConnectOptions, Target, Volume};
use brickfs_common::cluster::address::{DEFAULT_PORT, TypedHost, parse_address};
use rustix::fs::{Access, AtFlags};
use std::cell::LazyCell;
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};

const GET_BUNDLE: &str = "make one on a node with 'brickctl client add NAME --out FILE', and install it here with \
                          'brickctl client install FILE'";

/// A volume that has accepted the session.
pub struct Connected {
    /// The volume.
    pub volume: Volume,
    /// The source that the kernel is to show.
    pub source: String,
    /// A warning for the terminal and the log.
    pub warning: Option<String>,
}

/// Why an attempt to connect has failed.
pub struct Failure {
    /// The line for the user.
    pub error: anyhow::Error,
    /// A server did not answer. It may be starting, or the network may be.
    pub is_temporary: bool,
    /// A server refused the session because of an outage. A mount without `bg` reports that at once.
    pub is_outage: bool,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        let is_foreign =
            |reason: &str| reason.contains("not signed by this cluster") || reason.contains(&explain("UnknownCA"));
        let is_temporary = match error.downcast_ref() {
            Some(ConnectError::NoServer { reason, .. }) => !reason.contains("Permission denied"),
            Some(ConnectError::NoNode { .. }) => true,
            Some(ConnectError::NoAddress(reasons)) => !reasons.split("; ").all(is_foreign),
            Some(ConnectError::Refused(reason)) => reason.contains("is still being opened"),
            _ => false,
        };
        let is_outage = matches!(error.downcast_ref(), Some(ConnectError::Refused(reason)) if names_outage(reason));
        Failure { error, is_temporary, is_outage }
    }
}

impl Failure {
    /// Whether the server is down, starting or unwell, rather than the mount mistaken.
    fn may_pass(&self) -> bool {
        self.is_temporary || self.is_outage
    }

    /// One line for the failures of several ways.
    fn of_all(failures: Vec<Failure>) -> Failure {
        let reasons: Vec<String> = failures.iter().map(|failure| format!("{:#}", failure.error)).collect();
        let is_temporary = failures.iter().any(|failure| failure.is_temporary);
        let is_outage = failures.iter().any(|failure| failure.is_outage);
        Failure { error: anyhow!(reasons.join("; ")), is_temporary, is_outage }
    }
}

/// The protocol carries a refusal only as text.
fn names_outage(reason: &str) -> bool {
    let outages = ["not responding", "is being closed", "closed during the handshake", "voter is unreachable"];
    let root_error = reason.rsplit_once("this client's root: ").map(|(_, errno)| errno);
    outages.iter().any(|words| reason.contains(words))
        || root_error.is_some_and(|it| !["ENOENT", "ENOTDIR"].contains(&it))
}

/// Tries every way to the volume of a plan once.
pub fn connect(plan: &MountPlan) -> Result<Connected, Failure> {
    let mut connected = match (&plan.socket, &plan.bundle) {
        (Some(socket), _) => connect_at_socket(plan, socket)?,
        (None, Some(file)) if matches!(file.try_exists(), Ok(false)) => {
            return Err(anyhow!("the client bundle {} does not exist: {GET_BUNDLE}", file.display()).into());
        }
        (None, Some(file)) => connect_away(plan, &Installed::read(file)?)?,
        (None, None) => connect_any_way(plan)?,
    };
    if connected.volume.was_chosen() {
        let name = &connected.volume.map().name;
        let choice = format!(
            "chose the volume '{name}' only because the cluster's other volumes are not started: name it, as in \
             HOST:/{name}, or set 'volume' in {}",
            plan.config.display()
        );
        connected.warning = Some(connected.warning.map_or(choice.clone(), |other| format!("{choice}; {other}")));
    }
    Ok(connected)
}

fn connect_at_socket(plan: &MountPlan, socket: &Path) -> Result<Connected, Failure> {
    let local = match connect_local(plan, socket.to_owned()) {
        Ok(volume) => return Ok(locally(plan, volume)),
        Err(error) => Failure::from(error),
    };
    if !local.may_pass() {
        return Err(local);
    }
    match connect_to_backups(plan, socket) {
        Ok(Some(connected)) => Ok(connected),
        Ok(None) => Err(local),
        Err(error) => Err(Failure::of_all(vec![local, error.into()])),
    }
}

/// Tries the local `brickd`, then the installed bundles, then the backup servers with this node's certificate.
fn connect_any_way(plan: &MountPlan) -> Result<Connected, Failure> {
    let (socket, dir) = (Path::new(DEFAULT_SOCKET), dir_of(&plan.config));
    let (installed, damaged) = load(&dir)?;
    let has_bundles = !installed.is_empty() || !damaged.is_empty();
    let mut failures: Vec<Failure> = damaged.into_iter().map(|reason| anyhow!(reason).into()).collect();
    let means_this_machine = LazyCell::new(|| plan.hosts.iter().any(names_this_machine));
    let is_node = LazyCell::new(|| backup_servers::may_be_node(socket));
    let chosen = choose(&installed, &plan.hosts, brickfs_common::snapshot::split_name(&plan.volume).0);
    let has_no_choice = chosen.as_ref().is_ok_and(Vec::is_empty);
    let mut local = None;
    if socket.exists() || has_no_choice && (*is_node || *means_this_machine) {
        match connect_here(plan) {
            Ok(volume) => return Ok(locally(plan, volume)),
            Err(error) => local = Some(Failure::from(error)),
        }
    }
    for installed in chosen? {
        match connect_away(plan, installed) {
            Ok(reached) => return Ok(reached),
            Err(error) => failures.push(error.into()),
        }
    }
    if local.as_ref().is_none_or(Failure::may_pass) && *is_node {
        match connect_to_backups(plan, socket) {
            Ok(Some(connected)) => return Ok(connected),
            Ok(None) => {}
            Err(error) => {
                let has_answer = error.is::<ConnectError>();
                let failure = Failure::from(error);
                // If the hosts have refused this node, waiting for its brickd does not help.
                if has_answer && !failure.may_pass() && !*means_this_machine {
                    local = None;
                }
                failures.push(failure);
            }
        }
    }
    if has_no_choice && (has_bundles || !*means_this_machine || !*is_node) {
        failures.push(anyhow!("{}: {GET_BUNDLE}", describe_lack(&dir, has_bundles, &plan.volume)).into());
    }
    Err(Failure::of_all(local.into_iter().chain(failures).collect()))
}

/// Says that no bundle fits a volume, which is empty if none was named.
fn describe_lack(dir: &Path, has_bundles: bool, volume: &str) -> String {
    let dir = dir.display();
    match (has_bundles, volume) {
        (false, _) => format!("a machine that is not a node of the cluster needs a client bundle, and {dir} has none"),
        (true, "") => format!("no client bundle in {dir} is for mounting"),
        (true, volume) => format!("no client bundle in {dir} is for the volume '{volume}'"),
    }
}

fn locally(plan: &MountPlan, volume: Volume) -> Connected {
    Connected { source: source_of(plan, "localhost", &volume), volume, warning: None }
}

fn connect_to_backups(plan: &MountPlan, socket: &Path) -> anyhow::Result<Option<Connected>> {
    let options = options(plan, Target::Sockets(vec![socket.to_owned()]), plan.volume.clone());
    let volume = backup_servers::connect(socket, &plan.hosts, options).context("backup servers")?;
    let warning = "the local brickd is unavailable, so this mount uses the other nodes until it is back";
    Ok(volume.map(|volume| Connected { warning: Some(warning.to_owned()), ..locally(plan, volume) }))
}

fn options(plan: &MountPlan, target: Target, volume: String) -> ConnectOptions {
    ConnectOptions { target, volume, timeout: plan.timeout, poll: plan.poll }
}

fn connect_local(plan: &MountPlan, socket: PathBuf) -> anyhow::Result<Volume> {
    Ok(Volume::connect(options(plan, Target::Sockets(vec![socket]), plan.volume.clone()))?)
}

/// By the `brickd` of this machine, if the hosts are its own or nodes of its cluster.
fn connect_here(plan: &MountPlan) -> anyhow::Result<Volume> {
    let volume = connect_local(plan, DEFAULT_SOCKET.into())?;
    let map = volume.map();
    let names: Vec<&str> =
        map.sets.iter().flat_map(|set| &set.members).map(|member| member.node_name.as_str()).collect();
    let is_meant = check_hosts(&plan.hosts, &names, &volume.addresses());
    if is_meant.is_err() {
        volume.shutdown();
    }
    is_meant.map(|()| volume)
}

/// Refuses a volume of another cluster that happens to have the name of one of this machine's.
fn check_hosts(hosts: &[TypedHost], names: &[&str], addresses: &[String]) -> anyhow::Result<()> {
    let is_node = |host: &str| names.iter().any(|name| name.eq_ignore_ascii_case(host));
    // Behind another port is another brickd.
    let is_port = |port: u16| {
        let is_at = |address: &String| parse_address(address).is_ok_and(|(_, own)| own == port);
        port == DEFAULT_PORT || addresses.iter().any(is_at)
    };
    let is_meant =
        |typed: &TypedHost| typed.port.is_none_or(is_port) && (is_node(&typed.host) || is_this_machine(&typed.host));
    ensure!(
        hosts.is_empty() || hosts.iter().any(is_meant),
        "'{}' is neither this machine nor a node of its cluster: use localhost:/VOLUME for a volume of this machine, \
         or install a client bundle for another cluster",
        hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    );
    Ok(())
}

/// The typed hosts, followed by the bundle's other nodes if a typed host is one of its nodes. Without that proof the user may
/// mean another cluster, which may have a volume of the same name.
fn addresses_to_try(bundle: &Bundle, hosts: &[TypedHost]) -> Vec<String> {
    let mut addresses = addresses_for(bundle, hosts);
    let is_known = |address: &String| bundle.addresses.contains(address);
    let resolves_to_known =
        |address: &String| address.to_socket_addrs().is_ok_and(|mut found| found.any(|ip| is_known(&ip.to_string())));
    if addresses.iter().any(is_known) || addresses.iter().any(resolves_to_known) {
        let others: Vec<String> = bundle.addresses.iter().filter(|other| !addresses.contains(other)).cloned().collect();
        addresses.extend(others);
    }
    addresses
}

fn connect_away(plan: &MountPlan, installed: &Installed) -> anyhow::Result<Connected> {
    connect_with_bundle(plan, installed).with_context(|| format!("client '{}'", installed.bundle.name))
}

fn connect_with_bundle(plan: &MountPlan, installed: &Installed) -> anyhow::Result<Connected> {
    let bundle = &installed.bundle;
    let addresses = (!plan.hosts.is_empty()).then(|| addresses_to_try(bundle, &plan.hosts));
    let name = if plan.volume.is_empty() { bundle.volume.clone().unwrap_or_default() } else { plan.volume.clone() };
    let away = Away::open(&installed.file, addresses)?;
    let first = away.addresses().first().context("the bundle contains no address")?.clone();
    let volume = Volume::connect(options(plan, Target::Away(away), name))?;
    let source = source_of(plan, first.rsplit_once(':').map_or(first.as_str(), |(host, _)| host), &volume);
    Ok(Connected { volume, source, warning: renewal_warning(installed) })
}

/// An ordinary bundle is renewed by replacing its file. Otherwise the new certificate lasts only as long as the process.
fn renewal_warning(Installed { file, bundle }: &Installed) -> Option<String> {
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let is_writable = rustix::fs::accessat(rustix::fs::CWD, directory, Access::WRITE_OK, AtFlags::EACCESS).is_ok();
    (!bundle.rights().shared && !is_writable).then(|| {
        format!(
            "the bundle {} will expire, because its directory is not writable: make it writable, or use a bundle from \
             'brickctl client add --shared'",
            file.display()
        )
    })
}

/// What was typed, or what it stands for.
fn source_of(plan: &MountPlan, host: &str, volume: &Volume) -> String {
    match (plan.hosts.is_empty(), plan.source.strip_suffix(":/")) {
        (true, _) => format!("{host}:/{}", volume.map().name),
        (false, Some(hosts)) => format!("{hosts}:/{}", volume.map().name),
        (false, None) => plan.source.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_this_machine_is_meant_with_its_port_and_without() {
        let addresses = ["store-7.example:7000".to_owned()];
        let check = |text: &str| {
            let hosts: Vec<TypedHost> = text.split(',').map(|host| TypedHost::parse(host).unwrap()).collect();
            check_hosts(&hosts, &["store-7"], &addresses)
        };
        for text in
            ["store-7", "STORE-7:7000", "store-7:24180", "localhost:7000", "127.0.0.1", "127.0.0.1:7000", "x,store-7"]
        {
            check(text).unwrap();
        }
        // 192.0.2.0/24 and .invalid belong to nobody (RFC 5737, RFC 2606).
        for text in ["store-8", "store-7:7001", "localhost:7001", "192.0.2.1:7000", "nobody.invalid,store-7:9"] {
            let line = check(text).unwrap_err().to_string();
            assert!(line.starts_with(&format!("'{text}' is neither this machine")), "{line}");
        }
        check_hosts(&[], &["store-7"], &addresses).unwrap();
    }
}
