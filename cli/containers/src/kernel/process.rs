//! Running the system's tools, and the life of brickctl's background processes.

use anyhow::{Context as _, bail};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Looks in PATH and in the directories of system programs.
pub fn find_program(name: &str, package: &str) -> anyhow::Result<PathBuf> {
    #[allow(clippy::disallowed_methods, reason = "PATH is a standard variable")]
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let found = directories.map(|directory| directory.join(name)).find(|program| program.is_file());
    found.with_context(|| format!("{name} is not installed; install the package {package}"))
}

/// Runs a tool. Any exit code other than `good_codes` is an error that quotes the tool's last words.
pub fn run_tool(command: &mut Command, good_codes: &[i32]) -> anyhow::Result<()> {
    let name = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {name}"))?;
    if output.status.code().is_some_and(|code| good_codes.contains(&code)) {
        return Ok(());
    }
    let text = String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    bail!(
        "{name} failed ({}): {}",
        output.status,
        lines[lines.len().saturating_sub(2)..].join(" ").replace(char::is_control, "")
    )
}

/// `brickctl container ROLE`, for a background process.
pub fn own_command(role: &str) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["container", role]).current_dir("/");
    Ok(command)
}

/// A descriptor that keeps naming the process after its PID has been reused. It becomes readable when the process exits.
pub fn open_process(pid: i32) -> Option<OwnedFd> {
    rustix::process::pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()
}

/// Returns false if the timeout has passed.
pub fn wait_until_readable(fd: impl AsFd, timeout: Option<Duration>) -> io::Result<bool> {
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    let wait = || rustix::event::poll(&mut [PollFd::new(&fd, PollFlags::IN)], timeout.as_ref());
    Ok(rustix::io::retry_on_intr(wait)? > 0)
}

/// Lets this process outlive the signals of a logout or shutdown, so that a container can still stop cleanly. It also
/// exempts the process from the OOM killer, where root may do that.
pub fn ignore_termination() -> io::Result<()> {
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _inside = runtime.enter();
    // Tokio never removes a handler that it has installed.
    [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()]
        .into_iter()
        .try_for_each(|kind| signal(kind).map(drop))
}

/// Appends a line with the time to standard error.
pub fn log(text: &str) {
    use std::io::Write as _;
    let line = format!("{} {text}\n", brickfs_admin::clock::date(brickfs_admin::clock::now_ms()));
    let _ = io::stderr().write_all(line.as_bytes()); // a full /run must not stop a container
}
