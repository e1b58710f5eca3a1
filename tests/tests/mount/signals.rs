//! A signal with a handler ends a wait for a lock, and no other call.

use anyhow::{Context as _, anyhow, ensure};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Place;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::thread::JoinHandleExt as _;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(30);
/// Long enough for the mount to look at the waiting threads several times.
const OUTAGE: Duration = Duration::from_millis(1500);

type Call = JoinHandle<io::Result<()>>;

/// Sends a signal that has a handler and does not restart system calls.
#[allow(unsafe_code)]
fn signal(call: &Call) {
    extern "C" fn handler(_: libc::c_int) {}
    // SAFETY: zeros are a valid `sigaction`, the handler does nothing, and the thread has not been joined.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler as extern "C" fn(libc::c_int) as usize;
        libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut());
        libc::pthread_kill(call.as_pthread_t(), libc::SIGUSR1);
    }
}

fn finish_under_signals(call: Call) -> anyhow::Result<io::Result<()>> {
    eventually("the call returns", PATIENCE, || {
        signal(&call);
        call.is_finished()
    })?;
    call.join().map_err(|_| anyhow!("the thread panicked"))
}

#[test]
fn handled_signals_do_not_end_calls_that_wait_for_a_server() {
    type Operation = fn(&Path, &mut File) -> io::Result<()>;
    let operations: [(&str, Operation); 8] = [
        ("append", |_, file| file.write(b"line").map(drop)),
        ("read", |_, file| file.read_at(&mut [0], 0).map(drop)),
        ("truncate", |_, file| Ok(rustix::fs::ftruncate(file, 7)?)),
        ("try-lock", |_, file| locks::set(file, Lock::Exclusive, (0, 0))),
        ("unlock", |_, file| locks::wait(file, Lock::None, (0, 0))),
        ("mkdir", |path, _| fs::create_dir(path.with_extension("new"))),
        ("rename", |path, _| fs::rename(path, path.with_extension("new"))),
        ("unlink", |path, _| fs::remove_file(path)),
    ];
    case(MOUNT, |case| {
        let mut cluster = Cluster::in_memory(case)?;
        let mut prepared = Vec::new();
        for (name, operation) in operations {
            // The kernel runs the changes of one directory one after another.
            fs::create_dir(cluster.mount().join(name))?;
            let path = cluster.mount().join(name).join("file");
            let mut file = File::options().create(true).read(true).append(true).open(&path)?;
            locks::set(&file, Lock::Shared, (0, 0))?;
            prepared.push((name, move || operation(&path, &mut file)));
        }
        cluster.kill_brickd()?;
        let calls: Vec<_> = prepared.into_iter().map(|(name, call)| (name, thread::spawn(call))).collect();
        let since = Instant::now();
        eventually("the outage ends", PATIENCE, || {
            calls.iter().for_each(|(_, call)| signal(call));
            since.elapsed() > OUTAGE
        })?;
        cluster.start_brickd()?;
        for (name, call) in calls {
            finish_under_signals(call)?.context(name)?;
        }
        ensure!(fs::read(cluster.mount().join("append/file"))? == b"line");
        Ok(())
    });
}

fn interrupt_lock_waits(mount: &Path) -> anyhow::Result<()> {
    let waits: [fn(&File) -> io::Result<()>; 2] =
        [|file| locks::wait(file, Lock::Exclusive, (0, 0)), |file| Ok(flock(file, FlockOperation::LockExclusive)?)];
    let path = mount.join("file");
    let (holder, waiter) = (File::create(&path)?, Arc::new(File::create(&path)?));
    flock(&holder, FlockOperation::LockExclusive)?;
    for wait in waits {
        let waiter = waiter.clone();
        let result = finish_under_signals(thread::spawn(move || wait(&waiter)))?;
        ensure!(result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted), "{result:?}");
        flock(&holder, FlockOperation::Unlock)?;
        flock(&holder, FlockOperation::NonBlockingLockExclusive).context("the waiter has got the lock")?;
    }
    Ok(())
}

#[test]
fn a_handled_signal_ends_a_wait_for_a_lock_and_leaves_no_lock() {
    case(MOUNT, |case| interrupt_lock_waits(Cluster::in_memory(case)?.mount()));
}

#[test]
fn a_signal_ends_a_lock_wait_outside_the_pid_namespace_of_the_mount() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let words_before = ["unshare", "--pid", "--kill-child"].map(String::from).to_vec();
        let place = Place { address: String::new(), words_before, args: Vec::new() };
        let point = cluster.dir().with_file_name("inside");
        interrupt_lock_waits(
            Mount::start_at(&place, &cluster.socket(), &format!("localhost:/{VOLUME}"), &point)?.path(),
        )
    });
}
