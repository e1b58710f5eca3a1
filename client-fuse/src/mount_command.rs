//! The pipe between a mount command and the background process that it has started. The process writes one message and
//! closes the pipe: `UP`, `WARNED` and a warning, `DEFERRED` and a reason, or an error.

use anyhow::{Context as _, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::fs::File;
use std::io::{PipeReader, Read as _, Write as _};
use std::os::fd::{FromRawFd as _, OwnedFd};

const UP: &str = "up";
const WARNED: &str = "up\0";
const DEFERRED: &str = "\0";
const INTERRUPTED: &str = "the mount command was interrupted";

/// The command's side: waits for the message of the process `pid`.
pub fn wait_for_outcome(mut pipe: PipeReader, pid: u32) -> anyhow::Result<()> {
    let mut message = String::new();
    pipe.read_to_string(&mut message).context("cannot read the status of the mount process")?;
    if let Some(warning) = message.strip_prefix(WARNED) {
        eprintln!("brickfs: {warning}");
        return Ok(());
    }
    match (message.as_str(), message.strip_prefix(DEFERRED)) {
        (UP, _) => {}
        (_, Some(reason)) => {
            eprintln!("brickfs: not mounted yet; process {pid} keeps trying in the background: {reason}")
        }
        ("", _) => bail!("the mount process exited unexpectedly; see its log"),
        (reason, _) => bail!("{reason}"),
    }
    Ok(())
}

/// The process's side. It has no pipe in the foreground, or once the command has its answer.
pub struct MountCommand(Option<File>);

impl MountCommand {
    /// Takes over the descriptor of `--status-fd`.
    #[allow(unsafe_code)]
    pub fn inherit(fd: Option<i32>) -> MountCommand {
        MountCommand(fd.map(|fd| {
            // SAFETY: `run_background` opened the pipe for this process alone; nothing else here owns it.
            let fd = unsafe { OwnedFd::from_raw_fd(fd) };
            rustix::io::fcntl_setfd(&fd, rustix::io::FdFlags::CLOEXEC).ok();
            fd.into()
        }))
    }

    /// Whether a command still expects an answer.
    pub fn is_waiting(&self) -> bool {
        self.0.is_some()
    }

    /// Fails if the command has ended without its answer.
    pub fn check_not_interrupted(&self) -> anyhow::Result<()> {
        let Some(pipe) = &self.0 else { return Ok(()) };
        let mut polled = [PollFd::new(pipe, PollFlags::empty())];
        rustix::event::poll(&mut polled, Some(&Timespec::default())).ok();
        ensure!(!polled[0].revents().contains(PollFlags::ERR), INTERRUPTED);
        Ok(())
    }

    /// Lets the command succeed before anything is mounted, unless it belongs to a systemd mount unit. That unit would
    /// fail, and with it every service that needs the volume, so its command keeps waiting.
    pub fn continue_in_background(&mut self, reason: &str) -> anyhow::Result<()> {
        if !self.is_waiting() || is_in_mount_unit() { Ok(()) } else { self.answer(&format!("{DEFERRED}{reason}")) }
    }

    /// Lets the command succeed. Fails if it has been interrupted.
    pub fn report_mounted(&mut self, warning: Option<&str>) -> anyhow::Result<()> {
        self.answer(&warning.map_or_else(|| UP.to_owned(), |warning| format!("{WARNED}{warning}")))
    }

    /// Lets the command fail.
    pub fn report_failure(&mut self, error: &anyhow::Error) {
        self.answer(&format!("{error:#}")).ok();
    }

    fn answer(&mut self, message: &str) -> anyhow::Result<()> {
        self.0.take().map_or(Ok(()), |mut pipe| pipe.write_all(message.as_bytes()).context(INTERRUPTED))
    }
}

/// systemd names the control group of each unit after the unit.
fn is_in_mount_unit() -> bool {
    std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| groups.lines().any(|line| line.ends_with(".mount")))
}
