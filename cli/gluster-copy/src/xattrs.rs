//! Reads extended attributes and ACLs, without those that belong to a file system or to this program.

use crate::marker::MARKER;
use crate::node::{Fault, Node};
use rustix::buffer::spare_capacity;
use rustix::fs;
use rustix::io::Errno;
use std::collections::BTreeMap;

/// The kernel's limit for a value and for a list of names.
const SIZE_MAX: usize = 64 << 10;
const INTERNAL_PREFIXES: [&str; 5] = ["system.", "trusted.SGI_", "trusted.afr.", "trusted.gfid", "trusted.glusterfs."];
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// An ACL has a header of 4 bytes, and entries of 8. The three entries that every ACL has only repeat the mode.
const ACL_HEADER_SIZE: usize = 4;
const MINIMAL_ACL_SIZE: usize = ACL_HEADER_SIZE + 3 * 8;

pub type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

pub fn get(node: &Node, name: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
    let mut value = Vec::with_capacity(SIZE_MAX);
    match fs::getxattr(node.path(), name, spare_capacity(&mut value)) {
        Err(Errno::NODATA) => return Ok(None),
        result => node.check("read an extended attribute of", result)?,
    };
    value.shrink_to_fit();
    Ok(Some(value))
}

pub fn names(node: &Node) -> Result<Vec<Vec<u8>>, Fault> {
    let mut list = Vec::with_capacity(SIZE_MAX);
    node.check("list the extended attributes of", fs::listxattr(node.path(), spare_capacity(&mut list)))?;
    Ok(list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}

/// The attributes among `names` that are copied.
pub fn values(node: &Node, names: Vec<Vec<u8>>) -> Result<Xattrs, Fault> {
    let mut xattrs = Xattrs::new();
    for name in names.into_iter().filter(|name| is_copied(name)) {
        // An attribute can be removed after the listing.
        if let Some(value) = get(node, &name)?.filter(|value| !is_empty_acl(&name, value)) {
            xattrs.insert(name, value);
        }
    }
    Ok(xattrs)
}

fn is_copied(name: &[u8]) -> bool {
    let is_internal = name == MARKER || INTERNAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    !is_internal || name == ACCESS_ACL || name == DEFAULT_ACL
}

/// Some file systems store an ACL that says nothing, and others drop it.
fn is_empty_acl(name: &[u8], value: &[u8]) -> bool {
    (name == ACCESS_ACL && value.len() <= MINIMAL_ACL_SIZE) || (name == DEFAULT_ACL && value.len() <= ACL_HEADER_SIZE)
}
