//! Finding mounted BrickFS volumes in this process's mount table.

use anyhow::Context as _;
use brickfs_client::mount_table::{self, Entry, FS_TYPE};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

fn mounts() -> anyhow::Result<Vec<Entry>> {
    let table = std::fs::read("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
    Ok(mount_table::entries(&table).filter(|entry| entry.fs_type == FS_TYPE).collect())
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
