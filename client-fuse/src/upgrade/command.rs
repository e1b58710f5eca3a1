//! The command's part of an upgrade. It finds the mount without a request, so a server that is down cannot make it hang.

use super::{Offer, Outcome, PROGRAM_VERSION, STATE_VERSION, socket_path};
use crate::adapter::PAUSE_XATTR;
use crate::kernel_mount::is_root;
use crate::messages;
use anyhow::{Context as _, anyhow, bail, ensure};
use brickfs_client::mount_table::{self, FS_TYPE};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::fs::{File, TryLockError};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Well above the time in which the workers and the keeper give up.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(1);

/// Makes this program serve a mount, and prints both versions.
pub fn run(mountpoint: &Path) -> anyhow::Result<()> {
    let upgraded = upgrade(mountpoint).with_context(|| format!("cannot upgrade {}", mountpoint.display()));
    let (from, pause) = upgraded?;
    let (path, seconds) = (mountpoint.display(), pause.as_secs_f64());
    println!("{path}: upgraded from {from} to {PROGRAM_VERSION}; programs waited for {seconds:.2} s");
    Ok(())
}

/// Returns the old version, and the longest time for which the mount did not answer.
fn upgrade(mountpoint: &Path) -> anyhow::Result<(String, Duration)> {
    ensure!(is_root(), "only root can upgrade a mount");
    let (root, device_number) = find_mount(mountpoint)?;
    let program = File::open("/proc/self/exe").context("cannot open this program")?;
    let stored_on = program.metadata()?.dev();
    let stored_on = format!("{}:{}", rustix::fs::major(stored_on), rustix::fs::minor(stored_on));
    ensure!(stored_on != device_number, "this program is stored on that mount; copy it to a local disk");
    let path = socket_path(&device_number);
    // Without the directory there is no socket either.
    let lock = File::create(path.with_extension("lock"));
    let is_running = lock.as_ref().is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)));
    ensure!(!is_running, "another upgrade of it is running; wait for its result");
    let socket = UnixStream::connect(path).map_err(|_| {
        anyhow!(
            "it takes no upgrades; try again if it is just restarting, but mount it anew if a release before 0.5.0 or a user \
             other than root has mounted it"
        )
    })?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let offer = Offer { version: PROGRAM_VERSION.to_owned(), reads: vec![STATE_VERSION] };
    let (stop, probed) = probe(root);
    let outcome = messages::send(&socket, &offer, &[program.as_fd()]).and_then(|()| messages::receive(&socket));
    let unknown = "the mount has not reported a result; see the mount's log, and try again";
    let from = match outcome.context(unknown)?.0 {
        Outcome::Upgraded { from } => from,
        Outcome::Failed { version, reason } => bail!("{reason}; version {version} goes on serving"),
    };
    drop(stop);
    let pause = probed.recv_timeout(ANSWER_TIMEOUT).unwrap_or(Err(Errno::TIMEDOUT));
    Ok((from, pause.context("the new program has taken over, but does not answer; see the mount's log")?))
}

/// The root of a BrickFS mount or of a bind mount, and its `MAJOR:MINOR`.
fn find_mount(mountpoint: &Path) -> anyhow::Result<(OwnedFd, String)> {
    let root = rustix::fs::open(mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let path = std::fs::read_link(format!("/proc/self/fd/{}", root.as_raw_fd()))?;
    let table = std::fs::read("/proc/self/mountinfo").context("cannot read the mount table")?;
    let mount = mount_table::topmost(&table, &path).filter(|mount| mount.fs_type == FS_TYPE);
    let mount = mount.context("it is not a BrickFS mount point; 'findmnt -t fuse.brickfs' lists those")?;
    Ok((root, mount.device))
}

/// Keeps sending the requests that close the worker's gate. Once the sender is dropped, it reports the longest wait, or the
/// error of one last request.
fn probe(root: OwnedFd) -> (mpsc::Sender<()>, mpsc::Receiver<Result<Duration, Errno>>) {
    let ((stop, stopped), (report, probed)) = (mpsc::channel::<()>(), mpsc::channel());
    std::thread::spawn(move || {
        let (path, mut longest) = (format!("/proc/self/fd/{}", root.as_raw_fd()), Duration::ZERO);
        loop {
            let is_last = stopped.recv_timeout(PROBE_INTERVAL) != Err(RecvTimeoutError::Timeout);
            let started = Instant::now();
            let error = rustix::fs::getxattr(&path, PAUSE_XATTR, &mut [0_u8; 0][..]).err();
            longest = longest.max(started.elapsed());
            if is_last {
                drop(root);
                return report.send(error.filter(|error| *error != Errno::NODATA).map_or(Ok(longest), Err));
            }
        }
    });
    (stop, probed)
}
