//! The controls of a mounted ext4: its usage, a limit below its size, and trimming.

use super::loop_device::BLOCK_BYTES;
use nix::errno::Errno;
use nix::libc;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const BLOCK: u64 = BLOCK_BYTES as u64;
const INODE_BYTES: u64 = 256;
/// Where the superblock has the journal's size: the last word of `s_jnl_blocks`.
const JOURNAL_SIZE_AT: u64 = 1024 + 0x14c;
const FITRIM: libc::Ioctl = rustix::ioctl::opcode::read_write::<[u64; 3]>(b'X', 121) as libc::Ioctl;
/// The blocks that not even root can allocate. Writeback can, so raising it never fails data that `write` has accepted.
const RESERVED: &str = "reserved_clusters";
const ERRORS: &str = "errors_count";

/// How many bytes a file system uses.
pub struct Usage {
    /// Files and directories, including data that is still in the page cache.
    pub data: u64,
    /// The journal, and the inodes that are in use.
    pub overhead: u64,
}

/// A layer's file system. It stays mounted while this exists.
pub struct Ext4 {
    root: File,
    sysfs: PathBuf,
    journal_bytes: u64,
    default_reserved: u64,
    earlier_errors: u64,
}

fn read_number(path: &Path) -> io::Result<u64> {
    fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
}

impl Ext4 {
    /// Opens the file system that has just been mounted from `device`.
    pub fn open(root: &Path, device: &Path) -> io::Result<Ext4> {
        let sysfs = Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default());
        let mut journal_bytes = [0; 4];
        File::open(device)?.read_exact_at(&mut journal_bytes, JOURNAL_SIZE_AT)?;
        Ok(Ext4 {
            root: File::open(root)?,
            journal_bytes: u32::from_le_bytes(journal_bytes).into(),
            default_reserved: read_number(&sysfs.join(RESERVED))?,
            earlier_errors: read_number(&sysfs.join(ERRORS))?,
            sysfs,
        })
    }

    /// Needs no I/O.
    pub fn usage(&self) -> io::Result<Usage> {
        let space = rustix::fs::fstatvfs(&self.root)?;
        let inodes = space.f_files.saturating_sub(space.f_ffree);
        let data = space.f_blocks.saturating_sub(space.f_bfree) * BLOCK;
        Ok(Usage { data, overhead: self.journal_bytes + inodes * INODE_BYTES })
    }

    /// Makes calls fail with ENOSPC that would raise [`Usage::data`] above `bytes`. It lasts until the unmount.
    pub fn set_limit(&self, bytes: u64) -> io::Result<()> {
        let reserved = rustix::fs::fstatvfs(&self.root)?.f_blocks.saturating_sub(bytes / BLOCK);
        fs::write(self.sysfs.join(RESERVED), reserved.max(self.default_reserved).to_string())
    }

    /// Whether ext4 has found an error since the mount, and therefore refuses changes.
    pub fn has_failed(&self) -> bool {
        read_number(&self.sysfs.join(ERRORS)).is_ok_and(|errors| errors > self.earlier_errors)
    }

    /// Discards the free blocks in a range of the device. Returns false if the range is beyond the end.
    #[allow(unsafe_code)] // neither rustix nor nix has FITRIM
    pub fn trim(&self, start: u64, length: u64) -> io::Result<bool> {
        let mut range = [start, length, 0];
        // SAFETY: the request reads and updates a `fstrim_range`, which is three 64-bit numbers.
        match Errno::result(unsafe { libc::ioctl(self.root.as_raw_fd(), FITRIM, &raw mut range) }) {
            Ok(_) => Ok(true),
            Err(Errno::EINVAL) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
