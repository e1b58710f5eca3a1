//! All extended attributes of an object, as they travel with its lease.

use crate::errno::Errno;
use crate::name::RESERVED_XATTR_PREFIX;
use crate::xattrs::{is_private, is_xfs_acl};
use std::sync::Arc;

/// Larger values are left out. An SELinux label fits, and so does an ACL of 31 entries.
const VALUE_BYTES_MAX: usize = 255;
/// The size of the whole encoding.
const BYTES_MAX: usize = 1_024;
const ACLS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

/// The complete list of names, with the values that are small. Each entry is the name and a NUL, followed by 0 if the value
/// is left out, or by 1, the value's length in one byte and the value. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Xattrs(Arc<[u8]>);

type Entry<'a> = (&'a [u8], Option<&'a [u8]>);

fn split_entry(bytes: &[u8]) -> Option<(Entry<'_>, &[u8])> {
    let (name, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == 0).filter(|length| *length > 0)?);
    match rest {
        [0, 0, rest @ ..] => Some(((name, None), rest)),
        [0, 1, length, rest @ ..] => {
            rest.split_at_checked(usize::from(*length)).map(|(value, rest)| ((name, Some(value)), rest))
        }
        _ => None,
    }
}

impl Xattrs {
    /// Collects them from a list as listxattr(2) returns it. `None` if the names are too many, or a value cannot be read.
    pub fn collect(names: &[u8], mut read: impl FnMut(&[u8]) -> Result<Vec<u8>, Errno>) -> Option<Xattrs> {
        let names = || names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
        let mut room = BYTES_MAX.checked_sub(names().map(|name| name.len() + 3).sum())?;
        let mut bytes = Vec::new();
        for name in names() {
            bytes.extend_from_slice(name);
            let value = read(name).ok()?;
            if value.len() <= room.min(VALUE_BYTES_MAX) {
                room -= value.len();
                bytes.extend([0, 1, value.len() as u8].into_iter().chain(value));
            } else {
                bytes.extend([0, 0]);
            }
        }
        Some(Xattrs(bytes.into()))
    }

    /// Reads what `as_bytes` has returned.
    pub fn decode(bytes: &[u8]) -> Result<Xattrs, Errno> {
        let mut rest = bytes;
        while !rest.is_empty() {
            (_, rest) = split_entry(rest).filter(|_| bytes.len() <= BYTES_MAX).ok_or(Errno::EINVAL)?;
        }
        Ok(Xattrs(bytes.into()))
    }

    /// The encoding.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        std::iter::successors(split_entry(&self.0), |(_, rest)| split_entry(rest)).map(|(entry, _)| entry)
    }

    /// The names as listxattr(2) returns them.
    pub fn names(&self) -> Vec<u8> {
        self.entries().flat_map(|(name, _)| name.iter().copied().chain([0])).collect()
    }

    /// What a server would answer when asked for a name. `None` if only the server knows.
    pub fn get(&self, name: &[u8]) -> Option<Result<&[u8], Errno>> {
        match self.entries().find(|(known, _)| *known == name) {
            Some((_, value)) => value.map(Ok),
            None if is_private(name) && !is_xfs_acl(name) => Some(Err(Errno::EOPNOTSUPP)),
            // The server computes some of these.
            None if name.starts_with(RESERVED_XATTR_PREFIX) => None,
            // The brick's file system judges a name that is only a prefix, or an unknown kind of ACL.
            None if name.ends_with(b".") || name.starts_with(b"system.") && !ACLS.contains(&name) => None,
            None => Some(Err(Errno::ENODATA)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_values_and_absent_names_are_known() {
        let names = b"security.selinux\0user.empty\0user.large\0";
        let value = |name: &[u8]| match name {
            b"security.selinux" => Ok(b"label\0".to_vec()),
            b"user.empty" => Ok(Vec::new()),
            _ => Ok(vec![7; VALUE_BYTES_MAX + 1]),
        };
        let xattrs = Xattrs::decode(Xattrs::collect(names, value).unwrap().as_bytes()).unwrap();
        assert_eq!(xattrs.names(), names);
        assert_eq!(xattrs.get(b"security.selinux"), Some(Ok(&b"label\0"[..])));
        assert_eq!(xattrs.get(b"user.empty"), Some(Ok(&[][..])));
        assert_eq!(xattrs.get(b"user.other"), Some(Err(Errno::ENODATA)));
        assert_eq!(ACLS.map(|name| xattrs.get(name)), [Some(Err(Errno::ENODATA)); 2]);
        assert_eq!(xattrs.get(b"system.nfs4_acl"), Some(Err(Errno::EOPNOTSUPP)));
        assert_eq!([&b"user.large"[..], b"user.", b"trusted.brickfs.quota"].map(|name| xattrs.get(name)), [None; 3]);
    }

    #[test]
    fn a_list_is_complete_and_within_its_limit_or_is_not_made() {
        let names = |count| String::from_iter((0..count).map(|number| format!("user.{number:03}\0")));
        let full = Xattrs::collect(names(90).as_bytes(), |_| Ok(vec![7; 30])).unwrap();
        assert!(full.as_bytes().len() <= BYTES_MAX && full.names() == names(90).as_bytes());
        assert_eq!(Xattrs::collect(names(100).as_bytes(), |_| Ok(Vec::new())), None);
        assert_eq!(Xattrs::collect(names(1).as_bytes(), |_| Err(Errno::EIO)), None);
    }

    #[test]
    fn a_truncated_list_is_refused() {
        let whole = Xattrs::collect(b"user.a\0", |_| Ok(vec![7; 3])).unwrap();
        (1..whole.0.len()).for_each(|length| assert!(Xattrs::decode(&whole.0[..length]).is_err(), "{length}"));
    }
}
