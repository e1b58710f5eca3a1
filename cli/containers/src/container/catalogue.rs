//! Containers in the store.

use super::spec::Spec;
use crate::images;
use crate::kernel::mount::Root;
use crate::options::StorageFormat;
use crate::store::record::{Record, STATE};
use crate::store::{self, Store};
use anyhow::{Context as _, ensure};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;

/// File name of a container's [`Spec`].
pub const SPEC: &str = "container.json";

/// A container in the store.
pub struct Container {
    /// Its name.
    pub name: String,
    /// Its directory.
    pub path: PathBuf,
    /// The same directory, even after the name has gone to another container.
    pub directory: File,
    /// What it is made of.
    pub spec: Spec,
}

impl Container {
    /// Returns `None` if the container does not exist or is almost deleted.
    pub fn find(store: &Store, name: &str) -> anyhow::Result<Option<Container>> {
        store::check_name("container", name)?;
        let Some(file) = store::open_member(&store.containers(), name, SPEC)? else { return Ok(None) };
        let path = store.containers().join(name);
        let read = || -> anyhow::Result<Spec> {
            let spec: Spec = store::read_json(&file)?;
            spec.check().map(|()| spec)
        };
        let spec = read().with_context(|| format!("cannot read {}", path.join(SPEC).display()))?;
        let directory = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        Ok(Some(Container { name: name.to_owned(), path, directory, spec }))
    }

    /// Opens a container that must exist.
    pub fn open(store: &Store, name: &str) -> anyhow::Result<Container> {
        Container::find(store, name)?.with_context(|| no_such_container(name))
    }

    /// The container's record, and whether its lock is held.
    pub fn peek(&self) -> anyhow::Result<(Record, bool)> {
        Record::peek(&self.directory).with_context(|| format!("cannot read {}", self.path.join(STATE).display()))
    }

    /// The limit of the layer, or `None` for a directory.
    pub fn layer_size(&self) -> anyhow::Result<Option<u64>> {
        let (record, _) = self.peek()?;
        let path = record.layer_path(&self.path);
        let size = (record.format == StorageFormat::File).then(|| path.metadata().map(|meta| meta.len()));
        size.transpose().with_context(|| format!("cannot access {}", path.display()))
    }

    /// The root file system of the container's image. The caller must own the container, which keeps `image convert` from
    /// deleting a directory that is in use.
    pub fn mount_image(&self, store: &Store) -> anyhow::Result<Root> {
        let Spec { image, image_id, .. } = &self.spec;
        let is_there = images::describe(store, image)?.is_some_and(|info| info.id == *image_id);
        ensure!(is_there, "image '{image}', from which container '{}' was made, no longer exists", self.name);
        images::mount(store, image)
    }
}

/// The message for an unknown name.
pub fn no_such_container(name: &str) -> String {
    format!("there is no container '{name}'; see 'brickctl container list'")
}

/// The specs of all containers, by name.
pub fn specs(store: &Store) -> anyhow::Result<BTreeMap<String, Spec>> {
    let mut specs = BTreeMap::new();
    for name in store::names_in(&store.containers())? {
        specs.extend(Container::find(store, &name)?.map(|container| (name, container.spec)));
    }
    Ok(specs)
}

/// The names of all containers, by the name of their image.
pub fn images_in_use(store: &Store) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut users: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, spec) in specs(store)? {
        users.entry(spec.image).or_default().push(name);
    }
    Ok(users)
}
