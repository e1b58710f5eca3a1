//! The socket between a disk process and its parent. The process reports its [`Status`], and the parent says whether a
//! container depends on it. Only then does it wait for the volume without a limit.

use serde::{Deserialize, Serialize};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(500);
/// A request that takes longer is reported as waiting for the volume.
const SLOW: Duration = Duration::from_secs(10);
/// How long a container that starts or stops waits for space. Servers take a moment to notice freed space.
const SPACE_TIMEOUT: Duration = Duration::from_secs(8);
/// What to do about ENOSPC and EDQUOT.
pub const FULL: &str = "the volume is full, or a quota is; free some space, lower the reserve or raise the quota";

/// How long a container that starts or stops waits for the volume. LXC's hooks wait a little longer.
fn outage_timeout() -> Duration {
    brickfs_client::client_lease() * 6
}

/// What a disk's I/O waits for.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The volume or a quota is full.
    Space,
    /// The volume fails or does not answer.
    Volume,
}

/// The condition of a disk process. Each change is sent as a line of JSON.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// Why I/O is paused.
    pub wait: Option<Wait>,
    /// The run began on a full volume, which has had no room since.
    pub is_ballast_spent: bool,
    /// A read has hit a block without a good replica.
    pub has_damage: bool,
    /// Why the process has given up.
    pub failure: Option<String>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The parent's end.
#[derive(Clone)]
pub struct Monitor {
    socket: Arc<UnixStream>,
    status: Arc<Mutex<Status>>,
}

impl Monitor {
    /// Also returns a thread that ends when it has read the process's last report.
    pub(super) fn start(socket: UnixStream) -> io::Result<(Monitor, JoinHandle<()>)> {
        let monitor = Monitor { socket: Arc::new(socket), status: Arc::default() };
        let Monitor { socket, status } = monitor.clone();
        let reader = std::thread::Builder::new().spawn(move || {
            let lines = BufReader::new(&*socket).lines().map_while(Result::ok);
            lines.filter_map(|line| serde_json::from_str(&line).ok()).for_each(|new| *lock(&status) = new);
        })?;
        Ok((monitor, reader))
    }

    /// The latest report.
    pub fn status(&self) -> Status {
        lock(&self.status).clone()
    }

    /// Lets the disk wait without a limit, until `limit_waits` or the end of this process.
    pub fn allow_long_waits(&self) {
        let _ = (&*self.socket).write_all(&[1]); // a dead process shows in `Disk::failure`
    }

    /// Has the disk give up if it stays paused. A process that waits for it cannot even be killed before that.
    pub fn limit_waits(&self) {
        let _ = self.socket.shutdown(std::net::Shutdown::Write);
    }
}

#[derive(Default)]
struct Progress {
    status: Status,
    busy_since: Option<Instant>,
    full_since: Option<Instant>,
}

/// The disk process's end, which is its standard output.
#[derive(Clone, Default)]
pub struct Reporter(Arc<Mutex<Progress>>);

impl Reporter {
    /// Changes the status, and reports it.
    pub fn update(&self, change: impl FnOnce(&mut Status)) {
        let status = &mut lock(&self.0).status;
        let before = status.clone();
        change(status);
        if *status != before
            && let Ok(line) = serde_json::to_string(status)
        {
            let _ = writeln!(io::stdout(), "{line}"); // the parent may be gone
        }
    }

    /// Tells the parent why, and exits. No later write can follow a failed one, so ext4's journal stays valid.
    pub fn give_up(&self, reason: &str) -> ! {
        self.update(|status| status.failure = Some(reason.to_owned()));
        std::process::exit(1)
    }

    /// Runs one request to the volume, with all its retries.
    pub fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        lock(&self.0).busy_since = Some(Instant::now());
        let result = work();
        let mut progress = lock(&self.0);
        (progress.busy_since, progress.full_since) = (None, None);
        result
    }

    /// Notes whether the current request's last attempt has failed for lack of space.
    pub fn set_full(&self, is_full: bool) {
        let since = &mut lock(&self.0).full_since;
        *since = is_full.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Starts the thread that reports waits and ends them. It never touches the volume.
    pub fn watch_waits(&self) -> io::Result<()> {
        let (reporter, mut socket) = (self.clone(), UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?));
        socket.set_read_timeout(Some(TICK))?;
        let mut limited_since = Some(Instant::now());
        let watch = move || {
            loop {
                match socket.read(&mut [0]) {
                    Ok(0) => {
                        limited_since.get_or_insert_with(Instant::now);
                        std::thread::sleep(TICK);
                    }
                    Ok(_) => limited_since = None,
                    Err(_) => {}
                }
                reporter.check_wait(limited_since);
            }
        };
        std::thread::Builder::new().spawn(watch).map(drop)
    }

    fn check_wait(&self, limited_since: Option<Instant>) {
        let Progress { busy_since, full_since, .. } = *lock(&self.0);
        let is_slow = busy_since.is_some_and(|since| since.elapsed() > SLOW);
        self.update(|status| status.wait = full_since.map(|_| Wait::Space).or(is_slow.then_some(Wait::Volume)));
        let exceeds = |since: Option<Instant>, timeout| {
            since.zip(limited_since).is_some_and(|(since, limited)| since.max(limited).elapsed() > timeout)
        };
        if exceeds(full_since, SPACE_TIMEOUT) {
            self.give_up(FULL);
        } else if exceeds(busy_since, outage_timeout()) {
            self.give_up("the volume does not answer; see 'brickctl volume status'");
        }
    }
}
