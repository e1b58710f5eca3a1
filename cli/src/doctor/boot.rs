//! Reports a node whose `brickd` would not start at boot.

use super::findings::{Check, Findings};
use brickfs_common::cluster::host_facts::BootStart;

/// `boot` is `None` where systemd does not run `brickd`. It is only a warning, because a cluster manager may start the unit.
pub fn check(findings: &mut Findings, node: &str, boot: Option<&BootStart>) {
    let Some(BootStart { unit, is_enabled, is_masked, error }) = boot else { return };
    let mut about = findings.about(Check::Service, node);
    if *is_masked {
        about.warning(
            format!("brickd will not start at boot, because {unit} is masked"),
            format!("run 'systemctl unmask {unit}' and 'systemctl enable {unit}' on {node}"),
        );
    } else if let Some(error) = error {
        about.warning(
            format!("it is unknown whether brickd starts at boot: {error}"),
            format!("run 'systemctl is-enabled {unit}' on {node}"),
        );
    } else if !is_enabled {
        about.warning(
            format!("brickd will not start at boot, because {unit} is not enabled"),
            format!("run 'systemctl enable {unit}' on {node}"),
        );
    }
}
