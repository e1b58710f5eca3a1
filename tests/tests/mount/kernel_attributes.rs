//! The attributes that the kernel caches under a lease: the requests that this saves, and that they are never stale.

use anyhow::{anyhow, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{case, say};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::eventually::eventually;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::watchdog;
use std::fs::{self, File, Permissions};
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const OLD_MODE: u32 = 0o755;
const NEW_MODE: u32 = 0o700;
const READERS: i32 = 6;
const WITHIN: Duration = Duration::from_secs(60);

/// The requests that the kernel sends for each of many calls of `stat a/b/f`, sorted.
fn upcalls_of_stat(cluster: &Cluster, option: &str) -> anyhow::Result<Vec<usize>> {
    let log = cluster.dir().join(format!("{option}.requests"));
    let options = format!("{option},log-level=fuser=debug");
    let mount = cluster.second_mount(option, &["-o", &options, "--log-file", &log.to_string_lossy()])?;
    let (path, mut log) = (mount.path().join("a/b/f"), File::open(&log).at(&log)?);
    let mut counts = Vec::new();
    for _ in 0..400 {
        fs::metadata(&path).at(&path)?;
        let mut lines = String::new();
        log.read_to_string(&mut lines)?;
        counts.push(lines.lines().filter(|line| line.contains("FUSE(")).count());
    }
    mount.unmount()?;
    counts.sort_unstable();
    say(&format!("{option}: {} upcalls in the median", counts[counts.len() / 2]));
    Ok(counts)
}

#[test]
fn a_repeated_stat_takes_one_upcall_for_each_component() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        fs::create_dir_all(cluster.mount().join("a/b"))?;
        fs::write(cluster.mount().join("a/b/f"), "")?;
        // Some calls follow a tick or the end of a timeout, and on a busy machine more do.
        let counts = upcalls_of_stat(&cluster, "rw")?;
        ensure!(counts[0] == 3 && counts[counts.len() / 4] == 3, "{counts:?}");
        let counts = upcalls_of_stat(&cluster, "strict")?;
        ensure!(counts[0] == 7, "{counts:?}");
        Ok(())
    });
}

/// Threads that keep asking for the attributes of the object that is changed next.
struct Watch {
    paths: Vec<PathBuf>,
    /// The object to watch, and the number of objects whose change has returned.
    current: AtomicUsize,
    changed: AtomicUsize,
    looks: AtomicUsize,
}

impl Watch {
    /// A lookup renews the attributes, so a descriptor depends on the invalidation most.
    fn read(&self, reader: i32) -> anyhow::Result<()> {
        // Half of the threads wake up late.
        rustix::process::setpriority_process(Some(rustix::thread::gettid()), reader % 2 * 10)?;
        for (number, path) in self.paths.iter().enumerate() {
            // An open file gets no timeout.
            let file = File::options().read(true).custom_flags(libc::O_PATH).open(path).at(path)?;
            while self.current.load(Ordering::SeqCst) == number {
                let is_changed = self.changed.load(Ordering::SeqCst) > number;
                let modes = [file.metadata()?, fs::metadata(path).at(path)?].map(|it| it.mode() & 0o777);
                ensure!(!is_changed || modes == [NEW_MODE; 2], "{path:?} is stale: fstat and stat show {modes:?}");
                self.looks.fetch_add(1, Ordering::SeqCst);
            }
        }
        Ok(())
    }

    fn wait_for_looks(&self) -> anyhow::Result<()> {
        let wanted = self.looks.load(Ordering::SeqCst) + 50;
        eventually("the readers go on", WITHIN, || self.looks.load(Ordering::SeqCst) >= wanted)
    }

    /// Each object is changed once, because it then gets no lease for 2 s.
    fn change_all(&self, through: &Path) -> anyhow::Result<()> {
        for number in 0..self.paths.len() {
            self.wait_for_looks()?;
            fs::set_permissions(through.join(number.to_string()), Permissions::from_mode(NEW_MODE))?;
            self.changed.store(number + 1, Ordering::SeqCst);
            self.wait_for_looks()?;
            self.current.store(number + 1, Ordering::SeqCst);
        }
        Ok(())
    }
}

#[test] // PROTOCOL 33
fn cached_attributes_are_not_stale_while_readers_compete_for_the_cpus() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let mount = cluster.second_mount("watcher", &[])?;
        let numbers = 0..if is_soak() { 3_000 } else { 60 };
        let paths: Vec<_> = numbers.map(|number| mount.path().join(number.to_string())).collect();
        for (number, path) in paths.iter().enumerate() {
            if number % 2 == 0 { fs::create_dir(path) } else { fs::write(path, "") }.at(path)?;
            fs::set_permissions(path, Permissions::from_mode(OLD_MODE))?;
        }
        let watch = &Watch { paths, current: 0.into(), changed: 0.into(), looks: 0.into() };
        std::thread::scope(|scope| {
            let readers: Vec<_> = (0..READERS).map(|reader| scope.spawn(move || watch.read(reader))).collect();
            let changed = watch.change_all(cluster.mount());
            watch.current.store(usize::MAX, Ordering::SeqCst);
            readers.into_iter().try_for_each(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?)?;
            changed
        })?;
        say(&format!("{} looks", watch.looks.load(Ordering::SeqCst)));
        mount.unmount()
    });
}

/// Reads a file from its server until it is empty, and counts the reads.
fn read_until_empty(path: &Path, reads: &AtomicUsize) -> anyhow::Result<()> {
    let (file, mut buffer) = (File::open(path).at(path)?, [0; 4096]);
    loop {
        file.metadata()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        let count = file.read_at(&mut buffer, 0)?;
        ensure!(!buffer[..count].contains(&0), "{path:?} has zeros that nobody wrote");
        if count == 0 {
            return Ok(());
        }
        reads.fetch_add(1, Ordering::SeqCst);
    }
}

/// The kernel ignores the end of a file that a short read shows, if an invalidation has crossed the read.
#[test]
fn a_reader_gets_no_zeros_when_another_mount_truncates_its_file() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let mount = cluster.second_mount("reader", &[])?;
        for name in (0..30).map(|number: u32| number.to_string()) {
            let (written, read, reads) = (cluster.mount().join(&name), mount.path().join(&name), AtomicUsize::new(0));
            // The mount keeps a smaller file in its own cache.
            fs::write(&written, vec![1; 300_000]).at(&written)?;
            watchdog::scope(|scope| {
                let reader = scope.spawn(|| read_until_empty(&read, &reads));
                let has_read = eventually("the reader reads", WITHIN, || reads.load(Ordering::SeqCst) >= 5);
                File::create(&written).at(&written)?;
                reader.join().map_err(|_| anyhow!("the reader panicked"))?.and(has_read)
            })?;
        }
        mount.unmount()
    });
}
