//! Finds the BrickFS mount on a directory in the kernel's mount table (proc_pid_mountinfo(5)).

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// The file system type that the kernel shows.
pub const FS_TYPE: &str = "fuse.brickfs";

/// The source of the topmost mount on `mountpoint`, if that is a BrickFS mount.
pub fn source_on(table: &[u8], mountpoint: &Path) -> Option<String> {
    let mut lines = table.split(|byte| *byte == b'\n').map(|line| line.split(|byte| *byte == b' '));
    let is_there = |field: &[u8]| unescape(field) == mountpoint.as_os_str().as_bytes();
    let topmost = lines.rfind(|fields| fields.clone().nth(4).is_some_and(is_there))?;
    let mut fields = topmost.skip_while(|field| *field != b"-").skip(1);
    let (fs_type, source) = (fields.next()?, fields.next()?);
    (fs_type == FS_TYPE.as_bytes()).then(|| String::from_utf8_lossy(&unescape(source)).into_owned())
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
