//! The old worker's part of an upgrade: it waits for the command, drains the mount, and leaves its state with the keeper.

use super::{CONNECT_TIMEOUT, Offer, Outcome, PROGRAM_VERSION, SOCKET_DIRECTORY, STATE_VERSION, Saved, socket_path};
use crate::adapter::Controls;
use crate::messages;
use crate::worker::Worker;
use anyhow::{Context as _, anyhow, bail, ensure};
use brickfs_client::volume::Volume;
use brickfs_mount::{Fs, Handover, Obstacle};
use rustix::fs::MemfdFlags;
use std::convert::Infallible;
use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// An invalidation that takes this long probably waits for a request in the kernel's queue, so the gate opens for a moment.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(10);

/// What a worker needs to hand its mount over.
pub struct Listener {
    /// The mount.
    pub fs: Arc<Fs>,
    /// Its volume.
    pub volume: Volume,
    /// Its requests.
    pub controls: Controls,
    /// The descriptor that has read them. The waits for locks fail unless it stays open.
    pub device: OwnedFd,
    /// What it has from the keeper.
    pub worker: Arc<Worker>,
}

impl Listener {
    /// Serves commands in a thread of its own, one at a time.
    pub fn start(self) -> anyhow::Result<()> {
        let device_number = self.worker.handover.as_ref().map_or("", |handover| &handover.device_number);
        ensure!(!device_number.is_empty(), "the mount's device number is unknown");
        DirBuilder::new().recursive(true).mode(0o700).create(SOCKET_DIRECTORY).context(SOCKET_DIRECTORY)?;
        let path = socket_path(device_number);
        fs::remove_file(&path).ok();
        let socket = UnixListener::bind(&path).with_context(|| path.display().to_string())?;
        std::thread::Builder::new().name("brickfs-upgrade".into()).spawn(move || {
            for command in socket.incoming() {
                let Ok(command) = command else {
                    // The process may be out of descriptors.
                    std::thread::sleep(DRAIN_TIMEOUT);
                    continue;
                };
                let Err(error) = self.upgrade(&command);
                messages::send(&command, &Outcome::failed(format!("{error:#}")), &[]).ok();
            }
        })?;
        Ok(())
    }

    /// Ends the process if it succeeds.
    fn upgrade(&self, command: &UnixStream) -> anyhow::Result<Infallible> {
        ensure!(rustix::net::sockopt::socket_peercred(command)?.uid.is_root(), "only root can upgrade a mount");
        command.set_read_timeout(Some(DRAIN_TIMEOUT))?;
        let (Offer { version, reads }, mut descriptors) = messages::receive(command)?;
        let program = descriptors.pop().context("the new program has not arrived")?;
        ensure!(
            reads.contains(&STATE_VERSION),
            "version {version} cannot read this mount's state; mount it again instead"
        );
        self.worker.check_state()?;
        // The connections end with this process, so not even the old program could continue without new ones.
        let connected = self.volume.try_connections(CONNECT_TIMEOUT);
        let connected = connected.map_err(|reason| anyhow!("a server takes no new connections ({reason})"))?;
        tracing::info!("handing the mount over to version {version}");
        self.controls.lock_waits.hold();
        self.controls.gate.close();
        let failed = self.drain(|mount| {
            let (version, sizes) = (PROGRAM_VERSION.to_owned(), self.volume.known_sizes()?);
            let saved = Saved { version, mount, requests: self.controls.save(), sizes, connected: connected.clone() };
            Some(self.pass_on(&saved, &program, command))
        });
        self.controls.gate.open();
        self.controls.lock_waits.release();
        self.volume.drive();
        failed
    }

    /// `pass_on` returns `None` if the client is not drained yet.
    fn drain(&self, pass_on: impl Fn(Handover) -> Option<anyhow::Result<Infallible>>) -> anyhow::Result<Infallible> {
        let (started, mut kernel_was_idle) = (Instant::now(), Instant::now());
        loop {
            let obstacle = self.fs.prepare_handover();
            self.volume.drive();
            if self.controls.is_drained()
                && self.volume.known_sizes().is_some()
                && let Ok(Some(failed)) = self.fs.hand_over(&pass_on)
            {
                return failed;
            }
            if started.elapsed() >= DRAIN_TIMEOUT {
                let seconds = DRAIN_TIMEOUT.as_secs();
                bail!(
                    "requests were still running after {seconds} s; try again when the volume is healthy and less busy"
                );
            }
            if obstacle != Some(Obstacle::Kernel) {
                kernel_was_idle = Instant::now();
            } else if kernel_was_idle.elapsed() >= INVALIDATION_TIMEOUT {
                self.controls.gate.open();
                std::thread::sleep(POLL_INTERVAL);
                self.controls.gate.close();
                kernel_was_idle = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn pass_on(&self, saved: &Saved, program: &OwnedFd, command: &UnixStream) -> anyhow::Result<Infallible> {
        let mut state = File::from(rustix::fs::memfd_create("brickfs-handover", MemfdFlags::CLOEXEC)?);
        state.write_all(&postcard::to_vec(saved)?).context("cannot save the mount's state")?;
        self.worker.ask_for_successor([program.as_fd(), self.device.as_fd(), state.as_fd(), command.as_fd()])
    }
}
