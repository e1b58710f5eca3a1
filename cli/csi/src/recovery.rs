//! Binds the pods' claims again after the node's mount has been replaced, so that a restarted container finds a live mount.
//!
//! The kubelet publishes a claim once for each pod. With `requiresRepublish` it would repeat the call, but also its walk for
//! `fsGroup`. So the plugin checks the device of each recorded target, which sends the volume no request.

use super::operations::{Operations, Reservation};
use super::publications::{Publication, Publications};
use super::target::Target;
use super::volume::{OrStatus as _, VolumeMount};
use anyhow::Context as _;
use brickfs_admin::notice;
use std::thread;
use std::time::Duration;
use tonic::{Code, Status};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failure that is likely to last, such as a claim whose directory is gone.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Clone)]
pub struct Recovery {
    mount: VolumeMount,
    records: Publications,
    /// The kubelet's calls that change targets.
    calls: Operations,
    /// Each target gets its own thread, because one claim's servers may be down while the others answer.
    attempts: Operations,
}

impl Recovery {
    /// Runs until the process ends.
    pub fn start(mount: VolumeMount, records: Publications, calls: Operations) -> anyhow::Result<()> {
        let recovery = Recovery { mount, records, calls, attempts: Operations::new(Duration::ZERO) };
        let run = move || {
            loop {
                thread::sleep(POLL_INTERVAL);
                recovery.poll();
            }
        };
        thread::Builder::new().name("recovery".into()).spawn(run).map(drop).context("cannot start a thread")
    }

    /// Starts an attempt for each target that does not show the node's mount. What fails here is left to the next poll.
    fn poll(&self) {
        let publications = self.records.list();
        let Ok(device) = self.mount.device() else { return };
        for publication in publications {
            let Ok(target) = Target::find(&publication.path, &self.mount) else { continue };
            if target.is_none_or(|target| target.visible_device().as_ref() != Some(&device))
                && let Ok(attempt) = self.attempts.reserve(publication.path.clone())
            {
                let recovery = self.clone();
                thread::Builder::new().spawn(move || recovery.attempt(&publication, attempt)).ok();
            }
        }
    }

    fn attempt(&self, publication: &Publication, _attempt: Reservation) {
        if let Err(status) = self.rebind(publication)
            && !matches!(status.code(), Code::Aborted | Code::Unavailable)
        {
            notice::report(&format!("cannot recover {:?}: {}", publication.path, status.message()));
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// All that can wait for a server comes before the reservation, so that the pod can end meanwhile.
    fn rebind(&self, publication: &Publication) -> Result<(), Status> {
        let Publication { path, id, flags } = publication;
        let find = || Target::find(path, &self.mount).map(|found| found.filter(Target::exists));
        let Some(target) = find()? else {
            if let Some(_reservation) = self.reserve(publication)?
                && find()?.is_none()
            {
                self.records.remove(path).or_status("delete the target's record")?;
            }
            return Ok(());
        };
        let device = target.device()?;
        // A mount pod that is terminating still serves its bind mounts.
        if device.is_some() && !target.is_dead() {
            return Ok(());
        }
        let claim = self.mount.open(id)?;
        if let Some(_reservation) = self.reserve(publication)?
            && target.device()? == device
        {
            target.bind(&claim, *flags)?;
            notice::report(&format!("{path:?} has its claim again: restart the containers that still get errors"));
        }
        Ok(())
    }

    /// `None` if the claim has been unpublished. The first check spares the kubelet's next call an `ABORTED`.
    fn reserve(&self, publication: &Publication) -> Result<Option<Reservation>, Status> {
        if !self.records.contains(publication) {
            return Ok(None);
        }
        let reservation = self.calls.reserve(publication.path.clone())?;
        Ok(self.records.contains(publication).then_some(reservation))
    }
}
