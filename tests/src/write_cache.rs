//! A disk image with a volatile write cache: a power loss takes back every write that no flush has followed. It can
//! also have a bad sector.
//!
//! A thread serves the image as a FUSE file that is mounted over it. A loop device passes its flushes on as `fsync`.

use crate::at::At as _;
use rustix::mount::MountFlags;
use std::ffi::CString;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

const WRITE_MAX: u32 = 128 << 10;
const REQUEST_HEADER_BYTES: usize = 40;

const FORGET: u64 = 2;
const GETATTR: u64 = 3;
const OPEN: u64 = 14;
const READ: u64 = 15;
const WRITE: u64 = 16;
const FSYNC: u64 = 20;
const INIT: u64 = 26;
const INTERRUPT: u64 = 36;

/// The cache of one image. Its thread ends when the image is unmounted and the loop device detached.
pub struct WriteCache(Arc<Disk>);

struct Disk {
    image: File,
    state: Mutex<State>,
    is_off: Condvar,
}

#[derive(Default)]
struct State {
    /// What the unflushed writes have replaced, oldest first.
    replaced: Vec<(u64, Vec<u8>)>,
    /// Requests still succeed, so that the file system can be unmounted, but none becomes durable.
    is_off: bool,
    /// After so many more flushes, the next one hangs until the power is cut.
    flushes_left: Option<usize>,
    /// After so many more bytes, the next write hangs in the same way.
    bytes_left: Option<usize>,
    is_hanging: bool,
    /// The offset that cannot be read, and the error code.
    bad_sector: Option<(u64, i32)>,
}

impl WriteCache {
    /// Puts a cache in front of an image.
    pub fn over(path: &Path) -> anyhow::Result<WriteCache> {
        let open = |path: &Path| File::options().read(true).write(true).open(path).at(path);
        let (image, fuse) = (open(path)?, open(Path::new("/dev/fuse"))?);
        let options = CString::new(format!("fd={},rootmode=100000,user_id=0,group_id=0", fuse.as_raw_fd()))?;
        rustix::mount::mount("write-cache", path, "fuse", MountFlags::empty(), options.as_c_str()).at(path)?;
        let disk = Arc::new(Disk { image, state: Mutex::default(), is_off: Condvar::new() });
        let served = disk.clone();
        std::thread::spawn(move || served.serve(&fuse));
        Ok(WriteCache(disk))
    }

    /// Lets so many flushes pass. The next one hangs until the power is cut.
    pub fn hang_after(&self, flushes: usize) {
        self.0.state().flushes_left = Some(flushes);
    }

    /// Lets so many bytes be written. The next write hangs until the power is cut.
    pub fn hang_after_bytes(&self, bytes: usize) {
        self.0.state().bytes_left = Some(bytes);
    }

    /// Fails the reads that include this byte with an error code, until it is written.
    pub fn break_sector(&self, offset: u64, code: i32) {
        self.0.state().bad_sector = Some((offset, code));
    }

    /// Whether the flush or write that hangs has arrived.
    pub fn is_hanging(&self) -> bool {
        self.0.state().is_hanging
    }

    /// Nothing becomes durable from now on. Kill the disk's users first, because they get no error.
    pub fn cut_power(&self) {
        self.0.state().is_off = true;
        self.0.is_off.notify_all();
    }

    /// Leaves the image as it was at the last flush before the cut. Its file system must be unmounted.
    pub fn restore_power(&self) -> anyhow::Result<()> {
        let state = std::mem::take(&mut *self.0.state());
        Ok(state.replaced.iter().rev().try_for_each(|(offset, old)| self.0.image.write_all_at(old, *offset))?)
    }
}

impl Drop for WriteCache {
    /// A hanging flush would keep a failed test from cleaning up.
    fn drop(&mut self) {
        self.cut_power();
    }
}

/// The little-endian number in these bytes.
fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// A structure of so many 32-bit words, of which all but the given ones are 0.
fn words(count: usize, given: &[(usize, u32)]) -> Vec<u8> {
    let word = |index| given.iter().find(|it| it.0 == index).map_or(0, |it| it.1);
    (0..count).flat_map(|index| word(index).to_le_bytes()).collect()
}

impl Disk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, mut fuse: &File) {
        let mut buffer = vec![0; 2 * WRITE_MAX as usize];
        loop {
            let request = match fuse.read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => continue,
                Err(_) => return,
            };
            let (error, body) = match number(&request[4..8]) {
                FORGET | INTERRUPT => continue,
                opcode => match self.answer(opcode, &request[REQUEST_HEADER_BYTES..]) {
                    Ok(body) => (0, body),
                    Err(error) => (-error.raw_os_error().unwrap_or(libc::EIO), Vec::new()),
                },
            };
            let length = 16 + body.len() as u32;
            // The kernel refuses the answer to a request that it has given up.
            fuse.write_all(&[&length.to_le_bytes()[..], &error.to_le_bytes(), &request[8..16], &body].concat()).ok();
        }
    }

    /// The structures are those of `linux/fuse.h`.
    fn answer(&self, opcode: u64, request: &[u8]) -> std::io::Result<Vec<u8>> {
        let read = || {
            let (offset, mut data) = (number(&request[8..16]), vec![0; number(&request[16..20]) as usize]);
            self.image.read_exact_at(&mut data, offset).map(|()| (offset, data))
        };
        match opcode {
            // Version 7.31, and `FUSE_BIG_WRITES`.
            INIT => Ok(words(16, &[(0, 7), (1, 31), (3, 1 << 5), (5, WRITE_MAX)])),
            // The inode number, the size, the mode and the link count.
            GETATTR => {
                let size = self.image.metadata()?.len();
                Ok(words(
                    26,
                    &[(4, 1), (6, size as u32), (7, (size >> 32) as u32), (19, libc::S_IFREG | 0o600), (20, 1)],
                ))
            }
            // `FOPEN_DIRECT_IO`, because the page cache would outlive a power loss.
            OPEN => Ok(words(4, &[(2, 1)])),
            READ => {
                let (offset, data) = read()?;
                let bad = self.state().bad_sector.filter(|(at, _)| (offset..offset + data.len() as u64).contains(at));
                bad.map_or(Ok(data), |(_, code)| Err(std::io::Error::from_raw_os_error(code)))
            }
            WRITE => {
                let ((offset, old), data) = (read()?, &request[40..]);
                self.admit(data.len());
                self.state().bad_sector.take_if(|(at, _)| (offset..offset + data.len() as u64).contains(at));
                self.state().replaced.push((offset, old));
                self.image.write_all_at(data, offset).map(|()| words(2, &[(0, data.len() as u32)]))
            }
            FSYNC => {
                self.flush();
                Ok(Vec::new())
            }
            _ => Err(std::io::Error::from_raw_os_error(libc::ENOSYS)),
        }
    }

    fn admit(&self, bytes: usize) {
        let mut state = self.state();
        match state.bytes_left {
            Some(left) if left < bytes => self.hang(state),
            left => state.bytes_left = left.map(|left| left - bytes),
        }
    }

    fn hang(&self, mut state: MutexGuard<'_, State>) {
        state.is_hanging = true;
        drop(self.is_off.wait_while(state, |state| !state.is_off));
    }

    fn flush(&self) {
        let mut state = self.state();
        match state.flushes_left {
            _ if state.is_off => {}
            Some(0) => self.hang(state),
            left => (state.flushes_left, state.replaced) = (left.map(|left| left - 1), Vec::new()),
        }
    }
}
