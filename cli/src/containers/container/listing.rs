//! How containers are shown, as text and as JSON.

use super::catalogue::Container;
use super::spec::{BindMount, Network, Spec};
use crate::args::{Format, Global, StorageFormat};
use crate::containers::store::record::Phase;
use crate::containers::store::{self, Store};
use crate::notice;
use crate::output::{print_json, table, write_out};
use serde::Serialize;

/// A container as `-o json` shows it.
#[derive(Serialize, Default)]
struct Listed {
    name: String,
    state: &'static str,
    /// What is wrong with the layer of a running container.
    problem: Option<String>,
    /// Where it runs or last ran.
    host: Option<String>,
    id: Option<String>,
    image: Option<String>,
    created_ms: Option<u64>,
    network: Option<Network>,
    /// With this host's paths.
    mounts: Vec<BindMount>,
    unprivileged: bool,
    format: Option<StorageFormat>,
    /// The limit of a layer file.
    size_bytes: Option<u64>,
}

impl Listed {
    fn new(store: &Store, name: &str, spec: Spec, state: &'static str) -> Listed {
        let on_host = |mount: BindMount| BindMount { source: mount.host_path(store), ..mount };
        Listed {
            name: name.to_owned(),
            state,
            id: Some(spec.id),
            image: Some(spec.image),
            created_ms: Some(spec.created_ms),
            network: spec.network,
            mounts: spec.mounts.into_iter().map(on_host).collect(),
            unprivileged: spec.unprivileged,
            ..Listed::default()
        }
    }

    fn read(store: &Store, name: &str) -> anyhow::Result<Listed> {
        let Some(container) = Container::find(store, name)? else {
            return Ok(Listed { name: name.to_owned(), state: "deleting", ..Listed::default() });
        };
        let (record, is_held) = container.peek()?;
        let state = match record.phase {
            Phase::Stopped | Phase::Reading => "stopped",
            Phase::Deleting => "deleting",
            _ if !is_held => "interrupted",
            Phase::Running => "running",
            Phase::Stopping => "stopping",
            Phase::Recovering => "recovering",
        };
        let host = Some(record.last_host).filter(|host| !host.is_empty());
        let size_bytes = container.layer_size().ok().flatten(); // `rm` may have deleted the layer
        let problem = record.problem.filter(|_| state == "running");
        Ok(Listed {
            host,
            problem,
            format: Some(record.format),
            size_bytes,
            ..Listed::new(store, name, container.spec, state)
        })
    }
}

/// Reports a new container.
pub fn print_new(global: &Global, store: &Store, name: &str) -> anyhow::Result<()> {
    let spec = Container::open(store, name)?.spec;
    let network = match &spec.network {
        None => "no network".to_owned(),
        Some(Network { ip: Some(ip), bridge, .. }) => format!("address {ip} on {bridge}"),
        Some(Network { bridge, .. }) => format!("no static address on {bridge}"),
    };
    match global.output {
        Format::Json => print_json(&Listed::read(store, name)?),
        Format::Text => {
            write_out(&format!("Container '{name}' is created from image '{}', with {network}.\n", spec.image))
        }
    }
}

/// Prints all containers of the store. One that cannot be read does not hide the others.
pub fn list(global: &Global, store: Option<&Store>) -> anyhow::Result<()> {
    let mut containers = Vec::new();
    if let Some(store) = store {
        for name in store::names_in(&store.containers())? {
            containers.push(Listed::read(store, &name).unwrap_or_else(|error| {
                notice::report(&format!("warning: {error:#}"));
                Listed { name, state: "unreadable", ..Listed::default() }
            }));
        }
    }
    if global.output == Format::Json {
        return print_json(&containers);
    }
    if containers.is_empty() {
        return write_out("There are no containers. Make one with 'brickctl container create NAME --image IMAGE'.\n");
    }
    let mut rows = vec![["NAME", "STATE", "HOST", "IMAGE", "ADDRESS"].map(str::to_owned).to_vec()];
    rows[0].extend(containers.iter().any(|listed| listed.problem.is_some()).then(|| "PROBLEM".to_owned()));
    rows.extend(containers.into_iter().map(|Listed { name, state, host, image, network, problem, .. }| {
        let cells = [Some(name), Some(state.to_owned()), host, image, network.and_then(|network| network.ip)];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).into_iter().chain(problem).collect()
    }));
    write_out(&table(&rows))
}
