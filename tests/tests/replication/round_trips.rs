//! The sequential round trips of small operations on a remote mount, as the table in `docs/performance.md` gives them.
//!
//! The mount and the servers log the start and the end of each wait for another machine. An operation's count is the
//! longest chain of waits that do not overlap. A slow machine can only add to that count: a cache entry expires, or
//! parallel requests happen not to overlap. So each operation is repeated on a new mount until it shows the documented
//! count, which it never does if it needs more.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::close::close;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Nodes;
use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const LOG_FILTER: &str = "brickfs::round_trips=trace";
const WITHIN: Duration = Duration::from_secs(120);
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

/// A volume with replica 3 on three nodes, which log their round trips.
struct Lab {
    copies: Copies,
    sets: usize,
    /// A mount that prepares files, so that the measured mount has nothing cached.
    other: Mount,
    names: Cell<usize>,
}

/// One attempt: a new remote mount, and a new directory as that mount and the other one see it.
struct Attempt<'a> {
    lab: &'a Lab,
    mount: Mount,
    dir: PathBuf,
    other_dir: PathBuf,
    /// The log of the measured operation.
    lines: Vec<String>,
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
        let other = copies.mount(1, "other")?;
        Ok(Lab { copies, sets, other, names: Cell::new(0) })
    }

    /// Creates objects under new names in `parent` until one is stored on `set`, and returns its name.
    fn make_on(&self, set: usize, parent: &Path, is_dir: bool) -> anyhow::Result<String> {
        let inside: PathBuf = parent.strip_prefix(&self.copies.dir)?.iter().skip(1).collect();
        let on_brick = self.copies.members(set % self.sets)[0].1.join(inside);
        loop {
            let name = format!("n{}", self.names.replace(self.names.get() + 1));
            let path = parent.join(&name);
            if is_dir { fs::create_dir(&path) } else { fs::write(&path, BODY) }.at(&path)?;
            if on_brick.join(&name).exists() {
                return Ok(name);
            }
            if is_dir { fs::remove_dir(&path) } else { fs::remove_file(&path) }.at(&path)?;
        }
    }

    /// An unused name in `parent` that hashes to `set`.
    fn name_on(&self, set: usize, parent: &Path) -> anyhow::Result<String> {
        let name = self.make_on(set, parent, false)?;
        fs::remove_file(parent.join(&name)).at(parent)?;
        Ok(name)
    }

    fn attempt(&self) -> anyhow::Result<Attempt<'_>> {
        let name = self.make_on(PARENT_SET, self.other.path(), true)?;
        let (dir, source) = (&self.copies.dir, format!("{}:/{VOLUME}", self.copies.nodes.address(1)));
        let options = format!("bundle={},log-level={LOG_FILTER}", dir.join("bundle").display());
        let point = dir.join(format!("remote-{name}"));
        let mount = Mount::of_client(&dir.join("client.toml"), Some(&source), &point, &["-o", &options])?;
        Ok(Attempt { lab: self, mount, dir: point.join(&name), other_dir: self.other.path().join(name), lines: vec![] })
    }
}

impl Attempt<'_> {
    /// Runs an operation with its directory in the kernel's cache, and keeps the log lines of that time.
    fn measure(&mut self, operation: impl FnOnce() -> std::io::Result<()>) -> anyhow::Result<()> {
        fs::metadata(&self.dir).at(&self.dir)?;
        let now_us = || UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let nodes = &self.lab.copies.nodes;
        let logs = || nodes.numbers().map(|node| nodes.log(node)).chain([self.mount.log()]).collect::<Vec<_>>();
        let (before, start) = (logs(), now_us());
        operation()?;
        let end = now_us();
        for (old, log) in before.iter().zip(logs()) {
            let is_within = |line: &&str| interval(line).is_none_or(|(from, to)| start <= from && to <= end);
            let lines = log[old.len()..]
                .lines()
                .filter(|line| line.contains("leg=") || line.contains("redirected"))
                .filter(is_within);
            self.lines.extend(lines.filter(|line| !BACKGROUND.iter().any(|it| line.contains(it))).map(str::to_owned));
        }
        Ok(())
    }

    fn counts(&self) -> Counts {
        let mut counts = LEGS.map(|leg| {
            longest_chain(self.lines.iter().filter(|line| line.contains(leg)).filter_map(|it| interval(it)).collect())
        });
        // The client follows a redirect within one logged wait.
        counts[0] += self.lines.iter().filter(|line| line.contains("redirected")).count();
        counts
    }

    /// A file that the measured mount has not seen, on another set than its directory if there are several.
    fn file(&self) -> anyhow::Result<PathBuf> {
        Ok(self.dir.join(self.lab.make_on(1, &self.other_dir, false)?))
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

fn create(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let path = it.dir.join(it.lab.name_on(1, &it.other_dir)?);
    it.measure(|| {
        let mut file = File::create_new(path)?;
        file.write_all(&BODY)?;
        close(file)
    })
}

fn unpack(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    it.dir = it.mount.path().join(it.lab.make_on(PARENT_SET, it.mount.path(), true)?);
    let path = it.dir.join(it.lab.name_on(1, &it.dir)?);
    it.measure(|| {
        let mut file = File::create_new(path)?;
        file.write_all(&BODY)?;
        file.set_modified(SystemTime::UNIX_EPOCH)?;
        fchown(&file, Some(0), Some(0))?;
        file.set_permissions(Permissions::from_mode(0o755))?;
        close(file)
    })
}

fn read_whole(path: &Path) -> std::io::Result<()> {
    File::open(path)?.read_exact(&mut [0; BODY.len()])
}

fn read_first(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let path = it.file()?;
    it.measure(|| read_whole(&path))
}

fn read_next(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let (first, path) = (it.file()?, it.file()?);
    read_whole(&first)?;
    it.measure(|| read_whole(&path))
}

fn stat(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let path = it.file()?;
    it.measure(|| fs::metadata(path).map(drop))
}

fn unlink(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let path = it.file()?;
    it.measure(|| fs::remove_file(path))
}

fn rmdir(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let path = it.dir.join(it.lab.make_on(1, &it.other_dir, true)?);
    it.measure(|| fs::remove_dir(path))
}

fn rename(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let (from, to) = (it.file()?, it.dir.join(it.lab.name_on(2, &it.other_dir)?));
    it.measure(|| fs::rename(from, to))
}

fn set_setgid(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    (0..it.lab.sets).try_for_each(|set| it.lab.make_on(set, &it.other_dir, false).map(drop))?;
    let dir = it.dir.clone();
    it.measure(|| fs::set_permissions(dir, Permissions::from_mode(0o2755)))
}

fn list(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// As `rm -rf` does it: the whole listing first.
fn remove_tree(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let name = it.lab.make_on(1, &it.other_dir, true)?;
    (0..4).try_for_each(|_| it.lab.make_on(2, &it.other_dir.join(&name), false).map(drop))?;
    let dir = it.dir.join(name);
    it.measure(|| list(&dir)?.iter().try_for_each(fs::remove_file).and_then(|()| fs::remove_dir(&dir)))
}

/// Fills a directory, and lists it through the measured mount. Returns the last name, of those on the second set.
fn last_of_a_listing(it: &Attempt<'_>) -> anyhow::Result<PathBuf> {
    (0..LISTED_FILES).try_for_each(|number| File::create_new(it.other_dir.join(number.to_string())).map(drop))?;
    let on_brick = it.lab.copies.members(1 % it.lab.sets)[0].1.join(it.dir.strip_prefix(it.mount.path())?);
    let is_on_set = |path: &PathBuf| path.file_name().is_some_and(|name| on_brick.join(name).exists());
    list(&it.dir)?.into_iter().rfind(is_on_set).context("the set has no file")
}

fn unlink_listed(it: &mut Attempt<'_>) -> anyhow::Result<()> {
    let path = last_of_a_listing(it)?;
    it.measure(|| fs::remove_file(path))
}

type Operation = fn(&mut Attempt<'_>) -> anyhow::Result<()>;

/// The operations, by the first cell of their row in the manual.
const OPERATIONS: [(&str, Operation); 11] = [
    ("`stat`", stat),
    ("open, read, close: the first file in a directory", read_first),
    ("open, read, close: further files", read_next),
    ("create, write, close", create),
    ("tar: create, write, set times, owner and mode, close", unpack),
    ("`unlink`", unlink),
    ("`unlink` after a listing", unlink_listed),
    ("`rmdir`", rmdir),
    ("`rename` to a new name", rename),
    ("`chmod g+s` of a directory", set_setgid),
    ("`rm -rf` of a directory with 4 files", remove_tree),
];

/// The counts in the manual's row: two for one set, then three for several.
fn documented(operation: &str, sets: usize) -> anyhow::Result<Counts> {
    let manual = fs::read_to_string(MANUAL).context(MANUAL)?;
    let row =
        manual.lines().rev().find_map(|line| line.strip_prefix(&format!("| {operation} |"))).context("no such row")?;
    match row.split('|').filter_map(|cell| cell.trim().parse().ok()).collect::<Vec<usize>>()[..] {
        [client, backups, _, _, _] if sets == 1 => Ok([client, backups, 0]),
        [_, _, client, backups, between] => Ok([client, backups, between]),
        _ => anyhow::bail!("the row does not have five counts"),
    }
}

fn check_counts(case: &Case, sets: usize) -> anyhow::Result<()> {
    let lab = Lab::start(case, sets)?;
    for (name, operation) in OPERATIONS {
        let (wanted, mut attempts) = (documented(name, sets).context(name)?, 0);
        eventually_ok(&format!("{name} takes {wanted:?} round trips"), WITHIN, || {
            attempts += 1;
            let mut attempt = lab.attempt()?;
            operation(&mut attempt)?;
            let (counts, log) = (attempt.counts(), attempt.lines.join("\n"));
            attempt.mount.unmount()?;
            ensure!(counts == wanted, "it took {counts:?}:\n{log}");
            Ok(())
        })?;
        say(&format!("{name}: {wanted:?} in attempt {attempts}"));
    }
    Ok(())
}

#[test]
fn operations_on_one_set_take_the_documented_round_trips() {
    case(MOUNT, |case| check_counts(case, 1));
}

#[test]
fn operations_on_three_sets_take_the_documented_round_trips() {
    case(MOUNT, |case| check_counts(case, 3));
}

#[test]
fn a_listing_does_not_make_an_exclusive_create_fail() {
    case(MOUNT, |case| {
        let lab = Lab::start(case, 1)?;
        let attempt = lab.attempt()?;
        let path = last_of_a_listing(&attempt)?;
        let other_path = attempt.other_dir.join(path.file_name().context("no name")?);
        fs::remove_file(&other_path).at(&other_path)?;
        File::create_new(&path).at(&path)?;
        ensure!(File::create_new(&other_path).is_err_and(|error| error.kind() == ErrorKind::AlreadyExists));
        Ok(())
    });
}
