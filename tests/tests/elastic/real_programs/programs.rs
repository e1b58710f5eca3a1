//! The programs of the test: how each is set up, one step of its work, and its own check.
//!
//! All files are opened by child processes. A file that the test itself held open would block every later `exec` while
//! its server is down.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::postgres::Postgres;
use brickfs_tests::run::{run, shell};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const PGBENCH_CLIENTS: u64 = 2;
const PGBENCH_TRANSACTIONS: u64 = 15;
const LINES_PER_STEP: u64 = 60;
const GIT: &str = "git -c user.name=test -c user.email=test@example.org -c gc.auto=0 -c maintenance.auto=false";

/// A program that works in the volume's root directory.
pub trait Program: Send {
    /// Does step `number`, which counts from 0.
    fn step(&mut self, number: u64) -> anyhow::Result<()>;
    /// Verifies the result of `steps` steps through the new mount at `root`.
    fn check(&mut self, root: &Path, steps: u64) -> anyhow::Result<()>;
}

/// Runs a script that must neither fail nor print a warning.
fn script(text: &str, dir: &Path, number: u64) -> anyhow::Result<String> {
    let ran = shell(&format!("set -e; cd \"$1\"; step=$2; {text}"), &[&dir, &number.to_string()])?;
    ensure!(ran.stderr.is_empty(), "{}: {}", ran.command, ran.stderr);
    ran.ok()
}

/// PostgreSQL under pgbench. The server keeps its files open through all moves.
pub struct Pgbench(Postgres);

impl Pgbench {
    pub fn start(root: &Path, local: &Path) -> anyhow::Result<Pgbench> {
        let mut postgres = Postgres::init(&root.join("postgres"), local)?;
        postgres.start()?;
        postgres.run("pgbench", &["-i", "-q", "postgres"])?.ok()?;
        Ok(Pgbench(postgres))
    }
}

impl Program for Pgbench {
    fn step(&mut self, _number: u64) -> anyhow::Result<()> {
        let (clients, transactions) = (format!("-c{PGBENCH_CLIENTS}"), format!("-t{PGBENCH_TRANSACTIONS}"));
        self.0.run("pgbench", &["-n", &clients, &transactions, "postgres"])?.ok().map(drop)
    }

    fn check(&mut self, root: &Path, steps: u64) -> anyhow::Result<()> {
        let postgres = &mut self.0;
        let log = fs::read_to_string(postgres.log())?;
        let is_complaint =
            |line: &&str| ["could not", "PANIC", "ERROR", "WARNING"].iter().any(|word| line.contains(word));
        // `pgbench -i` needs locks that a vacuum may hold.
        let complaint = log.lines().filter(is_complaint).find(|line| !line.contains("canceling autovacuum"));
        ensure!(complaint.is_none(), "PostgreSQL logs {complaint:?}");
        postgres.stop("fast")?;
        let data = root.join("postgres");
        postgres.run("pg_checksums", &["--check", &data.display().to_string()])?.ok()?;
        postgres.start_from(&data)?;
        postgres.run("pg_amcheck", &["--install-missing", "--heapallindexed", "postgres"])?.ok()?;
        postgres.check_sums()?;
        let stored: u64 = postgres.value("SELECT count(*) FROM pgbench_history")?.parse()?;
        ensure!(stored == steps * PGBENCH_CLIENTS * PGBENCH_TRANSACTIONS, "{stored} transactions in {steps} steps");
        postgres.stop("fast")
    }
}

/// Two hosts write one SQLite database at the same time. It grows and is truncated.
pub struct Sqlite([PathBuf; 2]);

impl Sqlite {
    pub fn start(roots: [&Path; 2]) -> anyhow::Result<Sqlite> {
        let create = "sqlite3 shared.db 'PRAGMA auto_vacuum = FULL; CREATE TABLE counter AS SELECT 0 AS n;
            CREATE TABLE blobs (step, data, hash); CREATE INDEX by_hash ON blobs (hash)'";
        script(create, roots[0], 0)?;
        Ok(Sqlite(roots.map(Path::to_owned)))
    }
}

impl Program for Sqlite {
    fn step(&mut self, number: u64) -> anyhow::Result<()> {
        let commit = r#"sqlite3 -bail -cmd '.timeout 120000' shared.db "BEGIN IMMEDIATE; UPDATE counter SET n = n + 1;
            DELETE FROM blobs WHERE step < $step / 20 * 20 - 5; INSERT INTO blobs VALUES ($step, randomblob(20000), NULL);
            UPDATE blobs SET hash = sha3(data) WHERE hash IS NULL; COMMIT""#;
        std::thread::scope(|scope| {
            let writers = self.0.each_ref().map(|root| scope.spawn(move || script(commit, root, number)));
            writers.into_iter().try_for_each(|writer| writer.join().expect("a writer has panicked").map(drop))
        })
    }

    fn check(&mut self, root: &Path, steps: u64) -> anyhow::Result<()> {
        let query = "sqlite3 shared.db 'PRAGMA integrity_check; SELECT n FROM counter;
            SELECT min(hash = sha3(data)) FROM blobs'";
        let found = script(query, root, 0)?;
        ensure!(found == format!("ok\n{}\n1\n", 2 * steps), "SQLite has {found:?} after {steps} steps");
        Ok(())
    }
}

/// A repository that gets a commit in each step, and is repacked now and then.
pub struct Git(PathBuf);

impl Git {
    pub fn start(root: &Path, tree: &Path) -> anyhow::Result<Git> {
        let dir = root.join("repository");
        run(Command::new("cp").arg("-r").arg(tree).arg(&dir))?.ok()?;
        script(&format!("git init -q -b main; git add .; {GIT} commit -qm start"), &dir, 0)?;
        Ok(Git(dir))
    }
}

impl Program for Git {
    fn step(&mut self, number: u64) -> anyhow::Result<()> {
        let commit = format!(
            "seq $step $((step + 15000)) >numbers-$((step % 7)); git add .; {GIT} commit -qm $step
            [ $((step % 20)) != 10 ] || git gc -q --prune=now"
        );
        script(&commit, &self.0, number).map(drop)
    }

    fn check(&mut self, root: &Path, steps: u64) -> anyhow::Result<()> {
        let check = "git fsck --full --strict --no-dangling; rm .git/index; git reset -q; git status --short; git rev-list --count main";
        let found = script(check, &root.join("repository"), 0)?;
        ensure!(found == format!("{}\n", steps + 1), "git has {found:?} after {steps} steps");
        Ok(())
    }
}

/// Rotating backups of a local tree, whose unchanged files are hard links to the previous backup.
pub struct Rsync {
    backups: PathBuf,
    source: PathBuf,
}

impl Rsync {
    pub fn start(root: &Path, tree: &Path, local: &Path) -> anyhow::Result<Rsync> {
        let rsync = Rsync { backups: root.join("backups"), source: local.to_owned() };
        run(Command::new("cp").arg("-r").arg(tree).arg(local))?.ok()?;
        fs::create_dir_all(rsync.backups.join("latest")).at(root)?;
        Ok(rsync)
    }

    fn compare(&self, backups: &Path) -> anyhow::Result<()> {
        let found = shell(r#"rsync -anic --delete "$1/" "$2/latest""#, &[&self.source, &backups])?.ok()?;
        ensure!(found.is_empty(), "the backup differs: {found}");
        Ok(())
    }
}

impl Program for Rsync {
    fn step(&mut self, number: u64) -> anyhow::Result<()> {
        script("head -c $((300000 + step)) /dev/urandom >large-$((step % 3))", &self.source, number)?;
        let rotate =
            r#"cd "$2" && rm -rf previous && mv latest previous && rsync -a --link-dest=../previous "$1/" latest"#;
        let ran = shell(rotate, &[&self.source, &self.backups])?;
        ensure!(ran.code == Some(0) && ran.stderr.is_empty(), "{ran:?}");
        self.compare(&self.backups)
    }

    fn check(&mut self, root: &Path, _steps: u64) -> anyhow::Result<()> {
        self.compare(&root.join("backups"))
    }
}

/// A Python program that appends to a log while it receives signals.
pub struct Appender(pub PathBuf);

impl Program for Appender {
    fn step(&mut self, number: u64) -> anyhow::Result<()> {
        let mut python = Command::new("python3");
        python.args(["-S", "-c", include_str!("appender.py")]).arg(self.0.join("lines"));
        run(python.args([number * LINES_PER_STEP, LINES_PER_STEP].map(|count| count.to_string())))?.ok().map(drop)
    }

    fn check(&mut self, root: &Path, steps: u64) -> anyhow::Result<()> {
        let compare = format!("seq -f %0499.0f 0 {} | cmp - lines", steps * LINES_PER_STEP - 1);
        script(&compare, root, 0).map(drop)
    }
}
