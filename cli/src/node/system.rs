//! Runs the system's programs, and adds lines to its configuration files.

use anyhow::{Context as _, ensure};
use rustix::fs::Access;
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const FILE_MAX_BYTES: u64 = 16 << 20;
/// A failing mkfs may print its whole usage after the reason.
const ERROR_LINES_MAX: usize = 3;

/// A program that cannot ask questions.
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    command
}

/// Runs a program and returns its output. A failure becomes one line.
pub fn run(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let reason: Vec<&str> = errors.lines().take(ERROR_LINES_MAX).flat_map(str::split_whitespace).collect();
    ensure!(output.status.success(), "{program} failed ({}): {}", output.status, reason.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `systemctl`.
pub fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    run(command("systemctl").arg("--quiet").args(arguments))
}

/// The contents of a file, which may be missing.
pub fn read_or_empty(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Err(error) = File::open(path).and_then(|file| file.take(FILE_MAX_BYTES + 1).read_to_end(&mut bytes))
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error).context(format!("cannot read {}", path.display()));
    }
    ensure!(bytes.len() as u64 <= FILE_MAX_BYTES, "{} is larger than 16 MiB", path.display());
    Ok(bytes)
}

/// Fails if the file or its directory is read-only or immutable.
pub fn check_writable(path: &Path) -> anyhow::Result<()> {
    follow(path).ancestors().take(2).try_for_each(|path| match rustix::fs::access(path, Access::WRITE_OK) {
        Err(Errno::NOENT) => Ok(()),
        result => result.with_context(|| format!("cannot write to {}", path.display())),
    })
}

/// Adds a line to a file, which may be missing. After a crash, the file has either all of the line or none of it.
pub fn append_line(path: &Path, line: &str) -> anyhow::Result<()> {
    let mut contents = read_or_empty(path)?;
    if contents.last().is_some_and(|byte| *byte != b'\n') {
        contents.push(b'\n');
    }
    contents.extend(line.bytes().chain(*b"\n"));
    write(path, &contents)
}

/// Replaces the contents of a file, atomically and durably.
pub fn write(path: &Path, contents: &[u8]) -> anyhow::Result<()> {
    replace(&follow(path), contents).with_context(|| format!("cannot write to {}", path.display()))
}

/// A symbolic link must stay one, so its target is what gets replaced.
fn follow(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Replaces a file, and keeps its owner and mode.
fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(directory)?;
    let mut new = tempfile::Builder::new().prefix(".brickctl-").tempfile_in(directory)?;
    new.write_all(contents)?;
    let old = fs::metadata(path).ok();
    fchown(new.as_file(), old.as_ref().map(|old| old.uid()), old.as_ref().map(|old| old.gid()))?;
    new.as_file().set_permissions(old.map_or(Permissions::from_mode(0o644), |old| old.permissions()))?;
    new.as_file().sync_all()?;
    new.persist(path)?;
    File::open(directory)?.sync_all()
}
