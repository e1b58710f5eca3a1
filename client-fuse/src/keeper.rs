//! The keeper: the process that was started. It holds `/dev/fuse` open, and forks a *worker* that mounts and serves.
//!
//! ```text
//!   fork ──▶ worker runs ── exits, or dies unmounted ──▶ the keeper ends in the same way
//!    ▲            │ is killed or panics
//!    └────────────┘
//! ```
//!
//! When a worker dies, the kernel fails the requests that it had read, and queues new ones for the next. No request is ever
//! given to a second worker, because an append or a rename could run twice. The keeper has one thread and sends no request
//! to the mount or the network. A worker dies with it.

use crate::device::{Device, Watched};
use crate::kernel_mount::MountPoint;
use crate::ledger::Memory;
use crate::mount_command::MountCommand;
use crate::record_log::RecordLog;
use anyhow::Context as _;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, Signal, WaitOptions, kill_process};
use std::io;
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The exit code of a worker that wants to be replaced. Rust uses it for a panic.
const EXIT_CRASHED: i32 = 101;
const FORWARDED: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::USR1];
/// How often the keeper checks whether a dead worker is stuck in the kernel.
const TICK: Duration = Duration::from_millis(500);
/// How long it then tries to free the worker before it aborts the connection.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// After so many workers in a row have lived for less than `PAUSE`, the next starts after a `PAUSE` in which requests fail.
const QUICK_DEATHS_MAX: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);

/// What the first worker tells the keeper once it has mounted.
#[derive(Clone)]
pub struct Handover {
    /// The mount's device number as `MAJOR:MINOR`, or empty.
    pub device_number: String,
    /// The kernel's INIT request.
    pub init: Vec<u8>,
}

impl Handover {
    fn encode(&self) -> Vec<u8> {
        [self.device_number.as_bytes(), &self.init].join(&0)
    }

    fn decode(message: &[u8]) -> Option<Handover> {
        let mut parts = message.splitn(2, |byte| *byte == 0);
        let device_number = String::from_utf8(parts.next()?.to_vec()).ok()?;
        Some(Handover { device_number, init: parts.next()?.to_vec() })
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
    to_keeper: UnixDatagram,
}

impl Worker {
    /// From now on the keeper replaces this process if it dies.
    pub fn hand_over(&self, handover: &Handover) -> anyhow::Result<()> {
        self.to_keeper.send(&handover.encode()).map(drop).context("cannot reach the parent process")
    }
}

struct Keeper {
    /// For the next worker.
    next: Worker,
    point: MountPoint,
    from_worker: UnixDatagram,
    signals: OwnedFd,
    /// SIGTERM or SIGINT has come. A worker may have died before it obeyed.
    is_ending: bool,
}

/// Makes this process the keeper, and returns in each worker, which must call `accept_signals`. The process must have one
/// thread.
pub fn fork_workers(point: &MountPoint, command: &mut MountCommand) -> anyhow::Result<Worker> {
    let (to_keeper, from_worker) = UnixDatagram::pair().context("cannot create a socket pair")?;
    from_worker.set_nonblocking(true)?;
    let (memory, log) = (Memory::new()?, Arc::new(RecordLog::new()?));
    let next = Worker { device: Device::open()?, memory, log, generation: 0, handover: None, to_keeper };
    let signals = queue_signals().context("cannot watch for signals")?;
    let mut keeper = Keeper { next, point: point.clone(), from_worker, signals, is_ending: false };
    let Some(mut worker) = fork().context("cannot start the serving process")? else { return Ok(keeper.next) };
    // The command waits until the pipe is closed.
    *command = MountCommand::inherit(None);
    let mut quick_deaths = 0;
    loop {
        let (started, status) = (Instant::now(), keeper.wait_for(worker));
        let has_crashed = status.code().is_none_or(|code| code == EXIT_CRASHED);
        let can_restart = keeper.handover().is_some() && !keeper.next.log.has_overflowed();
        if !has_crashed || !can_restart || keeper.next.device.is_unmounted() {
            end_like(status);
        }
        tracing::warn!("the serving process {} has died ({status}); starting another", worker.as_raw_nonzero());
        keeper.next.generation += 1;
        quick_deaths = if started.elapsed() < PAUSE { quick_deaths + 1 } else { 0 };
        if quick_deaths >= QUICK_DEATHS_MAX {
            keeper.pause();
        }
        worker = loop {
            match fork() {
                Ok(Some(worker)) => break worker,
                Ok(None) => return Ok(keeper.next),
                Err(error) => tracing::error!("cannot start the serving process: {error}"),
            }
            keeper.pause();
        };
        if keeper.is_ending {
            kill_process(worker, Signal::TERM).ok();
        }
    }
}

impl Keeper {
    fn handover(&mut self) -> Option<&Handover> {
        let mut message = [0; 4096];
        if let Ok(length) = self.from_worker.recv(&mut message) {
            self.next.handover = Handover::decode(&message[..length]);
        }
        self.next.handover.as_ref()
    }

    /// Forwards signals until the worker has ended.
    fn wait_for(&mut self, worker: Pid) -> ExitStatus {
        let (mut blocked, mut sampled) = (Vec::new(), Instant::now());
        loop {
            let tick = Timespec::try_from(TICK).unwrap_or_default();
            rustix::event::poll(&mut [PollFd::new(&self.signals, PollFlags::IN)], Some(&tick)).ok();
            self.take_signals(Some(worker));
            if let Some(status) = reap(worker, WaitOptions::NOHANG) {
                return status;
            }
            if sampled.elapsed() < TICK {
                continue;
            }
            // A large process also takes long to exit, but its threads are running.
            let before = std::mem::replace(&mut blocked, blocked_threads(worker));
            sampled = Instant::now();
            if blocked.iter().any(|thread| before.contains(thread)) {
                if let Err(error) = self.free(worker) {
                    tracing::error!("the dead serving process cannot exit, so the mount ends: {error:#}");
                    self.abort();
                }
                return reap(worker, WaitOptions::empty()).unwrap_or(ExitStatus::from_raw(libc::SIGKILL));
            }
        }
    }

    /// A thread that drops cached pages or names waits, unkillably, for the requests that hold them. It keeps the dead
    /// worker's descriptors open, so those requests never fail by themselves. This fails all requests until it has exited.
    fn free(&mut self, worker: Pid) -> anyhow::Result<()> {
        tracing::warn!("the dead serving process waits for its own requests; failing them");
        let (device, started) = (self.next.device.try_clone()?, Instant::now());
        match device.refuse_unanswered() {
            // An older kernel. The thread is isolated (`relay`), so it waits for a request that is still queued.
            Ok(()) | Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(error.into()),
        }
        while !has_exited(worker) && device.watch(true, &self.signals, Some(TICK)) != Watched::Unmounted {
            self.take_signals(None);
            let is_stuck = started.elapsed() >= STUCK_TIMEOUT && !blocked_threads(worker).is_empty();
            anyhow::ensure!(!is_stuck, "it still waits in the kernel");
        }
        Ok(())
    }

    /// Ends the connection, and leaves a dead mount.
    fn abort(&mut self) {
        self.point.own_device = self.handover().map(|handover| handover.device_number.clone());
        if let Err(error) = self.point.abort() {
            tracing::error!("cannot abort the connection to the kernel: {error:#}; run 'umount -f'");
            // A request may be queued for the second time, so no other worker may start.
            std::process::exit(EXIT_CRASHED);
        }
    }

    /// Fails requests for a moment.
    fn pause(&mut self) {
        self.take_signals(None);
        match self.next.device.try_clone() {
            Ok(device) => _ = device.watch(true, &self.signals, Some(PAUSE)),
            Err(_) => std::thread::sleep(PAUSE),
        }
    }

    fn take_signals(&mut self, worker: Option<Pid>) {
        let mut info = [0; size_of::<libc::signalfd_siginfo>()];
        while rustix::io::read(&self.signals, &mut info).is_ok() {
            let number = i32::from_ne_bytes([info[0], info[1], info[2], info[3]]);
            if let Some(signal) = FORWARDED.into_iter().find(|signal| signal.as_raw() == number) {
                self.is_ending |= signal != Signal::USR1;
                worker.into_iter().for_each(|worker| kill_process(worker, signal).unwrap_or(()));
            }
        }
    }
}

fn reap(worker: Pid, options: WaitOptions) -> Option<ExitStatus> {
    let (_, status) = rustix::io::retry_on_intr(|| rustix::process::waitpid(Some(worker), options)).ok()??;
    Some(ExitStatus::from_raw(status.as_raw()))
}

/// Whether all threads have exited. It leaves the exit status to `reap`.
fn has_exited(worker: Pid) -> bool {
    use rustix::process::{WaitId, WaitIdOptions, waitid};
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(worker), options).is_ok_and(|status| status.is_some())
}

/// The threads that are in uninterruptible sleep after the main thread has exited.
fn blocked_threads(worker: Pid) -> Vec<PathBuf> {
    let has_state = |thread: &Path, state: char| {
        let status = std::fs::read_to_string(thread.join("status")).unwrap_or_default();
        status.lines().filter_map(|line| line.strip_prefix("State:\t")).any(|found| found.starts_with(state))
    };
    let main = PathBuf::from(format!("/proc/{}", worker.as_raw_nonzero()));
    if !has_state(&main, 'Z') {
        return Vec::new();
    }
    let threads = std::fs::read_dir(main.join("task")).into_iter().flatten().flatten();
    threads.map(|thread| thread.path()).filter(|thread| has_state(thread, 'D')).collect()
}

/// Returns `None` in the new worker.
#[allow(unsafe_code)]
fn fork() -> io::Result<Option<Pid>> {
    let keeper = rustix::process::getpid();
    // SAFETY: this process has one thread, so the child inherits no lock that is held.
    let pid = unsafe { libc::fork() };
    if pid != 0 {
        return if pid < 0 { Err(io::Error::last_os_error()) } else { Ok(Pid::from_raw(pid)) };
    }
    let is_tied = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).is_ok();
    if !is_tied || rustix::process::getppid() != Some(keeper) {
        crash();
    }
    // A panic would otherwise end one thread, and leave its requests unanswered.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        crash();
    }));
    Ok(None)
}

/// Ends a worker at once, so that the keeper starts another.
#[allow(unsafe_code)]
pub fn crash() -> ! {
    // SAFETY: it runs no code of this process any more.
    unsafe { libc::_exit(EXIT_CRASHED) }
}

/// Ends the keeper with a worker's exit code or signal.
#[allow(unsafe_code)]
fn end_like(status: ExitStatus) -> ! {
    if let Some(signal) = status.signal() {
        // The worker's core dump is the one to keep.
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable).ok();
        // SAFETY: the default action runs no code of this process.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
        accept_signals();
        // SAFETY: as above.
        unsafe { libc::raise(signal) };
    }
    // The first process of a container ignores its own signals.
    std::process::exit(status.code().unwrap_or(128 + status.signal().unwrap_or(0)))
}

/// Blocks or unblocks the keeper's signals, and returns their set.
#[allow(unsafe_code)]
fn mask_signals(how: libc::c_int) -> libc::sigset_t {
    // SAFETY: the set is plain data, which `sigemptyset` initialises before its other uses.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in FORWARDED.into_iter().chain([Signal::CHILD]) {
            libc::sigaddset(&raw mut set, signal.as_raw());
        }
        libc::pthread_sigmask(how, &raw const set, std::ptr::null_mut());
        set
    }
}

/// Returns a descriptor from which the keeper reads its signals.
#[allow(unsafe_code)]
fn queue_signals() -> io::Result<OwnedFd> {
    let set = mask_signals(libc::SIG_BLOCK);
    // SAFETY: no handler is installed, the set is initialised, and nothing else owns the new descriptor.
    unsafe {
        // If the caller has ignored it, the kernel would discard the exit status of workers.
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        match libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) {
            ..0 => Err(io::Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd)),
        }
    }
}

/// Delivers the signals that a worker has received since it was forked, and all later ones.
pub fn accept_signals() {
    mask_signals(libc::SIG_UNBLOCK);
}
