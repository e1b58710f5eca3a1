//! The successor's part of an upgrade. It runs in the new program, and in the old one if the new one has failed.

use super::{CONNECT_TIMEOUT, Outcome, Saved};
use crate::adapter::Controls;
use crate::cli::MountPlan;
use crate::daemon::{self, Restored, Serving};
use crate::feed::{Feed, is_compatible};
use crate::kernel_mount::MountPoint;
use crate::linux::Linux;
use crate::relay::Isolation;
use crate::serving::Parts;
use crate::worker::{Handover, Upgrade, Worker};
use crate::{messages, restart};
use anyhow::{Context as _, ensure};
use brickfs_client::volume::{ConnectError, Volume};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// For how long fuser may take to pass the waits for locks to the adapter.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Continues a mount that was handed over.
pub fn take_over(
    plan: &MountPlan,
    point: MountPoint,
    (worker, handover): (&Arc<Worker>, &Handover),
    Upgrade { device, state, command, failure }: Upgrade,
) -> anyhow::Result<Serving> {
    let Saved { version, mount, requests, sizes, connected } =
        read_state(&state).context("cannot read the mount's state")?;
    let Restored { ledger, inheritance, root, counted } = daemon::restore(point, worker, handover)?;
    let volume = Volume::restore(&inheritance.records, None)?;
    volume.note_sizes(&sizes);
    let (parts, filesystem) = Parts::assemble(plan, &volume, Linux::new(), root);
    let (fs, controls) = (parts.fs.clone(), parts.controls.clone());
    volume.resume(&fs.take_over(Box::new(ledger), inheritance, mount))?;
    counted.get_or_init(|| Arc::downgrade(&fs));

    let (session, feed) = Feed::open(filesystem, &handover.init)?;
    ensure!(
        failure.is_some() || is_compatible(&feed.init_reply, &handover.init_reply),
        "it needs other features of the kernel; mount the volume again instead"
    );
    // After a failure, fuser would log the closed socket as a bad request.
    let feed = ManuallyDrop::new(feed);
    let isolation = Isolation::if_needed(&worker.device, &session);
    let session = parts.read_requests(session, &device)?;
    replay(&feed, &controls, controls.restore(requests))?;
    if failure.is_none() {
        wait_for_servers(&volume, &connected)?;
    }
    worker.report_ready()?;

    ManuallyDrop::into_inner(feed).connect(&device)?;
    restart::apply_releases(&worker.device, &fs, &volume);
    parts.start_threads(&session, isolation, Some((worker, device)))?;
    controls.lock_waits.release();
    volume.drive();
    let outcome = match failure {
        Some(reason) => Outcome::failed(reason),
        None => {
            tracing::info!("upgraded from version {version} to {}", super::PROGRAM_VERSION);
            Outcome::Upgraded { from: version }
        }
    };
    // The command may have been interrupted.
    messages::send(&command, &outcome, &[]).ok();
    Ok((session, volume, fs))
}

/// Another successor may have read it before, so the file's offset is of no use.
fn read_state(file: &File) -> anyhow::Result<Saved> {
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len())?];
    file.read_exact_at(&mut bytes, 0)?;
    let (saved, rest) = postcard::take_from_bytes(&bytes)?;
    ensure!(rest.is_empty(), "it is longer than expected");
    Ok(saved)
}

/// Passes the waits for locks through fuser, which delivers interrupts only for requests that it has seen. They stay held.
fn replay(feed: &Feed, controls: &Controls, requests: Vec<Vec<u8>>) -> anyhow::Result<()> {
    let started = Instant::now();
    controls.lock_waits.hold();
    requests.iter().try_for_each(|request| feed.send(request))?;
    while controls.lock_waits.held().len() < requests.len() {
        ensure!(started.elapsed() < REPLAY_TIMEOUT, "cannot continue the waits for locks");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Only the servers can show that a new program is able to serve. The old one needs no proof, and waits as in any outage.
fn wait_for_servers(volume: &Volume, connected: &[usize]) -> anyhow::Result<()> {
    let started = Instant::now();
    while let Err(reason) = check_accepted(volume.resumption(), volume.resumption_of_primaries(connected)) {
        ensure!(started.elapsed() < CONNECT_TIMEOUT, "{reason}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The outcome of the attempts to reach a node, or `None` during the first.
type Attempt = Option<Result<(), ConnectError>>;

/// Some node has to accept the program, and so has each primary that the old one has reached.
fn check_accepted(best: Attempt, primaries: Vec<Attempt>) -> Result<(), String> {
    primaries.into_iter().chain([best]).try_for_each(|attempt| match attempt {
        Some(Ok(())) => Ok(()),
        Some(Err(error @ ConnectError::Refused(_))) => Err(format!("a server refuses it: {error}")),
        _ => Err("a server does not answer it; try again when the volume is healthy".to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_that_accepts_does_not_make_up_for_another_primary() {
        let check = |other: Attempt| check_accepted(Some(Ok(())), vec![Some(Ok(())), other]);
        assert!(check(Some(Err(ConnectError::Refused("too new".into())))).unwrap_err().contains("too new"));
        assert!(check(Some(Err(ConnectError::NoAddress("down".into())))).is_err() && check(None).is_err());
        assert_eq!(check(Some(Ok(()))), Ok(()));
    }
}
