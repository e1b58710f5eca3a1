//! The supervisor: lets the container run only while the holder keeps confirming the lock.

use super::init::{Init, leave_callers_cgroup};
use super::tripwire::Tripwire;
use super::{FLUSH_TIMEOUT, Message, Run, uptime};
use crate::kernel::process::{ignore_termination, open_process, wait_until_readable};
use anyhow::Context as _;
use rustix::process::Pid;
use std::io::BufReader;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Two thirds of a mount's 15 s lease, so the container is frozen before another host can get the lock. A failover
/// between replicas takes about half as long.
fn freeze_after() -> Duration {
    brickfs_client::client_lease() * 2 / 3
}

const TICK: Duration = Duration::from_millis(200);
/// How long a stop waits for a volume that does not answer.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

enum Event {
    /// `None`: the holder has exited.
    Holder(Option<Message>),
    Hook(Message, UnixStream),
    MonitorExited,
}

struct Supervisor<'a> {
    run: &'a Run,
    monitor_pid: i32,
    holder: ChildStdin,
    events: Receiver<Event>,
    confirmed_at: Duration,
    init: Option<Init>,
    is_frozen: bool,
}

/// Runs until the container has exited or been killed.
pub fn supervise(run: &Run) -> anyhow::Result<()> {
    ignore_termination()?;
    let monitor_pid: i32 = run.args.step.parse().context("the monitor's PID")?;
    let monitor = open_process(monitor_pid).context("LXC's monitor has exited")?;
    let fifo = run.runtime.tripwire(monitor_pid);
    let tripwire = Tripwire::arm(&fifo, monitor_pid)?;
    let mut command = run.command("hold", Pid::from_raw(monitor_pid).context("the monitor's PID")?)?;
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start the holder")?;
    let (holder, replies) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
    let mut replies = BufReader::new(replies);
    let first = Message::receive(&mut replies);
    let _ = std::fs::remove_file(fifo); // the holder has opened it
    let Some(Message::Confirmed(confirmed_at)) = first else {
        child.wait()?; // it has logged why
        return Ok(());
    };
    let socket = run.runtime.socket(monitor_pid);
    let _ = std::fs::remove_file(&socket); // left by a killed supervisor, if there is one
    let listener = UnixListener::bind(&socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
    let (sender, events) = sync_channel(16);
    forward_hooks(listener, sender.clone());
    forward_exit(monitor, sender.clone());
    std::thread::spawn(move || {
        while let Some(message) = Message::receive(&mut replies) {
            let _ = sender.send(Event::Holder(Some(message))); // the receiver lives as long as the process
        }
        sender.send(Event::Holder(None)).is_ok()
    });
    Message::Done.send(std::io::stdout());
    let stop_hook = Supervisor { run, monitor_pid, holder, events, confirmed_at, init: None, is_frozen: false }.watch();
    drop(tripwire);
    // Before the reply: after a reboot of the container, the next supervisor uses the same path.
    let _ = std::fs::remove_file(&socket);
    if let Some(stream) = stop_hook {
        Message::Done.send(&stream);
    }
    Ok(())
}

fn forward_hooks(listener: UnixListener, events: SyncSender<Event>) {
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            if let Some(message) = Message::receive(&mut BufReader::new(&stream)) {
                let _ = events.send(Event::Hook(message, stream));
            }
        }
    });
}

fn forward_exit(process: OwnedFd, events: SyncSender<Event>) {
    std::thread::spawn(move || {
        if wait_until_readable(process, None).is_ok() {
            let _ = events.send(Event::MonitorExited);
        }
    });
}

impl Supervisor<'_> {
    /// Returns the stop hook's connection, if that ended the run.
    fn watch(mut self) -> Option<UnixStream> {
        loop {
            match self.events.recv_timeout(TICK) {
                Ok(Event::Holder(Some(Message::Confirmed(at)))) => self.confirmed_at = at,
                Ok(Event::Holder(Some(Message::Lost(reason)))) => return self.abort(&reason),
                Ok(Event::Holder(None)) => return self.abort("the process that held its lock has died"),
                Ok(Event::MonitorExited) => return self.abort("LXC's monitor has exited"),
                Ok(Event::Hook(Message::Started(pid), stream)) => self.admit(pid, &stream),
                Ok(Event::Hook(Message::Exited, stream)) => {
                    self.release();
                    return Some(stream);
                }
                _ => {}
            }
            self.freeze_or_thaw();
        }
    }

    fn is_confirmed(&self) -> bool {
        uptime().saturating_sub(self.confirmed_at) < freeze_after()
    }

    /// Without a reply, the hook fails the start.
    fn admit(&mut self, pid: i32, hook: &UnixStream) {
        let Some(init) = Init::open(pid).filter(|_| self.is_confirmed()) else { return };
        // The container has its own reference to the overlay by now, and it must be the only one.
        self.run.runtime.detach_rootfs();
        if let Err(error) = leave_callers_cgroup(self.monitor_pid) {
            self.run.log(&format!("it will end with the unit that started it: cannot change the cgroup: {error}"));
        }
        self.init = Some(init);
        if Message::Started(pid).send(&self.holder) {
            Message::Done.send(hook);
        }
    }

    fn freeze_or_thaw(&mut self) {
        let must_freeze = !self.is_confirmed();
        // With cgroup v1, `lxc-stop` alone cannot end a container that is frozen here.
        self.init.iter().filter(|init| self.is_frozen && init.is_killed()).for_each(Init::kill);
        let Some(init) = self.init.as_mut().filter(|_| must_freeze != self.is_frozen) else { return };
        self.is_frozen = must_freeze;
        match (init.set_frozen(must_freeze), must_freeze) {
            (Ok(()), true) => self.run.log("frozen: the volume has not confirmed its lock for 10 s"),
            (Ok(()), false) => self.run.log("resumed: its lock is confirmed"),
            (Err(error), true) => {
                self.run.kill(Some(init), &format!("its lock is in doubt, and freezing failed: {error}"))
            }
            (Err(error), false) => self.run.log(&format!("cannot resume it: {error}")),
        }
    }

    fn abort(&mut self, reason: &str) -> Option<UnixStream> {
        self.run.kill(self.init.as_ref(), reason);
        self.release();
        None
    }

    /// Waits until the holder has recorded the stop and flushed the layer. So a start right after `lxc-stop` is not refused,
    /// and a host that shuts down loses nothing.
    fn release(&mut self) {
        if self.init.is_none() {
            self.run.runtime.detach_rootfs();
        }
        if !Message::Exited.send(&self.holder) {
            return;
        }
        let deadline = Instant::now() + if self.is_confirmed() { FLUSH_TIMEOUT } else { STOP_TIMEOUT };
        while let Ok(event) = self.events.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            if matches!(event, Event::Holder(None | Some(Message::Done))) {
                return;
            }
        }
    }
}
