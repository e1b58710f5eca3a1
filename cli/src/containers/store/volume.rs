//! Finding mounted BrickFS volumes in this process's mount table.

use anyhow::Context as _;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

struct VolumeMount {
    /// `MAJOR:MINOR`. Bind mounts share it with their origin.
    device: String,
    point: PathBuf,
}

fn mounts() -> anyhow::Result<Vec<VolumeMount>> {
    let table = std::fs::read("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
    let parse = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let file_system = *fields.iter().skip_while(|field| **field != b"-").nth(1)?;
        let device = String::from_utf8_lossy(fields.get(2)?).into_owned();
        (file_system == b"fuse.brickfs").then_some(VolumeMount { device, point: unescape(fields.get(4)?) })
    };
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// The kernel writes white space and backslashes as `\ooo`.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let Some((&byte, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| byte == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(byte));
        field = &rest[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

/// The mount points of volumes, without their bind mounts.
pub fn mount_points() -> anyhow::Result<Vec<PathBuf>> {
    let mut seen = std::collections::HashSet::new();
    Ok(mounts()?.into_iter().filter(|mount| seen.insert(mount.device.clone())).map(|mount| mount.point).collect())
}

/// The mount point of the volume that holds `path`, or `None` if `path` is on another file system.
pub fn mount_point_of(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    let cannot_access = || format!("cannot access {}", path.display());
    let path = path.canonicalize().with_context(cannot_access)?;
    let number = path.metadata().with_context(cannot_access)?.dev();
    let device = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let holding = mounts()?.into_iter().filter(|mount| mount.device == device && path.starts_with(&mount.point));
    Ok(holding.map(|mount| mount.point).max())
}

/// Identifies the mount that holds `path`, and thus its caches, among all mounts of all hosts.
pub fn mount_id(path: &Path) -> anyhow::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
    Ok(format!("{}/{}", boot.trim(), path.metadata()?.dev()))
}
