//! Starts a worker from another program than the keeper's, after an upgrade. It gets what a forked worker inherits.
//!
//! A keeper is never replaced, so all later releases have to understand `Launch` and the mount's command line.

use crate::device::Device;
use crate::kernel_mount::MountPoint;
use crate::ledger::Memory;
use crate::record_log::RecordLog;
use crate::worker::{Handover, Upgrade, Worker};
use anyhow::{Context as _, ensure};
use rustix::fs::MemfdFlags;
use rustix::io::{FdFlags, fcntl_setfd};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;

/// Has the descriptor of a file with the `Launch`, as JSON.
const VARIABLE: &str = "BRICKFS_LAUNCH";

/// A `Worker`, with the numbers of its descriptors.
#[derive(Serialize, Deserialize)]
struct Launch {
    point: MountPoint,
    device: RawFd,
    releases: VecDeque<(u64, u64)>,
    ledger: RawFd,
    records: RawFd,
    generation: u64,
    handover: Option<Handover>,
    keeper: RawFd,
    /// The device, state and command of an `Upgrade`, and its failure.
    upgrade: Option<([RawFd; 3], Option<String>)>,
}

fn pass(descriptor: impl AsFd) -> anyhow::Result<RawFd> {
    fcntl_setfd(&descriptor, FdFlags::empty())?;
    Ok(descriptor.as_fd().as_raw_fd())
}

/// Replaces a newly forked worker with `program`.
pub fn exec(program: &OwnedFd, worker: &Worker, point: &MountPoint) -> anyhow::Result<Infallible> {
    let shared = |memory: Memory| pass(memory.file().context("the mount's state is not in a file")?);
    let upgrade = worker.upgrade.as_ref().map(|Upgrade { device, state, command, failure }| {
        anyhow::Ok(([pass(device)?, pass(state)?, pass(command)?], failure.clone()))
    });
    let launch = Launch {
        point: point.clone(),
        device: pass(&worker.device)?,
        releases: worker.device.take_releases(),
        ledger: shared(worker.memory)?,
        records: shared(worker.log.memory())?,
        generation: worker.generation,
        handover: worker.handover.clone(),
        keeper: pass(&worker.to_keeper)?,
        upgrade: upgrade.transpose()?,
    };
    let mut file = File::from(rustix::fs::memfd_create("brickfs-launch", MemfdFlags::empty())?);
    file.write_all(&serde_json::to_vec(&launch)?)?;
    file.rewind()?;
    let (mut command, mut arguments) =
        (Command::new(format!("/proc/self/fd/{}", program.as_raw_fd())), std::env::args_os());
    command.arg0(arguments.next().unwrap_or_default()).args(arguments).env(VARIABLE, file.as_raw_fd().to_string());
    Err(command.exec()).context("cannot execute it")
}

/// What `exec` has passed, if it has started this process. To be called once, before any file is opened.
#[allow(clippy::disallowed_methods, reason = "the keeper passes the descriptor this way")]
pub fn inherited() -> Option<anyhow::Result<(Worker, MountPoint)>> {
    std::env::var_os(VARIABLE).map(|number| read(number).context("cannot continue the mount"))
}

#[allow(unsafe_code)]
fn take(number: RawFd) -> anyhow::Result<OwnedFd> {
    // SAFETY: this only sets a flag, and fails unless the descriptor is open.
    ensure!(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) } == 0, "descriptor {number} is not open");
    // SAFETY: it was inherited, nothing else in this process knows of it, and a `Launch` names each descriptor once.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

fn read(number: OsString) -> anyhow::Result<(Worker, MountPoint)> {
    // The kernel has named this process after the descriptor of its program.
    rustix::thread::set_name(c"brickfs")?;
    let file = File::from(take(number.to_string_lossy().parse()?)?);
    let launch: Launch = serde_json::from_str(&std::io::read_to_string(file)?)?;
    let upgrade = launch.upgrade.map(|([device, state, command], failure)| {
        anyhow::Ok(Upgrade::new([take(device)?, take(state)?, take(command)?], failure))
    });
    let worker = Worker {
        device: Device::inherit(take(launch.device)?, launch.releases),
        memory: Memory::open(take(launch.ledger)?)?,
        log: Arc::new(RecordLog::open(Memory::open(take(launch.records)?)?)),
        generation: launch.generation,
        handover: launch.handover,
        upgrade: upgrade.transpose()?,
        to_keeper: take(launch.keeper)?.into(),
    };
    Ok((worker, launch.point))
}
