//! The extended attributes that other operations change.

/// It shows the mode too.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// New objects in a directory inherit it.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// A write removes it.
pub const CAPABILITY: &[u8] = b"security.capability";
