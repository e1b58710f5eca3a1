//! Tells whether two paths are on the same disk. It reads only the mount table and sysfs, because a disk may hang.

use crate::mount_table::{self, Entry};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// How many block devices may be stacked on each other.
const MAX_DEPTH: usize = 16;

/// What holds a file system. Two paths are on the same disk if their values are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Disk {
    /// The whole devices below all partitions, logical volumes and arrays, such as `sda`. A RAID has several.
    Devices(BTreeSet<OsString>),
    /// A ZFS pool.
    Pool(String),
    /// A file system that has no block device in sysfs, such as a tmpfs, by its `MAJOR:MINOR`.
    FileSystem(String),
}

/// The disk that holds an absolute path, or would hold it if it existed. Symbolic links are not followed.
pub fn disk_of(path: &Path) -> io::Result<Disk> {
    disk_in(&fs::read("/proc/self/mountinfo")?, Path::new("/sys"), path)
}

/// Whether two paths are on the same disk, as [`disk_of`] finds it.
pub fn share_disk(one: &Path, other: &Path) -> io::Result<bool> {
    Ok(disk_of(one)? == disk_of(other)?)
}

fn disk_in(table: &[u8], sysfs: &Path, path: &Path) -> io::Result<Disk> {
    let mount = mount_table::holding(table, path)
        .ok_or_else(|| io::Error::other(format!("no mount holds {}", path.display())))?;
    if mount.fs_type == "zfs" {
        return Ok(Disk::Pool(mount.source.split('/').take(1).collect()));
    }
    match block_device(sysfs, &mount)? {
        Some(device) => whole_devices(&device, MAX_DEPTH).map(Disk::Devices),
        None => Ok(Disk::FileSystem(mount.device)),
    }
}

/// The sysfs directory of the device that is mounted.
fn block_device(sysfs: &Path, mount: &Entry) -> io::Result<Option<PathBuf>> {
    let by_number = sysfs.join("dev/block").join(&mount.device);
    if mount.fs_type != "btrfs" {
        return Ok(by_number.try_exists()?.then_some(by_number));
    }
    // The number of a btrfs belongs to no device, so the name has to do.
    for device in list(&sysfs.join("class/block"))? {
        let is_it = match mount.source.strip_prefix("/dev/mapper/") {
            Some(name) => {
                unless_missing(fs::read_to_string(device.join("dm/name")))?.is_some_and(|it| it.trim() == name)
            }
            None => device.file_name() == Path::new(&mount.source).file_name(),
        };
        if is_it {
            return Ok(Some(device));
        }
    }
    Ok(None)
}

/// The names of the devices at the bottom of the stack whose top has this sysfs directory.
fn whole_devices(device: &Path, depth: usize) -> io::Result<BTreeSet<OsString>> {
    let depth = depth.checked_sub(1).ok_or_else(|| io::Error::other("block devices are stacked too deeply"))?;
    let mut device = fs::canonicalize(device)?;
    if device.join("partition").try_exists()? {
        device.pop();
    }
    let mut names = BTreeSet::new();
    for below in list(&device.join("slaves"))? {
        names.extend(whole_devices(&below, depth)?);
    }
    if names.is_empty() {
        names.extend(device.file_name().map(OsString::from));
    }
    Ok(names)
}

/// A directory that sysfs does not have counts as empty.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    unless_missing(fs::read_dir(dir))?.into_iter().flatten().map(|entry| Ok(entry?.path())).collect()
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// Each device with its number, its directory, and the devices that it is built on.
    const DEVICES: [(&str, &str, &[&str]); 14] = [
        ("8:0", "sda", &[]),
        ("8:1", "sda/sda1", &[]),
        ("8:2", "sda/sda2", &[]),
        ("8:3", "sda/sda3", &[]),
        ("8:4", "sda/sda4", &[]),
        ("8:16", "sdb", &[]),
        ("8:32", "sdc", &[]),
        ("9:0", "md0", &["sdb", "sdc"]),
        ("253:0", "dm-0", &["sda2", "sda3"]),
        ("253:1", "dm-1", &["md0"]),
        ("253:2", "dm-2", &["md0"]),
        ("253:3", "dm-3", &["md0"]),
        ("7:0", "loop0", &[]),
        ("7:1", "loop1", &[]),
    ];

    const TABLE: &[u8] = b"2 1 0:20 / /run rw - tmpfs tmpfs rw\n\
        1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
        3 1 253:0 / /volume rw - xfs /dev/mapper/name-of-dm-0 rw\n\
        4 1 0:30 /a /subvolume-a rw - btrfs /dev/sda4 rw\n\
        5 1 0:30 /b /subvolume-b rw - btrfs /dev/sda4 rw\n\
        6 1 253:1 / /raid1 rw - xfs /dev/mapper/name-of-dm-1 rw\n\
        7 1 253:2 / /raid2 rw - xfs /dev/mapper/name-of-dm-2 rw\n\
        8 1 0:31 / /raid3 rw - btrfs /dev/mapper/name-of-dm-3 rw\n\
        9 1 7:0 / /loop rw - xfs /dev/loop0 rw\n\
        10 1 7:0 /dir /bound rw - xfs /dev/loop0 rw\n\
        11 1 7:0 / /covered rw - xfs /dev/loop0 rw\n\
        12 11 7:1 / /covered rw - xfs /dev/loop1 rw\n\
        13 1 0:21 / /tmp rw - tmpfs tmpfs rw\n\
        14 1 0:21 /dir /bound-tmp rw - tmpfs tmpfs rw\n\
        15 1 0:40 / /tank/a rw - zfs tank/a rw\n\
        16 1 0:41 / /tank/b rw - zfs tank/b rw\n\
        17 1 0:42 / /pond rw - zfs pond rw\n";

    fn make_sysfs(top: &Path) {
        let (by_number, by_name) = (top.join("dev/block"), top.join("class/block"));
        [&by_number, &by_name].into_iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        for (number, place, below) in DEVICES {
            let dir = top.join("devices").join(place);
            fs::create_dir_all(dir.join(if place.contains('/') { "partition" } else { "slaves" })).unwrap();
            symlink(&dir, by_number.join(number)).unwrap();
            symlink(&dir, by_name.join(dir.file_name().unwrap())).unwrap();
            below.iter().for_each(|name| symlink(by_name.join(name), dir.join("slaves").join(name)).unwrap());
            if place.starts_with("dm-") {
                fs::create_dir(dir.join("dm")).unwrap();
                fs::write(dir.join("dm/name"), format!("name-of-{place}\n")).unwrap();
            }
        }
    }

    #[test]
    fn paths_share_a_disk_if_the_same_devices_are_below_them() {
        let sysfs = tempfile::tempdir().unwrap();
        make_sysfs(sysfs.path());
        let groups: [&[&str]; 8] = [
            &["/", "/loop2/b", "/volume/b", "/subvolume-a/b", "/subvolume-b"],
            &["/raid1/b", "/raid2/b", "/raid3/b"],
            &["/loop/not/made/yet", "/bound"],
            &["/covered/b"],
            &["/run/b"],
            &["/tmp/b", "/bound-tmp/b"],
            &["/tank/a/b", "/tank/b/b"],
            &["/pond/b"],
        ];
        let disk = |path: &str| disk_in(TABLE, sysfs.path(), Path::new(path)).unwrap();
        for group in groups {
            group.iter().for_each(|path| assert_eq!(disk(path), disk(group[0]), "{path}"));
        }
        assert_eq!(BTreeSet::from(groups.map(|group| disk(group[0]))).len(), groups.len());
    }

    #[test]
    fn a_path_that_no_mount_holds_is_an_error() {
        assert!(disk_in(TABLE, Path::new("/sys"), Path::new("relative")).is_err());
    }
}
