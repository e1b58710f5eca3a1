//! The kernel's mounts: what is mounted where, mounting a volume with `brickfs`, unmounting.

use super::process::{last_line, sibling};
use anyhow::{Context as _, bail};
use brickfs_client::mount_table::{self, Entry, FS_TYPE};
use rustix::mount::UnmountFlags;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The topmost mount on exactly this path. Reads the kernel's list: a dead mount cannot be looked at.
pub fn find_mount(path: &Path) -> Option<Entry> {
    let resolved = resolve(path);
    let table = fs::read("/proc/self/mountinfo").ok()?;
    mount_table::topmost(&table, &resolved)
}

/// Whether a BrickFS volume is mounted there.
pub fn is_brickfs_mount(path: &Path) -> bool {
    find_mount(path).is_some_and(|mount| mount.fs_type == FS_TYPE)
}

/// Follows links up to the parent only: looking at the mount point itself may hang or fail.
fn resolve(path: &Path) -> PathBuf {
    match (path.parent().map(fs::canonicalize), path.file_name()) {
        (Some(Ok(parent)), Some(name)) => parent.join(name),
        _ => path.to_owned(),
    }
}

/// Mounts a volume: runs `brickfs`, which returns when the mount answers.
pub fn mount_volume(dir: &Path, socket: &Path, host: &str, volume: &str, point: &Path) -> anyhow::Result<()> {
    // Its output goes to a file: the part of it that stays would hold a pipe of ours open.
    let errors = dir.join("mount.err");
    let status = Command::new(sibling("brickfs")?)
        .arg("--socket")
        .arg(socket)
        .arg("--log-file")
        .arg(dir.join("brickfs.log"))
        .arg(format!("{host}:/{volume}"))
        .arg(point)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&errors)?)
        .current_dir("/")
        .status()
        .context("cannot run brickfs")?;
    if !status.success() {
        bail!("cannot mount {host}:/{volume} on {}: {}", point.display(), last_line(&errors));
    }
    if !is_brickfs_mount(point) {
        bail!("brickfs returned but {} is not mounted; see {}", point.display(), dir.join("brickfs.log").display());
    }
    Ok(())
}

/// Unmounts; an error if it is in use.
pub fn unmount(path: &Path) -> anyhow::Result<()> {
    let path = resolve(path);
    rustix::mount::unmount(path.as_os_str().as_bytes(), UnmountFlags::NOFOLLOW)?;
    Ok(())
}

/// Unmounts; if it is in use it disappears now and ends when its last user does.
pub fn unmount_even_if_busy(path: &Path) -> anyhow::Result<()> {
    let Err(error) = unmount(path) else { return Ok(()) };
    eprintln!(
        "brickctl: {} is busy ({error:#}): it was unmounted lazily and goes away with its last user",
        path.display()
    );
    let resolved = resolve(path);
    rustix::mount::unmount(resolved.as_os_str().as_bytes(), UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)
        .with_context(|| format!("cannot unmount {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_of_a_path_is_found() {
        let table = b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
            2 1 0:50 / /mnt/my\\040dir rw - tmpfs tmpfs rw\n\
            3 2 0:51 / /mnt/my\\040dir rw shared:2 master:3 - fuse.brickfs node-1:/demo rw,user_id=0\n";
        let mount = mount_table::topmost(table, Path::new("/mnt/my dir")).unwrap();
        assert_eq!((mount.fs_type.as_str(), mount.source.as_str()), ("fuse.brickfs", "node-1:/demo"));
        assert!(mount_table::topmost(table, Path::new("/mnt")).is_none());
        assert!(find_mount(Path::new("/proc")).is_some());
    }
}
