//! The calls for which ENODATA means that an extended attribute is absent, and never that the disk has failed.

#![allow(missing_docs)]

use super::errors::on_xattr;
use super::{File, flistxattr, llistxattr, proc_path, unchecked};
use rustix::io::{Errno, Result};
use rustix::path::Arg;

/// The longest value, and the longest list of names.
const BYTES_MAX: usize = 1 << 16;

pub fn getxattrat(dir: &File, entry: &[u8], name: &str, value: &mut [u8]) -> Result<usize> {
    let list = |names: &mut [u8]| llistxattr(proc_path(dir, entry), names);
    name.into_with_c_str(|c_name| on_xattr(c_name, || unchecked::getxattrat(dir, entry, name, value), list))
}

pub fn fgetxattr(file: &File, name: impl Arg, value: &mut [u8]) -> Result<usize> {
    name.into_with_c_str(|name| on_xattr(name, || unchecked::fgetxattr(file, name, value), |it| flistxattr(file, it)))
}

pub fn fremovexattr(file: &File, name: impl Arg) -> Result<()> {
    name.into_with_c_str(|name| on_xattr(name, || unchecked::fremovexattr(file, name), |it| flistxattr(file, it)))
}

pub fn lgetxattr(path: impl Arg, name: impl Arg, value: &mut [u8]) -> Result<usize> {
    path.into_with_c_str(|path| {
        let list = |names: &mut [u8]| llistxattr(path, names);
        name.into_with_c_str(|name| on_xattr(name, || unchecked::lgetxattr(path, name, value), list))
    })
}

pub fn lremovexattr(path: impl Arg, name: impl Arg) -> Result<()> {
    path.into_with_c_str(|path| {
        let list = |names: &mut [u8]| llistxattr(path, names);
        name.into_with_c_str(|name| on_xattr(name, || unchecked::lremovexattr(path, name), list))
    })
}

/// Reads a value or the list of names. It tries a small buffer first, because the kernel allocates one of the same size for
/// each call.
pub fn read_growing(read: impl Fn(&mut [u8]) -> Result<usize>) -> Result<Vec<u8>> {
    let attempt = |size: usize| {
        let mut buffer = vec![0; size];
        let length = read(&mut buffer)?;
        buffer.truncate(length);
        Ok(buffer)
    };
    match attempt(512) {
        Err(Errno::RANGE) => attempt(BYTES_MAX),
        result => result,
    }
}
