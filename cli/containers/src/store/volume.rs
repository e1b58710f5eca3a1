//! Finding mounted BrickFS volumes in this process's mount table.

use anyhow::Context as _;
use brickfs_client::mount_table::{self, Entry, FS_TYPE};
use nix::errno::Errno;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A request that no mount implements, so that it fails with ENOTTY on a descriptor that works.
const UNKNOWN_IOCTL: nix::libc::Ioctl = 0xBF00;

fn mounts() -> anyhow::Result<Vec<Entry>> {
    let table = std::fs::read("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
    Ok(mount_table::entries(&table).filter(|entry| entry.fs_type == FS_TYPE).collect())
}

/// The source of a snapshot's mount is `HOSTS:[/]VOLUME@SNAPSHOT[/DIRECTORY]`.
fn names_snapshot(source: &str) -> bool {
    source.split('/').find(|part| !part.is_empty() && !part.ends_with(':')).is_some_and(|volume| volume.contains('@'))
}

/// Whether `path` is in a mounted snapshot, where nothing can change.
pub fn is_in_snapshot(path: &Path) -> anyhow::Result<bool> {
    Ok(mount_of(path)?.is_some_and(|mount| names_snapshot(&mount.source)))
}

/// The mount points of volumes, without their bind mounts. Snapshots count only if nothing else is mounted.
pub fn mount_points() -> anyhow::Result<Vec<PathBuf>> {
    let mut seen = std::collections::HashSet::new();
    let (snapshots, volumes): (Vec<_>, Vec<_>) = mounts()?.into_iter().partition(|mount| names_snapshot(&mount.source));
    let mounts = if volumes.is_empty() { snapshots } else { volumes };
    Ok(mounts.into_iter().filter(|mount| seen.insert(mount.device.clone())).map(|mount| mount.point).collect())
}

/// The mount point of the volume that holds `path`, or `None` if `path` is on another file system.
pub fn mount_point_of(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    Ok(mount_of(path)?.map(|mount| mount.point))
}

fn mount_of(path: &Path) -> anyhow::Result<Option<Entry>> {
    let cannot_access = || format!("cannot access {}", path.display());
    let path = path.canonicalize().with_context(cannot_access)?;
    let number = path.metadata().with_context(cannot_access)?.dev();
    let device = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let holding = mounts()?.into_iter().filter(|mount| mount.device == device && path.starts_with(&mount.point));
    Ok(holding.max_by(|one, other| one.point.cmp(&other.point)))
}

/// Fails with ECONNABORTED if the mount has restarted since `file` was opened, and with ENOTCONN if it is dead. Paths work
/// again after a restart, but a container's image and layer stay broken. No server is asked.
#[allow(unsafe_code)]
pub fn check_not_restarted(file: &File) -> std::io::Result<()> {
    // SAFETY: the request has no argument.
    match Errno::result(unsafe { nix::libc::ioctl(file.as_raw_fd(), UNKNOWN_IOCTL, 0) }) {
        Err(error @ (Errno::ECONNABORTED | Errno::ENOTCONN)) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Identifies the mount that holds `path`, and thus its caches, among all mounts of all hosts.
pub fn mount_id(path: &Path) -> anyhow::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
    Ok(format!("{}/{}", boot.trim(), path.metadata()?.dev()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_volume_of_a_source_can_name_a_snapshot() {
        for source in ["n1:/v@s", "n1:v@s/dir", "[::1]:24007,n2://v@s/"] {
            assert!(super::names_snapshot(source), "{source}");
        }
        for source in ["n1:/v", "n1:/v/a@b", "n1:v/a@b", "n1:v/a:/b@c"] {
            assert!(!super::names_snapshot(source), "{source}");
        }
    }
}
