//! Two mounts use one database that shares memory through a mapped file: SQLite in WAL mode, or LMDB.

use crate::restarts::{restart, wait_for_log};
use crate::upgrades::upgrade;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually;
use brickfs_tests::lease;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::{Ran, shell};
use brickfs_tests::site::errno;
use brickfs_tests::sqlite::Sqlite;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const SQLITE: &[Need] = &[Need::Root, Need::Fuse, Need::Program("sqlite3")];
const CREATE: &str = "pragma journal_mode=wal; create table t(x); insert into t values(1);";
const CHECK: &str = "pragma integrity_check; select count(*) from t;";
const REFUSAL: &str = "is open on another mount";
/// The first byte and the length of SQLite's locks.
const PENDING_BYTE: (i64, i64) = (0x4000_0000, 1);
const SHARED_RANGE: (i64, i64) = (0x4000_0002, 510);
const PRESENCE_BYTE: (i64, i64) = (128, 1);

fn connect(mount: &Mount) -> anyhow::Result<Sqlite> {
    Sqlite::open(&mount.path().join("db"), &mount.path().with_extension("sqlite.log"))
}

/// Runs statements in a new connection that does not wait for locks.
fn try_sql(mount: &Mount, statements: &str) -> anyhow::Result<Ran> {
    shell(r#"sqlite3 -batch -bail "$1/db" "$2""#, &[&mount.path(), &statements])
}

fn must_be_locked(mount: &Mount) -> anyhow::Result<()> {
    let ran = try_sql(mount, "insert into t values(0)")?;
    ensure!(ran.code != Some(0) && ran.stderr.contains("database is locked"), "{ran:?}");
    wait_for_log(mount, REFUSAL, 1)
}

fn two_mounts(case: &Case) -> anyhow::Result<(Cluster, Mount, Mount)> {
    let cluster = Cluster::in_memory(case)?;
    let (first, second) = (cluster.second_mount("first", &[])?, cluster.second_mount("second", &[])?);
    Ok((cluster, first, second))
}

#[test]
fn sqlite_is_locked_for_a_second_mount_until_the_last_connection_of_the_first_closes() {
    case(SQLITE, |case| {
        let mut copies = Copies::start(case, 2, 3)?;
        let (first, second) = (copies.mount_with(2, "first", &[])?, copies.mount_with(3, "second", &[])?);
        let (mut creator, mut other) = (connect(&first)?, connect(&first)?);
        creator.run(CREATE)?;
        other.run("insert into t values(2);")?;
        must_be_locked(&second)?;
        creator.kill()?;
        must_be_locked(&second)?;
        upgrade(&first)?;
        copies.nodes.kill(1)?;
        try_sql(&first, "insert into t values(3)")?.ok()?;
        must_be_locked(&second)?;
        other.run("insert into t values(4);")?;
        other.kill()?;
        ensure!(try_sql(&second, CHECK)?.ok()? == "ok\n4\n");
        ensure!(!first.log().contains(REFUSAL), "{}", first.log());
        Ok(())
    });
}

#[test]
fn short_connections_on_two_mounts_lose_no_commit() {
    const COMMITS: usize = 40;
    case(SQLITE, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        try_sql(&first, CREATE)?.ok()?;
        let script = r#"for writer in "$1" "$1" "$2" "$2"; do
            seq "$3" | xargs -I N sqlite3 -batch -bail -cmd '.timeout 60000' "$writer/db" 'insert into t values(N)' &
        done; wait"#;
        let ran = shell(script, &[&first.path(), &second.path(), &COMMITS.to_string()])?;
        ensure!(ran.stderr.is_empty(), "{ran:?}");
        ensure!(try_sql(&second, CHECK)?.ok()? == format!("ok\n{}\n", 4 * COMMITS + 1));
        Ok(())
    });
}

#[test]
fn sqlite_moves_to_another_mount_after_a_stall_and_the_old_one_cannot_write_its_log() {
    case(SQLITE, |case| {
        lease::shorten();
        let (_cluster, first, second) = two_mounts(case)?;
        let (mut stalled, mut moved) = (connect(&first)?, connect(&second)?);
        stalled.run(CREATE)?;
        // It stands for SQLite's own descriptor in the middle of a commit.
        let log = open(&first.path().join("db-wal"))?;
        first.process()?.signal(Signal::STOP)?;
        let inserted = moved.run("insert into t values(2);");
        first.process()?.signal(Signal::CONT)?;
        inserted?;
        ensure!(errno(log.write_all_at(&[0; 65_536], 0).and_then(|()| log.sync_all())) == Some(libc::EIO));
        ensure!(stalled.run("insert into t values(0);").is_err());
        moved.kill()?;
        drop((stalled, log));
        ensure!(try_sql(&first, CHECK)?.ok()? == "ok\n2\n");
        Ok(())
    });
}

#[test]
fn a_connection_that_has_lost_its_locks_cannot_undo_later_commits_through_its_rollback_journal() {
    case(SQLITE, |case| {
        lease::shorten();
        let (_cluster, first, second) = two_mounts(case)?;
        let (mut stalled, mut moved) = (connect(&first)?, connect(&second)?);
        stalled.run("create table t(x); insert into t values(1); begin exclusive; select count(*) from t;")?;
        upgrade(&first)?;
        first.process()?.signal(Signal::STOP)?;
        let inserted = moved.run("insert into t select randomblob(3000) from generate_series(1, 30);");
        first.process()?.signal(Signal::CONT)?;
        inserted?;
        // It stands for SQLite's own cleanup, which would remove the journal of the other mount's next transaction.
        moved.run("begin; insert into t values(2);")?;
        // A newer connection that only reads must not lift the fence.
        let mut reader = connect(&first)?;
        reader.run("begin; select count(*) from t;")?;
        ensure!(errno(fs::remove_file(first.path().join("db-journal"))) == Some(libc::EIO));
        reader.kill()?;
        moved.run("commit;")?;

        ensure!(stalled.run("insert into t values(0); commit;").is_err());
        ensure!(try_sql(&second, CHECK)?.ok()? == "ok\n32\n");
        try_sql(&first, "insert into t values(3)")?.ok()?;
        ensure!(try_sql(&second, CHECK)?.ok()? == "ok\n33\n");
        Ok(())
    });
}

#[test]
fn sqlite_stays_locked_after_a_restart_of_its_mount_until_its_connections_have_closed() {
    case(SQLITE, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        let mut broken = connect(&first)?;
        broken.run(CREATE)?;
        restart(&first)?;
        must_be_locked(&second)?;
        broken.kill()?;
        ensure!(connect(&second)?.run(CHECK)? == ["ok", "1"]);
        Ok(())
    });
}

#[test]
fn a_connection_that_was_refused_does_not_keep_the_database_on_its_mount() {
    case(SQLITE, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        let mut holder = connect(&first)?;
        holder.run(CREATE)?;
        // These are the locks of a connection up to its refusal.
        let idle = open(&second.path().join("db"))?;
        locks::set(&idle, Lock::Shared, PENDING_BYTE)?;
        ensure!(locks::is_refused(&locks::set(&idle, Lock::Shared, SHARED_RANGE)));
        locks::set(&idle, Lock::None, PENDING_BYTE)?;
        holder.kill()?;
        try_sql(&second, "insert into t values(2)")?.ok()?;
        ensure!(try_sql(&first, CHECK)?.ok()? == "ok\n2\n");
        Ok(())
    });
}

#[test]
fn a_process_that_copies_its_own_database_keeps_other_mounts_out() {
    case(SQLITE, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        let mut holder = connect(&first)?;
        holder.run(CREATE)?;
        for name in ["db", "db-wal", "db-shm"] {
            holder.run(&format!("select length(readfile('{}'));", first.path().join(name).display()))?;
        }
        let refused = try_sql(&second, "insert into t values(0)")?;
        ensure!(refused.code != Some(0) && refused.stderr.contains("lock"), "{refused:?}");
        wait_for_log(&second, REFUSAL, 1)?;
        holder.run("insert into t values(2);")?;
        holder.kill()?;
        ensure!(try_sql(&second, CHECK)?.ok()? == "ok\n2\n");
        Ok(())
    });
}

#[test]
fn a_daemon_whose_parent_has_opened_the_database_keeps_other_mounts_out() {
    const DAEMON: &str = "import os, sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.execute('insert into t values(2)')
if os.fork() == 0:
    sys.stdin.read()
    database.execute('insert into t values(3)')
os._exit(0)";
    case(&[SQLITE, &[Need::Program("python3")]].concat(), |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        try_sql(&first, CREATE)?.ok()?;
        let mut command = Command::new("python3");
        let mut parent = command.args(["-c", DAEMON]).arg(first.path().join("db")).stdin(Stdio::piped()).spawn()?;
        let input = parent.stdin.take();
        ensure!(parent.wait()?.success());
        upgrade(&first)?;
        let memory = open(&second.path().join("db-shm"))?;
        ensure!(locks::is_refused(&locks::set(&memory, Lock::Exclusive, PRESENCE_BYTE)));
        drop((memory, input));
        ensure!(connect(&second)?.run(CHECK)? == ["ok", "3"]);
        Ok(())
    });
}

/// Takes the locks of a connection that locked the database before the other mount used its memory.
#[test]
fn an_early_connection_is_refused_the_memory_and_later_reads_what_was_checkpointed() {
    case(SQLITE, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        try_sql(&first, CREATE)?.ok()?;
        let (database, mut bytes) = (open(&second.path().join("db"))?, vec![0; 8192]);
        locks::set_for_descriptor(&database, Lock::Shared, SHARED_RANGE)?;
        database.read_exact_at(&mut bytes, 0)?;
        let mut holder = connect(&first)?;
        holder.run("insert into t values(2); pragma wal_checkpoint(truncate);")?;
        let memory = open(&second.path().join("db-shm"))?;
        upgrade(&second)?;
        ensure!(locks::is_refused(&locks::set_for_descriptor(&memory, Lock::Shared, PRESENCE_BYTE)));
        holder.kill()?;
        // The guard ends only when the kernel has released the holder's descriptor, so SQLite repeats this lock too.
        let claim = || locks::set_for_descriptor(&memory, Lock::Exclusive, PRESENCE_BYTE).is_ok();
        eventually("the first mount releases its guard", Duration::from_secs(20), claim)?;
        locks::set_for_descriptor(&memory, Lock::Shared, PRESENCE_BYTE)?;
        database.read_exact_at(&mut bytes, 0)?;
        ensure!(bytes == fs::read(first.path().join("db"))?, "the pages are from before the checkpoint");
        must_be_locked(&first)
    });
}

/// Stores a key in a new process.
fn try_put(mount: &Mount, (name, flags): (&str, &str), key: &str) -> anyhow::Result<Ran> {
    shell(r#"printf '%s\nvalue\n' "$3" | mdb_load -T $2 "$1""#, &[&mount.path().join(name), &flags, &key])
}

#[test]
fn lmdb_opens_on_one_mount_at_a_time() {
    case(&[MOUNT, &[Need::Program("mdb_load")]].concat(), |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        fs::create_dir(first.path().join("directory"))?;
        for (database @ (name, flags), data) in [(("directory", ""), "directory/data.mdb"), (("file", "-n"), "file")] {
            let mut command = Command::new("mdb_load");
            command.arg("-T").args(flags.split_whitespace()).arg(first.path().join(name)).stdin(Stdio::piped());
            let mut holder = command.spawn()?;
            let is_created = || fs::metadata(second.path().join(data)).is_ok_and(|it| it.len() > 0);
            eventually("the database is created", Duration::from_secs(20), is_created)?;
            let refused = try_put(&second, database, "refused")?;
            ensure!(refused.code != Some(0) && refused.stderr.contains("No locks available"), "{refused:?}");
            shell(r#"mdb_stat $2 "$1""#, &[&first.path().join(name), &flags])?.ok()?;
            holder.stdin.take().context("no input")?.write_all(b"first\nvalue\n")?;
            ensure!(holder.wait()?.success());
            try_put(&second, database, "second")?.ok()?;
            try_put(&first, database, "third")?.ok()?;
            let stat = shell(r#"mdb_stat $2 "$1""#, &[&second.path().join(name), &flags])?.ok()?;
            ensure!(stat.contains("Entries: 3"), "{stat}");
        }
        wait_for_log(&second, "an LMDB database in '/directory/'", 1)
    });
}

/// Takes LMDB's locks.
#[test]
fn lmdb_is_refused_although_its_mount_is_upgraded_between_its_two_locks() {
    case(MOUNT, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        let holder = open(&first.path().join("lock.mdb"))?;
        [Lock::Exclusive, Lock::Shared].into_iter().try_for_each(|lock| locks::set(&holder, lock, (0, 1)))?;
        let other = open(&second.path().join("lock.mdb"))?;
        ensure!(locks::is_refused(&locks::set(&other, Lock::Exclusive, (0, 1))));
        upgrade(&second)?;
        ensure!(errno(locks::wait(&other, Lock::Shared, (0, 1))) == Some(libc::ENOLCK));
        Ok(())
    });
}

fn open(path: &Path) -> std::io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

#[test]
fn other_programs_lock_a_file_with_such_a_name_from_both_mounts() {
    case(MOUNT, |case| {
        let (_cluster, first, second) = two_mounts(case)?;
        let files = [open(&first.path().join("job-lock"))?, open(&second.path().join("job-lock"))?];
        for [holder, other] in [[0, 1], [1, 0]].map(|order| order.map(|index| &files[index])) {
            locks::set(holder, Lock::Exclusive, (0, 1))?;
            ensure!(locks::is_refused(&locks::set(other, Lock::Exclusive, (0, 1))));
            locks::set(holder, Lock::None, (0, 1))?;
            files.iter().try_for_each(|file| locks::set(file, Lock::Shared, (0, 1)))?;
            files.iter().try_for_each(|file| locks::set(file, Lock::None, (0, 1)))?;
        }
        Ok(())
    });
}
