//! The mount's Linux host: clocks, /proc, and the threads that notify the kernel.

use crate::attributes::AttributeCache;
use crate::lanes::Lanes;
use crate::relay::{Channel, Isolation};
use anyhow::Context as _;
use brickfs_mount::{Consistency, Host, Job, Kernel, Lane, Span};
use fuser::{INodeNo, Notifier};
use rustix::time::{ClockId, clock_gettime};
use std::ffi::OsStr;
use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// A gateway drops the pages of every file that it splices. Each file that is being read from an unavailable set blocks
/// one of these threads.
const GATEWAY_PAGE_THREADS: usize = 32;
/// The numbers of rename, renameat and renameat2 on x86 and Arm, for 32-bit programs too.
const RENAME_CALLS: [libc::c_long; 8] = [libc::SYS_renameat2, 38, 82, 264, 302, 329, 353, 382];
/// How long a thread that has sent a request may take to go to sleep.
const SLEEP_TIMEOUT: Duration = Duration::from_millis(200);

/// See the module.
pub struct Linux {
    /// For pages, invalidations and moved directories.
    queues: [mpsc::Sender<(u64, Job)>; 3],
    attributes: Arc<AttributeCache>,
}

/// The jobs of a `Linux`, which wait until the mount has a kernel to notify.
pub struct Jobs([Lanes<Job>; 3], Arc<AttributeCache>);

impl Linux {
    /// A host without its threads.
    pub fn new() -> (Linux, Jobs) {
        let [pages, invalidations, moved] = [(); 3].map(|()| mpsc::channel());
        let attributes = Arc::new(AttributeCache::default());
        let jobs = Jobs([pages.1, invalidations.1, moved.1].map(Lanes::new), attributes.clone());
        (Linux { queues: [pages.0, invalidations.0, moved.0], attributes }, jobs)
    }
}

impl Jobs {
    /// Lets the host invalidate attributes, which needs no thread.
    pub fn connect(&self, device: impl AsFd) -> anyhow::Result<()> {
        self.1.connect(device).context("cannot duplicate the descriptor of /dev/fuse")
    }

    /// Starts the threads, which end with the process.
    pub fn serve(
        self,
        notifier: &Notifier,
        isolation: Option<Isolation>,
        consistency: Consistency,
    ) -> anyhow::Result<()> {
        let page_threads = if consistency == Consistency::Gateway { GATEWAY_PAGE_THREADS } else { 1 };
        let threads = [("brickfs-pages", page_threads), ("brickfs-inval", 1), ("brickfs-moved", 1)];
        for (lanes, (name, count)) in self.0.into_iter().zip(threads) {
            for lanes in std::iter::repeat_n(Arc::new(lanes), count) {
                let kernel = Notifications(Channel::new(notifier, isolation));
                let started =
                    std::thread::Builder::new().name(name.into()).spawn(move || lanes.serve(|job| job(&kernel)));
                started.context("cannot start a cache invalidation thread")?;
            }
        }
        Ok(())
    }
}

impl Host for Linux {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_time(&self) -> i64 {
        UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64)
    }

    /// A delay between the two readings only lowers the result.
    fn time_suspended(&self) -> Duration {
        let [total, awake] = [ClockId::Boottime, ClockId::Monotonic]
            .map(clock_gettime)
            .map(|time| Duration::new(time.tv_sec as u64, time.tv_nsec as u32));
        total.saturating_sub(awake)
    }

    fn random(&self) -> u64 {
        RandomState::new().hash_one(())
    }

    fn schedule(&self, lane: Lane, job: Job) {
        let (queue, key) = match lane {
            Lane::Pages(ino) => (0, ino),
            Lane::Invalidations => (1, 0),
            Lane::MovedDirs => (2, 0),
        };
        // This fails only if mounting has. Dropping the job would continue its operation under the mount's lock.
        self.queues[queue].send((key, job)).unwrap_or_else(std::mem::forget);
    }

    fn can_drop_attributes(&self) -> bool {
        self.attributes.is_connected()
    }

    fn drop_attributes(&self, ino: u64) -> bool {
        self.attributes.invalidate(ino)
    }

    fn is_killed(&self, pid: u32) -> bool {
        brickfs_client::signals::is_interrupted(pid)
    }

    fn is_in_group(&self, pid: u32, gid: u32) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
        groups.split_whitespace().any(|group| group.parse() == Ok(gid))
    }

    fn release_memory(&self) {
        brickfs_host::heap::give_back();
    }
}

struct Notifications(Channel);

impl Kernel for Notifications {
    fn drop_pages(&self, ino: u64, (offset, length): Span) {
        if let Err(error) = self.0.send(move |kernel| kernel.inval_inode(INodeNo(ino), offset as i64, length as i64)) {
            tracing::warn!(ino, "cannot invalidate the page cache of a file, which may be stale: {error}");
        }
    }

    fn store(&self, ino: u64, offset: u64, byte: u8) {
        if let Err(error) = self.0.send(move |kernel| kernel.store(INodeNo(ino), offset, &[byte])) {
            tracing::warn!(ino, "cannot tell the kernel the new size of a file: {error}");
        }
    }

    /// Before Linux 6.5 a name can only be dropped, which also detaches what is mounted on it. Any other error means that
    /// the kernel has already forgotten the name.
    fn expire_entry(&self, parent: u64, name: &[u8]) {
        let (parent, name) = (INodeNo(parent), OsStr::from_bytes(name).to_owned());
        let expire = move |kernel: &Notifier| match kernel.expire_entry(parent, &name) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => kernel.inval_entry(parent, &name),
            result => result,
        };
        self.0.send(expire).ok();
    }

    fn drop_entry_for_rename(&self, pid: u32, parent: u64, name: &[u8]) {
        if may_be_renaming(pid) {
            let name = OsStr::from_bytes(name).to_owned();
            // An error means that the kernel has dropped the dentry by itself.
            self.0.send(move |kernel| kernel.inval_entry(INodeNo(parent), &name)).ok();
        }
    }
}

/// Whether a thread that waits for a lookup is in a rename, or /proc does not say.
fn may_be_renaming(pid: u32) -> bool {
    let started = Instant::now();
    loop {
        let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/syscall")) else { return true };
        if text.starts_with("running") && started.elapsed() < SLEEP_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
            continue;
        }
        let number = text.split(' ').next().and_then(|number| number.parse().ok());
        return number.is_none_or(|number| number < 0 || RENAME_CALLS.contains(&number));
    }
}
