//! Identifies one mounting of a file system within a boot, so that a brick notices a disk that failed and was mounted again.
//!
//! | Kernel and file system | Identity |
//! |---|---|
//! | Linux 6.8 or later | the unique mount ID |
//! | older, ext4 and XFS | the reusable mount ID and the inode number of `/sys/fs/TYPE/DEVICE`, which each mounting creates anew |
//! | older, tmpfs | the reusable mount ID: no brick survives an unmount |
//! | older, any other | a number of this process, so every crash of `brickd` counts as a power loss |

use rustix::fd::AsFd;
use rustix::fs::{AtFlags, StatxFlags};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;

/// `STATX_MNT_ID_UNIQUE` of linux/stat.h.
const MNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

static PROCESS: LazyLock<u64> = LazyLock::new(rand::random);

/// One word that differs after the file system of `root` has been mounted again.
pub fn mount_identity(root: impl AsFd) -> io::Result<String> {
    let stat = rustix::fs::statx(&root, c"", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID | MNT_ID_UNIQUE)?;
    let is_unique = stat.stx_mask & MNT_ID_UNIQUE.bits() != 0;
    if is_unique || rustix::fs::fstatfs(&root)?.f_type == libc::TMPFS_MAGIC {
        return Ok(stat.stx_mnt_id.to_string());
    }
    let instance = sysfs_instance(Path::new("/sys"), (stat.stx_dev_major, stat.stx_dev_minor));
    Ok(format!("{}-{}", stat.stx_mnt_id, instance.unwrap_or(*PROCESS)))
}

fn sysfs_instance(sysfs: &Path, (major, minor): (u32, u32)) -> Option<u64> {
    let device = std::fs::read_link(sysfs.join(format!("dev/block/{major}:{minor}"))).ok()?;
    let name = device.file_name()?;
    let directory = ["fs/ext4", "fs/xfs"].iter().find_map(|kind| sysfs.join(kind).join(name).metadata().ok())?;
    Some(directory.ino())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn each_mounting_of_a_device_has_its_own_instance() {
        let sysfs = tempfile::tempdir().unwrap();
        let (sysfs, device) = (sysfs.path(), (8, 1));
        fs::create_dir_all(sysfs.join("dev/block")).unwrap();
        std::os::unix::fs::symlink("../../block/sda/sda1", sysfs.join("dev/block/8:1")).unwrap();
        assert_eq!(sysfs_instance(sysfs, device), None);
        fs::create_dir_all(sysfs.join("fs/xfs/sda1")).unwrap();
        let first = sysfs_instance(sysfs, device).unwrap();
        assert_eq!(sysfs_instance(sysfs, device), Some(first));
        fs::rename(sysfs.join("fs/xfs/sda1"), sysfs.join("unmounted")).unwrap();
        fs::create_dir(sysfs.join("fs/xfs/sda1")).unwrap();
        assert_ne!(sysfs_instance(sysfs, device).unwrap(), first);
    }
}
