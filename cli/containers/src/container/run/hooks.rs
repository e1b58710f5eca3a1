//! The hooks that LXC's monitor calls.

use super::{FLUSH_TIMEOUT, Message, Run};
use crate::store::lock::{self, Access};
use anyhow::{Context as _, bail, ensure};
use rustix::process::Pid;
use std::fs::File;
use std::io::{BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

/// Runs the hook that the arguments name.
pub fn run_hook(run: &Run) -> anyhow::Result<()> {
    let monitor = rustix::process::getppid().context("the hook has no parent")?;
    let result = match run.args.step.as_str() {
        "pre-start" => start_supervisor(run, monitor),
        "start-host" => report_init(run, monitor),
        "stop" => {
            tell(run, monitor, &Message::Exited); // there is no supervisor after a refused start or a lost lock
            Ok(())
        }
        "post-stop" => wait_for_holder(run, monitor),
        other => bail!("there is no hook {other:?}"),
    };
    // LXC shows a hook's output only in its debug log. The monitor of `lxc-start --foreground` has the user's terminal.
    let terminal = || File::options().append(true).open(format!("/proc/{}/fd/2", monitor.as_raw_nonzero()));
    if let Err(error) = &result
        && let Ok(mut terminal) = terminal()
    {
        let _ = writeln!(terminal, "brickctl: {error:#}");
    }
    result
}

/// Returns once the lock is held and the overlay is mounted.
#[allow(clippy::disallowed_methods, reason = "LXC passes its arguments to hooks this way")]
fn start_supervisor(run: &Run, monitor: Pid) -> anyhow::Result<()> {
    let name = &run.args.name;
    ensure!(
        std::env::var("LXC_NAME").is_ok_and(|started| started == *name),
        "this config belongs to container '{name}'; to copy a container, use 'brickctl container clone'"
    );
    run.runtime.create()?;
    let log = File::options().create(true).append(true).open(run.runtime.log())?;
    log.set_len(0)?;
    let mut command = run.command("supervise", monitor)?;
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    let output = command.spawn().context("cannot start the supervisor")?.stdout.context("no pipe")?;
    if Message::receive(&mut BufReader::new(output)) == Some(Message::Done) {
        return Ok(());
    }
    bail!(
        run.runtime
            .last_error()
            .unwrap_or_else(|| format!("the supervisor failed; see {}", run.runtime.log().display()))
    )
}

/// The last check before the container's init runs.
fn report_init(run: &Run, monitor: Pid) -> anyhow::Result<()> {
    #[allow(clippy::disallowed_methods, reason = "LXC passes its arguments to hooks this way")]
    let init = std::env::var("LXC_PID").ok().and_then(|pid| pid.parse().ok()).context("LXC has not set LXC_PID")?;
    ensure!(
        tell(run, monitor, &Message::Started(init)),
        "lost the lock on container '{}' during its start",
        run.args.name
    );
    Ok(())
}

/// Keeps `lxc-start` from exiting before the container is recorded as stopped.
fn wait_for_holder(run: &Run, monitor: Pid) -> anyhow::Result<()> {
    let path = run.runtime.holder_lock(monitor.as_raw_nonzero().get());
    let Ok(file) = lock::open(&path) else { return Ok(()) };
    let _ = std::fs::remove_file(path); // `container rm` may have done it
    lock::wait(&file, Access::Exclusive, FLUSH_TIMEOUT).ok().context("the volume has not recorded the container's stop")
}

/// Returns whether the supervisor has acknowledged the message.
fn tell(run: &Run, monitor: Pid, message: &Message) -> bool {
    let Ok(stream) = UnixStream::connect(run.runtime.socket(monitor.as_raw_nonzero().get())) else { return false };
    stream.set_read_timeout(Some(FLUSH_TIMEOUT)).is_ok()
        && message.send(&stream)
        && Message::receive(&mut BufReader::new(&stream)) == Some(Message::Done)
}
