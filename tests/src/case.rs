//! One test: what it needs, the directories that it works in, its seed, its end in time, and its logs when it fails.

use crate::needs::{Need, survey, survey_file};
use crate::scratch::{self, Scratch};
use crate::watchdog::{Watchdog, Watched};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A test that takes longer is taken to hang. See [`crate::watchdog`].
const PATIENCE: Duration = Duration::from_secs(480);
const PATIENCE_SOAK: Duration = Duration::from_secs(3600);
/// Lines of each log that a failed test shows.
const LOG_LINES: usize = 25;
const LOG_LINE_CHARS: usize = 500;

/// A running test.
pub struct Case {
    name: String,
    seed: u64,
    scratches: Mutex<Vec<Scratch>>,
}

/// Runs a test; it fails if the machine lacks one of `needs`. Its name is that of the test function.
pub fn case<F: FnOnce(&Case) -> anyhow::Result<()>>(needs: &[Need], body: F) {
    long_case(needs, None, Duration::ZERO, body);
}

/// The same for a test that needs `more_time`, and may have a fixed seed. `BRICKFS_SEED` overrides that.
pub fn long_case<F: FnOnce(&Case) -> anyhow::Result<()>>(
    needs: &[Need],
    seed: Option<u64>,
    more_time: Duration,
    body: F,
) {
    let name = name_of(&body);
    if let Some(file) = survey_file() {
        return survey(needs, &file).unwrap_or_else(|error| panic!("{name}: cannot report to the survey: {error:#}"));
    }
    if let Some(why) = needs.iter().find_map(Need::what_lacks) {
        panic!("{name} cannot run on this machine: {why} ('make system-tools' installs missing programs)");
    }
    if name.starts_with("speed_") {
        crate::polling::keep_default();
    }
    let seed =
        std::env::var("BRICKFS_SEED").ok().and_then(|seed| seed.parse().ok()).or(seed).unwrap_or_else(rand::random);
    let case = Arc::new(Case { name, seed, scratches: Mutex::default() });
    let _end = End(&case);
    let patience = more_time + if crate::needs::is_soak() { PATIENCE_SOAK } else { PATIENCE };
    let watchdog = Watchdog::start(case.clone(), patience);
    let result = body(&case);
    if let Err(error) = result.and(watchdog.stop()) {
        let reasons: Vec<String> = error.chain().map(ToString::to_string).collect();
        panic!("{}: {}", case.name, reasons.join("\n  because "));
    }
}

/// `crate::module::test::{{closure}}`.
fn name_of<F>(_: &F) -> String {
    let path = std::any::type_name::<F>();
    path.split("::").filter(|part| *part != "{{closure}}").last().unwrap_or(path).to_owned()
}

/// A line on standard error that the test runner does not hold back.
pub fn say(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}"); // who is not listening does not care
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Case {
    /// The test's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The seed of its random numbers.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// A new directory in memory.
    pub fn in_memory(&self) -> anyhow::Result<PathBuf> {
        self.keep(Scratch::in_memory()?)
    }

    /// A new directory on the machine's disk.
    pub fn on_disk(&self) -> anyhow::Result<PathBuf> {
        self.keep(Scratch::on_disk()?)
    }

    fn keep(&self, scratch: Scratch) -> anyhow::Result<PathBuf> {
        let path = scratch.path().to_owned();
        lock(&self.scratches).push(scratch);
        Ok(path)
    }

    /// Clears the test's directories. A failed test shows its logs first.
    fn end(&self, has_failed: bool) {
        let mut scratches = lock(&self.scratches);
        if has_failed {
            eprintln!("to run it again: BRICKFS_SEED={} make test TEST={}", self.seed, self.name);
            scratches.iter().for_each(|scratch| show_logs(scratch.path()));
        }
        scratches.clear();
    }

    /// Random numbers number `stream` of this test: the same again for the same seed.
    pub fn rng(&self, stream: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }
}

impl Watched for Case {
    fn release(&self) {
        let directories: Vec<PathBuf> = lock(&self.scratches).iter().map(|it| it.path().to_owned()).collect();
        scratch::release(&directories);
    }

    fn abandon(&self) {
        self.end(true);
    }
}

/// Ends a case when the test's function returns or panics, even if the watchdog still refers to it.
struct End<'a>(&'a Case);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.end(std::thread::panicking());
    }
}

fn show_logs(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        // Never into a mount: it may be dead.
        if crate::kernel_mounts::find(&path).is_some() || entry.file_name() == "bricks" {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            show_logs(&path);
        } else if path.extension().is_some_and(|extension| extension == "log") {
            let text = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<&str> = text.lines().collect();
            eprintln!("--- {} (the last of {} lines)", path.display(), lines.len());
            for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
                eprintln!("{}", line.chars().take(LOG_LINE_CHARS).collect::<String>());
            }
        }
    }
}
