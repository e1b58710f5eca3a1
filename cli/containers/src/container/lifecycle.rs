//! `start` and `rm`. Each returns the line that reports what it did.

use super::catalogue::{Container, SPEC, no_such_container};
use super::config;
use super::ownership::Owner;
use crate::lxc::{Lxc, Runtime, has_interface};
use crate::store::record::{Phase, STATE, host_name};
use crate::store::{self, Staging, Store};
use anyhow::{Context as _, bail, ensure};
use std::fs::{self, File};

/// Whether LXC runs this very container on this host.
pub fn is_running_here(lxc: &Lxc, container: &Container) -> anyhow::Result<bool> {
    let has_config = lxc.owner_of_config(&container.name)?.is_some_and(|owner| owner.container == container.spec.id);
    Ok(has_config && lxc.is_running(&container.name)?)
}

/// Writes this host's config and starts the container. The pre-start hook makes the binding decision; the checks before
/// it give better messages, and a progress bar for a recovery.
pub fn start(store: &Store, lxc: &Lxc, name: &str, assume_fenced: bool) -> anyhow::Result<String> {
    let container = Container::open(store, name)?;
    let (record, _) = container.peek()?;
    if record.phase.is_dirty() && is_running_here(lxc, &container)? {
        bail!("container '{name}' is already running on this host, {}", host_name());
    }
    let mut owner = Owner::acquire(&container)?;
    if let Some(network) = &container.spec.network {
        let bridge = &network.bridge;
        ensure!(
            has_interface(bridge),
            "this host has no bridge {bridge}; create it, then start container '{name}' again"
        );
    }
    container.spec.mounts.iter().try_for_each(|mount| mount.check_available(store))?;
    config::install(store, lxc, name, &container.spec)?;
    owner.fence(assume_fenced)?;
    drop(owner);
    let runtime = lxc.runtime(&container.spec.id);
    runtime.create()?;
    for log in [runtime.log(), runtime.lxc_log()] {
        File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
    }
    let log = runtime.lxc_log().display().to_string();
    if let Err(error) = lxc.run("lxc-start", name, &["--daemon", "--logpriority", "ERROR", "--logfile", &log]) {
        let reason = runtime.last_error().or_else(|| first_lxc_error(&runtime));
        bail!("cannot start container '{name}': {}", reason.unwrap_or_else(|| format!("{error:#}")));
    }
    Ok(format!("Container '{name}' is running on host {}.", host_name()))
}

/// A line of LXC's log reads `lxc-start NAME TIME ERROR MODULE - FILE:FUNCTION:LINE - MESSAGE`.
fn first_lxc_error(runtime: &Runtime) -> Option<String> {
    let log = fs::read_to_string(runtime.lxc_log()).ok()?;
    // LXC 5.0 also logs an unsupported config key when a start succeeds.
    let mut errors = log.lines().filter(|line| !line.contains("get_config_unsupported_key"));
    let message = errors.find_map(|line| line.splitn(3, " - ").nth(2))?;
    Some(format!("{message} (more in {})", runtime.lxc_log().display()))
}

/// Deletes a container, finishes an interrupted deletion, or deletes the config of a container that another host deleted.
pub fn delete(store: &Store, lxc: &Lxc, name: &str) -> anyhow::Result<String> {
    let has_config = lxc.owner_of_config(name)?.is_some_and(|owner| owner.store == store.id);
    ensure!(
        !has_config || !lxc.is_running(name)?,
        "container '{name}' is running on this host, {}; stop it first",
        host_name()
    );
    let path = store.containers().join(name);
    if let Some(container) = Container::find(store, name)? {
        let mut owner = Owner::acquire(&container)?;
        owner.set(Phase::Deleting)?;
        store::delete_member(&container.directory, &path, &[SPEC, STATE])?;
    } else if let Ok(directory) = File::open(&path) {
        let is_leftover = store::names_in(&crate::tree::path_of(&directory))?.iter().all(|left| left == STATE);
        ensure!(is_leftover, "{} has lost its {SPEC}; save what you need from it, then delete it", path.display());
        store::delete_member(&directory, &path, &[])?;
    } else {
        ensure!(config::uninstall(store, lxc, name)?, no_such_container(name));
        return Ok(format!(
            "Container '{name}' was already deleted from the store. Its config on this host is deleted."
        ));
    }
    config::uninstall(store, lxc, name)?;
    Staging::sweep(store);
    Ok(format!("Container '{name}' is deleted."))
}

/// Refuses if a host runs the container. After an interrupted run, it makes sure that this run cannot resume.
pub fn require_stopped(store: &Store, name: &str) -> anyhow::Result<()> {
    Container::find(store, name)?.map_or(Ok(()), |container| Owner::acquire(&container)?.fence(false))
}
