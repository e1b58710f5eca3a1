//! The node's mount of the volume. Every path is resolved below a descriptor that is known to be that mount, and without
//! symbolic links. So nothing reaches the host's disk if the mount is missing, and no pod can redirect a path.

use super::request::VolumeId;
use anyhow::Context as _;
use brickfs_client::mount_table::{self, Entry, FS_TYPE};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use tonic::{Code, Status};

/// A dead mount answers at once, because no process is involved.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Turns a failed system call into the status that tells Kubernetes whether to try again.
pub trait OrStatus<T> {
    /// `action` completes the sentence "cannot ...".
    fn or_status(self, action: &str) -> Result<T, Status>;
}

impl<T, E: Into<io::Error>> OrStatus<T> for Result<T, E> {
    fn or_status(self, action: &str) -> Result<T, Status> {
        self.map_err(|error| {
            let error = error.into();
            let code = match Errno::from_io_error(&error) {
                Some(Errno::NOTCONN | Errno::CONNABORTED | Errno::IO | Errno::NOMEM | Errno::STALE) => {
                    Code::Unavailable
                }
                Some(Errno::NOSPC | Errno::DQUOT) => Code::ResourceExhausted,
                Some(Errno::NOENT | Errno::NOTDIR | Errno::NOTEMPTY | Errno::ROFS) => Code::FailedPrecondition,
                _ => Code::Internal,
            };
            Status::new(code, format!("cannot {action}: {error}"))
        })
    }
}

fn read_mount_table() -> Result<Vec<u8>, Status> {
    std::fs::read("/proc/self/mountinfo").or_status("read the mount table")
}

/// All mounts. Of those on one path, the topmost is last.
pub fn all_mounts() -> Result<Vec<Entry>, Status> {
    Ok(mount_table::entries(&read_mount_table()?).collect())
}

/// The topmost mount on a path. This sends the mount no request.
pub fn mount_on(point: &Path) -> Result<Option<Entry>, Status> {
    Ok(mount_table::topmost(&read_mount_table()?, point))
}

/// A mount point as the mount table spells it. Its last component is not touched, because a mount there may hang.
pub fn resolve_parent(point: &Path) -> io::Result<PathBuf> {
    let point = std::path::absolute(point)?;
    let (parent, name) = point.parent().zip(point.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(parent.canonicalize()?.join(name))
}

/// Opens a directory without sending its file system a request.
pub fn open_point(point: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(point, OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

/// The device, as the mount table spells it, and the inode number. This sends the file system no request.
pub fn identify(file: impl AsFd) -> Result<(String, u64), Status> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = rustix::fs::statx(file, "", flags, StatxFlags::INO).or_status("identify a directory")?;
    Ok((format!("{}:{}", found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

/// Whether a BrickFS mount has lost its `brickfs` for good.
pub fn is_dead(point: &Path) -> bool {
    matches!(rustix::fs::statvfs(point), Err(Errno::NOTCONN))
}

/// Unmounts at once, even if the mount is busy or hangs.
pub fn detach(point: &Path) -> rustix::io::Result<()> {
    rustix::mount::unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
}

/// Opens a directory below another. It is `None` if the path is missing, or leads through anything but directories.
pub fn open_below(parent: impl AsFd, path: impl rustix::path::Arg) -> rustix::io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match rustix::fs::openat2(parent, path, flags, Mode::empty(), resolve) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Where the volume should be mounted.
#[derive(Clone)]
pub struct VolumeMount {
    volume: String,
    point: PathBuf,
}

impl VolumeMount {
    /// Only the parent of the mount point must exist yet.
    pub fn new(volume: &str, point: &Path) -> anyhow::Result<VolumeMount> {
        let point = resolve_parent(point).with_context(|| format!("cannot use {} for the mount", point.display()))?;
        Ok(VolumeMount { volume: volume.to_owned(), point })
    }

    /// The mount point.
    pub fn point(&self) -> &Path {
        &self.point
    }

    /// The device of the mount, if it shows the root of the right volume.
    pub fn device(&self) -> Result<String, Status> {
        let is_ours = |mount: &Entry| {
            let path = mount.source.rsplit(':').next().unwrap_or_default();
            mount.fs_type == FS_TYPE && path.trim_matches('/') == self.volume
        };
        Ok(mount_on(&self.point)?.filter(is_ours).ok_or_else(|| self.not_mounted())?.device)
    }

    fn not_mounted(&self) -> Status {
        Status::unavailable(format!(
            "volume '{}' is not mounted on this node: see the log of its mount pod",
            self.volume
        ))
    }

    /// Opens the root of the volume.
    pub fn open_root(&self) -> Result<OwnedFd, Status> {
        let device = self.device()?;
        let point = open_point(&self.point).or_status("open the mount point")?;
        // The mount may have ended since the table was read.
        if identify(&point)?.0 != device {
            return Err(self.not_mounted());
        }
        open_below(point, ".").or_status("open the volume")?.ok_or_else(|| self.not_mounted())
    }

    /// Opens the directory of a claim.
    pub fn open(&self, id: &VolumeId) -> Result<OwnedFd, Status> {
        let (volume, path) = (&self.volume, id.path());
        open_below(self.open_root()?, format!(".{path}")).or_status("open the claim")?.ok_or_else(|| {
            Status::not_found(format!("volume '{volume}' has no directory {path:?}; symbolic links are not followed"))
        })
    }

    /// Makes room for a new mount. A mount that works is an error. So is one that hangs, which may only be waiting for a server.
    pub fn detach_if_dead(&self) -> anyhow::Result<()> {
        while mount_on(&self.point)?.is_some_and(|mount| mount.fs_type == FS_TYPE) {
            let (point, (sender, answer)) = (self.point.clone(), mpsc::channel());
            std::thread::Builder::new().spawn(move || sender.send(is_dead(&point))).context("cannot start a thread")?;
            let Ok(is_dead) = answer.recv_timeout(PROBE_TIMEOUT) else {
                anyhow::bail!(
                    "the earlier mount on {} does not answer: if its brickfs has ended, run 'umount -f' on it on the node",
                    self.point.display()
                );
            };
            anyhow::ensure!(is_dead, "{} is mounted already", self.point.display());
            detach(&self.point).with_context(|| format!("cannot detach the dead mount on {}", self.point.display()))?;
        }
        Ok(())
    }
}
