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
//!
//! A worker can also ask to be replaced by another program (`upgrade`). That program is on trial until it reports that it is
//! ready. If it ends or is late, the last program takes over again. The keeper itself is never replaced.

use crate::device::{Device, Watched};
use crate::kernel_mount::MountPoint;
use crate::ledger::Memory;
use crate::mount_command::MountCommand;
use crate::record_log::RecordLog;
use crate::worker::{Report, Upgrade, Worker};
use crate::{launch, messages};
use anyhow::Context as _;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, Signal, WaitOptions, kill_process};
use std::io;
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};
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
/// For how long a new program may keep the mount waiting. That is a third of the lease on its locks.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);

struct Keeper {
    /// For the next worker.
    next: Worker,
    point: MountPoint,
    from_worker: UnixDatagram,
    signals: OwnedFd,
    /// SIGTERM or SIGINT has come. A worker may have died before it obeyed.
    is_ending: bool,
    /// The program of the workers, unless that is the keeper's.
    program: Option<OwnedFd>,
    /// The program that the running worker has asked to be replaced by.
    offered: Option<OwnedFd>,
    /// The program of the running worker while that is on trial, and when the trial ends.
    trial: Option<(OwnedFd, Instant)>,
}

/// Makes this process the keeper, and returns in each worker, which must call `accept_signals`. The process must have one
/// thread.
pub fn fork_workers(point: &MountPoint, command: &mut MountCommand) -> anyhow::Result<Worker> {
    let (to_keeper, from_worker) = UnixDatagram::pair().context("cannot create a socket pair")?;
    from_worker.set_nonblocking(true)?;
    let (memory, log) = (Memory::new()?, Arc::new(RecordLog::new()?));
    let next = Worker { device: Device::open()?, memory, log, generation: 0, handover: None, upgrade: None, to_keeper };
    let signals = queue_signals().context("cannot watch for signals")?;
    let mut keeper = Keeper {
        next,
        point: point.clone(),
        from_worker,
        signals,
        is_ending: false,
        program: None,
        offered: None,
        trial: None,
    };
    let Some(mut worker) = fork().context("cannot start the serving process")? else { return Ok(keeper.next) };
    // The command waits until the pipe is closed.
    *command = MountCommand::inherit(None);
    let mut quick_deaths = 0;
    loop {
        let (started, status) = (Instant::now(), keeper.wait_for(worker));
        keeper.next.generation += 1;
        if !keeper.continue_upgrade(status) {
            let has_crashed = status.code().is_none_or(|code| code == EXIT_CRASHED);
            let can_restart = keeper.next.handover.is_some() && !keeper.next.log.has_overflowed();
            if !has_crashed || !can_restart || keeper.next.device.is_unmounted() {
                end_like(status);
            }
            tracing::warn!("the serving process {} has died ({status}); starting another", worker.as_raw_nonzero());
            quick_deaths = if started.elapsed() < PAUSE { quick_deaths + 1 } else { 0 };
            if quick_deaths >= QUICK_DEATHS_MAX {
                // If no program can use the state of an upgrade, a restart has to do without it.
                keeper.next.upgrade = None;
                keeper.pause();
            }
        }
        worker = loop {
            match fork() {
                Ok(Some(worker)) => break worker,
                Ok(None) => return Ok(keeper.into_worker()),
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
    /// In a new worker: executes its program, unless that is this one.
    fn into_worker(self) -> Worker {
        let Some(program) = self.trial.as_ref().map(|(program, _)| program).or(self.program.as_ref()) else {
            return self.next;
        };
        let Err(error) = launch::exec(program, &self.next, &self.point);
        self.next.give_up(&error)
    }

    /// Takes the messages of the running worker.
    fn take_reports(&mut self) {
        while let Ok((report, descriptors)) = messages::receive(&self.from_worker) {
            match (report, <[OwnedFd; 4]>::try_from(descriptors)) {
                (Report::Mounted(handover), _) => self.next.handover = Some(handover),
                (Report::Replace, Ok([program, rest @ ..])) => {
                    (self.offered, self.next.upgrade) = (Some(program), Some(Upgrade::new(rest, None)));
                    self.reply(true);
                }
                (Report::Replace, Err(_)) => self.reply(false),
                (Report::Failed(reason), _) => self.fail_trial(format!("the new program has failed: {reason}")),
                (Report::Ready, _) => {
                    let is_late =
                        self.trial.is_some() && self.next.upgrade.as_ref().is_some_and(|it| it.failure.is_some());
                    if !is_late {
                        self.program = self.trial.take().map(|(program, _)| program).or(self.program.take());
                        self.next.upgrade = None;
                    }
                    self.reply(!is_late);
                }
            }
        }
    }

    fn reply(&self, is_accepted: bool) {
        // A worker that has died needs none.
        messages::send(&self.from_worker, &is_accepted, &[]).ok();
    }

    /// Keeps the first reason why the program on trial has failed.
    fn fail_trial(&mut self, reason: String) {
        if let Some(upgrade) = self.next.upgrade.as_mut().filter(|_| self.trial.is_some()) {
            upgrade.failure.get_or_insert(reason);
        }
    }

    /// A worker has ended. Returns whether it has asked for a successor, or has failed its trial.
    fn continue_upgrade(&mut self, status: ExitStatus) -> bool {
        self.take_reports();
        // The next worker must not find a reply that was meant for this one.
        while rustix::net::recv(&self.next.to_keeper, &mut [0; 8], rustix::net::RecvFlags::DONTWAIT).is_ok() {}
        self.fail_trial(format!("the new program has ended ({status})"));
        let has_failed = self.trial.is_some();
        self.trial = self.offered.take().map(|program| (program, Instant::now() + TRIAL_TIMEOUT));
        has_failed || self.trial.is_some()
    }

    /// Forwards signals until the worker has ended.
    fn wait_for(&mut self, worker: Pid) -> ExitStatus {
        let (mut blocked, mut sampled) = (Vec::new(), Instant::now());
        loop {
            let tick = Timespec::try_from(TICK).unwrap_or_default();
            let mut polled =
                [self.signals.as_fd(), self.from_worker.as_fd()].map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN));
            rustix::event::poll(&mut polled, Some(&tick)).ok();
            self.take_signals(Some(worker));
            if let Some(status) = reap(worker, WaitOptions::NOHANG) {
                return status;
            }
            self.take_reports();
            if self.trial.as_ref().is_some_and(|(_, end)| *end <= Instant::now()) {
                self.fail_trial(format!("the new program was not ready after {} s", TRIAL_TIMEOUT.as_secs()));
                kill_process(worker, Signal::KILL).ok();
            }
            if sampled.elapsed() < TICK {
                continue;
            }
            // A large process also takes long to exit, but its threads are running.
            let before = std::mem::replace(&mut blocked, blocked_threads(worker));
            sampled = Instant::now();
            // No notification runs during an upgrade, and `free` would fail the waits for locks that a successor continues.
            if self.next.upgrade.is_none() && blocked.iter().any(|thread| before.contains(thread)) {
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
        self.point.own_device = self.next.handover.as_ref().map(|handover| handover.device_number.clone());
        if let Err(error) = self.point.abort() {
            tracing::error!("cannot abort the connection to the kernel: {error:#}; run 'umount -f'");
            // A request may be queued for the second time, so no other worker may start.
            std::process::exit(EXIT_CRASHED);
        }
    }

    /// Fails requests for a moment. This uses no clone of the device, because the workers may be dying for lack of one.
    fn pause(&mut self) {
        self.take_signals(None);
        self.next.device.watch(true, &self.signals, Some(PAUSE));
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
    crash_on_panic();
    Ok(None)
}

/// A panic would otherwise end one thread of a worker, and leave its requests unanswered.
pub fn crash_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        crash();
    }));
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
