//! The programs on the two mounts: each mount changes a tree, and both take turns at one SQLite database. An archive
//! never changes, so all snapshots share its blocks.

use super::PATIENCE;
use super::files::{Change, LARGE_RECORDS, Model};
use super::shape::Shape;
use super::volume::Volume;
use anyhow::{Context as _, ensure};
use brickfs_tests::eventually::eventually;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::is_soak;
use brickfs_tests::quota::{must_report, recount};
use brickfs_tests::run::shell;
use brickfs_tests::site::VOLUME;
use brickfs_tests::sqlite::Sqlite;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::RwLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use std::{fs, thread};

pub const ARCHIVE: &str = "archive";
/// The names of the archive's large files begin with this.
pub const FILM: &str = "film";
const TREES: [&str; 2] = ["work/tree-0", "work/tree-1"];
const DATABASE: &str = "database";
const QUOTAS: [&str; 5] = [ARCHIVE, DATABASE, "work", TREES[0], TREES[1]];
/// The database keeps a row for each of the last transactions.
const ROWS: usize = 200;

/// The pause between two steps of a program, which leaves the nodes some CPU.
fn pace() -> Duration {
    Duration::from_millis(if is_soak() { 40 } else { 120 })
}

/// The steps that the two trees and the database have completed since the last check.
pub type Progress = [usize; 3];

/// What the programs have stored.
#[derive(Clone, Default)]
pub struct Contents {
    trees: [Model; 2],
    transactions: usize,
}

/// What the operator shares with the running programs.
pub struct Load<'a> {
    mounts: &'a [Mount],
    shape: Shape,
    steps: [AtomicUsize; 3],
    is_over: AtomicBool,
    may_lack_space: AtomicBool,
    has_lost_power: AtomicBool,
    /// Each program holds this for reading during a step.
    running: RwLock<()>,
}

impl Load<'_> {
    /// One of the mounts.
    pub fn root(&self) -> &Path {
        self.mounts[0].path()
    }

    pub fn progress(&self) -> Progress {
        self.steps.each_ref().map(|steps| steps.load(SeqCst))
    }

    /// Waits until every program has made so many further steps.
    pub fn must_advance(&self, steps: usize) -> anyhow::Result<()> {
        let before = self.progress();
        let has_advanced = || self.progress().iter().zip(before).all(|(now, before)| *now >= before + steps);
        eventually("every program advances", PATIENCE, || self.is_over.load(SeqCst) || has_advanced())
            .with_context(|| format!("the steps went from {before:?} to {:?}", self.progress()))?;
        ensure!(!self.is_over.load(SeqCst), "a program has failed");
        Ok(())
    }

    /// Lets steps that need space fail for the rest of this event.
    pub fn expect_full_disk(&self) -> anyhow::Result<()> {
        self.may_lack_space.store(true, SeqCst);
        self.must_advance(2)
    }

    /// Runs `work` while every program is between two steps.
    pub fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        let _paused = self.running.write();
        work()
    }

    /// Kills the mounts. The step that each program is in may or may not have happened.
    pub fn lose_power(&self) -> anyhow::Result<()> {
        self.has_lost_power.store(true, SeqCst);
        self.is_over.store(true, SeqCst);
        self.mounts.iter().try_for_each(|mount| mount.main_process()?.kill())
    }

    fn repeat(&self, program: usize, mut step: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
        while !self.is_over.load(SeqCst) {
            let running = self.running.read();
            match step() {
                Err(_) if self.has_lost_power.load(SeqCst) => break,
                result => result.inspect_err(|_| self.is_over.store(true, SeqCst))?,
            }
            drop(running);
            self.steps[program].fetch_add(1, SeqCst);
            thread::sleep(pace());
        }
        Ok(())
    }

    fn change_tree(&self, number: usize, states: &mut Vec<Model>, mut rng: StdRng) -> anyhow::Result<()> {
        let root = self.mounts[number].path().join(TREES[number]);
        self.repeat(number, || {
            let last = states.len() - 1;
            let (change, may_fail) =
                (states[last].choose_change(self.shape, &mut rng), self.may_lack_space.load(SeqCst));
            states.push(states[last].after(&change));
            // Every child process closes a copy of the descriptor, and could take the error of a buffered write.
            match change.perform(&root, if may_fail { libc::O_DSYNC } else { 0 }) {
                Err(error)
                    if may_fail && change.may_need_space(self.shape) && error.kind() == ErrorKind::StorageFull =>
                {
                    states[last + 1] = states[last].clone();
                    Ok(())
                }
                result => result.with_context(|| format!("{:.120} in {}", format!("{change:?}"), root.display())),
            }
        })
    }

    fn transact(&self, counts: &mut Vec<usize>, dir: &Path) -> anyhow::Result<()> {
        let mut connections = [None, None];
        self.repeat(2, || {
            let (last, turn) = (counts.len() - 1, counts.len() % 2);
            let (next, log) = (counts[last] + 1, dir.join(format!("sqlite-{turn}.log")));
            counts.push(next);
            let open = || Sqlite::open(&self.mounts[turn].path().join(DATABASE).join("db"), &log);
            let mut sqlite = connections[turn].take().map_or_else(open, Ok)?;
            match sqlite.value(&format!(
                "PRAGMA synchronous = EXTRA; BEGIN IMMEDIATE; UPDATE counter SET n = n + 1;
                REPLACE INTO recent SELECT n % {ROWS}, n, printf('%03000d', n) FROM counter; SELECT n FROM counter; COMMIT;"
            )) {
                Err(error) if self.may_lack_space.load(SeqCst) && lacks_space(&error) => counts[last + 1] -= 1,
                found => {
                    let found = found?;
                    ensure!(found == next.to_string(), "transaction {next} has got the number {found}");
                    connections[turn] = Some(sqlite);
                }
            }
            Ok(())
        })
    }
}

/// SQLite logs the number of an error that it does not report as a full disk. If it cannot create its journal, it tries to
/// open that read-only, and logs only the resulting `ENOENT`.
fn lacks_space(error: &anyhow::Error) -> bool {
    let lacks_journal = |line: &str| line.contains("(2) open(") && line.contains("db-journal)");
    error.to_string().lines().any(|line| line.contains("disk is full") || line.contains("(28)") || lacks_journal(line))
}

/// Lists what the bricks keep of deleted files, which may explain a quota's usage.
fn nameless_files(dir: &Path) -> String {
    let script = r#"for dot in "$1"/disk-*/brick/.brickfs; do
        find $dot/orphans $dot/parked -type f -ls; find $dot/handles -type f -links 1 -ls; done"#;
    format!("files without a name:\n{}", shell(script, &[&dir]).map(|ran| ran.stdout).unwrap_or_default())
}

pub struct Programs {
    mounts: Vec<Mount>,
    shape: Shape,
    dir: PathBuf,
    rng: StdRng,
    archive: Model,
    /// The state at the last check, and after each step that has begun since.
    trees: [Vec<Model>; 2],
    transactions: Vec<usize>,
    done: Progress,
}

impl Programs {
    pub fn start(volume: &Volume, rng: StdRng) -> anyhow::Result<Programs> {
        let (mounts, archive, trees, transactions, done) = Default::default();
        let (shape, dir) = (volume.shape, volume.site.dir.clone());
        let mut programs = Programs { mounts, shape, dir, rng, archive, trees, transactions, done };
        programs.continue_from(Contents::default());
        programs.mount(volume)?;
        let root = programs.mounts[0].path().to_owned();
        let limit = format!("{}MiB", shape.quota_mib());
        for name in QUOTAS {
            fs::create_dir(root.join(name))?;
            volume.run("volume quota", &["set", &format!("/{name}"), "--bytes", &limit, "--inodes", "1000"])?;
        }
        let small = (0..16).map(|number| (number.to_string(), 64));
        let large = (0..4).filter(|_| shape.is_coded()).map(|number| (format!("{FILM}-{number}"), LARGE_RECORDS.end));
        for (name, records) in small.chain(large) {
            let change = Change::Replace(name.into(), (0..records).map(|_| programs.rng.random()).collect());
            change.perform(&root.join(ARCHIVE), 0)?;
            programs.archive = programs.archive.after(&change);
        }
        Sqlite::open(&root.join(DATABASE).join("db"), &programs.dir.join("sqlite.log"))?.run(
            "CREATE TABLE counter AS SELECT 0 AS n; CREATE TABLE recent (id INTEGER PRIMARY KEY, n UNIQUE, text);",
        )?;
        Ok(programs)
    }

    pub fn mounts(&self) -> &[Mount] {
        &self.mounts
    }

    /// Mounts the volume, in place of any mounts that have lost power.
    pub fn mount(&mut self, volume: &Volume) -> anyhow::Result<()> {
        self.mounts.drain(..).try_for_each(Mount::kill)?;
        self.mounts = vec![volume.mount(0)?, volume.mount(1)?];
        Ok(())
    }

    pub fn unmount(&mut self) -> anyhow::Result<()> {
        self.mounts.drain(..).try_for_each(Mount::unmount)
    }

    pub fn continue_from(&mut self, Contents { trees, transactions }: Contents) {
        (self.trees, self.transactions, self.done) = (trees.map(|tree| vec![tree]), vec![transactions], [0; 3]);
    }

    pub fn work_during(&mut self, operator: impl FnOnce(&Load<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let Programs { mounts, shape, dir, rng, trees: [first, second], transactions, done, .. } = self;
        let (steps, is_over, may_lack_space, has_lost_power, running) = Default::default();
        let load = Load { mounts, shape: *shape, steps, is_over, may_lack_space, has_lost_power, running };
        let (first_rng, second_rng) = (StdRng::from_rng(rng), StdRng::from_rng(rng));
        thread::scope(|scope| {
            let threads = [
                scope.spawn(|| load.change_tree(0, first, first_rng)),
                scope.spawn(|| load.change_tree(1, second, second_rng)),
                scope.spawn(|| load.transact(transactions, dir)),
            ];
            let operated = load.must_advance(3).and_then(|()| operator(&load));
            load.is_over.store(true, SeqCst);
            let ended = threads.into_iter().try_for_each(|thread| thread.join().expect("a program has panicked"));
            ended.with_context(|| format!("the operator's side: {operated:?}")).and(operated)
        })?;
        *done = load.progress();
        Ok(())
    }

    /// The time since the last check.
    pub fn period(&self) -> RangeInclusive<Progress> {
        [0; 3]..=self.done
    }

    pub fn check_archive(&self, root: &Path) -> anyhow::Result<()> {
        Model::read(&root.join(ARCHIVE))?.must_be_among(std::slice::from_ref(&self.archive)).context(ARCHIVE)
    }

    /// Reads a mount, which must hold what the programs had stored at some moment of a period.
    pub fn read(&self, root: &Path, period: &RangeInclusive<Progress>) -> anyhow::Result<Contents> {
        let possible = |program: usize, count: usize| period.start()[program]..count.min(period.end()[program] + 2);
        self.check_archive(root)?;
        let trees = [Model::read(&root.join(TREES[0]))?, Model::read(&root.join(TREES[1]))?];
        for (number, states) in self.trees.iter().enumerate() {
            trees[number].must_be_among(&states[possible(number, states.len())]).context(TREES[number])?;
        }
        let transactions = self.read_database(root)?;
        let counts = &self.transactions[possible(2, self.transactions.len())];
        ensure!(counts.contains(&transactions), "the database has {transactions} transactions, not one of {counts:?}");
        Ok(Contents { trees, transactions })
    }

    /// Returns the number of transactions. It opens a copy, because SQLite may have to roll one back.
    fn read_database(&self, root: &Path) -> anyhow::Result<usize> {
        let copy = self.dir.join("database-copy");
        shell(r#"rm -rf "$2" && cp -r "$1" "$2""#, &[&root.join(DATABASE), &copy])?.ok()?;
        let mut sqlite = Sqlite::open(&copy.join("db"), &self.dir.join("sqlite.log"))?;
        ensure!(sqlite.value("PRAGMA integrity_check;")? == "ok");
        let count: usize = sqlite.value("SELECT n FROM counter;")?.parse()?;
        let is_right = format!("n > {count} - {ROWS} AND n <= {count} AND text = printf('%03000d', n)");
        let rows: usize = sqlite.value(&format!("SELECT count(*) FROM recent WHERE {is_right};"))?.parse()?;
        ensure!(rows == count.min(ROWS), "{rows} rows are right after {count} transactions");
        Ok(count)
    }

    /// Checks the contents through both mounts, and the usage of each quota. Begins a new period.
    pub fn check(&mut self, volume: &Volume) -> anyhow::Result<()> {
        for number in 0..self.mounts.len() {
            let contents = self.read(self.mounts[number].path(), &(self.done..=self.done));
            self.continue_from(contents.with_context(|| format!("mount {number}"))?);
        }
        let root = self.mounts[0].path();
        let usage = |number: usize| self.trees[number][0].usage(&root.join(TREES[number]));
        let (first, second) = (usage(0)?, usage(1)?);
        let (archive, database) = (self.archive.usage(&root.join(ARCHIVE))?, recount(&root.join(DATABASE), &[])?);
        let both = (first.0 + second.0, first.1 + second.1 + 1);
        for (name, usage) in QUOTAS.iter().zip([archive, database, both, first, second]) {
            must_report(&volume.site.nodes, VOLUME, &format!("/{name}"), usage)
                .with_context(|| nameless_files(&self.dir))?;
        }
        let path = root.join("work/too-large");
        let size = (self.shape.quota_mib() + 4) << 20;
        let refused = rustix::fs::fallocate(fs::File::create(&path)?, rustix::fs::FallocateFlags::empty(), 0, size);
        ensure!(refused == Err(rustix::io::Errno::DQUOT), "exceeding a quota gives {refused:?}");
        Ok(fs::remove_file(path)?)
    }
}
