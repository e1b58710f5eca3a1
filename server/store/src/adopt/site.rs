//! Checks the file system of a directory that is to be adopted, and the directories above it.

use super::findings::{Findings, Problem};
use super::tree::{Object, one_line};
use super::{MARK_XATTR, glusterfs};
use crate::fs::{self, File};
use crate::images::btrfs;
use brickfs_host::{file_system, zfs};
use rustix::fs::{FsWord, OFlags, StatVfsMountFlags, StatxFlags};
use rustix::io::Errno;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

const TESTED: [FsWord; 5] =
    [libc::XFS_SUPER_MAGIC, libc::EXT4_SUPER_MAGIC, libc::BTRFS_SUPER_MAGIC, zfs::SUPER_MAGIC, libc::TMPFS_MAGIC];
const NOT_LOCAL: [FsWord; 3] = [libc::FUSE_SUPER_MAGIC, libc::NFS_SUPER_MAGIC, libc::OVERLAYFS_SUPER_MAGIC];

/// Returns whether the tree itself can be checked.
pub fn check(path: &Path, root: &File, findings: &mut Findings) -> anyhow::Result<bool> {
    let (fs_type, object) = (fs::fstatfs(root)?.f_type, Object::root(root)?);
    if NOT_LOCAL.contains(&fs_type) || object.xattr(MARK_XATTR) == Err(Errno::OPNOTSUPP) {
        findings.add(Problem::NotLocal);
        return Ok(false);
    }
    // ext4 with inodes of 128 bytes has neither birth times nor nanoseconds.
    let has_small_inodes = fs_type == libc::EXT4_SUPER_MAGIC && object.stat.stx_mask & StatxFlags::BTIME.bits() == 0;
    if has_small_inodes || object.xattr("system.posix_acl_access") == Err(Errno::OPNOTSUPP) {
        findings.add(Problem::MissingFeature);
    }
    if fs::fstatvfs(root)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        findings.add(Problem::ReadOnly);
    }
    if btrfs::device_of(path)? == btrfs::device_of(Path::new("/"))? {
        findings.add(Problem::RootFileSystem);
    }
    if let Some(hazard) = file_system::hazard(root.as_linux()?) {
        findings.add_case(Problem::UnsafeFileSystem, || hazard.to_string());
    }
    if file_system::lacks_bigtime(root.as_linux()?) {
        findings.add(Problem::NoBigtime);
    }
    if !TESTED.contains(&fs_type) {
        findings.note("BrickFS is not tested on this type of file system");
    }
    if fs_type == libc::BTRFS_SUPER_MAGIC && !btrfs::is_subvolume(path) {
        findings.note("the directory is not a btrfs subvolume, so each snapshot will clone every file");
    }
    for ancestor in path.ancestors().skip(1).filter(|ancestor| is_glusterfs_brick(ancestor) || is_marked(ancestor)) {
        findings.add_case(Problem::InsideBrick, || one_line(ancestor.as_os_str().as_bytes()));
    }
    Ok(true)
}

/// Whether a directory is the root of a GlusterFS brick.
pub fn is_glusterfs_brick(path: &Path) -> bool {
    let dir = File::open_with(path, OFlags::DIRECTORY);
    dir.is_ok_and(|dir| matches!(Object::root(&dir).and_then(|dir| glusterfs::volume_id(&dir)), Ok(Some(_))))
}

/// Whether the adoption of a directory has begun.
fn is_marked(path: &Path) -> bool {
    fs::lgetxattr(path, MARK_XATTR, &mut []).is_ok()
}
