//! A sealed memfd that two processes map. The seals stop either process from shrinking the memory, which would kill the
//! other with SIGBUS. `shared_buffer` and `ring` define which process may access which bytes.

#![allow(unsafe_code)] // memory that is shared with another process

use rustix::fs::{MemfdFlags, SealFlags};
use rustix::mm::{MapFlags, ProtFlags};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::ptr::NonNull;

/// A mapping of all of the memory.
pub(crate) struct Mapping {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: it is memory of the process like any other, and is reached through pointers alone.
unsafe impl Send for Mapping {}
// SAFETY: see above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Makes so many bytes, all zero, and what to pass to the other process.
    pub fn make(length: usize) -> io::Result<(Mapping, OwnedFd)> {
        let memory = rustix::fs::memfd_create("brickfs-lent", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&memory, length as u64)?;
        rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((Mapping::of(&memory)?, memory))
    }

    /// Maps what was passed, unless it could shrink.
    pub fn of(memory: &OwnedFd) -> io::Result<Mapping> {
        if !rustix::fs::fcntl_get_seals(memory)?.contains(SealFlags::SHRINK) {
            return Err(ErrorKind::InvalidData.into());
        }
        let (length, access) = (rustix::fs::fstat(memory)?.st_size as usize, ProtFlags::READ | ProtFlags::WRITE);
        // SAFETY: a new mapping at an address that the kernel chooses overlaps nothing.
        let start = unsafe { rustix::mm::mmap(std::ptr::null_mut(), length, access, MapFlags::SHARED, memory, 0) }?;
        let start = NonNull::new(start.cast()).ok_or_else(|| io::Error::other("mapped at address 0"))?;
        Ok(Mapping { start, length })
    }

    /// Bytes.
    pub fn len(&self) -> usize {
        self.length
    }

    /// The byte at an offset; valid for as long as the mapping is there.
    pub fn at(&self, offset: usize) -> *mut u8 {
        assert!(offset <= self.length, "an offset lies within the memory");
        self.start.as_ptr().wrapping_add(offset)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the mapping is this one's own, of this size, and nobody refers to it any more.
        unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), self.length) }.ok(); // of a valid range it cannot fail
    }
}
