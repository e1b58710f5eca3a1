//! What ties a running container to its lock. LXC's hooks start it, so `lxc-start` and `lxc-stop` work as usual.
//!
//! ```text
//! LXC monitor ─▶ pre-start hook ─▶ supervisor ◀── pipes ──▶ holder ── lock, overlay ──▶ volume
//!             ─▶ start-host hook ─▶ (socket)
//!             ─▶ stop hook ───────▶ (socket)
//!             ─▶ post-stop hook: waits until the holder has exited
//! ```
//!
//! The holder owns the lock and does all I/O on the volume, so it can hang. The supervisor never touches the volume: it
//! freezes the container when the holder stops confirming the lock, and kills it when the lock is lost. They are two
//! processes so that each can kill the container if the other dies. If both die, the `tripwire` does.

mod holder;
mod hooks;
mod init;
mod supervisor;
mod tripwire;

pub use holder::hold;
pub use hooks::run_hook;
pub use supervisor::supervise;

use crate::kernel::process;
use crate::lxc::{Lxc, Runtime};
use crate::options::{HookOptions, Locations};
use anyhow::Context as _;
use init::Init;
use rustix::process::Pid;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// How long LXC's hooks wait for a stopped container's data to reach the volume.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(100);

/// One run of a container on this host.
#[derive(Clone)]
pub struct Run {
    store: PathBuf,
    lxc: Lxc,
    runtime: Runtime,
    args: HookOptions,
}

impl Run {
    /// Reads the arguments that the config passes. Does not touch the volume.
    pub fn new(locations: &Locations, args: &HookOptions) -> anyhow::Result<Run> {
        crate::store::check_name("container", &args.name)?;
        anyhow::ensure!(crate::store::is_id(&args.id), "{:?} is not a container's ID", args.id);
        let lxc = Lxc::new(locations.lxcpath.as_deref())?;
        let store = locations.store.clone().context("--store is missing")?;
        Ok(Run { store, runtime: lxc.runtime(&args.id), lxc, args: args.clone() })
    }

    /// The command line of the supervisor or the holder.
    fn command(&self, role: &str, monitor: Pid) -> anyhow::Result<Command> {
        let mut command = process::own_command(role)?;
        command.arg("--store").arg(&self.store).arg("--lxcpath").arg(&self.lxc.path);
        command.args([&monitor.as_raw_nonzero().to_string(), &self.args.name, &self.args.id]);
        Ok(command)
    }

    /// Appends a line to the run's log.
    fn log(&self, text: &str) {
        process::log(&format!("container '{}': {text}", self.args.name));
    }

    /// Kills the container, if it has an init yet.
    fn kill(&self, init: Option<&Init>, reason: &str) {
        self.log(&format!("killing it: {reason}"));
        init.into_iter().for_each(Init::kill);
    }
}

/// A line between the hooks, the supervisor and the holder.
#[derive(Clone, PartialEq, Eq)]
enum Message {
    /// From the holder: the lock was held at this [`uptime`]. The first one also says that the overlay is mounted.
    Confirmed(Duration),
    /// From the holder: why the container must die.
    Lost(String),
    /// To the holder: the PID of the container's init.
    Started(i32),
    /// To the holder: the container has exited.
    Exited,
    /// The reply to `Exited`, and the supervisor's reply to every hook.
    Done,
}

impl Message {
    /// Returns false if the receiver is gone.
    fn send(&self, mut to: impl std::io::Write) -> bool {
        let line = match self {
            Message::Confirmed(at) => format!("confirmed {}\n", at.as_millis()),
            Message::Lost(reason) => format!("lost {reason}\n"),
            Message::Started(pid) => format!("started {pid}\n"),
            Message::Exited => "exited\n".to_owned(),
            Message::Done => "done\n".to_owned(),
        };
        to.write_all(line.as_bytes()).and_then(|()| to.flush()).is_ok()
    }

    /// Returns `None` if the sender is gone.
    fn receive(from: &mut impl std::io::BufRead) -> Option<Message> {
        let mut line = String::new();
        from.read_line(&mut line).ok()?;
        match line.trim_end().split_once(' ').unwrap_or((line.trim_end(), "")) {
            ("confirmed", at) => Some(Message::Confirmed(Duration::from_millis(at.parse().ok()?))),
            ("lost", reason) => Some(Message::Lost(reason.to_owned())),
            ("started", pid) => Some(Message::Started(pid.parse().ok()?)),
            ("exited", _) => Some(Message::Exited),
            ("done", _) => Some(Message::Done),
            _ => None,
        }
    }
}

/// A clock that all processes of a host share, and that keeps running while the host is suspended.
fn uptime() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::try_from(now).unwrap_or_default()
}
