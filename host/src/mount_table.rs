//! Parses the kernel's mount table (proc_pid_mountinfo(5)). Unlike `stat`, that works for dead and hung mounts too.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// The file system type that the kernel shows.
pub const FS_TYPE: &str = "fuse.brickfs";

/// One mount.
#[non_exhaustive]
pub struct Entry {
    /// `MAJOR:MINOR`. Bind mounts share it with their origin.
    pub device: String,
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    /// Whether this mount is read-only. Others of the same file system need not be.
    pub is_read_only: bool,
    /// The mount point.
    pub point: PathBuf,
    /// The file system type.
    pub fs_type: String,
    /// Such as `node1:/data`.
    pub source: String,
    /// The options of the file system, separated by commas.
    pub options: String,
}

/// All mounts. Of those on one directory, the topmost is last.
pub fn entries(table: &[u8]) -> impl DoubleEndedIterator<Item = Entry> {
    let text = |field: &[u8]| String::from_utf8_lossy(&unescape(field)).into_owned();
    let path = |field: &[u8]| PathBuf::from(OsString::from_vec(unescape(field)));
    table.split(|byte| *byte == b'\n').filter_map(move |line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let (device, root, point) = (text(fields.nth(2)?), path(fields.next()?), path(fields.next()?));
        let is_read_only = fields.next()?.starts_with(b"ro");
        let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
        let (fs_type, source) = (text(fields.next()?), text(fields.next()?));
        Some(Entry {
            device,
            root,
            is_read_only,
            point,
            fs_type,
            source,
            options: fields.next().map(text).unwrap_or_default(),
        })
    })
}

/// The topmost mount on `mountpoint`.
pub fn topmost(table: &[u8], mountpoint: &Path) -> Option<Entry> {
    entries(table).rfind(|entry| entry.point == mountpoint)
}

/// The mount that holds `path`, which need not exist: the topmost one on the nearest mount point at or above it.
pub fn holding(table: &[u8], path: &Path) -> Option<Entry> {
    entries(table).filter(|entry| path.starts_with(&entry.point)).max_by_key(|entry| entry.point.as_os_str().len())
}

/// The source of the topmost mount on `mountpoint`, if that is a BrickFS mount.
pub fn source_on(table: &[u8], mountpoint: &Path) -> Option<String> {
    topmost(table, mountpoint).filter(|entry| entry.fs_type == FS_TYPE).map(|entry| entry.source)
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        bytes.extend(std::str::from_utf8(digits).ok().and_then(|digits| u8::from_str_radix(digits, 8).ok()));
        bytes.extend(rest);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_topmost_mount_of_a_directory_counts() {
        let table = b"3 2 0:51 / /mnt/my\\040dir rw shared:2 - fuse.brickfs n1:/v/a\\040b rw\n\
                      4 2 0:52 / /mnt/covered rw - fuse.brickfs n1:/v rw\n\
                      5 4 0:53 / /mnt/covered rw - tmpfs tmpfs rw\n";
        assert_eq!(source_on(table, Path::new("/mnt/my dir")).as_deref(), Some("n1:/v/a b"));
        assert_eq!(source_on(table, Path::new("/mnt/covered")), None);
        assert_eq!(source_on(table, Path::new("/mnt")), None);
    }
}
