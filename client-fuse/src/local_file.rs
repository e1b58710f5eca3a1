//! The brick's own file, where client and brick are on one machine: what a program reads comes from the page
//! cache that the brick writes into, without a round trip and without a copy through a socket.
//!
//! Only for reading, and only what needs no sleep: the threads that serve the kernel never wait for a disk. All
//! else is asked of the brick, errors too.

use brickfs_client::page_cache;
use brickfs_common::fop::Descriptor;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::Advice;
use rustix::io::Errno;
use std::sync::Once;
use std::sync::atomic::{AtomicU8, Ordering};

/// `statfs::f_type` of tmpfs (magic.h): it has no RWF_NOWAIT, and sleeps for swapped pages only.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// A read of so many bytes is the kernel's read-ahead for a program that goes through a large file.
const STREAM_BYTES: usize = 256 << 10;

/// How the file system of a file is read without sleeping.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Manner {
    /// With RWF_NOWAIT.
    NoWait,
    /// It never sleeps.
    Plain,
    /// Not at all.
    Never,
}

/// See the file's head.
pub struct LocalFile {
    /// The session that it came over: another one may be with a brick that has another file.
    pub session: u64,
    file: Descriptor,
    manner: AtomicU8,
    advised: Once,
}

impl LocalFile {
    /// A file that was passed over a session.
    pub fn new(file: Descriptor, session: u64) -> LocalFile {
        LocalFile { session, file, manner: AtomicU8::new(Manner::NoWait as u8), advised: Once::new() }
    }

    fn manner(&self) -> Manner {
        match self.manner.load(Ordering::Relaxed) {
            0 => Manner::NoWait,
            1 => Manner::Plain,
            _ => Manner::Never,
        }
    }

    /// Reads up to `size` bytes, fewer only at the end of the file. `None` if that would take a sleep, or fails.
    pub fn read(&self, offset: u64, size: usize) -> Option<Bytes> {
        if size >= STREAM_BYTES {
            // Doubles how far the disk is read ahead: several such reads come at once, and each that finds its pages still on
            // their way goes to the brick. Without the advice it is only slower.
            self.advised.call_once(|| rustix::fs::fadvise(&*self.file.0, 0, None, Advice::Sequential).unwrap_or(()));
        }
        let mut data = Vec::with_capacity(size);
        while data.len() < size {
            match self.read_some(&mut data, offset) {
                Ok(0) if self.is_end(offset + data.len() as u64) => break,
                Ok(0) => return None,
                Ok(_) | Err(Errno::INTR) => {}
                Err(Errno::OPNOTSUPP) if self.manner() == Manner::NoWait => self.choose_manner(),
                Err(_) => return None,
            }
        }
        // The allocator may have given more room than was asked for.
        data.truncate(size);
        Some(Bytes::from(data))
    }

    /// Whether a read that returned 0 at this offset has reached the end of the file. With RWF_NOWAIT, Linux 5.9 and 5.10 may
    /// also return 0 for data that is not cached (readv(2), BUGS).
    fn is_end(&self, offset: u64) -> bool {
        self.manner() != Manner::NoWait
            || rustix::fs::fstat(&self.file.0).is_ok_and(|file| offset >= file.st_size as u64)
    }

    fn read_some(&self, data: &mut Vec<u8>, offset: u64) -> rustix::io::Result<usize> {
        let at = offset + data.len() as u64;
        match self.manner() {
            Manner::NoWait => page_cache::read(&self.file.0, data, at),
            Manner::Plain => rustix::io::pread(&self.file.0, spare_capacity(data), at),
            Manner::Never => Err(Errno::AGAIN),
        }
    }

    fn choose_manner(&self) {
        let is_tmpfs = rustix::fs::fstatfs(&self.file.0).is_ok_and(|fs| fs.f_type as u64 == TMPFS_MAGIC);
        let manner = if is_tmpfs { Manner::Plain } else { Manner::Never };
        self.manner.store(manner as u8, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use std::sync::Arc;

    fn passed(file: std::fs::File) -> LocalFile {
        LocalFile::new(Descriptor(Arc::new(file.into())), 1)
    }

    #[test]
    fn what_is_cached_is_read_up_to_the_end() {
        for dir in ["/dev/shm", "/var/tmp"] {
            let mut file = tempfile::tempfile_in(dir).unwrap();
            let content: Vec<u8> = (0..300_000u32).map(|n| (n % 253) as u8).collect();
            file.write_all(&content).unwrap();
            let local = passed(file.try_clone().unwrap());
            assert!(local.read(0, 131_072).unwrap() == content[..131_072], "{dir}");
            assert!(local.read(262_144, 131_072).unwrap() == content[262_144..], "{dir}");
            assert_eq!(local.read(300_000, 10).unwrap().len(), 0, "{dir}");
            file.set_len(10).unwrap();
            assert!(local.read(5, 4096).unwrap() == content[5..10], "{dir}");
        }
    }

    #[test]
    fn an_empty_nowait_read_before_the_end_is_not_the_end() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"hello").unwrap();
        let local = passed(file);
        assert_eq!([0, 4, 5, 6].map(|offset| local.is_end(offset)), [false, false, true, true]);
    }

    #[test]
    fn what_fails_is_left_to_the_brick() {
        let write_only = std::fs::OpenOptions::new().write(true).open("/dev/null").unwrap();
        assert!(passed(write_only).read(0, 10).is_none());
        assert!(passed(std::fs::File::open("/proc/self/status").unwrap()).read(u64::MAX / 2 + 1, 10).is_none());
    }
}
