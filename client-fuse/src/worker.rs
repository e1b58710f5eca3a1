//! What a worker gets from the keeper, and what it tells it. After an upgrade the two are of different releases.

use crate::device::Device;
use crate::keeper::crash;
use crate::ledger::Memory;
use crate::messages;
use crate::record_log::RecordLog;
use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::sync::Arc;

/// What the first worker tells the keeper once it has mounted.
#[derive(Clone, Serialize, Deserialize)]
pub struct Handover {
    /// The mount's device number as `MAJOR:MINOR`, or empty.
    pub device_number: String,
    /// The kernel's INIT request.
    pub init: Vec<u8>,
    /// The reply to it.
    pub init_reply: Vec<u8>,
}

/// A message to the keeper.
#[derive(Serialize, Deserialize)]
pub enum Report {
    /// From now on the keeper replaces a worker that dies.
    Mounted(Handover),
    /// The worker is drained, and exits if the keeper agrees. It sends the next program and the descriptors of an `Upgrade`.
    Replace,
    /// The successor serves if the keeper agrees. The state of the `Upgrade` is outdated then.
    Ready,
    /// Why the worker is about to end.
    Failed(String),
}

/// A mount that was handed over. The keeper holds it until a successor is ready.
pub struct Upgrade {
    /// The descriptor that has read the unanswered requests.
    pub device: OwnedFd,
    /// The saved state.
    pub state: File,
    /// The connection of `brickfs --upgrade`.
    pub command: UnixStream,
    /// Why the new program has failed. `None` in that program.
    pub failure: Option<String>,
}

impl Upgrade {
    /// Takes the descriptors in the order of the fields.
    pub fn new([device, state, command]: [OwnedFd; 3], failure: Option<String>) -> Upgrade {
        Upgrade { device, state: state.into(), command: command.into(), failure }
    }
}

/// What a worker gets from the keeper.
pub struct Worker {
    /// The keeper's descriptor, from which nobody reads.
    pub device: Device,
    /// The ledger.
    pub memory: Memory,
    /// The records of the client and the mount.
    pub log: Arc<RecordLog>,
    /// The number of earlier workers.
    pub generation: u64,
    /// `None` for the worker that has to mount.
    pub handover: Option<Handover>,
    /// `None` unless the last worker that served has handed the mount over.
    pub upgrade: Option<Upgrade>,
    /// The socket for `Report`.
    pub to_keeper: UnixDatagram,
}

impl Worker {
    /// From now on the keeper replaces this process if it dies.
    pub fn hand_over(&mut self, handover: Handover) -> anyhow::Result<()> {
        self.handover = Some(handover.clone());
        messages::send(&self.to_keeper, &Report::Mounted(handover), &[]).context("cannot reach the parent process")
    }

    fn ask(&self, report: &Report, descriptors: &[BorrowedFd<'_>]) -> anyhow::Result<()> {
        messages::send(&self.to_keeper, report, descriptors).context("cannot reach the parent process")?;
        ensure!(messages::receive::<bool>(&self.to_keeper)?.0, "the parent process refuses");
        Ok(())
    }

    /// Fails if another program could not read the ledger and the records.
    pub fn check_state(&self) -> anyhow::Result<()> {
        let has_files = self.memory.file().and(self.log.memory().file()).is_some();
        ensure!(has_files, "the mount was started with a limit on file sizes (ulimit -f); mount it again instead");
        ensure!(
            !self.log.has_overflowed(),
            "the mount has had too many open files to record them; mount it again instead"
        );
        Ok(())
    }

    /// See `Report::Replace`.
    pub fn ask_for_successor(&self, descriptors: [BorrowedFd<'_>; 4]) -> anyhow::Result<Infallible> {
        self.check_state()?;
        self.ask(&Report::Replace, &descriptors)?;
        crash()
    }

    /// See `Report::Ready`.
    pub fn report_ready(&self) -> anyhow::Result<()> {
        self.ask(&Report::Ready, &[])
    }

    /// Ends a worker that cannot continue the mount, so that the keeper starts another.
    pub fn give_up(&self, error: &anyhow::Error) -> ! {
        tracing::error!("{error:#}");
        messages::send(&self.to_keeper, &Report::Failed(format!("{error:#}")), &[]).ok();
        crash()
    }
}
