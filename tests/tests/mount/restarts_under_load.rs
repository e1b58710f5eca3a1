//! The serving process is killed again and again under appends and SQLite, also during failovers.

use crate::restarts::restart;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{long_case, say};
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually;
use brickfs_tests::lease;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need, is_soak};
use brickfs_tests::sqlite::Sqlite;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);

/// A program that stores the numbers 1, 2, 3 and so on, tries each once, and opens its file again after an error.
#[derive(Default)]
struct Program {
    synced: Mutex<Vec<u64>>,
    is_over: AtomicBool,
    /// Set while the test waits for a recovery. Each kill meets the program at full speed.
    is_paced: AtomicBool,
}

impl Program {
    fn run<T>(&self, open: impl Fn() -> anyhow::Result<T>, store: impl Fn(&mut T, u64) -> anyhow::Result<()>) {
        let mut numbers = (1..).take_while(|_| !self.is_over.load(SeqCst));
        while !self.is_over.load(SeqCst) {
            let Ok(mut opened) = open() else { continue };
            while let Some(number) = numbers.next().filter(|number| store(&mut opened, *number).is_ok()) {
                self.synced().push(number);
                if self.is_paced.load(SeqCst) {
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
        }
    }

    fn synced(&self) -> std::sync::MutexGuard<'_, Vec<u64>> {
        self.synced.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn count(&self) -> usize {
        self.synced().len()
    }

    fn check(&self, stored: impl Iterator<Item = impl AsRef<str>>) -> anyhow::Result<()> {
        let mut stored = stored.map(|line| line.as_ref().parse()).collect::<Result<Vec<u64>, _>>()?;
        stored.sort_unstable();
        let doubled = stored.windows(2).find(|pair| pair[0] == pair[1]);
        ensure!(doubled.is_none(), "stored twice: {doubled:?}");
        let lost = self.synced().iter().copied().find(|number| stored.binary_search(number).is_err());
        ensure!(lost.is_none(), "synced and lost: {lost:?}");
        Ok(())
    }
}

/// The reader makes the mount drop cached pages at each append.
fn append(program: &Program, path: &Path) {
    let open = || Ok((File::open(path)?, File::options().append(true).open(path)?));
    program.run(open, |(reader, writer), number| {
        writer.write_all(format!("{number}\n").as_bytes())?;
        reader.read_at(&mut [0; 64], 0)?;
        Ok(writer.sync_data()?)
    });
}

fn insert(program: &Program, database: &Path, log: &Path) {
    let store = |sqlite: &mut Sqlite, number| sqlite.run(&format!("INSERT INTO t VALUES ({number});")).map(drop);
    program.run(|| Sqlite::open(database, log), store);
}

fn kill_repeatedly(copies: &mut Copies, (mount, own): (&Mount, usize), programs: [&Program; 2]) -> anyhow::Result<()> {
    let must_advance = || {
        let before = programs.map(Program::count);
        eventually("both programs advance", PATIENCE, || (0..2).all(|it| programs[it].count() > before[it] + 10))
    };
    let pace = |is_paced| programs.iter().for_each(|program| program.is_paced.store(is_paced, SeqCst));
    for kill in 1..=if is_soak() { 20 } else { 2 } {
        pace(false);
        must_advance()?;
        let failed = (kill % 4 == 2).then(|| copies.primary(0, own).map(|primary| primary.0)).transpose()?;
        let started = Instant::now();
        if let Some(node) = failed {
            copies.nodes.kill(node)?;
            mount.process()?.kill()?;
            if node == own {
                copies.nodes.start(node)?;
            }
        } else {
            restart(mount)?;
            say(&format!("kill {kill}: the mount answers after {:?}", started.elapsed()));
        }
        pace(!is_soak());
        must_advance().with_context(|| format!("after kill {kill}: {}", mount.log()))?;
        say(&format!("kill {kill}, failed node {failed:?}: the programs go on after {:?}", started.elapsed()));
        if let Some(node) = failed {
            if node != own {
                copies.nodes.start(node)?;
            }
            copies.wait_whole(own)?;
        }
    }
    Ok(())
}

#[test]
fn synced_appends_and_transactions_stay_and_none_is_doubled() {
    long_case(&[MOUNT, &[Need::Program("sqlite3")]].concat(), None, PATIENCE, |case| {
        // After a failover, locks may wait this long.
        lease::shorten_to(Duration::from_secs(6));
        let mut copies = Copies::start(case, 1, 3)?;
        let own = copies.primary(0, 1)?.0 % 3 + 1;
        let mount = copies.mount_with(own, "killed", &[])?;
        let (appended, database, log) = (mount.path().join("log"), mount.path().join("db"), copies.dir.join("sqlite"));
        File::create(&appended)?;
        Sqlite::open(&database, &log)?.run("CREATE TABLE t (n);")?;
        let (appender, inserter) = (Program::default(), Program::default());
        std::thread::scope(|scope| {
            scope.spawn(|| append(&appender, &appended));
            scope.spawn(|| insert(&inserter, &database, &log));
            let killed = kill_repeatedly(&mut copies, (&mount, own), [&appender, &inserter]);
            [&appender, &inserter].into_iter().for_each(|program| program.is_over.store(true, SeqCst));
            // That frees a program that hangs.
            killed.inspect_err(|_| drop(mount.main_process().and_then(|process| process.kill())))
        })?;
        say(&format!("{} appends and {} transactions were synced", appender.count(), inserter.count()));

        let witness = copies.mount(own % 3 + 1, "witness")?;
        appender.check(fs::read_to_string(witness.path().join("log"))?.lines()).context("appends")?;
        let mut sqlite = Sqlite::open(&witness.path().join("db"), &log)?;
        ensure!(sqlite.value("PRAGMA integrity_check;")? == "ok");
        inserter.check(sqlite.run("SELECT n FROM t;")?.into_iter()).context("SQLite")?;
        mount.unmount()
    });
}
