//! The checks of a machine that has client bundles: can it mount, and does it reach every node?

use super::findings::{Check, Findings};
use super::network::{self, CLOCK_FIX, Target};
use super::{certificates, client_kernel};
use brickfs_client::away::Away;
use brickfs_client::security::installed::{Installed, dir_of, load};
use brickfs_client::security::role::Role;
use brickfs_client::volume::{self, ConnectError, ConnectOptions, Volume};
use std::path::Path;
use std::time::Duration;
use tokio::runtime::Runtime;

const TIMEOUT: Duration = Duration::from_secs(10);
const NEW_BUNDLE: &str =
    "get a new bundle with 'brickctl client add' on a node, and install it with 'brickctl client install'";

/// Checks the bundles next to `config`. Returns whether there are any.
pub fn check(findings: &mut Findings, runtime: &Runtime, config: &Path) -> bool {
    let dir = dir_of(config);
    let mut about = findings.about(Check::Certificates, dir.display().to_string());
    let (installed, damaged) = match load(&dir) {
        Ok(found) => found,
        Err(error) => {
            about.problem(format!("{error:#}"), "run the checks as root");
            return true;
        }
    };
    damaged.iter().for_each(|reason| about.problem(reason, NEW_BUNDLE));
    installed.iter().for_each(|one| check_bundle(findings, runtime, one));
    if installed.iter().any(|one| one.bundle.who().role == Role::Client) {
        client_kernel::check_device(findings);
        client_kernel::check_release(findings, false);
    }
    !installed.is_empty() || !damaged.is_empty()
}

fn check_bundle(findings: &mut Findings, runtime: &Runtime, installed: &Installed) {
    let (bundle, subject) = (&installed.bundle, format!("client {}", installed.bundle.name));
    certificates::check_authority(findings, bundle.authority());
    let mut about = findings.about(Check::Certificates, &subject);
    let away = match Away::open(&installed.file, None) {
        Ok(away) => away,
        Err(error) => {
            certificates::check_client(&mut about, bundle.who().not_after_s.saturating_mul(1_000), true);
            if !about.has_problem() {
                about.problem(error.root_cause().to_string(), CLOCK_FIX);
            }
            return;
        }
    };
    // The session below would renew in the background, and this process might end before the new certificate is saved.
    if let Err(error) = away.renew_if_due() {
        about.warning(
            format!("its certificate could not be renewed: {error:#}"),
            "fix the other findings and try again",
        );
    }
    certificates::check_client(&mut about, away.credentials().identity().who().not_after_s.saturating_mul(1_000), true);
    let mut addresses = bundle.addresses.clone();
    if bundle.who().role == Role::Client {
        // The cluster's own list is current, whereas the bundle's is as old as the bundle.
        addresses = check_session(findings, &subject, installed, &away).unwrap_or(addresses);
    }
    let target = |address: String| Target { name: address.clone(), addresses: vec![address] };
    let targets: Vec<Target> = addresses.into_iter().map(target).collect();
    runtime.block_on(network::check(findings, away.credentials(), &targets, None));
}

/// Performs the session handshake of a mount, which compares protocol versions and rights. Returns the nodes' addresses.
fn check_session(findings: &mut Findings, subject: &str, installed: &Installed, away: &Away) -> Option<Vec<String>> {
    let (target, volume) = (volume::Target::Away(away.clone()), installed.bundle.volume.clone().unwrap_or_default());
    match Volume::connect(ConnectOptions { target, volume, timeout: Some(TIMEOUT), poll: false }) {
        Ok(volume) => {
            findings.about(Check::Mounts, subject).ok(format!("it can mount volume {}", volume.map().name));
            findings.about(Check::Versions, subject).ok("the cluster accepts this release");
            let addresses = volume.addresses();
            volume.shutdown();
            return Some(addresses).filter(|addresses| !addresses.is_empty());
        }
        Err(ConnectError::Refused(reason)) if reason.contains("several volumes") => {
            findings.about(Check::Mounts, subject).ok("it is admitted, and the cluster has several volumes");
        }
        Err(ConnectError::Refused(reason)) if reason.contains("speaks protocol") => {
            findings.about(Check::Versions, subject).problem(reason, network::UPGRADE);
        }
        Err(error @ ConnectError::Refused(_)) => findings.about(Check::Mounts, subject).problem(
            format!("it cannot mount: {error}"),
            "on a node, check 'brickctl volume list' and 'brickctl client list'",
        ),
        Err(error) => {
            let (_, fix) = network::diagnose("a node", &error.to_string());
            findings.about(Check::Mounts, subject).problem(format!("it cannot mount: {error}"), fix);
        }
    }
    None
}
