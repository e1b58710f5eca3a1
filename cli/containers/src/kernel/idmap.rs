//! ID-mapped mounts for unprivileged containers. Images and layers store the container's own IDs, so each host may use
//! another range.

#![allow(unsafe_code)] // rustix has no mount_setattr(2)

use super::mount::Root;
use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::libc;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

/// How many user and group IDs a container has.
pub const ID_COUNT: u32 = 65_536;
/// Overlayfs creates whiteouts and temporary files as the host's root, which therefore needs an ID in the layer too.
const STORED_HOST_ROOT: u32 = u32::MAX - 1;

/// The host's IDs for a container's root user.
#[derive(Clone, Copy)]
pub struct IdMap {
    /// The first user ID.
    pub uid: u32,
    /// The first group ID.
    pub gid: u32,
}

impl IdMap {
    /// Root's first subordinate ranges that are large enough.
    pub fn of_host() -> anyhow::Result<IdMap> {
        let first_id = |path: &str| {
            let usable = |line: &str| {
                let ["root" | "0", first, count] = line.trim().split(':').collect::<Vec<_>>()[..] else { return None };
                first.parse().ok().filter(|first| *first > 0 && count.parse().is_ok_and(|count: u32| count >= ID_COUNT))
            };
            fs::read_to_string(path).unwrap_or_default().lines().find_map(usable).with_context(|| {
                format!("an unprivileged container needs {ID_COUNT} IDs for root in {path}; add a line such as root:1000000:{ID_COUNT}")
            })
        };
        Ok(IdMap { uid: first_id("/etc/subuid")?, gid: first_id("/etc/subgid")? })
    }

    /// Shifts the owners that mounts show. They must not have been attached yet.
    pub fn apply(self, roots: [&Root; 2]) -> anyhow::Result<()> {
        let namespace = self.user_namespace().context("cannot create a user namespace")?;
        let userns_fd = u64::try_from(namespace.as_raw_fd())?;
        let change = libc::mount_attr { attr_set: libc::MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd };
        for root in roots {
            let Root::Detached(mount) = root else { bail!("directories cannot be ID-mapped") };
            let (fd, size) = (mount.as_raw_fd(), size_of_val(&change));
            // SAFETY: the path and the structure outlive the call, which only reads them.
            let result = unsafe {
                libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, &raw const change, size)
            };
            Errno::result(result).context("cannot map the IDs; unprivileged containers need Linux 5.19")?;
        }
        Ok(())
    }

    fn user_namespace(self) -> std::io::Result<File> {
        let mut command = Command::new("cat");
        // SAFETY: the closure makes one system call and allocates nothing.
        unsafe { command.pre_exec(|| Ok(Errno::result(libc::unshare(libc::CLONE_NEWUSER)).map(drop)?)) };
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        for (map, first) in [("uid_map", self.uid), ("gid_map", self.gid)] {
            fs::write(
                format!("/proc/{}/{map}", child.id()),
                format!("0 {first} {ID_COUNT}\n{STORED_HOST_ROOT} 0 1\n"),
            )?;
        }
        let namespace = File::open(format!("/proc/{}/ns/user", child.id()));
        child.wait().and(namespace)
    }
}
