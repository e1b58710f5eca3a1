//! The successor's part of an upgrade. It runs in the new program, and in the old one if the new one has failed.

use super::{Outcome, Saved};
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
use anyhow::{Context as _, bail, ensure};
use brickfs_client::volume::{ConnectError, Volume};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// For how long a new program tries to reach a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long it waits for the other primaries. One that is down must not prevent an upgrade.
const PRIMARIES_TIMEOUT: Duration = Duration::from_millis(500);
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
    let Saved { version, mount, requests, sizes } = read_state(&state).context("cannot read the mount's state")?;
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
    let isolation = Isolation::if_needed(&worker.device, &session);
    let session = parts.read_requests(session, &device)?;
    replay(&feed, &controls, controls.restore(requests))?;
    if failure.is_none() {
        wait_for_server(&volume)?;
    }
    worker.report_ready()?;

    feed.connect(&device)?;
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

/// Only a server can show that a new program is able to serve. The old one needs no proof, and waits as in any outage.
fn wait_for_server(volume: &Volume) -> anyhow::Result<()> {
    let started = Instant::now();
    while !is_accepted(volume.resumption(), volume.resumption_of_primaries(), started.elapsed())? {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The outcome of the attempts to reach a node, or `None` during the first.
type Attempt = Option<Result<(), ConnectError>>;

/// Decides from the best outcome of all nodes, and from those of the primaries. False means that it is too early to tell.
fn is_accepted(best: Attempt, primaries: Vec<Attempt>, waited: Duration) -> anyhow::Result<bool> {
    if let Some(Some(Err(error))) =
        primaries.iter().chain([&best]).find(|it| matches!(it, Some(Err(ConnectError::Refused(_)))))
    {
        bail!("a server refuses it: {error}");
    }
    let has_server = matches!(best, Some(Ok(())));
    ensure!(has_server || waited < CONNECT_TIMEOUT, "no server answers it; try again when the volume is healthy");
    Ok(has_server && (primaries.iter().all(Option::is_some) || waited >= PRIMARIES_TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_primary_that_refuses_fails_an_upgrade_and_one_that_is_down_does_not() {
        let decide = |other: Attempt, waited| is_accepted(Some(Ok(())), vec![Some(Ok(())), other], waited).ok();
        assert_eq!(decide(Some(Err(ConnectError::Refused("too new".into()))), Duration::ZERO), None);
        assert_eq!(decide(Some(Err(ConnectError::NoAddress("down".into()))), Duration::ZERO), Some(true));
        assert_eq!([Duration::ZERO, PRIMARIES_TIMEOUT].map(|waited| decide(None, waited)), [Some(false), Some(true)]);
    }
}
