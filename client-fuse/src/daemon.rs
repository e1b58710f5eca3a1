//! Mounting, in the foreground or in the background: the command returns when the mount answers.

use crate::adapter::Mount;
use crate::cli::MountPlan;
use crate::feed::Feed;
use crate::keeper;
use crate::kernel_mount::{MountPoint, change_flags, is_root};
use crate::ledger::SharedLedger;
use crate::linux::Linux;
use crate::logging;
use crate::mount_command::{MountCommand, wait_for_outcome};
use crate::reach::Connected;
use crate::readahead;
use crate::restart;
use crate::serving::Parts;
use crate::upgrade;
use crate::waiting::{Reached, wait_for_volume};
use crate::worker::{Handover, Worker};
use anyhow::{Context as _, anyhow, bail};
use brickfs_client::open_files;
use brickfs_client::records::Records;
use brickfs_client::stderr_log::print_error;
use brickfs_client::volume::Volume;
use brickfs_common::fop::ObjectRef;
use brickfs_common::writeback::Failures;
use brickfs_mount::{ATTRIBUTE_TIMEOUT, Fs, Inheritance, TIMEOUT};
use fuser::{INodeNo, Session};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

/// A mount that has ended waits this long for an answer to the writes that programs have left.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(60);

/// Changes the flags of a mount that is there.
pub fn remount(plan: &MountPlan) -> anyhow::Result<()> {
    change_flags(&plan.mountpoint, plan.namespace.as_deref(), &plan.kernel)?;
    if plan.hides_snapshots {
        print_error(
            "brickfs: a remount does not apply nosnapdir; if the mount was made without it, unmount and mount again",
        );
    }
    Ok(())
}

/// Starts this program again in a process group of its own, which no signal of the terminal reaches, and waits until it has mounted
/// or failed. It stays in this session: with autogroups a thread that polls gives its CPU to those of its own session alone.
pub fn run_background(plan: &MountPlan) -> anyhow::Result<()> {
    let (reader, writer) = std::io::pipe().context("cannot create a pipe")?;
    let writer_fd = writer.as_raw_fd();
    let mut command = Command::new(std::env::current_exe().context("cannot find this program")?);
    command.args(std::env::args_os().skip(1)).arg("--foreground").arg("--status-fd").arg(writer_fd.to_string());
    command.args(plan.is_helper.then_some("--mount-helper"));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).current_dir("/");
    // Names are made absolute, since the mount's process leaves this directory.
    rustix::io::fcntl_setfd(&writer, rustix::io::FdFlags::empty())
        .context("cannot pass the pipe to the mount process")?;
    command.process_group(0);
    command.env("BRICKFS_MOUNTPOINT", std::path::absolute(&plan.mountpoint)?);
    if let Some(socket) = &plan.socket {
        command.env("BRICKFS_MOUNT_SOCKET", std::path::absolute(socket)?);
    }
    let child = command.spawn().context("cannot start the mount process")?;
    drop(writer);
    wait_for_outcome(reader, child.id())
}

/// Mounts and serves until unmounted.
#[allow(clippy::disallowed_methods, reason = "the parent process passes the paths this way")]
pub fn run_foreground(plan: &MountPlan) -> anyhow::Result<()> {
    let mut plan = plan.clone();
    let mut command = MountCommand::inherit(plan.status_fd.take());
    let is_background = command.is_waiting();
    if let Some(path) = std::env::var_os("BRICKFS_MOUNTPOINT").filter(|_| is_background) {
        plan.mountpoint = path.into();
    }
    if is_background && plan.socket.is_some() {
        plan.socket = std::env::var_os("BRICKFS_MOUNT_SOCKET").map(Into::into).or(plan.socket);
    }
    let session = logging::start(&plan, is_background).and_then(|()| start(&plan, &mut command));
    run_until_unmounted(session.inspect_err(|error| command.report_failure(error)), is_background)
}

/// The same in a worker that the keeper has started from this program, after an upgrade.
pub fn run_launched(worker: Worker, point: MountPoint) -> anyhow::Result<()> {
    let plan = crate::cli::read_arguments_again().unwrap_or_else(|error| worker.give_up(&error));
    let (is_background, plan) = (plan.status_fd.is_some(), MountPlan { mountpoint: point.path.clone(), ..plan });
    // Programs depend on the mount, so it continues without a log if the file cannot be opened any more.
    logging::start(&plan, is_background).ok();
    keeper::crash_on_panic();
    open_files::prepare();
    run_until_unmounted(Ok(succeed(&plan, point, worker)), is_background)
}

fn run_until_unmounted(session: anyhow::Result<Serving>, is_background: bool) -> anyhow::Result<()> {
    // In the foreground `main` prints the error.
    let log = |error: &anyhow::Error| {
        if is_background {
            tracing::error!("{error:#}");
        }
    };
    let (session, volume, fs) = session.inspect_err(log)?;
    let ended = session.join();
    let (writing, holding) = (fs.clone(), fs.clone());
    run_until_silent(&volume, LAST_WRITES_TIMEOUT, async move |progress| writing.finish_writes(progress).await);
    run_until_silent(&volume, TIMEOUT, async move |progress| holding.release_held(progress).await);
    volume.shutdown();
    tracing::info!("unmounted");
    ended.context("the FUSE session failed").inspect_err(log)?;
    match fs.late_failures() {
        Failures { count: 0, .. } => Ok(()),
        Failures { count, first } => {
            Err(anyhow!("{count} queued change(s) have failed; the first: {first}")).inspect_err(log)
        }
    }
}

/// Runs a step of unmounting until it ends, or reports no progress for so long.
fn run_until_silent<F>(volume: &Volume, timeout: Duration, step: impl FnOnce(Box<dyn Fn() + Send + Sync>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let (sender, progress) = mpsc::channel();
    brickfs_mount::spawn(step(Box::new(move || sender.send(()).unwrap_or(()))));
    volume.drive();
    while progress.recv_timeout(timeout).is_ok() {}
}

/// mount(8) expects a helper to refuse a volume that is already mounted on the directory, as the kernel does for a disk.
/// `brickfs` itself stacks mounts, like other FUSE programs.
fn refuse_second_mount(plan: &MountPlan, point: &MountPoint) -> anyhow::Result<()> {
    if !plan.is_helper {
        return Ok(());
    }
    let Some(source) = point.mounted_source()? else { return Ok(()) };
    let path = crate::cli::split_source(&source).map_or("", |(_, path)| path);
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    let is_same_volume = parts.next().is_some_and(|volume| plan.volume.is_empty() || volume == plan.volume);
    if is_same_volume && parts.eq(plan.subdirectory.iter().map(String::as_str)) {
        bail!("{source} is already mounted on {}", point.path.display());
    }
    Ok(())
}

/// A mount that answers.
pub type Serving = (fuser::BackgroundSession, Volume, Arc<Fs>);

/// As root this returns in a worker (`keeper`). Another user's mount belongs to fuser, and ends with its process.
fn start(plan: &MountPlan, command: &mut MountCommand) -> anyhow::Result<Serving> {
    let point = MountPoint::find(&plan.mountpoint, plan.namespace.as_deref())?;
    refuse_second_mount(plan, &point)?;
    let worker = is_root().then(|| keeper::fork_workers(&point, command)).transpose()?;
    open_files::prepare();
    match worker {
        Some(worker) if worker.handover.is_some() => Ok(succeed(plan, point, worker)),
        worker => mount(plan, point, worker, command),
    }
}

/// Continues the mount of an earlier worker, or ends the process.
fn succeed(plan: &MountPlan, point: MountPoint, mut worker: Worker) -> Serving {
    let (upgrade, worker) = (worker.upgrade.take(), Arc::new(worker));
    let serving = worker.handover.as_ref().context("nothing is mounted").and_then(|handover| match upgrade {
        Some(upgrade) => upgrade::take_over(plan, point, (&worker, handover), upgrade),
        None => resume(plan, point, &worker, handover),
    });
    serving.unwrap_or_else(|error| worker.give_up(&error))
}

fn mount(
    plan: &MountPlan,
    mut point: MountPoint,
    mut worker: Option<Worker>,
    command: &mut MountCommand,
) -> anyhow::Result<Serving> {
    keeper::accept_signals();
    let Reached { connected: Connected { volume, source, warning }, root } = wait_for_volume(plan, command)?;
    // Another mount command may have been waiting for the same server.
    let lock = plan.is_helper.then(|| point.lock());
    refuse_second_mount(plan, &point)?;
    command.check_not_interrupted()?;
    // Until here a signal just ends the process. From here on it must unmount.
    let signals = hear_signals()?;
    let (parts, filesystem) = Parts::assemble(plan, &volume, Linux::new(), root);
    let (fs, mut kernel) = (parts.fs.clone(), plan.kernel.clone());
    if brickfs_common::snapshot::split_name(&plan.volume).1.is_some() {
        kernel.apply("ro");
    }
    let session = match &mut worker {
        None => point.mount_as_user(filesystem, &source, &kernel)?,
        Some(worker) => {
            let (ledger, nothing) = inherit(worker);
            volume.save_to(&nothing.records);
            fs.inherit(Box::new(ledger), nothing);
            point.mount(&worker.device, &source, &kernel)?;
            shake_hands(worker, filesystem, &point).inspect_err(|_| point.undo_mount())?
        }
    };
    drop(lock);
    let worker = worker.map(Arc::new);
    let finish = || -> anyhow::Result<fuser::BackgroundSession> {
        raise_readahead(&point, readahead::size_kib(volume.map().stripes, volume.round_trip()));
        let session = parts.serve(session, worker.as_ref())?;
        obey_signals(signals, point.clone(), Arc::new(Arc::downgrade(&fs).into()))?;
        if kernel.writeback
            && worker.is_some()
            && let Err(error) = point.list_for_umount(&source)
        {
            tracing::warn!("only 'umount -c' will report queued changes that have failed: {error:#}");
        }
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
            if plan.log_file.is_some() {
                eprintln!("brickfs: {warning}");
            }
        }
        command.report_mounted(warning.as_deref())?;
        Ok(session)
    };
    let session = finish().inspect_err(|_| point.undo_mount())?;
    tracing::info!(source, "mounted");
    Ok((session, volume, fs))
}

/// Completes the FUSE handshake of a new mount, and gives the keeper what later workers need.
fn shake_hands(worker: &mut Worker, filesystem: Mount, point: &MountPoint) -> anyhow::Result<Session<Mount>> {
    let (failed, device) = ("the FUSE handshake with the kernel failed", worker.device.try_clone()?);
    let init = device.read_init().context(failed)?;
    let (session, feed) = Feed::open(filesystem, &init).context(failed)?;
    let (device_number, init_reply) = (point.own_device.clone().unwrap_or_default(), feed.init_reply.clone());
    feed.connect(&device).context(failed)?;
    rustix::io::write(&device, &init_reply).context(failed)?;
    worker.hand_over(Handover { device_number, init, init_reply })?;
    Ok(session)
}

/// Reads what earlier workers have left.
fn inherit(worker: &Worker) -> (SharedLedger, Inheritance) {
    let (ledger, inheritance) = SharedLedger::inherit(worker.memory, worker.generation);
    (ledger, Inheritance { records: Records::new(worker.log.clone()), ..inheritance })
}

/// What every later worker starts from.
pub struct Restored {
    /// For the mount's inodes.
    pub ledger: SharedLedger,
    /// What earlier workers have left.
    pub inheritance: Inheritance,
    /// The directory that is mounted.
    pub root: ObjectRef,
    /// The mount whose tables SIGUSR1 logs.
    pub counted: Arc<OnceLock<Weak<Fs>>>,
}

/// Begins to obey signals, and reads the ledger.
pub fn restore(mut point: MountPoint, worker: &Worker, handover: &Handover) -> anyhow::Result<Restored> {
    point.own_device = Some(handover.device_number.clone()).filter(|number| !number.is_empty());
    let (signals, counted) = (hear_signals()?, Arc::new(OnceLock::new()));
    keeper::accept_signals();
    obey_signals(signals, point, counted.clone())?;
    let (ledger, inheritance) = inherit(worker);
    let root = inheritance.inodes.iter().find(|inode| INodeNo(inode.ino) == INodeNo::ROOT);
    let root = root.context("the mount's root directory is unknown")?.object;
    Ok(Restored { ledger, inheritance, root, counted })
}

/// Continues the mount of a worker that has died.
fn resume(plan: &MountPlan, point: MountPoint, worker: &Arc<Worker>, handover: &Handover) -> anyhow::Result<Serving> {
    let (Restored { ledger, inheritance, root, counted }, (host, jobs)) =
        (restore(point, worker, handover)?, Linux::new());
    restart::drop_old_pages(&worker.device, &inheritance, &host)?;
    let exit_code = if inheritance.had_backlog { crate::EXIT_MOUNT_FAILURE } else { 0 };
    let volume =
        restart::persist(plan, &worker.device, exit_code, || Some(Volume::restore(&inheritance.records, None)))?;
    let (parts, filesystem) = Parts::assemble(plan, &volume, (host, jobs), root);
    let fs = parts.fs.clone();
    // The handshake ends the dead worker's leases, and only that worker knew which attributes the kernel has under them.
    std::thread::sleep(2 * ATTRIBUTE_TIMEOUT);
    volume.resume(&fs.inherit(Box::new(ledger), inheritance))?;
    restart::persist(plan, &worker.device, exit_code, || {
        restart::apply_releases(&worker.device, &fs, &volume);
        volume.resumption()
    })?;
    restart::apply_releases(&worker.device, &fs, &volume);
    counted.get_or_init(|| Arc::downgrade(&fs));
    let (session, feed) = Feed::open(filesystem, &handover.init).context("cannot continue the FUSE session")?;
    feed.connect(worker.device.try_clone()?)?;
    let session = parts.serve(session, Some(worker))?;
    tracing::info!("restarted; files that were open for writing must be opened again");
    Ok((session, volume, fs))
}

/// INIT alone leaves the kernel's readahead at 128 KiB. Asks the mount nothing, for it does not serve yet.
fn raise_readahead(point: &MountPoint, kib: u64) {
    let raise = || -> anyhow::Result<()> {
        let (major, minor) = point.device()?;
        let path = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
        std::fs::write(&path, kib.to_string()).context(path)
    };
    if let Err(error) = raise() {
        tracing::info!("cannot raise the readahead size: {error:#}");
    }
}

/// Signals that are heard and not yet obeyed.
struct Signals {
    runtime: tokio::runtime::Runtime,
    term: tokio::signal::unix::Signal,
    int: tokio::signal::unix::Signal,
    usr1: tokio::signal::unix::Signal,
}

fn hear_signals() -> anyhow::Result<Signals> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (term, int, usr1) = {
        let _inside = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?, signal(SignalKind::user_defined1())?)
    };
    Ok(Signals { runtime, term, int, usr1 })
}

/// SIGTERM and SIGINT unmount, SIGUSR1 logs how much the mount remembers.
fn obey_signals(signals: Signals, point: MountPoint, fs: Arc<OnceLock<Weak<Fs>>>) -> anyhow::Result<()> {
    let Signals { runtime, mut term, mut int, mut usr1 } = signals;
    std::thread::Builder::new().name("brickfs-signals".into()).spawn(move || {
        runtime.block_on(async {
            loop {
                tokio::select! {
                    _ = term.recv() => {}
                    _ = int.recv() => {}
                    _ = usr1.recv() => {
                        if let Some(fs) = fs.get().and_then(Weak::upgrade) {
                            tracing::info!("remembered: {:?}", fs.counts());
                        }
                        continue;
                    }
                }
                match point.unmount() {
                    Ok(()) => return,
                    Err(error) => tracing::error!("{error:#}"),
                }
            }
        });
    })?;
    Ok(())
}
