//! pjdfstest (the Rust one, 0.2.2) on a mount: every test of it, and what each one said. Nothing is left out but what the
//! kernel's FUSE interface cannot do, each with its reason.

use crate::at::At as _;
use crate::needs::is_soak;
use crate::run::{project_dir, run};
use anyhow::{Context as _, bail, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Tests that cannot run on any FUSE file system, with the reason.
const LIMITS_OF_FUSE: &[(&str, &str)] = &[(
    "link::link_count_max",
    "pathconf(_PC_LINK_MAX) is made up by the C library from the file system's number; it has none for FUSE",
)];

/// Fewer than this and the suite did not run whole.
pub const TESTS_MIN: usize = 398;
/// The same without those that remount.
pub const TESTS_WITHOUT_REMOUNT_MIN: usize = 385;

/// The tests of EROFS have this in their names. They remount, which mount(8) does with an installed `brickfs`. Other
/// tests leave files open for writing, after which no file system lets itself be remounted read-only (ext4 fails the
/// same six then): so these run in a process of their own.
const EROFS: &str = "erofs";

/// Both users exist on every Debian.
const SETTINGS: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}

[settings]
naptime = 0.001
allow_remount = ALLOW_REMOUNT

[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    Ok,
    Skipped(String),
    Failed(String),
}

/// Which tests run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// Those that ask for no remount.
    All,
    /// Those with this word in their names.
    With(&'static str),
    /// Those that remount the file system read-only and back. BrickFS has to be installed.
    Erofs,
}

impl Part {
    /// The whole suite in a soak, and otherwise the `count` tests with `word` in their names. Also returns how many must run.
    pub fn sample(word: &'static str, count: usize) -> (Part, usize) {
        if is_soak() { (Part::All, TESTS_WITHOUT_REMOUNT_MIN) } else { (Part::With(word), count) }
    }
}

/// What the tests have said, of one run or several.
#[derive(Debug, Default)]
pub struct Suite {
    outcomes: BTreeMap<String, Outcome>,
}

impl Suite {
    /// Runs a part on a mount; `dir` is a directory elsewhere. What ran before as well counts as it ended now.
    pub fn run(&mut self, dir: &Path, mount: &Path, part: Part) -> anyhow::Result<()> {
        let (settings, other_fs) = (dir.join("pjdfstest.toml"), dir.join("other"));
        let text = SETTINGS.replace("ALLOW_REMOUNT", if part == Part::Erofs { "true" } else { "false" });
        fs::write(&settings, text).at(&settings)?;
        fs::create_dir_all(&other_fs).at(&other_fs)?;
        let mut command = Command::new(find_suite()?);
        command.arg("-c").arg(&settings).arg("-p").arg(mount).arg("-s").arg(&other_fs);
        match part {
            Part::All => (),
            Part::With(word) => drop(command.arg(word)),
            Part::Erofs => drop(command.arg(EROFS)),
        }
        let ran = run(command.env_remove("RUST_BACKTRACE").env("NO_COLOR", "1").current_dir(dir))?;
        let mut outcomes = read_outcomes(&ran.stdout).with_context(|| ran.stderr.clone())?;
        let failed = outcomes.values().any(|outcome| matches!(outcome, Outcome::Failed(_)));
        ensure!(failed == (ran.code != Some(0)), "pjdfstest ended with {:?}: {}", ran.code, ran.stderr);
        if part != Part::Erofs {
            outcomes.retain(|name, _| !name.contains(EROFS));
        }
        self.outcomes.extend(outcomes);
        Ok(())
    }

    /// All of them ran, at least `count_min`, and each passed; how many.
    pub fn must_have_passed(&self, count_min: usize) -> anyhow::Result<usize> {
        let count = self.outcomes.len();
        ensure!(count >= count_min, "only {count} tests ran: {:?}", self.outcomes.keys());
        let unexpected: Vec<String> =
            self.outcomes.iter().filter_map(|(name, outcome)| complain(name, outcome)).collect();
        ensure!(
            unexpected.is_empty(),
            "{} of {count} tests of pjdfstest:\n{}",
            unexpected.len(),
            unexpected.join("\n")
        );
        Ok(count)
    }
}

/// Installed by `make tools`.
fn find_suite() -> anyhow::Result<PathBuf> {
    let path = project_dir().join("target/tools/bin/pjdfstest");
    ensure!(Path::exists(&path), "{} is missing: 'make tools' installs it", path.display());
    Ok(path)
}

/// Each test has a line `name   ok|skipped|FAILED`; indented lines after it say why.
fn read_outcomes(output: &str) -> anyhow::Result<BTreeMap<String, Outcome>> {
    let mut outcomes: BTreeMap<String, Outcome> = BTreeMap::new();
    let mut last = String::new();
    for line in output.lines() {
        if let Some(reason) = line.strip_prefix('\t') {
            match outcomes.get_mut(&last) {
                Some(Outcome::Skipped(text) | Outcome::Failed(text)) => *text = format!("{text} {reason}"),
                _ => bail!("a reason without its test: {line}"),
            }
            continue;
        }
        let mut words = line.split_whitespace();
        let (Some(name), Some(word), None) = (words.next(), words.next(), words.next()) else { continue };
        let outcome = match word {
            "ok" => Outcome::Ok,
            "skipped" => Outcome::Skipped(String::new()),
            "FAILED" => Outcome::Failed(String::new()),
            _ => continue,
        };
        last = name.to_owned();
        ensure!(outcomes.insert(last.clone(), outcome).is_none(), "{name} ran twice");
    }
    outcomes.first_key_value().context("pjdfstest printed no test")?;
    Ok(outcomes)
}

fn complain(name: &str, outcome: &Outcome) -> Option<String> {
    let is_limit = LIMITS_OF_FUSE.iter().any(|(limit, _)| *limit == name);
    match outcome {
        Outcome::Ok if is_limit => Some(format!("  {name} passes: take it off the list of exclusions")),
        Outcome::Ok => None,
        Outcome::Failed(_) | Outcome::Skipped(_) if is_limit => None,
        Outcome::Failed(why) => Some(format!("  {name} failed:{why}")),
        Outcome::Skipped(why) => Some(format!("  {name} was skipped:{why}")),
    }
}
