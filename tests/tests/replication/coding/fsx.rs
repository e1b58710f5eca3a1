//! fsx on a file that is coded and thawed several times during the run.
//!
//! fsx never leaves its file idle. So it logs each operation to a small pipe, and the test pauses it by not reading.

use super::volume::{Coded, data_ranges};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{long_case, say};
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::project_dir;
use brickfs_tests::scrub::Scrub;
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, PipeReader};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Rows of 8 KiB, and segments of 2 MiB.
const GEOMETRY: &str = "2+1/4096/256";
/// Only dense data is coded, so truncations and holes are rarer than in other runs of fsx. So are reads through
/// mappings, because fsx never unmaps them, and their pages stay in the cache.
const SETTINGS: &str = "flen = 6291456
[opsize]
max = 196608
[weights]
close_open = 1
invalidate = 1
mapread = 0.5
mapwrite = 10
read = 15
write = 15
truncate = 0.15
fsync = 1
fdatasync = 1
posix_fallocate = 1
punch_hole = 1
sendfile = 2
posix_fadvise = 1
copy_file_range = 3
";
/// With some seeds fsx fails by itself, because it asks for an allocation of no bytes.
const SEED: u64 = 1;
const ROUNDS: usize = 6;
const OPERATIONS_PER_ROUND: usize = 500;
/// A pause can find nothing to code, for example after a truncation.
const CODED_ROUNDS_MIN: usize = 3;
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// A pipe that holds about 50 lines.
fn small_pipe() -> anyhow::Result<(BufReader<PipeReader>, Stdio)> {
    let (reader, writer) = std::io::pipe()?;
    #[allow(unsafe_code)]
    // SAFETY: this request reads and writes no memory.
    let size = unsafe { libc::fcntl(reader.as_raw_fd(), libc::F_SETPIPE_SZ, 4096) };
    ensure!(size > 0, "cannot resize a pipe: {}", std::io::Error::last_os_error());
    Ok((BufReader::with_capacity(128, reader), writer.into()))
}

/// Waits until there are new fragments, and a replica lacks much of the data that the mount shows.
fn is_coded_in_pause(volume: &Coded, path: &Path) -> anyhow::Result<bool> {
    let data_bytes = |path: &Path| data_ranges(path).map(|it| it.iter().map(ExactSizeIterator::len).sum::<usize>());
    let (before, replica) = (volume.fragments()?, volume.replicas("file")?.remove(0));
    let coded = eventually_ok("the file is coded", PAUSE_MAX, || {
        ensure!(!volume.fragments()?.is_subset(&before) && data_bytes(&replica)? + (1 << 20) <= data_bytes(path)?);
        Ok(())
    });
    Ok(coded.is_ok())
}

#[test]
fn fsx_passes_on_a_file_that_is_coded_and_thawed() {
    long_case(MOUNT, Some(SEED), Duration::ZERO, |case| {
        let volume = Coded::start(case, 3, None)?;
        volume.code(GEOMETRY)?;
        let (mount, dir) = (volume.mount(1, "m")?, &volume.copies.dir);
        let (path, settings, (log, stderr)) = (mount.path().join("file"), dir.join("fsx.toml"), small_pipe()?);
        fs::write(&settings, SETTINGS).at(&settings)?;
        let (operations, seed) = ((ROUNDS * OPERATIONS_PER_ROUND).to_string(), case.seed().to_string());
        let fsx = Command::new(project_dir().join("target/tools/bin/fsx"))
            .args(["-v", "-N", &operations, "-S", &seed, "-f"])
            .arg(&settings)
            .arg("-P")
            .args([dir, &path])
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .context("cannot start fsx: run make tools")?;

        let (mut lines, mut coded_rounds) = (Vec::new(), 0);
        for line in log.lines() {
            lines.push(line?);
            let is_pause = lines.len() % OPERATIONS_PER_ROUND == 0 && lines.len() < ROUNDS * OPERATIONS_PER_ROUND;
            if is_pause && is_coded_in_pause(&volume, &path)? {
                coded_rounds += 1;
                say(&format!("{}: the file is coded after {} operations", case.name(), lines.len()));
                fadvise(File::open(&path).at(&path)?, 0, None, Advice::DontNeed)?;
            }
        }
        let output = fsx.wait_with_output()?;
        let has_passed = output.status.success() && String::from_utf8_lossy(&output.stdout).contains("A-OK");
        ensure!(has_passed, "{output:?}\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
        ensure!(coded_rounds >= CODED_ROUNDS_MIN, "the file was coded in only {coded_rounds} pauses");
        volume.copies.heal(1, "check", 0)?;
        Scrub::new(volume.copies.nodes.socket(1), VOLUME).must_find_nothing()?;
        mount.unmount()
    });
}
