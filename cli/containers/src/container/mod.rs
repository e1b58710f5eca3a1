//! LXC containers whose root is an overlay of a shared image and their own layer, both on a volume.
//!
//! An operation that returns a string returns the sentence that reports what it did.

pub mod background;
mod catalogue;
mod change;
mod config;
mod create;
mod identity;
mod inspect;
mod lifecycle;
mod listing;
mod ownership;
mod run;
mod spec;
mod stop;

pub(crate) use catalogue::images_in_use;
pub(crate) use lifecycle::require_stopped;
pub use listing::{Created, Listed, list};
pub use spec::Network;

use crate::images::{self, NewImage};
use crate::lxc::Lxc;
use crate::options::{Changes, Locations, Settings, StorageFormat};
use crate::store::{self, Store};
use brickfs_admin::interrupts;
use catalogue::Container;
use create::Origin;
use std::path::Path;

fn open_store(locations: &Locations) -> anyhow::Result<Store> {
    Store::open(locations.store.as_deref())
}

fn open(locations: &Locations) -> anyhow::Result<(Store, Lxc)> {
    Ok((open_store(locations)?, Lxc::new(locations.lxcpath.as_deref())?))
}

/// Creates a container from an image.
pub fn create(locations: &Locations, name: &str, image: &str, settings: &Settings) -> anyhow::Result<Created> {
    let (store, lxc) = open(locations)?;
    interrupts::catch()?;
    create::create(&store, &lxc, name, Origin::Image(image), settings)?;
    Created::read(store, name)
}

/// Copies the stopped container `source`.
pub fn clone(locations: &Locations, source: &str, name: &str, settings: &Settings) -> anyhow::Result<Created> {
    let (store, lxc) = open(locations)?;
    interrupts::catch()?;
    create::create(&store, &lxc, name, Origin::Container(&Container::open(&store, source)?), settings)?;
    Created::read(store, name)
}

/// Saves the root file system of a stopped container as a new image.
pub fn commit(
    locations: &Locations,
    name: &str,
    image: &str,
    format: Option<StorageFormat>,
) -> anyhow::Result<images::Listed> {
    let store = open_store(locations)?;
    interrupts::catch()?;
    let info = create::commit(&Container::open(&store, name)?, &NewImage { store: &store, name: image, format })?;
    Ok(images::Listed::new(&store, image, Some(info), Vec::new()))
}

/// Changes the network or the mounts of a stopped container.
pub fn set(locations: &Locations, name: &str, changes: &Changes) -> anyhow::Result<String> {
    let (store, lxc) = open(locations)?;
    change::set(&store, &lxc, name, changes)
}

/// Grows the layer of a stopped container to `size` bytes.
pub fn resize(locations: &Locations, name: &str, size: u64) -> anyhow::Result<String> {
    change::resize(&Container::open(&open_store(locations)?, name)?, size)
}

/// Stores the directory layer of a stopped container as one file of up to `size` bytes.
pub fn convert(locations: &Locations, name: &str, size: Option<u64>) -> anyhow::Result<String> {
    let store = open_store(locations)?;
    interrupts::catch()?;
    change::convert(&store, &Container::open(&store, name)?, size)
}

/// Shows the files of a stopped container read-only, until `directory` is unmounted.
pub fn mount(locations: &Locations, name: &str, directory: &Path) -> anyhow::Result<String> {
    let store = Store::open_to_read(locations.store.as_deref())?;
    inspect::mount(&store, &Container::open(&store, name)?, directory)
}

/// Starts a container on this host. `assume_fenced` is safe only if its failed host was powered off or rebooted.
pub fn start(locations: &Locations, name: &str, assume_fenced: bool) -> anyhow::Result<String> {
    let (store, lxc) = open(locations)?;
    lifecycle::start(&store, &lxc, name, assume_fenced)
}

/// Shuts down a container that runs on this host, and kills it after the timeout.
pub fn stop(locations: &Locations, name: &str, timeout_s: u16) -> anyhow::Result<String> {
    stop::stop(locations.store.clone(), Lxc::new(locations.lxcpath.as_deref())?, name, timeout_s)
}

/// Deletes a stopped container. `confirm` can refuse, after the store and the name have been checked.
pub fn delete(
    locations: &Locations,
    name: &str,
    confirm: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let (store, lxc) = open(locations)?;
    store::check_name("container", name)?;
    confirm()?;
    lifecycle::delete(&store, &lxc, name)
}
