//! The entry points of LXC's hooks and of the background processes. Each needs a process of its own.

pub use crate::format::disk::serve as serve_disk;

use super::catalogue::Container;
use super::inspect;
use super::run::{self, Run};
use crate::options::{HookOptions, Locations};
use crate::store::Store;
use std::path::Path;

/// Keeps the view of [`super::mount`] until it is unmounted.
pub fn expose(locations: &Locations, name: &str, directory: &Path) -> anyhow::Result<()> {
    let store = Store::open_to_read(locations.store.as_deref())?;
    inspect::expose(&store, &Container::open(&store, name)?, directory)
}

/// Runs one of LXC's hooks.
pub fn run_hook(locations: &Locations, options: &HookOptions) -> anyhow::Result<()> {
    run::run_hook(&Run::new(locations, options)?)
}

/// Freezes a running container while its lock is unconfirmed, and kills it if the lock is lost.
pub fn supervise(locations: &Locations, options: &HookOptions) -> anyhow::Result<()> {
    run::supervise(&Run::new(locations, options)?)
}

/// Holds the lock and the root file system of a running container.
pub fn hold(locations: &Locations, options: &HookOptions) -> anyhow::Result<()> {
    run::hold(&Run::new(locations, options)?)
}
