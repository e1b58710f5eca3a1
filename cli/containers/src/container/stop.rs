//! `container stop`. Every step has a time limit, because each can block on the volume.

use super::catalogue::Container;
use super::config;
use super::lifecycle::is_running_here;
use crate::lxc::{FLUSHED, Lxc};
use crate::store::lock::RETRY_INTERVAL;
use crate::store::record::{Phase, Record, host_name};
use crate::store::{self, Store};
use anyhow::{Context as _, anyhow, bail, ensure};
use rustix::io::Errno;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long `stop` waits for the layer to be released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long LXC may take after it has killed the container. Each of two hooks waits up to 100 s for the flush.
const EXIT_TIMEOUT: Duration = Duration::from_secs(210);
const NO_ANSWER: &str = "the volume does not answer; see 'brickctl volume status'";

/// Returns `None` if `work` takes too long. It then goes on until the process exits.
fn within<T: Send + 'static>(limit: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || sender.send(work()).is_ok());
    result.recv_timeout(limit).ok()
}

/// Stops the container and waits until another host can start it. Returns the line that reports what it did.
pub fn stop(store: Option<PathBuf>, lxc: Lxc, name: &str, timeout: u16) -> anyhow::Result<String> {
    store::check_name("container", name)?;
    let (patience, their_name) = (brickfs_client::client_lease(), name.to_owned());
    // Another store may have a container of the same name.
    let is_configured_here = match &store {
        Some(store) => config::names_store(&lxc, name, store),
        None => lxc.owner_of_config(name).map(|owner| owner.is_some()),
    };
    let found = within(patience, move || {
        let container = Container::open(&Store::open(store.as_deref())?, &their_name)?;
        anyhow::Ok((container.peek()?.0, container))
    });
    // During an outage, a mount may fail a lookup with ENOMEM.
    let is_io_error = |error: &anyhow::Error| {
        matches!(error.root_cause().downcast_ref().and_then(Errno::from_io_error), Some(Errno::IO | Errno::NOMEM))
    };
    let (before, container) = match found {
        Some(Ok(found)) => found,
        Some(Err(error)) if !is_io_error(&error) => return Err(error),
        failed => {
            let cause = failed.and_then(Result::err).unwrap_or_else(|| anyhow!(NO_ANSWER));
            return if is_configured_here? { stop_without_store(lxc, name, timeout, cause) } else { Err(cause) };
        }
    };
    let stopped = within(Duration::from_secs(timeout.into()) + EXIT_TIMEOUT + RELEASE_TIMEOUT, move || {
        let was_running = is_running_here(&lxc, &container)?;
        if was_running {
            stop_in_lxc(&lxc, &container.name, timeout)?;
        }
        wait_for_release(&lxc, &container, &before, was_running)
    });
    stopped.with_context(|| format!("container '{name}' has not finished stopping: {NO_ANSWER}"))?
}

/// Ends this host's instance although the store cannot be read. It always fails, because the flush cannot be confirmed.
fn stop_without_store(lxc: Lxc, name: &str, timeout: u16, cause: anyhow::Error) -> anyhow::Result<String> {
    let (limit, their_name) = (Duration::from_secs(timeout.into()) + brickfs_client::client_lease(), name.to_owned());
    let stop = move || lxc.is_running(&their_name)?.then(|| stop_in_lxc(&lxc, &their_name, timeout)).transpose();
    let outcome = match within(limit, stop).transpose()? {
        Some(None) => return Err(cause.context(format!("container '{name}' is not running here"))),
        Some(Some(())) => "is not running here",
        None => "is killed but still waits for I/O",
    };
    Err(cause.context(format!("container '{name}' {outcome}, and what it had not synced may be lost")))
}

fn stop_in_lxc(lxc: &Lxc, name: &str, timeout: u16) -> anyhow::Result<()> {
    let seconds = timeout.to_string();
    let stopped = lxc.run("lxc-stop", name, &if timeout == 0 { vec!["--kill"] } else { vec!["--timeout", &seconds] });
    if lxc.is_running(name)? {
        stopped?;
        bail!("container '{name}' is still running; try --timeout 0");
    }
    Ok(())
}

fn wait_for_release(lxc: &Lxc, container: &Container, before: &Record, was_running: bool) -> anyhow::Result<String> {
    let name = &container.name;
    let started = Instant::now();
    loop {
        let (record, is_held) = container.peek()?;
        let is_stopped_run = was_running && record.is_same_owner(before) && record.host == host_name();
        match record.phase {
            Phase::Running | Phase::Stopping if is_held && (is_stopped_run || record.phase == Phase::Stopping) => {
                ensure!(
                    started.elapsed() < RELEASE_TIMEOUT,
                    "container '{name}' has exited, but its layer is still locked"
                );
                std::thread::sleep(RETRY_INTERVAL);
            }
            Phase::Running if is_held => {
                let host = &record.host;
                ensure!(was_running, "container '{name}' is running on host {host}; run this command there");
                return Ok(format!("Container '{name}' was stopped here, and is now running on host {host}."));
            }
            Phase::Running | Phase::Stopping | Phase::Recovering if !is_held => {
                let log = lxc.runtime(&container.spec.id).log();
                ensure!(
                    !is_stopped_run || fs::read_to_string(&log).is_ok_and(|text| text.contains(FLUSHED)),
                    "container '{name}' has exited, but what it had not synced may be lost; see {}",
                    log.display()
                );
                return Ok(format!(
                    "Container '{name}' is not running here. It did not stop cleanly on host {}, so the next start will \
                     recover its layer.",
                    record.last_host
                ));
            }
            _ if was_running => return Ok(format!("Container '{name}' is stopped.")),
            _ => return Ok(format!("Container '{name}' is not running.")),
        }
    }
}
