//! A volume whose requests are counted by its servers, and a source tree to work on.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::Need;
use brickfs_tests::run::shell;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub const PROGRAMS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("git"), Need::Program("rsync")];
/// The source tree has these, beside its `.git`.
pub const DIRECTORIES: u64 = 6;
pub const FILES: u64 = DIRECTORIES * 40;
/// Without the option, git creates and removes a lock file.
pub const GIT_STATUS: &str = "git --no-optional-locks -C tree status --short";
pub const GREP: &str = "grep -rc --exclude-dir=.git line tree | sort";

/// The requests of each operation, as in `volume profile`. Renewals are not among them.
#[derive(Debug, Default)]
pub struct Requests {
    counts: BTreeMap<String, u64>,
    pub read_bytes: u64,
}

impl Requests {
    pub fn of(&self, operations: &[&str]) -> u64 {
        operations.iter().filter_map(|name| self.counts.get(*name)).sum()
    }

    pub fn other_than(&self, operations: &[&str]) -> u64 {
        self.counts.values().sum::<u64>() - self.of(operations)
    }
}

pub struct Counted {
    pub volume: Copies,
}

impl Counted {
    /// Starts a volume of replicated sets.
    pub fn start(case: &Case, sets: usize) -> anyhow::Result<Counted> {
        let volume = Copies::start(case, sets, 2)?;
        volume.wait_whole(1)?;
        Ok(Counted { volume })
    }

    /// Mounts through the third node, which has no brick of the first set.
    pub fn mount(&self, name: &str, options: &str) -> anyhow::Result<Mount> {
        self.volume.mount_with(3, name, &["-o", options])
    }

    /// Makes a git repository called `tree` in a local directory beside the mounts, and returns that directory.
    pub fn make_source(&self) -> anyhow::Result<PathBuf> {
        let local = self.volume.dir.join("local");
        for number in 0..FILES {
            let directory = local.join(format!("tree/dir-{}", number % DIRECTORIES));
            fs::create_dir_all(&directory)?;
            // grep looks for holes in a file as large as the first.
            let lines = if number == 0 { 50_000 } else { number as usize };
            fs::write(directory.join(format!("file-{number}")), format!("line {number}\n").repeat(lines))?;
        }
        // git reads the files that are as new as its index.
        let commit = "cd tree && touch -d 2020-01-01 */* && git init -q --template= && git add . && \
                      git -c user.name=test -c user.email=test@example.org commit -qm tree && git gc -q";
        run_in(&local, commit)?;
        Ok(local)
    }

    /// The same, with a copy on the volume that no mount has cached.
    pub fn fill(&self) -> anyhow::Result<PathBuf> {
        let (local, mount) = (self.make_source()?, self.mount("filler", "rw")?);
        run_in(mount.path(), "cp -a ../local/tree . && git -C tree status --short")?;
        mount.unmount()?;
        Ok(local)
    }

    /// The requests since the volume was started.
    pub fn totals(&self) -> anyhow::Result<Requests> {
        let profile = self.volume.nodes.json(1, &["volume", "profile", VOLUME])?;
        let bricks = profile["bricks"].as_array().context("no bricks")?;
        let mut totals = Requests::default();
        for row in bricks.iter().filter_map(|brick| brick["operations"].as_array()).flatten() {
            let name = row["operation"].as_str().context("no operation")?;
            *totals.counts.entry(name.to_owned()).or_default() += number(&row["count"])?;
            totals.read_bytes += if name == "read" { number(&row["bytes"])? } else { 0 };
        }
        Ok(totals)
    }

    /// Runs a command in a mount. Returns its output, and the requests of all mounts meanwhile.
    pub fn count(&self, mount: &Mount, command: &str) -> anyhow::Result<(String, Requests)> {
        let (before, output, mut requests) = (self.totals()?, run_in(mount.path(), command)?, self.totals()?);
        requests.read_bytes -= before.read_bytes;
        requests.counts.retain(|name, count| {
            *count -= before.of(&[name]);
            *count > 0
        });
        say(&format!("{command}: {requests:?}"));
        Ok((output, requests))
    }

    /// One of a mount's lease counters in `volume clients`.
    pub fn leases(&self, mount: &Mount, counter: &str) -> anyhow::Result<u64> {
        let (report, pid) = (self.volume.nodes.json(1, &["volume", "clients", VOLUME])?, mount.process()?.pid());
        let mut mounts = report["mounts"].as_array().into_iter().flatten();
        number(&mounts.find(|entry| entry["pid"] == pid).context("the mount is not listed")?["leases"][counter])
    }
}

fn number(value: &Value) -> anyhow::Result<u64> {
    value.as_u64().with_context(|| format!("{value} is not a number"))
}

/// Runs a line of shell in a directory, and returns its output.
pub fn run_in(directory: &Path, command: &str) -> anyhow::Result<String> {
    let ran = shell(&format!("cd \"$1\" && {command}"), &[&directory])?;
    ensure!(ran.stderr.is_empty(), "{command}: {}", ran.stderr);
    ran.ok()
}
