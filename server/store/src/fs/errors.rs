//! Turns the block layer's error codes into EIO, so that nothing above `store::fs` mistakes one for an answer.
//!
//! XFS passes these codes on for all metadata, and every file system does for syncs and direct I/O. Three of them have another
//! meaning above: ENODATA is also a missing extended attribute, EILSEQ is `checksums::DAMAGED`, and ETIMEDOUT is a call
//! without a reply. The kernel's log has the original code.

use rustix::io::{Errno, Result};
use std::ffi::CStr;

/// The longest list of attribute names that Linux returns (XATTR_LIST_MAX).
const LIST_BYTES_MAX: usize = 65536;
/// The kernel allocates a buffer as large as ours, so the first attempt uses a small one.
const LIST_BYTES_USUAL: usize = 512;

/// The error of any call for which ENODATA has no meaning of its own.
///
/// The other codes of `blk_errors` in Linux stay as they are. ENODEV and ENOMEM count as disk errors already, ENOSPC is a full
/// disk, and the rest describe the request. A quota of the local file system, as on ZFS, counts as a full disk too.
pub fn disk_error(error: Errno) -> Errno {
    match error {
        Errno::NODATA
        | Errno::ILSEQ
        | Errno::TIMEDOUT
        | Errno::TIME
        | Errno::NOLINK
        | Errno::REMOTEIO
        | Errno::BADE
        | Errno::REMCHG
        | Errno::TOOMANYREFS => Errno::IO,
        Errno::DQUOT => Errno::NOSPC,
        other => other,
    }
}

/// The result of such a call.
pub(super) fn checked<T>(result: Result<T>) -> Result<T> {
    result.map_err(disk_error)
}

/// Makes a call that reads or removes the extended attribute `name`. It gives ENODATA only if a list of the same object's
/// attributes can be read and lacks the name, which costs one more system call for each absent attribute.
pub(super) fn on_xattr<T>(
    name: &CStr,
    mut call: impl FnMut() -> Result<T>,
    list: impl Fn(&mut [u8]) -> Result<usize>,
) -> Result<T> {
    match call() {
        Err(Errno::NODATA) if !is_listed(name, list)? => Err(Errno::NODATA),
        // Another thread has set the attribute meanwhile, or only its value is unreadable.
        Err(Errno::NODATA) => checked(call()),
        result => checked(result),
    }
}

fn is_listed(name: &CStr, list: impl Fn(&mut [u8]) -> Result<usize>) -> Result<bool> {
    let search = |names: &mut [u8]| {
        let length = checked(list(names))?;
        Ok(names[..length].split(|byte| *byte == 0).any(|listed| listed == name.to_bytes()))
    };
    let found = match search(&mut [0; LIST_BYTES_USUAL]) {
        Err(Errno::RANGE) => search(&mut vec![0; LIST_BYTES_MAX]),
        found => found,
    };
    // The disk has delivered more names than Linux can return.
    if found == Err(Errno::TOOBIG) { Ok(false) } else { found }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `user.x` with calls that give these results in turn, from an object that has this list.
    fn read(results: [Result<u8>; 2], names: Result<&[u8]>) -> Result<u8> {
        let mut results = results.into_iter();
        let list = |buffer: &mut [u8]| {
            let names = names?;
            buffer.get_mut(..names.len()).ok_or(Errno::RANGE)?.copy_from_slice(names);
            Ok(names.len())
        };
        on_xattr(c"user.x", || results.next().unwrap(), list)
    }

    #[test]
    fn an_attribute_is_absent_only_if_a_readable_list_lacks_it() {
        let never = [Err(Errno::NODATA); 2];
        assert_eq!(read(never, Ok(b"user.xy\0")), Err(Errno::NODATA));
        assert_eq!(read(never, Err(Errno::TOOBIG)), Err(Errno::NODATA));
        assert_eq!(read(never, Err(Errno::NODATA)), Err(Errno::IO));
        let long = [&b"user.other\0".repeat(100)[..], b"user.x\0"].concat();
        assert_eq!(read(never, Ok(&long)), Err(Errno::IO));
        assert_eq!(read([Err(Errno::NODATA), Ok(7)], Ok(b"user.x\0")), Ok(7));
    }
}
