//! Processes, known by descriptor and never by a reused number.

use crate::eventually::eventually_ok;
use anyhow::{Context as _, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A process that is there.
pub struct Process {
    pid: u32,
    pidfd: OwnedFd,
}

impl Process {
    /// The process with this number.
    pub fn open(pid: u32) -> anyhow::Result<Process> {
        let raw = i32::try_from(pid).ok().and_then(Pid::from_raw).context("not a process number")?;
        let pidfd = pidfd_open(raw, PidfdFlags::empty()).with_context(|| format!("process {pid}"))?;
        Ok(Process { pid, pidfd })
    }

    /// Its number.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends a signal; one that is gone already does not mind. After SIGSTOP, waits until no thread can run.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Ok(()) if signal == Signal::STOP => self.wait_until_stopped(),
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("signal to process {}", self.pid)),
        }
    }

    /// One thread receives SIGSTOP and stops the others. Until it gets a CPU, they go on serving requests.
    fn wait_until_stopped(&self) -> anyhow::Result<()> {
        eventually_ok(&format!("process {} has stopped", self.pid), SIGNAL_TIMEOUT, || {
            let states = thread_states(self.pid);
            // A thread that waits for a frozen disk stays in D, and stops before it returns from the kernel.
            let has_stopped = states.contains(['T', 't']) && !states.contains(['R', 'S']);
            ensure!(has_stopped || states.is_empty(), "its threads have the states {states}");
            Ok(())
        })
    }

    /// Whether it ends within `timeout`. Nobody needs to have collected its exit status.
    pub fn has_ended_within(&self, timeout: Duration) -> anyhow::Result<bool> {
        let deadline = Instant::now() + timeout;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let left = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
            match poll(&mut [PollFd::new(&self.pidfd, PollFlags::IN)], Some(&left)) {
                Ok(ready) => return Ok(ready > 0),
                Err(rustix::io::Errno::INTR) => (),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// SIGKILL, and waits for its end. After the shutdown of a btrfs, the kernel can hold a process until the next
    /// periodic commit, which comes every 30 s.
    pub fn kill(&self) -> anyhow::Result<()> {
        self.signal(Signal::KILL)?;
        ensure!(self.has_ended_within(Duration::from_secs(60))?, "process {} does not end after SIGKILL", self.pid);
        Ok(())
    }
}

/// The state letter of a process as /proc shows it; `None` if there is none, or only its exit status is left.
pub fn state_of(pid: u32) -> Option<char> {
    // Not `stat`: reading that waits for a program that is being started, which may wait for a mount.
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let state = status.lines().find_map(|line| line.strip_prefix("State:"))?.trim().chars().next()?;
    (!matches!(state, 'Z' | 'X')).then_some(state)
}

/// The state letter of each live thread of a process.
fn thread_states(pid: u32) -> String {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| state_of(thread.file_name().to_str()?.parse().ok()?)).collect()
}

/// The kernel function in which a process sleeps, such as `request_wait_answer`.
pub fn sleeping_in(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/wchan")).unwrap_or_default()
}

/// Whether a thread of a process waits to change a frozen file system.
pub fn waits_for_frozen(pid: u32) -> bool {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    tasks.map(|task| fs::read_to_string(task.path().join("wchan"))).any(|wchan| {
        // Where the kernel keeps those that want to write, since 5.6.
        wchan.is_ok_and(|wchan| wchan == "percpu_rwsem_wait")
    })
}

fn live_processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(|pid| state_of(*pid).is_some())
}

fn parent_of(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// The child that serves the mount of a `brickfs`. Release 0.3 and mounts of other users than root have none.
pub fn worker_of(pid: u32) -> Option<u32> {
    live_processes().find(|child| parent_of(*child) == Some(pid))
}

/// Live processes of a program, such as `brickd`, one of whose arguments lies in `directory`. A mount counts once, with its
/// main process.
pub fn find_processes(program: &str, directory: &Path) -> Vec<u32> {
    let line = |pid: u32| fs::read(format!("/proc/{pid}/cmdline")).ok();
    let is_worker = |pid: u32| program == "brickfs" && parent_of(pid).and_then(line) == line(pid);
    live_processes().filter(|pid| is_process_of(*pid, program, directory) && !is_worker(*pid)).collect()
}

fn is_process_of(pid: u32, program: &str, directory: &Path) -> bool {
    let Ok(cmdline) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let mut args = cmdline.split(|byte| *byte == 0);
    let is_program =
        args.next().is_some_and(|path| path.rsplit(|byte| *byte == b'/').next() == Some(program.as_bytes()));
    is_program && args.any(|arg| Path::new(std::ffi::OsStr::from_bytes(arg)).starts_with(directory))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{ErrorKind, Read as _, Write as _};
    use std::os::unix::net::UnixStream;
    use std::process::Command;

    /// Echoes its standard input from a second thread. The main thread, which receives signals, is slow to get a CPU.
    const ECHO: &str = "
import os, threading
def echo():
    while byte := os.read(0, 1):
        os.write(0, byte)
    os._exit(0)
threading.Thread(target=echo).start()
os.nice(19)
threading.Event().wait()
";

    #[test]
    fn no_thread_runs_once_sigstop_has_been_sent() -> anyhow::Result<()> {
        let (mut ours, theirs) = UnixStream::pair()?;
        let mut child = Command::new("python3").args(["-c", ECHO]).stdin(OwnedFd::from(theirs)).spawn()?;
        let process = Process::open(child.id())?;
        ours.write_all(b"x").and_then(|()| ours.read_exact(&mut [0]))?;
        let checked = (0..200).try_for_each(|round| {
            process.signal(Signal::STOP)?;
            ours.write_all(b"x")?;
            let states = thread_states(process.pid());
            ours.set_nonblocking(true)?;
            let is_silent = ours.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            ensure!(is_silent && !states.contains(['R', 'S']), "round {round}: states {states}, silent: {is_silent}");
            ours.set_nonblocking(false)?;
            process.signal(Signal::CONT)?;
            Ok(ours.read_exact(&mut [0])?)
        });
        child.kill().and_then(|()| child.wait())?;
        checked
    }
}
