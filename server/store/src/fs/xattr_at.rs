//! An extended attribute of a directory's entry, which each lookup and each name of a listing needs. Linux 6.13 has one call
//! for it; before that it takes two, and a way through /proc.

#![allow(unsafe_code)] // neither rustix nor libc has getxattrat(2)

use super::linux::proc_path;
use rustix::fs::{Access, AtFlags, CWD};
use rustix::io::{Errno, Result};
use rustix::path::Arg as _;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::sync::LazyLock;

/// From asm-generic/unistd.h, for the architectures that `HAS_CALL` names.
const SYS_GETXATTRAT: libc::c_long = 464;

/// An older kernel says ENOSYS, a container's filter that or EPERM.
static HAS_CALL: LazyLock<bool> = LazyLock::new(|| {
    cfg!(any(target_arch = "x86_64", target_arch = "aarch64"))
        && matches!(by_call(CWD, b"/", "user.none", &mut []), Err(Errno::NODATA | Errno::OPNOTSUPP))
});

/// `struct xattr_args` of linux/xattr.h.
#[repr(C)]
struct Args {
    value: u64,
    size: u32,
    flags: u32,
}

/// As lgetxattr(2) of `name` in `dir`: the length of the value.
pub(super) fn read(dir: impl AsFd, name: &[u8], xattr: &str, value: &mut [u8]) -> Result<usize> {
    let dir = dir.as_fd();
    if *HAS_CALL { by_call(dir, name, xattr, value) } else { by_proc(dir, name, xattr, value) }
}

fn by_call(dir: BorrowedFd<'_>, name: &[u8], xattr: &str, value: &mut [u8]) -> Result<usize> {
    let size = u32::try_from(value.len()).map_err(|_| Errno::TOOBIG)?;
    let args = Args { value: value.as_mut_ptr().expose_provenance() as u64, size, flags: 0 };
    let (dir, flags) = (libc::c_long::from(dir.as_raw_fd()), libc::c_long::from(libc::AT_SYMLINK_NOFOLLOW));
    name.into_with_c_str(|name| {
        xattr.into_with_c_str(|xattr| {
            // SAFETY: both strings end in NUL, and the kernel writes `size` bytes at most to `value`, which is ours alone.
            let length = unsafe {
                libc::syscall(
                    SYS_GETXATTRAT,
                    dir,
                    name.as_ptr(),
                    flags,
                    xattr.as_ptr(),
                    &raw const args,
                    size_of::<Args>(),
                )
            };
            usize::try_from(length)
                .map_err(|_| Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
        })
    })
}

fn by_proc(dir: BorrowedFd<'_>, name: &[u8], xattr: &str, value: &mut [u8]) -> Result<usize> {
    // Cheaper than the way through /proc, and what is to be made is not there.
    if rustix::fs::accessat(dir, name, Access::EXISTS, AtFlags::SYMLINK_NOFOLLOW) == Err(Errno::NOENT) {
        return Err(Errno::NOENT);
    }
    rustix::fs::lgetxattr(proc_path(dir, name), xattr, value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::XattrFlags;

    #[test]
    fn both_ways_say_the_same_and_follow_no_link() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        rustix::fs::setxattr(dir.path().join("file"), "trusted.x", b"abc", XattrFlags::empty()).unwrap();
        std::os::unix::fs::symlink("file", dir.path().join("link")).unwrap();
        let fd = std::fs::File::open(dir.path()).unwrap();
        for way in [read, by_proc] {
            let mut value = [0; 4];
            assert_eq!((way(fd.as_fd(), b"file", "trusted.x", &mut value), &value), (Ok(3), b"abc\0"));
            assert_eq!(way(fd.as_fd(), b"file", "trusted.x", &mut value[..2]), Err(Errno::RANGE));
            assert_eq!(way(fd.as_fd(), b"link", "trusted.x", &mut value), Err(Errno::NODATA));
            assert_eq!(way(fd.as_fd(), b"none", "trusted.x", &mut value), Err(Errno::NOENT));
        }
    }
}
