//! Changing a stopped container: `set`, `resize` and `convert`. Each returns the line that reports what it did.

use super::catalogue::{Container, SPEC};
use super::ownership::Owner;
use super::spec::Network;
use super::{config, create};
use crate::format;
use crate::lxc::Lxc;
use crate::options::{Changes, StorageFormat};
use crate::store::record::Phase;
use crate::store::{self, CACHE_LIFETIME, Staging, Store};
use crate::tree::copy_tree;
use anyhow::{Context as _, ensure};
use brickfs_common::size_text::size;

/// Changes the network and the mounts.
pub fn set(store: &Store, lxc: &Lxc, name: &str, changes: &Changes) -> anyhow::Result<String> {
    let container = Container::open(store, name)?;
    let mut owner = Owner::acquire(&container)?;
    let mut spec = Container::open(store, name)?.spec; // it may have changed before the lock was free
    spec.revision += 1;
    spec.network = Network::changed(spec.network.take(), changes)?;
    for target in &changes.unmount {
        let index = spec.mounts.iter().position(|mount| mount.target == *target);
        spec.mounts.remove(index.with_context(|| format!("container '{name}' has no mount on {target:?}"))?);
    }
    spec.add_mounts(store, &changes.mount)?;
    spec.check()?;
    create::check_network(store, lxc, &spec)?;
    owner.fence(false)?; // a frozen instance must not resume with an address that is given up here
    let staging = Staging::new(store, &container.path)?;
    store::write_json(&staging.path().join(SPEC), &spec)?;
    let _catalogue = store.lock()?;
    create::check_network(store, lxc, &spec)?;
    owner.set(Phase::Stopped)?; // fails if the lock is lost
    staging.publish_file(SPEC, &container.directory)?;
    std::thread::sleep(CACHE_LIFETIME); // whoever gets the locks next sees the new file
    if lxc.owner_of_config(name)?.is_some_and(|config| config.container == spec.id) {
        config::install(store, lxc, name, &spec)?;
    }
    Ok(format!("Container '{name}' is changed."))
}

/// Grows the layer. With the current size, it finishes an interrupted resize.
pub fn resize(container: &Container, new_size: u64) -> anyhow::Result<String> {
    let (name, mut owner) = (&container.name, Owner::acquire(container)?);
    let old_size = container.layer_size()?.with_context(|| {
        format!("the layer of container '{name}' is a directory and has no size; see 'brickctl container convert'")
    })?;
    ensure!(
        new_size >= old_size,
        "the layer has {} and cannot shrink; make a smaller copy with 'brickctl container clone --size'",
        size(old_size)
    );
    owner.reserve()?;
    format::grow_layer(&owner.layer(), new_size).with_context(|| format!("cannot resize container '{name}'"))?;
    owner.release()?;
    Ok(format!("The layer of container '{name}' has {}.", size(new_size)))
}

/// Copies a directory layer into a file. One write of the state file switches to the copy.
pub fn convert(store: &Store, container: &Container, new_size: Option<u64>) -> anyhow::Result<String> {
    let format = format::choose(store, Some(StorageFormat::File))?;
    let (name, mut owner) = (&container.name, Owner::acquire(container)?);
    owner.reserve()?;
    if owner.layer().format == format {
        owner.release()?;
        return Ok(format!("The layer of container '{name}' is already a file."));
    }
    let (old, new_size) = (owner.layer().open()?, new_size.map_or_else(|| format::default_layer_size(store), Ok)?);
    let converted = owner.replace_layer(format, |access| {
        access.build(new_size, |new| copy_tree(&old.upper(), &new.upper(), &format!("Converting {name}")))?;
        store.allow_files()
    });
    converted.with_context(|| format!("cannot convert container '{name}'"))?;
    Ok(format!("The layer of container '{name}' is now a file of up to {}.", size(new_size)))
}
