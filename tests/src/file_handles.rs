//! File handles as an NFS server uses them: name_to_handle_at(2) and open_by_handle_at(2).

use crate::at::At as _;
use anyhow::{Context as _, ensure};
use rustix::mount::MountFlags;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// `struct file_handle` for FUSE.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handle {
    length: u32,
    kind: i32,
    node: [u32; 2],
    /// Tells objects with the same inode number apart.
    pub generation: u32,
}

#[allow(unsafe_code)]
impl Handle {
    /// The handle of a path. A symbolic link is not followed.
    pub fn of(path: &Path) -> io::Result<Handle> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let (mut handle, mut mount_id) = (Handle { length: 12, kind: 0, node: [0; 2], generation: 0 }, 0_i32);
        // SAFETY: the path ends in NUL, and the handle has as much room as its length says.
        let result = unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                libc::AT_FDCWD,
                path.as_ptr(),
                &raw mut handle,
                &raw mut mount_id,
                0,
            )
        };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(handle) }
    }

    /// Opens the object on a mount, with flags of open(2).
    pub fn open(self, mount: &Path, flags: i32) -> io::Result<File> {
        let (mount, flags) = (File::open(mount)?, flags | libc::O_CLOEXEC);
        // SAFETY: the handle is as long as its length says.
        let fd = unsafe { libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), &raw const self, flags) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        Ok(unsafe { File::from_raw_fd(fd as i32) })
    }
}

/// Makes the kernel drop the unused dentries and inodes of one mount. `drop_caches` would disturb other tests.
pub fn evict_inodes(mount: &Path) -> anyhow::Result<()> {
    rustix::mount::mount_remount(mount, MountFlags::empty(), c"").at(mount)
}

/// The handles of all objects of a mount, each with the inode number, mode and data that it must lead to.
pub struct TreeHandles(Vec<(PathBuf, Handle, Identity)>);

type Identity = (u64, u32, Option<Vec<u8>>);

impl TreeHandles {
    /// Walks a mount.
    pub fn of(mount: &Path) -> anyhow::Result<TreeHandles> {
        let (mut found, mut waiting) = (Vec::new(), vec![mount.to_owned()]);
        while let Some(path) = waiting.pop() {
            let meta = fs::symlink_metadata(&path).at(&path)?;
            if meta.is_dir() {
                for entry in fs::read_dir(&path).at(&path)? {
                    waiting.push(entry?.path());
                }
            }
            let data = meta.is_file().then(|| fs::read(&path)).transpose().at(&path)?;
            found.push((path.clone(), Handle::of(&path).at(&path)?, (meta.ino(), meta.mode(), data)));
        }
        Ok(TreeHandles(found))
    }

    /// Evicts the inodes of a mount and opens every handle there, children before their parents.
    pub fn check(&self, mount: &Path) -> anyhow::Result<()> {
        evict_inodes(mount)?;
        for (path, handle, expected) in self.0.iter().rev() {
            let found = identify(*handle, mount).with_context(|| format!("{path:?} by handle on {mount:?}"))?;
            ensure!(found == *expected, "the handle of {path:?} leads to something else on {mount:?}");
        }
        Ok(())
    }
}

fn identify(handle: Handle, mount: &Path) -> io::Result<Identity> {
    let (meta, mut data) = (handle.open(mount, libc::O_PATH)?.metadata()?, None);
    if meta.is_file() {
        handle.open(mount, libc::O_RDONLY)?.read_to_end(data.insert(Vec::new()))?;
    }
    Ok((meta.ino(), meta.mode(), data))
}
