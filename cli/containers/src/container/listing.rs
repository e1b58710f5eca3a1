//! Describes containers and their states.

use super::catalogue::Container;
use super::spec::{BindMount, Network, Spec};
use crate::options::{Locations, StorageFormat};
use crate::store::record::Phase;
use crate::store::{self, Store};
use brickfs_admin::notice;
use serde::Serialize;

/// A container in a listing. Its JSON form is stable.
#[derive(Serialize, Default)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// Such as `running` or `stopped`.
    pub state: &'static str,
    /// What is wrong with the layer of a running container.
    pub problem: Option<String>,
    /// Where it runs or last ran.
    pub host: Option<String>,
    id: Option<String>,
    /// The name of its image.
    pub image: Option<String>,
    created_ms: Option<u64>,
    /// Its network interface, if it has one.
    pub network: Option<Network>,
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

/// A container that has just been created.
pub struct Created {
    store: Store,
    name: String,
    /// The name of its image.
    pub image: String,
    /// Its network interface, if it has one.
    pub network: Option<Network>,
}

impl Created {
    pub(super) fn read(store: Store, name: &str) -> anyhow::Result<Created> {
        let Spec { image, network, .. } = Container::open(&store, name)?.spec;
        Ok(Created { store, name: name.to_owned(), image, network })
    }

    /// Reads its current state.
    pub fn describe(&self) -> anyhow::Result<Listed> {
        Listed::read(&self.store, &self.name)
    }
}

/// Lists all containers of the store. One that cannot be read does not hide the others.
pub fn list(locations: &Locations) -> anyhow::Result<Vec<Listed>> {
    let mut containers = Vec::new();
    if let Some(store) = &Store::find(locations.store.as_deref())? {
        for name in store::names_in(&store.containers())? {
            containers.push(Listed::read(store, &name).unwrap_or_else(|error| {
                notice::report(&format!("warning: {error:#}"));
                Listed { name, state: "unreadable", ..Listed::default() }
            }));
        }
    }
    Ok(containers)
}
