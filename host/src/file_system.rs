//! Finds the settings of a local file system that decide whether it keeps what was synced. Nothing here writes to it.

use crate::mount_table;
use crate::zfs::Dataset;
use rustix::fs::{FsWord, major, minor};
use rustix::ioctl::{Getter, Opcode, ioctl, opcode};
use std::fs;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::{Path, PathBuf};

/// A setting under which a power loss can lose or damage synced data, whatever `brickd` does.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Hazard {
    /// No system call flushes the disk's cache.
    #[error("its file system is mounted with nobarrier, so a power loss can lose synced data")]
    NoBarriers,
    /// ext4 reuses the blocks of a file before its deletion is in the journal.
    #[error("its file system is mounted with data=writeback, so a power loss can leave other data in a synced file")]
    UnorderedData,
    /// Only the fsync of a file on that device flushes its cache, so a flush of the whole brick does not.
    #[error("its file system is mounted with rtdev, so a power loss can lose synced data on the real-time device")]
    RealTimeDevice,
    /// This ZFS dataset ignores fsync.
    #[error("its ZFS dataset has sync=disabled, so a power loss can lose synced data: run 'zfs set sync=standard {0}'")]
    ZfsSyncDisabled(String),
    /// The intent log of this ZFS pool omits extended attributes, which hold the identity of each file.
    #[error(
        "its ZFS pool does not log extended attributes, so a power loss can damage synced files: run 'zpool set \
         feature@zilsaxattr=enabled {0}', with OpenZFS 2.2 or later"
    )]
    ZfsUnloggedXattrs(String),
    /// A parameter of the ZFS module turns off a part of the intent log, or the flushes of the disks.
    #[error(
        "ZFS runs with the module parameter {name}={value}, so a power loss can lose synced data: restore its default"
    )]
    ZfsParameter {
        /// The parameter.
        name: &'static str,
        /// Its unsafe value.
        value: &'static str,
    },
    /// The properties of a ZFS dataset cannot be read, for this reason.
    #[error(
        "its ZFS properties may be unsafe, and cannot be read ({0}): give brickd /dev/zfs and the commands zfs and zpool"
    )]
    ZfsUnknown(String),
}

impl Hazard {
    /// Whether the message names a mount option. The other messages contain their remedy.
    pub fn is_mount_option(&self) -> bool {
        matches!(self, Hazard::NoBarriers | Hazard::UnorderedData | Hazard::RealTimeDevice)
    }
}

/// The first hazard of the file system that holds `dir`. Mount options that cannot be read count as safe.
pub fn hazard(dir: &impl AsFd) -> Option<Hazard> {
    if let Some(dataset) = Dataset::of(dir) {
        return dataset.hazard();
    }
    let device = rustix::fs::fstat(dir).ok()?.st_dev;
    // The mount table omits the defaults that an ext4 has in its superblock.
    let of_ext4 = ext4_file("/proc", device, "options").and_then(|path| fs::read_to_string(path).ok());
    hazard_in(&of_ext4.or_else(|| Some(mount_of(dir)?.options))?, may_cache_writes(device))
}

fn hazard_in(options: &str, may_cache_writes: bool) -> Option<Hazard> {
    options.split([',', '\n']).find_map(|option| match option {
        "nobarrier" | "barrier=0" if may_cache_writes => Some(Hazard::NoBarriers),
        "data=writeback" => Some(Hazard::UnorderedData),
        _ => option.starts_with("rtdev=").then_some(Hazard::RealTimeDevice),
    })
}

/// Goes by the mount's ID, because the device number of a btrfs subvolume is not in the mount table.
pub(crate) fn mount_of(file: &impl AsFd) -> Option<mount_table::Entry> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_fd().as_raw_fd())).ok()?;
    let start = format!("{} ", info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim());
    let table = fs::read("/proc/self/mountinfo").ok()?;
    let line = table.split(|byte| *byte == b'\n').find(|line| line.starts_with(start.as_bytes()))?;
    mount_table::entries(line).next()
}

fn sysfs_dir(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", major(device), minor(device)).into()
}

/// False if the kernel never sends the device a flush anyway. A partition has the queue of its disk.
fn may_cache_writes(device: u64) -> bool {
    let read = |queue: &str| fs::read_to_string(sysfs_dir(device).join(queue).join("write_cache"));
    !read("queue").or_else(|_| read("../queue")).is_ok_and(|mode| mode.trim() == "write through")
}

fn device_name(device: u64) -> Option<String> {
    Some(fs::read_link(sysfs_dir(device)).ok()?.file_name()?.to_str()?.to_owned())
}

pub(crate) fn has_type(file: &impl AsFd, fs_type: FsWord) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| stat.f_type == fs_type)
}

/// A file below `/sys` or `/proc` that describes the ext4 on a device.
pub fn ext4_file(top: &str, device: u64, name: &str) -> Option<PathBuf> {
    Some(Path::new(top).join("fs/ext4").join(device_name(device)?).join(name))
}

/// Whether the ext4 on a device has a journal, if sysfs tells.
pub fn has_journal(device: u64) -> Option<bool> {
    let task = fs::read_to_string(ext4_file("/sys", device, "journal_task")?).ok()?;
    Some(task.trim() != "<none>")
}

/// Whether a file is on an ext4 whose journal is on another device, or in an unknown place.
pub fn may_have_external_journal(file: &impl AsFd) -> bool {
    // The kernel names an internal journal after its device and its inode, which is number 8.
    let is_internal = |name: String| Path::new(&format!("/proc/fs/jbd2/{name}-8")).exists();
    let has_one_device = |device| device_name(device).is_some_and(is_internal) || has_journal(device) == Some(false);
    has_type(file, libc::EXT4_SUPER_MAGIC) && !rustix::fs::fstat(file).is_ok_and(|stat| has_one_device(stat.st_dev))
}

/// Whether a file is on an XFS that silently stores all dates after January 2038 as that month.
#[allow(unsafe_code)]
pub fn lacks_bigtime(file: &impl AsFd) -> bool {
    /// `struct xfs_fsop_geom`, see ioctl_xfs_fsgeometry(2).
    type Geometry = [u32; 64];
    const XFS_IOC_FSGEOMETRY: Opcode = opcode::read::<Geometry>(b'X', 126);
    const FLAGS: usize = 23;
    const BIGTIME: u32 = 1 << 21;
    if !has_type(file, libc::XFS_SUPER_MAGIC) {
        return false;
    }
    // SAFETY: on XFS, this ioctl fills exactly the 256 bytes that its number encodes, and any bits are a valid array.
    let geometry = unsafe { ioctl(file, Getter::<XFS_IOC_FSGEOMETRY, Geometry>::new()) };
    geometry.is_ok_and(|words| words[FLAGS] & BIGTIME == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_with_a_write_cache_needs_barriers() {
        assert_eq!(hazard_in("rw\nbarrier\ndata=ordered\n", true), None);
        assert_eq!(hazard_in("rw,nobarrier", true), Some(Hazard::NoBarriers));
        assert_eq!(hazard_in("rw,nobarrier", false), None);
        assert_eq!(hazard_in("nobarrier\ndata=writeback\n", false), Some(Hazard::UnorderedData));
        assert_eq!(hazard_in("rw,logdev=/dev/sdb,rtdev=/dev/sdc", false), Some(Hazard::RealTimeDevice));
    }
}
