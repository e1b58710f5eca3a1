//! A program that goes on while all nodes of its volume lose their power, and its own machine does not: what an fsync has
//! confirmed is there afterwards, and where something else is gone, the next fsync has said so. It is a process apart, for the
//! test stops and starts servers, and no process can do that while it has files of their mount open (see `launcher`).

use crate::at::At as _;
use crate::case::Case;
use crate::eventually::eventually;
use crate::power::Powered as _;
use crate::powered_nodes::PoweredNodes;
use crate::process::Process;
use anyhow::{Context as _, ensure};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// The test that `run` is called in when this program is meant.
pub const PROGRAM: &str = "node_power_loss::survivor_program";
/// Where the program works, and where it and its test leave signs for each other.
const ROOT_VARIABLE: &str = "BRICKFS_TEST_SURVIVOR_ROOT";
const SIGNS_VARIABLE: &str = "BRICKFS_TEST_SURVIVOR_SIGNS";
/// The program has written what may be lost.
const READY: &str = "ready";
/// The power is back.
const BACK: &str = "back";
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const BACK_TIMEOUT: Duration = Duration::from_secs(200);
const END_TIMEOUT: Duration = Duration::from_secs(60);

const FILES: usize = 12;
const LINE_BYTES: usize = 32;
/// Lines of each file that are synced, that follow them before the power goes, and that a file has at most.
const CONFIRMED: u64 = 4;
const UNSYNCED: u64 = 50;
const LINES_MAX: u64 = 2000;
const PAUSE: Duration = Duration::from_millis(2);

fn line(number: u64) -> String {
    format!("{number:0width$}\n", width = LINE_BYTES - 1)
}

/// A file that gets one line after the other, by appends or each at its place. It is only written: a file that is read is
/// passed to the mount by a brick on its machine, and would keep the brick's disk mounted.
struct Lines {
    path: PathBuf,
    file: File,
    appends: bool,
    written: u64,
    /// What an fsync has said to be on the disks, before any error.
    confirmed: u64,
    /// An error has said that some of it may be gone.
    is_told: bool,
}

impl Lines {
    fn make(path: PathBuf, appends: bool) -> anyhow::Result<Lines> {
        let file = File::options().append(appends).write(true).create_new(true).open(&path).at(&path)?;
        Ok(Lines { path, file, appends, written: 0, confirmed: 0, is_told: false })
    }

    /// Whether a result is none of EIO; another error is none that may come.
    fn is_good(&mut self, result: io::Result<()>) -> anyhow::Result<bool> {
        match result {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => self.is_told = true,
            other => return other.map(|()| true).at(&self.path),
        }
        Ok(false)
    }

    fn write(&mut self, count: u64) -> anyhow::Result<()> {
        for _ in 0..count {
            let text = line(self.written);
            let written = match self.appends {
                true => (&self.file).write_all(text.as_bytes()),
                false => self.file.write_all_at(text.as_bytes(), self.written * LINE_BYTES as u64),
            };
            self.written += u64::from(self.is_good(written)?);
        }
        Ok(())
    }

    fn sync(&mut self) -> anyhow::Result<bool> {
        let synced = self.file.sync_all();
        let is_synced = self.is_good(synced)?;
        if !self.is_told {
            self.confirmed = self.written;
        }
        Ok(is_synced)
    }

    /// What was confirmed is there.
    fn check(&self) -> anyhow::Result<()> {
        let (read, confirmed) =
            (fs::read(&self.path).at(&self.path)?, (0..self.confirmed).map(line).collect::<String>());
        let (count, written) = (self.confirmed, self.written);
        ensure!(
            read.starts_with(confirmed.as_bytes()),
            "{}: {count} of {written} lines were confirmed, and {} bytes are there",
            self.path.display(),
            read.len()
        );
        Ok(())
    }
}

/// Runs the program, in a process that was started as it.
pub fn run() -> anyhow::Result<()> {
    let variables = (std::env::var_os(ROOT_VARIABLE), std::env::var_os(SIGNS_VARIABLE));
    let (Some(root), Some(signs)) = variables else { anyhow::bail!("only other tests start this program") };
    let (dir, signs) = (Path::new(&root).join("survivor"), Path::new(&signs));
    fs::create_dir(&dir).at(&dir)?;
    File::open(&dir).and_then(|dir| dir.sync_all()).at(&dir)?;
    let make = |number: usize| Lines::make(dir.join(number.to_string()), number.is_multiple_of(2));
    let mut files = (0..FILES).map(make).collect::<anyhow::Result<Vec<_>>>()?;
    for file in &mut files {
        file.write(CONFIRMED)?;
        ensure!(file.sync()?, "an fsync failed before the power went");
    }
    files.iter_mut().try_for_each(|file| file.write(UNSYNCED))?;
    fs::create_dir(dir.join("unsynced")).at(&dir)?;
    File::create(signs.join(READY)).at(signs)?;
    let (back, deadline) = (signs.join(BACK), Instant::now() + BACK_TIMEOUT);
    while !back.exists() {
        ensure!(Instant::now() < deadline, "the power does not come back");
        // Most of the time one of them waits.
        let mut going_on = files.iter_mut().filter(|file| !file.is_told && file.written < LINES_MAX);
        going_on.try_for_each(|file| file.write(1))?;
        thread::sleep(PAUSE);
    }
    for file in &mut files {
        ensure!(file.sync()? || file.sync()?, "{} reports the loss twice", file.path.display());
    }
    let told = files.iter().filter(|file| file.is_told).count();
    println!("{told} of {FILES} files have reported that something may be gone");
    ensure!(told > 0, "no file has reported a loss");
    let sync_names = || File::open(&dir)?.sync_all();
    let first = sync_names();
    ensure!(first.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EIO)), "its directory says {first:?}");
    sync_names().at(&dir)?;
    // It goes on with new ones.
    for number in FILES..2 * FILES {
        let mut file = make(number)?;
        file.write(CONFIRMED)?;
        ensure!(file.sync()?, "{} reports the loss of others", file.path.display());
        files.push(file);
    }
    files.iter().try_for_each(Lines::check)
}

/// The running program.
struct Survivor {
    child: Child,
    signs: PathBuf,
    log: PathBuf,
}

impl Survivor {
    fn start(root: &Path, signs: PathBuf) -> anyhow::Result<Survivor> {
        let log = signs.join("survivor.log");
        let output = File::create(&log).at(&log)?;
        let child = Command::new(std::env::current_exe()?)
            .args(["--exact", PROGRAM, "--ignored", "--nocapture"])
            .env(ROOT_VARIABLE, root)
            .env(SIGNS_VARIABLE, &signs)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .current_dir("/")
            .spawn()
            .context("cannot start the program")?;
        Ok(Survivor { child, signs, log })
    }

    fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let (ready, child) = (self.signs.join(READY), &mut self.child);
        let is_over = || ready.exists() || !matches!(child.try_wait(), Ok(None));
        eventually("the program has written", READY_TIMEOUT, is_over)?;
        ensure!(ready.exists(), "the program has ended: {}", self.said());
        Ok(())
    }

    /// The power is back; the program ends by itself.
    fn end(mut self) -> anyhow::Result<()> {
        let back = self.signs.join(BACK);
        File::create(&back).at(&back)?;
        let has_ended = Process::open(self.child.id())?.has_ended_within(END_TIMEOUT)?;
        ensure!(has_ended, "the program does not end: {}", self.said());
        ensure!(self.child.wait()?.success(), "the program failed: {}", self.said());
        Ok(())
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Survivor {
    fn drop(&mut self) {
        // It may have ended. Else it may wait for its mount, which goes after it: nobody waits for that here.
        let _ = self.child.kill();
    }
}

/// All nodes lose their power under the program.
pub fn outlive(case: &Case, mut powered: PoweredNodes) -> anyhow::Result<()> {
    let mount = powered.mount()?;
    let mut program = Survivor::start(mount.path(), case.in_memory()?)?;
    program.wait_until_ready()?;
    powered.stop(&[1, 2, 3])?;
    powered.come_back(&[0, 1, 2])?;
    program.end()?;
    mount.unmount()
}
