//! The sequential round trips of small operations on a remote mount, as the tables in `docs/performance.md` give them.
//!
//! The mount and the servers log the start and the end of each wait for another machine. An operation's count is the
//! longest chain of waits that do not overlap. Each operation runs on a new mount of an idle volume, and must show
//! exactly the documented count. The counts assume warm caches, so a higher count is discarded if the clock shows that the
//! machine was slow enough for a cache to expire. Any count is discarded if the log shows that a server's timer has
//! taken part: once a second, each set asks about the transactions that it holds, and finishes those that are decided.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::bricks;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::close::close;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::shell;
use rustix::fs::XattrFlags;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const LOG_FILTER: &str = "brickfs::round_trips=trace";
const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::RealTime];
/// How long a mount caches names and attributes, less a tick of the kernel's clock.
const NAMES_CACHED_FOR: Duration = Duration::from_millis(990);
/// How long it keeps the contents that came with an open.
const CONTENTS_CACHED_FOR: Duration = Duration::from_millis(100);
/// A shorter wait for the backups means that the primary lost the CPU after sending, which can hide that two waits were parallel.
const ROUND_TRIP_MIN_US: u128 = 20;
/// How many measurements of one operation may outlast a cache, or meet a timer.
const DISCARDED_MAX: usize = 20;
const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/performance.md");
const BODY: [u8; 4096] = [7; 4096];
/// More names than the kernel takes with attributes at the start of a listing.
const LISTED_FILES: usize = 300;
/// The set that is the home of the directory in which an operation runs.
const PARENT_SET: usize = 0;

/// Sequential round trips: client to primary, primary to backups, and primary to another set's primary.
type Counts = [usize; 3];
const LEGS: [&str; 3] = ["leg=Primary", "leg=Backups", "leg=OtherSet"];
/// Requests that no operation waits for.
const BACKGROUND: [&str; 6] = ["what=None", "\"release\"", "=Finish {", "=Release {", "=Barrier", "=Outbox {"];
/// The span of the round trips that a server's timer makes.
const TIMER: &str = " timer:";
/// The wait of a set that answers a timer's question. An operation that asks shows in the count between sets.
const ANSWER_TO_TIMER: &str = "call=Ask {";

/// The mount option of each table, in the manual's order.
const TABLES: [&str; 2] = ["rw", "loose"];

/// A volume with replica 3 on three nodes, which log their round trips.
struct Lab {
    copies: Copies,
    sets: usize,
    /// A mount that prepares files, so that the measured mount has nothing cached.
    other: Mount,
    names: AtomicUsize,
}

/// A new directory for one operation, as the measured mount and the other one see it.
struct Trial<'a> {
    lab: &'a Lab,
    /// One of `TABLES`.
    option: &'static str,
    point: PathBuf,
    dir: PathBuf,
    other_dir: PathBuf,
}

/// What one operation did.
struct Measurement {
    /// Its lines in the logs.
    lines: Vec<String>,
    /// Whether it took so long that something may have dropped out of a cache.
    has_expired: bool,
    /// Whether a timer made a round trip meanwhile.
    has_met_timer: bool,
}

impl Lab {
    fn start(case: &Case, sets: usize) -> anyhow::Result<Lab> {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        (0..3).try_for_each(|_| nodes.add(&["--log", LOG_FILTER]).map(drop))?;
        nodes.join_all()?;
        nodes.wait_voters()?;
        let bundle = dir.join("bundle").display().to_string();
        let copies = Copies::start_on(nodes, dir, sets, 3)?;
        copies.nodes.brickctl(1, &["client", "add", "remote", "--out", &bundle])?.ok()?;
        copies.wait_whole(1)?;
        let other = copies.mount_with(1, "other", &[])?;
        Ok(Lab { copies, sets, other, names: AtomicUsize::new(0) })
    }

    fn new_name(&self) -> String {
        format!("n{}", self.names.fetch_add(1, Ordering::Relaxed))
    }

    /// Whether `set` stores the object that has this path on a mount.
    fn is_on(&self, set: usize, path: &Path) -> bool {
        let inside: PathBuf = path.iter().skip(self.copies.dir.iter().count() + 1).collect();
        self.copies.members(set % self.sets)[0].1.join(inside).exists()
    }

    /// Creates objects under new names in `parent` until one is stored on `set`, and returns its name.
    fn make_on(&self, set: usize, parent: &Path, is_dir: bool) -> anyhow::Result<String> {
        loop {
            let name = self.new_name();
            let path = parent.join(&name);
            if is_dir { fs::create_dir(&path) } else { fs::write(&path, BODY) }.at(&path)?;
            if self.is_on(set, &path) {
                return Ok(name);
            }
            // Removing a directory would leave a transaction to finish in the background.
            if !is_dir {
                fs::remove_file(&path).at(&path)?;
            }
        }
    }

    /// An unused name in `parent` that hashes to `set`.
    fn name_on(&self, set: usize, parent: &Path) -> anyhow::Result<String> {
        let name = self.make_on(set, parent, false)?;
        fs::remove_file(parent.join(&name)).at(parent)?;
        Ok(name)
    }

    fn trial(&self, option: &'static str) -> anyhow::Result<Trial<'_>> {
        let name = self.make_on(PARENT_SET, self.other.path(), true)?;
        let point = self.copies.dir.join(format!("remote-{name}"));
        Ok(Trial { lab: self, option, dir: point.join(&name), other_dir: self.other.path().join(name), point })
    }
}

/// The measured mount.
struct Remote<'a> {
    nodes: &'a Nodes,
    mount: Mount,
    /// Nothing in its caches is older.
    started: Instant,
}

impl Trial<'_> {
    fn mount(&self) -> anyhow::Result<Remote<'_>> {
        let Copies { nodes, dir, .. } = &self.lab.copies;
        let (source, started) = (format!("{}:/{VOLUME}", nodes.address(1)), Instant::now());
        let options = format!("{},bundle={},log-level={LOG_FILTER}", self.option, dir.join("bundle").display());
        let mount = Mount::of_client(&dir.join("client.toml"), Some(&source), &self.point, &["-o", &options])?;
        // This opens a session with every primary. A mount that opens one later forgets which names do not exist.
        rustix::fs::statvfs(&self.point).at(&self.point)?;
        Ok(Remote { nodes, mount, started })
    }

    /// Runs `work` with a new mount, once the servers have finished all transactions.
    ///
    /// `work` and the mount's threads share one CPU without preempting each other. So the mount finds its caller asleep
    /// when it checks the purpose of a lookup, and it submits all parallel requests before it handles a reply.
    fn on_new_mount(&self, work: impl FnOnce(&Remote<'_>) -> Measured + Send) -> Measured {
        bricks::settled(&Vec::from_iter((0..self.lab.sets).map(|set| self.lab.copies.members(set)[0].1.clone())))?;
        let run = || {
            let (cpu, thread) = (rustix::thread::sched_getcpu(), rustix::thread::gettid().as_raw_nonzero());
            shell(&format!("taskset -cp {cpu} {thread} && chrt --fifo -p 1 {thread}"), &[])?.ok()?;
            let remote = self.mount()?;
            let measured = work(&remote)?;
            // The leases of a killed mount would delay the next trial, and keep it from getting its own.
            remote.mount.unmount().map(|()| measured)
        };
        std::thread::scope(|scope| scope.spawn(run).join().expect("the measuring thread panicked"))
    }

    fn measure<T>(&self, operation: impl FnOnce() -> std::io::Result<T> + Send) -> Measured {
        self.on_new_mount(|remote| remote.measure(&self.dir, operation))
    }

    /// A file that the measured mount has not seen, on another set than its directory if there are several.
    fn file(&self) -> anyhow::Result<PathBuf> {
        Ok(self.dir.join(self.lab.make_on(1, &self.other_dir, false)?))
    }
}

impl Remote<'_> {
    /// Runs an operation with `dir` in the kernel's cache. Its result is dropped after the measurement.
    fn measure<T>(&self, dir: &Path, operation: impl FnOnce() -> std::io::Result<T>) -> Measured {
        fs::metadata(dir).at(dir)?;
        let start = UNIX_EPOCH.elapsed()?.as_micros();
        let logs = || Vec::from_iter(self.nodes.numbers().map(|node| self.nodes.log(node)).chain([self.mount.log()]));
        let before = logs();
        let _result = operation()?;
        let (end, has_expired) = (UNIX_EPOCH.elapsed()?.as_micros(), self.started.elapsed() >= NAMES_CACHED_FOR);
        let after = logs();
        let lines = before.iter().zip(&after).flat_map(|(old, log)| log[old.len()..].lines());
        let (of_timers, lines): (Vec<_>, Vec<_>) = lines.partition(|line| line.contains(TIMER));
        let has_met_timer = of_timers.into_iter().filter_map(interval).any(|(from, to)| from <= end && start <= to);
        let lines = lines
            .into_iter()
            .filter(|line| interval(line).map_or(line.contains("redirected"), |(from, to)| start <= from && to <= end))
            .filter(|line| !BACKGROUND.iter().chain([&ANSWER_TO_TIMER]).any(|it| line.contains(it)));
        Ok(Measurement { lines: lines.map(str::to_owned).collect(), has_expired, has_met_timer })
    }

    fn measure_read(&self, dir: &Path, path: &Path) -> Measured {
        let mut took = Duration::ZERO;
        let measured = self.measure(dir, || {
            let start = Instant::now();
            read_whole(path).inspect(|_| took = start.elapsed())
        })?;
        Ok(Measurement { has_expired: measured.has_expired || took >= CONTENTS_CACHED_FOR, ..measured })
    }
}

impl Measurement {
    fn was_preempted(&self) -> bool {
        let mut for_backups = self.lines.iter().filter(|line| line.contains(LEGS[1])).filter_map(|line| interval(line));
        for_backups.any(|(from, to)| to < from + ROUND_TRIP_MIN_US)
    }

    fn counts(&self) -> Counts {
        let of_leg = |leg: &'static str| self.lines.iter().filter(move |line| line.contains(leg));
        // Sets that were called in parallel wait for their backups in parallel, even if one of them is late. So such a
        // wait counts for as long as the call that it answers.
        let span = |line: &String| {
            let (from, to) = interval(line)?;
            let mut calls = of_leg(LEGS[2]).filter(|_| line.contains("answer{")).filter_map(|call| interval(call));
            calls.find(|(start, end)| *start <= from && to <= *end).or(Some((from, to)))
        };
        let mut counts = LEGS.map(|leg| longest_chain(of_leg(leg).filter_map(span).collect()));
        // The client follows a redirect within one logged wait.
        counts[0] += of_leg("redirected").count();
        counts
    }
}

/// The start and the end of a logged round trip.
fn interval(line: &str) -> Option<(u128, u128)> {
    let field = |name| line.split_once(name)?.1.split(' ').next()?.parse().ok();
    field("start_us=").zip(field("end_us="))
}

/// The largest number of intervals that do not overlap.
fn longest_chain(mut intervals: Vec<(u128, u128)>) -> usize {
    intervals.sort_by_key(|(_, end)| *end);
    let step = |(count, free), (start, end)| if start >= free { (count + 1, end) } else { (count, free) };
    intervals.into_iter().fold((0, 0), step).0
}

fn create(it: &Trial<'_>) -> Measured {
    let path = it.dir.join(it.lab.name_on(1, &it.other_dir)?);
    it.measure(|| {
        let mut file = File::create_new(path)?;
        file.write_all(&BODY)?;
        close(file)
    })
}

fn unpack_file(path: &Path) -> std::io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(&BODY)?;
    file.set_modified(SystemTime::UNIX_EPOCH)?;
    fchown(&file, Some(0), Some(0))?;
    file.set_permissions(Permissions::from_mode(0o755))?;
    close(file)
}

/// `cp -a` creates a file that only its owner can read, and then gives it the mode 0644 through an ACL.
fn copy_file(path: &Path) -> std::io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&BODY)?;
    file.set_modified(SystemTime::UNIX_EPOCH)?;
    let entries = [(1, 6), (4, 4), (32, 4)].map(|(tag, rights)| [tag, 0, rights, 0, 255, 255, 255, 255]);
    let acl = [&[2, 0, 0, 0], entries.as_flattened()].concat();
    rustix::fs::fsetxattr(&file, "system.posix_acl_access", &acl, XattrFlags::empty())?;
    close(file)
}

/// Writes a file into a directory that the measured mount has made.
fn fill_new_directory(it: &Trial<'_>, write: fn(&Path) -> std::io::Result<()>) -> Measured {
    let dir = it.dir.join(it.lab.name_on(PARENT_SET, &it.other_dir)?);
    it.on_new_mount(|remote| {
        fs::create_dir(&dir).at(&dir)?;
        let path = dir.join(it.lab.name_on(1, &dir)?);
        // Its replies follow the recalls that those changes have caused.
        rustix::fs::statvfs(&dir).at(&dir)?;
        remote.measure(&dir, || write(&path))
    })
}

/// Opens, reads and closes a file. The returned duplicate delays the release, after which the mount updates the access
/// time in the background.
fn read_whole(path: &Path) -> std::io::Result<File> {
    let mut file = File::open(path)?;
    file.read_exact(&mut [0; BODY.len()])?;
    file.try_clone()
}

fn read_first(it: &Trial<'_>) -> Measured {
    let path = it.file()?;
    it.on_new_mount(|remote| remote.measure_read(&it.dir, &path))
}

fn read_next(it: &Trial<'_>) -> Measured {
    let (first, path) = (it.lab.make_on(1, &it.other_dir, false)?, it.file()?);
    // The first file's access time needs no update, which would fall into the measurement.
    let recent = FileTimes::new().set_accessed(SystemTime::now() + Duration::from_secs(3600));
    File::open(it.other_dir.join(&first))?.set_times(recent)?;
    it.on_new_mount(|remote| {
        read_whole(&it.dir.join(first))?;
        remote.measure_read(&it.dir, &path)
    })
}

fn stat(it: &Trial<'_>) -> Measured {
    let path = it.file()?;
    it.measure(|| fs::metadata(path).map(drop))
}

fn unlink(it: &Trial<'_>) -> Measured {
    let path = it.file()?;
    it.measure(|| fs::remove_file(path))
}

fn rmdir(it: &Trial<'_>) -> Measured {
    let path = it.dir.join(it.lab.make_on(1, &it.other_dir, true)?);
    it.measure(|| fs::remove_dir(path))
}

fn rename(it: &Trial<'_>) -> Measured {
    let (from, to) = (it.file()?, it.dir.join(it.lab.name_on(2, &it.other_dir)?));
    it.measure(|| fs::rename(from, to))
}

fn set_setgid(it: &Trial<'_>) -> Measured {
    (0..it.lab.sets).try_for_each(|set| it.lab.make_on(set, &it.other_dir, false).map(drop))?;
    let dir = it.dir.clone();
    it.measure(|| fs::set_permissions(dir, Permissions::from_mode(0o2755)))
}

fn list(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// As `rm -rf` does it: the whole listing first.
fn remove_tree(it: &Trial<'_>) -> Measured {
    let name = it.lab.make_on(1, &it.other_dir, true)?;
    (0..4).try_for_each(|_| it.lab.make_on(2, &it.other_dir.join(&name), false).map(drop))?;
    let dir = it.dir.join(name);
    it.measure(|| list(&dir)?.iter().try_for_each(fs::remove_file).and_then(|()| fs::remove_dir(&dir)))
}

fn fill(it: &Trial<'_>) -> std::io::Result<()> {
    (0..LISTED_FILES).try_for_each(|number| File::create_new(it.other_dir.join(number.to_string())).map(drop))
}

/// Lists the directory through the measured mount. Returns the last name, of those on the second set.
fn last_of_a_listing(it: &Trial<'_>) -> anyhow::Result<PathBuf> {
    list(&it.dir)?.into_iter().rfind(|path| it.lab.is_on(1, path)).context("the set has no file")
}

fn unlink_listed(it: &Trial<'_>) -> Measured {
    fill(it)?;
    it.on_new_mount(|remote| {
        let path = last_of_a_listing(it)?;
        remote.measure(&it.dir, || fs::remove_file(path))
    })
}

type Measured = anyhow::Result<Measurement>;
type Operation = fn(&Trial<'_>) -> Measured;

/// The operations, by the first cell of their row in the manual.
const OPERATIONS: [(&str, Operation); 12] = [
    ("`stat`", stat),
    ("open, read, close: the first file in a directory", read_first),
    ("open, read, close: further files", read_next),
    ("create, write, close", create),
    ("tar: create, write, set times, owner and mode, close", |it| fill_new_directory(it, unpack_file)),
    ("`cp -a`: create, write, set times and ACL, close", |it| fill_new_directory(it, copy_file)),
    ("`unlink`", unlink),
    ("`unlink` after a listing", unlink_listed),
    ("`rmdir`", rmdir),
    ("`rename` to a new name", rename),
    ("`chmod g+s` of a directory", set_setgid),
    ("`rm -rf` of a directory with 4 files", remove_tree),
];

/// The counts in the manual's row: two for one set, then three for several.
fn documented(table: usize, operation: &str, sets: usize) -> anyhow::Result<Counts> {
    let manual = fs::read_to_string(MANUAL).context(MANUAL)?;
    let section = manual.lines().skip_while(|line| *line != "### Round trips");
    let row =
        section.filter_map(|line| line.strip_prefix(&format!("| {operation} |"))).nth(table).context("no such row")?;
    match row.split('|').filter_map(|cell| cell.trim().parse().ok()).collect::<Vec<usize>>()[..] {
        [client, backups, _, _, _] if sets == 1 => Ok([client, backups, 0]),
        [_, _, client, backups, between] => Ok([client, backups, between]),
        _ => anyhow::bail!("the row does not have five counts"),
    }
}

fn check_operation(
    name: &str,
    (wanted, is_limit): (Counts, bool),
    measure: impl Fn() -> Measured,
) -> anyhow::Result<()> {
    for _ in 0..DISCARDED_MAX {
        let measured = measure()?;
        let counts = measured.counts();
        if measured.has_met_timer {
            say(&format!("{name}: {counts:?} beside a timer"));
            continue;
        }
        if counts[1] > wanted[1] && measured.was_preempted() {
            say(&format!("{name}: {counts:?} after a primary was preempted"));
            continue;
        }
        if !measured.has_expired || counts[0] <= wanted[0] {
            let fits = counts == wanted || is_limit && counts[0] < wanted[0] && counts[1..] == wanted[1..];
            ensure!(fits, "it took {counts:?} round trips, not {wanted:?}:\n{}", measured.lines.join("\n"));
            return Ok(());
        }
        say(&format!("{name}: {counts:?} after a cache had expired"));
    }
    anyhow::bail!("each of {DISCARDED_MAX} measurements met a timer, was preempted, or outlasted the mount's caches")
}

fn check_counts(case: &Case, sets: usize) -> anyhow::Result<()> {
    let (lab, mut failures) = (Lab::start(case, sets)?, Vec::new());
    for (table, option) in TABLES.into_iter().enumerate() {
        for (name, operation) in OPERATIONS {
            // A directory's home recalls it after a change on another set, and the next lookup may overtake that recall.
            let is_limit = sets > 1 && option != "loose" && name.starts_with("`rm -rf`");
            let checked =
                check_operation(name, (documented(table, name, sets)?, is_limit), || operation(&lab.trial(option)?));
            failures.extend(checked.err().map(|error| format!("{name}, with -o {option}: {error:#}")));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Makes changes in a directory whose names the mount knows, and requires that it sends nothing else.
fn change_known_names(remote: &Remote<'_>, dir: &Path) -> Measured {
    let at = |name| dir.join(name);
    let create = |name| File::create_new(at(name)).and_then(close);
    let refused =
        |result: std::io::Result<()>| assert!(result.is_err_and(|it| it.kind() == ErrorKind::DirectoryNotEmpty));
    let steps: [(&str, &dyn Fn() -> std::io::Result<()>); 12] = [
        ("create", &|| create("a")),
        ("unlink", &|| fs::remove_file(at("a"))),
        ("create after an unlink", &|| create("a")),
        ("rename", &|| fs::rename(at("a"), at("b"))),
        ("link after a rename", &|| fs::hard_link(at("b"), at("c"))),
        ("unlink after a link", &|| fs::remove_file(at("b"))),
        ("mkdir", &|| fs::create_dir(at("d"))),
        ("rename of a directory", &|| fs::rename(at("d"), at("e"))),
        ("rmdir after a rename", &|| fs::remove_dir(at("e"))),
        ("mkdir after an rmdir", &|| fs::create_dir(at("e"))),
        ("create in a subdirectory", &|| create("e/f")),
        ("create after a refused rmdir", &|| create("g")),
    ];
    let mut last = Measurement { lines: Vec::new(), has_expired: false, has_met_timer: false };
    for (name, step) in steps {
        if name.contains("refused") {
            refused(fs::remove_dir(at("e")));
        }
        last = remote.measure(dir, step)?;
        ensure!(last.counts() == [1, 1, 0], "{name} took {:?} round trips:\n{}", last.counts(), last.lines.join("\n"));
    }
    Ok(last)
}

#[test]
fn on_one_set_a_change_of_a_known_name_takes_two_round_trips() {
    case(NEEDS, |case| {
        let lab = Lab::start(case, 1)?;
        let (made, listed) = (lab.trial(TABLES[0])?, lab.trial(TABLES[0])?);
        made.on_new_mount(|remote| {
            let dir = made.dir.join("new");
            fs::create_dir(&dir).at(&dir)?;
            change_known_names(remote, &dir).context("in a new directory")
        })?;
        listed.file()?;
        listed.on_new_mount(|remote| {
            list(&listed.dir)?;
            change_known_names(remote, &listed.dir).context("in a listed directory")
        })?;
        Ok(())
    });
}

#[test]
fn operations_on_one_set_take_the_documented_round_trips() {
    case(NEEDS, |case| check_counts(case, 1));
}

#[test]
fn operations_on_three_sets_take_the_documented_round_trips() {
    case(NEEDS, |case| check_counts(case, 3));
}

#[test]
fn a_listing_does_not_make_an_exclusive_create_fail() {
    case(MOUNT, |case| {
        let lab = Lab::start(case, 1)?;
        let trial = lab.trial("loose")?;
        fill(&trial)?;
        let _remote = trial.mount()?;
        let path = last_of_a_listing(&trial)?;
        let other_path = trial.other_dir.join(path.file_name().context("no name")?);
        fs::remove_file(&other_path).at(&other_path)?;
        File::create_new(&path).at(&path)?;
        ensure!(File::create_new(&other_path).is_err_and(|error| error.kind() == ErrorKind::AlreadyExists));
        Ok(())
    });
}
