//! Tells the extended attributes of a volume from those that belong to a brick's file system.

/// The namespaces that every supported file system stores.
const PORTABLE_PREFIXES: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system.posix_acl_"];

/// XFS shows each ACL a second time under one of these names, in its on-disk format.
pub fn is_xfs_acl(name: &[u8]) -> bool {
    matches!(name, b"trusted.SGI_ACL_FILE" | b"trusted.SGI_ACL_DEFAULT")
}

/// Whether an attribute, such as `btrfs.compression`, belongs to the brick's file system. It is not shown, compared or copied.
pub fn is_private(name: &[u8]) -> bool {
    is_xfs_acl(name) || !PORTABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
