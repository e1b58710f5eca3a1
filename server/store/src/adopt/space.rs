//! Estimates the space and the inodes that an adoption adds to a tree.

use super::check::Census;
use super::findings::{Findings, Problem};
use crate::fs::{self, File};
use brickfs_common::size_text::size;

/// The effect log, the ballast, and some room to work in.
const FIXED_BYTES: u64 = 48 << 20;
const FIXED_INODES: u64 = 512;
/// The handle of an object, and its row in the ledger.
const OBJECT_BYTES: u64 = 256;
/// btrfs stores the record and the link as items of their own, and usually twice.
const BTRFS_OBJECT_BYTES: u64 = 1024;
/// The bytes of file data for one byte of checksums.
const DATA_PER_CHECKSUM_BYTE: u64 = 1000;

/// Compares the estimate with what is free.
pub fn check(root: &File, census: &Census, findings: &mut Findings) -> rustix::io::Result<()> {
    let (stat, fs_type) = (fs::fstatvfs(root)?, fs::fstatfs(root)?.f_type);
    let object_bytes = if fs_type == libc::BTRFS_SUPER_MAGIC { BTRFS_OBJECT_BYTES } else { OBJECT_BYTES };
    // A directory's handle is a symbolic link. Handles are kept in directories of 512.
    let inodes = FIXED_INODES + census.new_directories + census.new_objects / 256;
    let blocks = census.new_objects / 256 + census.extra_blocks;
    let bytes = FIXED_BYTES
        + census.new_objects * object_bytes
        + inodes * 512
        + blocks * stat.f_frsize
        + census.used_bytes / DATA_PER_CHECKSUM_BYTE;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    if free < bytes {
        findings
            .add_case(Problem::NoSpace, || format!("about {} are needed, and {} are free", size(bytes), size(free)));
    }
    // btrfs has no fixed number of inodes, and reports 0.
    if stat.f_files > 0 && stat.f_favail < inodes {
        findings
            .add_case(Problem::NoSpace, || format!("about {inodes} inodes are needed, and {} are free", stat.f_favail));
    }
    Ok(())
}
