//! The extended attributes that other operations change.

/// It shows the mode too.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// A write removes it.
pub const CAPABILITY: &[u8] = b"security.capability";
