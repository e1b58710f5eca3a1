//! Puts a mount together, and starts the threads that talk to the kernel.

use crate::adapter::{Controls, Mount};
use crate::cli::MountPlan;
use crate::linux::{Jobs, Linux};
use crate::relay::Isolation;
use crate::shifts::Shifts;
use crate::upgrade::Listener;
use crate::worker::Worker;
use anyhow::Context as _;
use brickfs_client::volume::Volume;
use brickfs_common::fop::ObjectRef;
use brickfs_mount::{Consistency, Fs};
use fuser::{BackgroundSession, Session};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

/// A mount that does not serve yet.
pub struct Parts {
    /// What answers the requests.
    pub fs: Arc<Fs>,
    /// What an upgrade needs of the adapter.
    pub controls: Controls,
    volume: Volume,
    shifts: Arc<Shifts>,
    jobs: Jobs,
    consistency: Consistency,
}

impl Parts {
    /// Also returns the adapter, for a session.
    pub fn assemble(plan: &MountPlan, volume: &Volume, (host, jobs): (Linux, Jobs), root: ObjectRef) -> (Parts, Mount) {
        let fs = Fs::mount(volume, Arc::new(host), root, plan.consistency);
        if plan.kernel.writeback {
            fs.use_writeback();
        }
        let shifts = Arc::new(Shifts::new(volume.clone()));
        let filesystem = Mount::new(fs.clone(), volume, root, shifts.clone(), plan);
        let (controls, volume) = (filesystem.controls(), volume.clone());
        (Parts { fs, controls, volume, shifts, jobs, consistency: plan.consistency }, filesystem)
    }

    /// Serves a session that is connected to the kernel.
    pub fn serve(self, session: Session<Mount>, worker: Option<&Arc<Worker>>) -> anyhow::Result<BackgroundSession> {
        let device = session.as_fd().try_clone_to_owned().context("cannot duplicate the descriptor of /dev/fuse")?;
        let isolation = worker.and_then(|worker| Isolation::if_needed(&worker.device, &session));
        let session = self.read_requests(session, &device)?;
        self.start_threads(&session, isolation, worker.zip(Some(device)))?;
        Ok(session)
    }

    /// The first step of `serve`. The session reads `device`, or is going to.
    pub fn read_requests(&self, session: Session<Mount>, device: &OwnedFd) -> anyhow::Result<BackgroundSession> {
        self.shifts.watch(device.try_clone().context("cannot watch /dev/fuse")?);
        self.jobs.connect(device)?;
        session.spawn().context("cannot start the FUSE session")
    }

    /// The second step: starts the threads that notify the kernel, and in a worker the one that waits for an upgrade.
    pub fn start_threads(
        self,
        session: &BackgroundSession,
        isolation: Option<Isolation>,
        worker: Option<(&Arc<Worker>, OwnedFd)>,
    ) -> anyhow::Result<()> {
        let Parts { fs, controls, volume, jobs, consistency, .. } = self;
        jobs.serve(&session.notifier(), isolation, consistency)?;
        let listener = worker.map(|(worker, device)| Listener { fs, volume, controls, device, worker: worker.clone() });
        if let Some(Err(error)) = listener.map(Listener::start) {
            tracing::warn!("'brickfs --upgrade' will not work for this mount: {error:#}");
        }
        Ok(())
    }
}
