//! `brickctl csi`: prints the Kubernetes manifests, and runs the parts of the CSI driver.

use super::client::{fetch_bundle, list_clients};
use crate::args::{CsiCommand, CsiManifest, CsiPlugin, Format, Global};
use crate::output::{print_json, write_out};
use crate::{Outcome, discovery};
use brickfs_admin::UsageError;
use brickfs_csi::{Manifest, ManifestOptions, Plugin, become_mount, serve_controller, serve_node};
use std::io::IsTerminal as _;

/// Runs a command of the group.
pub fn run(global: &Global, command: &CsiCommand) -> anyhow::Result<Outcome> {
    match command {
        CsiCommand::Manifest(args) => print_manifest(global, args)?,
        CsiCommand::Controller { plugin, credentials } => serve_controller(&plugin_of(plugin), credentials)?,
        CsiCommand::Node { plugin, node_id } => serve_node(&plugin_of(plugin), node_id)?,
        CsiCommand::Mount { volume, mount, credentials } => become_mount(volume, mount, credentials)?,
    }
    Ok(Outcome::Fine)
}

fn plugin_of(args: &CsiPlugin) -> Plugin {
    Plugin {
        volume: args.volume.clone(),
        mount: args.mount.clone(),
        driver: args.driver.clone(),
        endpoint: args.endpoint.clone(),
    }
}

fn print_manifest(global: &Global, args: &CsiManifest) -> anyhow::Result<()> {
    let options = ManifestOptions {
        volume: args.volume.clone(),
        image: args.image.clone(),
        provisioner: args.provisioner.clone(),
        resizer: args.resizer.clone(),
        name: args.name.clone(),
        kubelet_dir: args.kubelet_dir.clone(),
    };
    let manifest = Manifest::new(&options).map_err(|error| UsageError(error.to_string()))?;
    let text = if args.no_secrets {
        manifest.without_secrets()?
    } else if std::io::stdout().is_terminal() {
        let text = "the manifests contain private keys and are not printed to a terminal: add '| kubectl apply -f -'";
        return Err(UsageError(text.to_owned()).into());
    } else {
        let door = discovery::door_of(global)?;
        manifest.with_secrets(&list_clients(&door)?, |request| fetch_bundle(&door, request))?
    };
    match global.output {
        Format::Json => print_json(&serde_json::json!({ "manifest": text })),
        Format::Text => write_out(&text),
    }
}
