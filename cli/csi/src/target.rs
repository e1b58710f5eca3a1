//! A target: the path at which the kubelet wants the bind mount of a claim for one pod.

use super::request::require;
use super::volume::{
    OrStatus as _, VolumeMount, all_mounts, detach, identify, is_dead, mount_on, open_point, resolve_parent,
};
use brickfs_client::mount_table::FS_TYPE;
use nix::libc;
use rustix::fs::{Mode, StatVfs, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MoveMountFlags, OpenTreeFlags};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};
use tonic::Status;

/// The flags that a pod can ask for, as `mount_setattr` and `statvfs` name them.
const FLAGS: [(MountAttrFlags, StatVfsMountFlags); 3] = [
    (MountAttrFlags::MOUNT_ATTR_RDONLY, StatVfsMountFlags::RDONLY),
    (MountAttrFlags::MOUNT_ATTR_NOEXEC, StatVfsMountFlags::NOEXEC),
    (MountAttrFlags::MOUNT_ATTR_NOSUID, StatVfsMountFlags::NOSUID),
];

/// A target whose parent directory exists.
pub struct Target(PathBuf);

impl Target {
    /// Checks the spelling of a path in a request.
    pub fn check(field: &str, text: &str) -> Result<(), Status> {
        require(field, text)?;
        let path = Path::new(text);
        let is_plain = path.file_name().is_some() && path.components().all(|part| part != Component::ParentDir);
        if !path.is_absolute() || !is_plain || text.len() >= libc::PATH_MAX as usize || text.contains('\0') {
            return Err(Status::invalid_argument(format!("{field} must be an absolute path without '..'")));
        }
        Ok(())
    }

    /// Returns `None` if the parent directory is missing.
    pub fn find(path: &str, mount: &VolumeMount) -> Result<Option<Target>, Status> {
        let path = match resolve_parent(Path::new(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            resolved => resolved.or_status("resolve the target")?,
        };
        if path.starts_with(mount.point()) || mount.point().starts_with(&path) {
            return Err(Status::invalid_argument("the target overlaps the node's own mount of the volume"));
        }
        Ok(Some(Target(path)))
    }

    /// Whether the target's directory exists. This sends a mount no request.
    pub fn exists(&self) -> bool {
        !matches!(open_point(&self.0), Err(Errno::NOENT))
    }

    /// The device of the mount on the target. This sends it no request.
    pub fn device(&self) -> Result<Option<String>, Status> {
        Ok(mount_on(&self.0)?.map(|mount| self.visible_device().unwrap_or(mount.device)))
    }

    /// The device that a new container would get. The mount table lists a mount last even if it was put beneath another.
    pub fn visible_device(&self) -> Option<String> {
        Some(identify(open_point(&self.0).ok()?).ok()?.0)
    }

    /// Whether the mount on the target has lost its process. A live one may wait for a server.
    pub fn is_dead(&self) -> bool {
        is_dead(&self.0)
    }

    /// The usage and the mount flags, if the target is a bind mount of this claim.
    pub fn statistics(&self, claim: &OwnedFd) -> Result<Option<StatVfs>, Status> {
        if mount_on(&self.0)?.is_none() {
            return Ok(None);
        }
        let bound = open_point(&self.0).or_status("open the target")?;
        if identify(&bound)? != identify(claim)? {
            return Ok(None);
        }
        rustix::fs::fstatvfs(bound).map(Some).or_status("read the claim's usage")
    }

    /// Whether the claim is bound here with these flags. Any other mount is an error, except a dead one.
    pub fn holds(&self, claim: &OwnedFd, flags: MountAttrFlags) -> Result<bool, Status> {
        let Some(mount) = mount_on(&self.0)? else { return Ok(false) };
        if mount.fs_type == FS_TYPE && self.is_dead() {
            return Ok(false);
        }
        let taken = || Status::already_exists("the target has another mount, or this claim with other options");
        let found = self.statistics(claim)?.ok_or_else(taken)?.f_flag;
        let inherited = rustix::fs::fstatvfs(claim).or_status("read the mount's flags")?.f_flag;
        let is_right = |(asked, shown)| found.contains(shown) == (flags.contains(asked) || inherited.contains(shown));
        if FLAGS.into_iter().all(is_right) { Ok(true) } else { Err(taken()) }
    }

    /// Creates the target and binds a claim to it, in place of a dead mount. The mount gets its flags before it is attached,
    /// because a later change would not propagate from the driver's mount namespace to the host's.
    pub fn bind(&self, claim: &OwnedFd, flags: MountAttrFlags) -> Result<(), Status> {
        let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let mount = rustix::mount::open_tree(claim, "", clone).or_status("make a bind mount")?;
        restrict(&mount, flags | MountAttrFlags::MOUNT_ATTR_NODEV)
            .or_status("set mount flags (Linux 5.12 is needed)")?;
        match rustix::fs::mkdir(&self.0, Mode::from_raw_mode(0o500)) {
            Err(Errno::EXIST) => {}
            made => made.or_status("create the target")?,
        }
        let by_descriptor = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        // This descriptor also puts off the slow teardown of a dead mount.
        let earlier = open_point(&self.0).or_status("open the target")?;
        if let Some(device) = self.device()? {
            self.detach_subpaths(&device)?;
            // A container that starts on the bare directory writes to the node's disk. From Linux 6.5 it is never exposed.
            // A mount on top would also reach running containers with mount propagation, without their `readOnly`.
            let beneath = by_descriptor | MoveMountFlags::MOVE_MOUNT_BENEATH;
            if mount_on(&self.0)?.is_some_and(|dead| dead.fs_type == FS_TYPE)
                && rustix::mount::move_mount(&mount, "", &earlier, "", beneath).is_ok()
            {
                return detach(&self.0).or_status("detach the dead mount");
            }
            detach_all(&self.0)?;
        }
        let point = open_point(&self.0).or_status("open the target")?;
        rustix::mount::move_mount(mount, "", point, "", by_descriptor).or_status("attach the bind mount")
    }

    /// The kubelet keeps a bind mount for each `subPath`. It makes a missing one when a container starts, but fails at a dead one.
    fn detach_subpaths(&self, device: &str) -> Result<(), Status> {
        // A target is POD/volumes/kubernetes.io~csi/NAME/mount.
        let Some(subpaths) = self.0.ancestors().nth(4).map(|pod| pod.join("volume-subpaths")) else { return Ok(()) };
        let mounts = all_mounts()?.into_iter();
        mounts
            .filter(|it| it.device == device && it.point.starts_with(&subpaths))
            .try_for_each(|it| detach_all(&it.point))
    }

    /// Detaches the claim and removes the empty target. This needs no answer from the volume.
    pub fn unbind(&self) -> Result<(), Status> {
        detach_all(&self.0)?;
        match rustix::fs::rmdir(&self.0) {
            Err(Errno::NOENT) => Ok(()),
            removed => removed.or_status("remove the target"),
        }
    }
}

/// Detaches the BrickFS mounts on a path. Any other mount is an error.
fn detach_all(point: &Path) -> Result<(), Status> {
    while let Some(mount) = mount_on(point)? {
        if mount.fs_type != FS_TYPE {
            return Err(Status::failed_precondition(format!("the target has a mount of type {}", mount.fs_type)));
        }
        detach(point).or_status("detach the claim")?;
    }
    Ok(())
}

/// Sets flags of a detached mount, and stops the propagation of mounts between it and its origin.
#[allow(unsafe_code)] // rustix has no mount_setattr(2)
fn restrict(mount: &OwnedFd, flags: MountAttrFlags) -> io::Result<()> {
    let propagation = rustix::mount::MountPropagationFlags::PRIVATE.bits().into();
    let change = libc::mount_attr { attr_set: flags.bits().into(), attr_clr: 0, propagation, userns_fd: 0 };
    let (fd, size) = (mount.as_raw_fd(), size_of_val(&change));
    // SAFETY: the path and the structure outlive the call, which only reads them.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, &raw const change, size)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
