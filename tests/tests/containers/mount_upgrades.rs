//! A host's mount is upgraded again and again under containers, SQLite, appends and locks, also during failovers.

use crate::hosts::{Host, LXC, WITHIN, World, must_print};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{long_case, say};
use brickfs_tests::close::close;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::nodes::{Nodes, VOLUME, name_of};
use brickfs_tests::sqlite::Sqlite;
use rustix::fs::FlockOperation;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// Writes and syncs until the file /dev/stop exists, and then stores its count. Any error ends it without one.
const WRITER: &str = "cat >/dev/writer <<'EOF'
exec 3>>/numbers
while [ ! -e /dev/stop ]; do n=$((n + 1)); echo $n >&3; echo $n >/last; sync /numbers; usleep 20000; done
echo $n >/dev/count
EOF
setsid sh -e /dev/writer </dev/null >/dev/null 2>/dev/errors &";
const CONTAINERS: [(&str, &str); 2] = [("file", "--format file"), ("dir", "--format dir")];
/// Leaves some CPU time to the servers of other tests.
const PACE: Duration = Duration::from_millis(2);

/// The programs on the host. The first error ends each.
#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    /// Of the two SQLite connections, the appender, the unlinked file and the other mount's attempts to lock.
    rounds: [AtomicU64; 5],
}

impl Load {
    fn repeat(&self, program: usize, mut step: impl FnMut(u64) -> anyhow::Result<()>) -> anyhow::Result<()> {
        while !self.is_over.load(SeqCst) {
            let number = self.rounds[program].load(SeqCst) + 1;
            step(number).inspect_err(|_| self.is_over.store(true, SeqCst))?;
            self.rounds[program].store(number, SeqCst);
            std::thread::sleep(PACE);
        }
        Ok(())
    }

    fn counts(&self) -> [u64; 5] {
        self.rounds.each_ref().map(|count| count.load(SeqCst))
    }

    fn must_advance(&self) -> anyhow::Result<()> {
        let before = self.counts();
        let has_advanced = || self.counts().into_iter().zip(before).all(|(now, before)| now > before + 2);
        eventually("all programs advance", WITHIN, || self.is_over.load(SeqCst) || has_advanced())?;
        ensure!(!self.is_over.load(SeqCst), "a program has failed");
        Ok(())
    }

    fn insert(&self, program: usize, mut sqlite: Sqlite) -> anyhow::Result<()> {
        self.repeat(program, |number| {
            let count = sqlite.value(&format!(
                "INSERT INTO t VALUES ({program}, {number}); SELECT count(*) FROM t WHERE program = {program};"
            ))?;
            ensure!(count == number.to_string(), "{count} rows after {number} transactions");
            Ok(())
        })
    }

    /// The reader makes the mount drop cached pages at each append.
    fn append(&self, path: &Path) -> anyhow::Result<()> {
        let (mut reader, mut writer) = (File::open(path)?, File::options().append(true).open(path)?);
        self.repeat(2, |number| {
            let (line, mut read) = (format!("{number}\n"), String::new());
            writer.write_all(line.as_bytes())?;
            reader.read_to_string(&mut read)?;
            ensure!(read == line, "read {read:?} after appending {line:?}");
            Ok(())
        })?;
        Ok(close(writer)?)
    }

    fn use_unlinked(&self, path: &Path) -> anyhow::Result<()> {
        let file = File::create_new(path)?;
        fs::remove_file(path)?;
        self.repeat(3, |number| {
            let mut stored = [0; 8];
            file.write_all_at(&number.to_le_bytes(), 8 * number).and_then(|()| file.sync_data())?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            file.read_exact_at(&mut stored, 8 * (number / 2))?;
            ensure!(u64::from_le_bytes(stored) == number / 2);
            Ok(())
        })
    }

    fn try_lock(&self, path: &Path) -> anyhow::Result<()> {
        let file = File::open(path)?;
        self.repeat(4, |_| {
            let result = rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).map_err(Into::into);
            ensure!(locks::is_refused(&result), "another mount's attempt to lock gave {result:?}");
            Ok(())
        })
    }
}

fn database(host: &Host, log: &str) -> anyhow::Result<Sqlite> {
    Sqlite::start(host.command("exec sqlite3 -batch -bail $VOLUME/db")?, &host.dir.join(log))
}

/// Returns whether it has succeeded. It may give up, but only with the old program in place.
fn upgrade(host: &Host) -> anyhow::Result<bool> {
    let ran = host.sh("brickfs --upgrade $VOLUME")?;
    say(format!("{}{}", ran.stdout, ran.stderr).trim());
    ensure!(ran.code == Some(0) || ran.code == Some(32) && ran.stderr.contains("goes on serving"), "{}", ran.stderr);
    Ok(ran.code == Some(0))
}

/// Kills the primary of a set while an upgrade runs, and upgrades until that succeeds.
fn upgrade_in_failover(host: &Host, nodes: &mut Nodes, set: usize, delay: Duration) -> anyhow::Result<()> {
    let status = nodes.json(1, &["volume", "status", VOLUME])?;
    let primary = status["sets"][set]["primary"].as_str().context("no primary")?;
    let node = nodes.numbers().find(|node| primary.starts_with(&name_of(*node))).context("no such node")?;
    std::thread::scope(|scope| {
        let first = scope.spawn(|| upgrade(host));
        std::thread::sleep(delay);
        nodes.kill(node).and(first.join().expect("the command's thread panicked"))
    })?;
    for _ in 0..WITHIN.as_secs() / 2 {
        if upgrade(host)? {
            nodes.start(node)?;
            return eventually_ok("the volume is healthy", WITHIN, || {
                let status = nodes.json(1, &["volume", "status", VOLUME])?;
                ensure!(status["healthy"] == true, "{status:#}");
                Ok(())
            });
        }
    }
    anyhow::bail!("no upgrade succeeds after the failover")
}

fn upgrade_repeatedly(host: &Host, nodes: &mut Nodes, load: &Load) -> anyhow::Result<()> {
    for round in 1..=if is_soak() { 50 } else { 5 } {
        load.must_advance()?;
        match round % 8 {
            4 => upgrade_in_failover(host, nodes, round / 8 % 2, Duration::from_millis(round as u64 / 8 * 25))?,
            _ => ensure!(upgrade(host)?, "upgrade {round} has failed on a healthy volume"),
        }
    }
    load.must_advance()
}

fn check_results(World { alpha, beta, .. }: &World, [first, second, appended, ..]: [u64; 5]) -> anyhow::Result<()> {
    let mut sqlite = database(beta, "sqlite")?;
    ensure!(sqlite.value("PRAGMA integrity_check;")? == "ok");
    let rows = sqlite.run("SELECT count(*), count(DISTINCT n) FROM t GROUP BY program;")?;
    ensure!(rows == [first, second].map(|count| format!("{count}|{count}")), "{rows:?}");
    beta.sh(&format!("seq {appended} | cmp - $VOLUME/log"))?.ok()?;
    for (name, _) in CONTAINERS {
        alpha.inside(name, "touch /dev/stop")?.ok()?;
        let check =
            "cat /dev/errors >&2; count=$(cat /dev/count); seq $count | cmp - /numbers; [ $(cat /last) = $count ]";
        eventually_ok("the container's writer ends well", WITHIN, || must_print(alpha.inside(name, check)?, &[]))?;
        alpha.wait_for_problem(name, None)?;
    }
    alpha.stop_and_check("file")
}

#[test]
fn no_program_notices_upgrades_of_its_mount() {
    long_case(&[LXC, &[Need::Program("sqlite3")]].concat(), None, WITHIN, |case| {
        let mut world = World::start(case, 3, "rw")?;
        let World { alpha, beta, nodes, .. } = &mut world;
        for (name, options) in CONTAINERS {
            alpha.launch(name, options)?;
            alpha.inside(name, WRITER)?.ok()?;
        }
        alpha
            .sh("cd $VOLUME; touch log lock; sqlite3 db 'PRAGMA journal_mode=WAL; CREATE TABLE t (program, n);'")?
            .ok()?;
        let [here, there] = [&*alpha, &*beta].map(|host| host.seen_from_outside(&host.volume));
        let [holder, waiter] = [File::open(here.join("lock"))?, File::open(here.join("lock"))?];
        rustix::fs::flock(&holder, FlockOperation::LockExclusive)?;
        let (load, [first, second]) = (Load::default(), [database(alpha, "first")?, database(alpha, "second")?]);
        std::thread::scope(|scope| {
            let blocked = scope.spawn(move || rustix::fs::flock(&waiter, FlockOperation::LockExclusive));
            let programs = [
                scope.spawn(|| load.insert(0, first)),
                scope.spawn(|| load.insert(1, second)),
                scope.spawn(|| load.append(&here.join("log"))),
                scope.spawn(|| load.use_unlinked(&here.join("unlinked"))),
                scope.spawn(|| load.try_lock(&there.join("lock"))),
            ];
            let upgraded = upgrade_repeatedly(alpha, nodes, &load);
            // That frees a program that hangs.
            if !load.is_over.swap(true, SeqCst) && upgraded.is_err() {
                return alpha.kill_mount().and(upgraded);
            }
            let results = programs.map(|program| program.join().expect("a program panicked"));
            let was_blocked = !blocked.is_finished();
            rustix::fs::flock(&holder, FlockOperation::Unlock).or_else(|_| alpha.kill_mount())?;
            results.into_iter().chain([upgraded]).collect::<anyhow::Result<()>>()?;
            ensure!(blocked.join().is_ok_and(|granted| granted.is_ok()) && was_blocked, "the blocked flock has failed");
            Ok(())
        })?;
        say(&format!("rounds of the programs: {:?}", load.counts()));
        check_results(&world, load.counts())
    });
}

#[test]
fn soak_no_program_notices_upgrades_of_its_mount() {
    no_program_notices_upgrades_of_its_mount();
}
