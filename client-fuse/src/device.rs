//! `/dev/fuse` without fuser: what the keeper and a starting worker say to the kernel.
//!
//! A connection lasts while any of its descriptors is open. A request belongs to the descriptor that has read it, and fails
//! with ECONNABORTED when that is closed. So a worker reads from a clone, which dies with its process.

use anyhow::Context as _;
use brickfs_common::fop::PIECE_BYTES;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const FUSE_DEV_IOC_CLONE: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(229, 0);
/// The notification that invalidates an inode.
pub const NOTIFY_INVAL_INODE: i32 = 2;
const NOTIFY_RESEND: i32 = 7;
/// Set in the number of a request that is delivered again.
const UNIQUE_RESEND: u64 = 1 << 63;
const LOOKUP: u32 = 1;
const RELEASE: u32 = 18;
/// The offsets of the inode and the handle in a RELEASE.
const RELEASE_FIELDS: [usize; 2] = [16, 40];
/// The keeper never learns which releases a worker has applied, so it keeps the newest.
const RELEASES_MAX: usize = 1 << 18;
/// FORGET, INTERRUPT and BATCH_FORGET.
const WITHOUT_REPLY: [u32; 3] = [2, 36, 42];
const OUT_HEADER_BYTES: usize = 16;
/// The kernel refuses a buffer that the largest write would not fit into.
const BUFFER_BYTES: usize = PIECE_BYTES + (64 << 10);

/// One descriptor of a connection, and the releases that it and its clones have refused.
pub struct Device(OwnedFd, Arc<Mutex<VecDeque<(u64, u64)>>>);

/// Why `Device::watch` has returned.
#[derive(PartialEq, Eq)]
pub enum Watched {
    /// The other descriptor is readable.
    Woken,
    /// The time is over.
    Elapsed,
    /// The connection has ended.
    Unmounted,
}

/// Sends a reply, or a notification if `unique` is 0.
pub fn send(device: impl AsFd, unique: u64, code: i32, body: &[u8]) -> Result<(), Errno> {
    let length = (OUT_HEADER_BYTES + body.len()) as u32;
    let message = [&length.to_ne_bytes()[..], &code.to_ne_bytes(), &unique.to_ne_bytes(), body].concat();
    rustix::io::write(device, &message).map(drop)
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Device {
    /// A descriptor for a new mount.
    pub fn open() -> anyhow::Result<Device> {
        let opened = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
        opened
            .map(|fd| Device(fd, Arc::default()))
            .context("cannot open /dev/fuse; is the kernel's fuse module loaded?")
    }

    /// A descriptor from another program, with the releases that it has refused.
    pub fn inherit(descriptor: OwnedFd, releases: VecDeque<(u64, u64)>) -> Device {
        Device(descriptor, Arc::new(Mutex::new(releases)))
    }

    /// Another descriptor of a mounted connection.
    #[allow(unsafe_code)]
    pub fn try_clone(&self) -> anyhow::Result<Device> {
        let (clone, source) = (Device::open()?, self.0.as_raw_fd().cast_unsigned());
        // SAFETY: this request reads one 32-bit descriptor number.
        unsafe { rustix::ioctl::ioctl(&clone, rustix::ioctl::Setter::<FUSE_DEV_IOC_CLONE, u32>::new(source)) }
            .context("cannot clone /dev/fuse")?;
        Ok(Device(clone.0, self.1.clone()))
    }

    /// The inodes and handles of the files that were closed while this process or the keeper refused requests. The kernel
    /// does not repeat a release, so their locks would otherwise stay.
    pub fn take_releases(&self) -> VecDeque<(u64, u64)> {
        std::mem::take(&mut *self.1.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn note_release(&self, request: &[u8]) {
        let field = |at: usize| request.get(at..)?.first_chunk::<8>().copied().map(u64::from_ne_bytes);
        let [ino, handle] = RELEASE_FIELDS.map(field);
        let mut releases = self.1.lock().unwrap_or_else(PoisonError::into_inner);
        releases.extend(ino.zip(handle));
        if releases.len() > RELEASES_MAX {
            releases.pop_front();
        }
    }

    /// The first request of a new mount.
    pub fn read_init(&self) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let length = rustix::io::retry_on_intr(|| rustix::io::read(self, &mut buffer[..]))?;
        Ok(buffer[..length].to_vec())
    }

    /// Drops all cached pages of an inode. It may block until requests have been answered.
    pub fn drop_pages(&self, ino: u64) {
        // An error means that the kernel does not have the inode.
        send(self, 0, NOTIFY_INVAL_INODE, &[ino, 0, 0].map(u64::to_ne_bytes).concat()).ok();
    }

    /// Fails the requests that other descriptors have read and not answered (Linux 6.9).
    ///
    /// The kernel puts them at the head of its queue again, and marks their numbers. They may have taken effect, so none must
    /// be left for a worker to read.
    pub fn refuse_unanswered(&self) -> Result<(), Errno> {
        rustix::fs::fcntl_setfl(self, OFlags::NONBLOCK)?;
        send(self, 0, NOTIFY_RESEND, &[])?;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match self.refuse_one(&mut buffer) {
                Ok(Some(unique)) if unique & UNIQUE_RESEND == 0 => return Ok(()),
                Ok(_) | Err(Errno::INTR | Errno::NOENT) => {}
                Err(Errno::AGAIN | Errno::NODEV) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the connection has ended.
    pub fn is_unmounted(&self) -> bool {
        let mut polled = [PollFd::new(self, PollFlags::empty())];
        rustix::event::poll(&mut polled, Some(&Timespec::default())).ok();
        polled[0].revents().contains(PollFlags::ERR)
    }

    /// Fails the next request. Returns its number, unless it takes no reply.
    fn refuse_one(&self, buffer: &mut [u8]) -> Result<Option<u64>, Errno> {
        let length = rustix::io::read(self, &mut *buffer)?;
        let (opcode, rest) = buffer[..length].get(4..).and_then(<[u8]>::split_first_chunk).ok_or(Errno::PROTO)?;
        let unique = u64::from_ne_bytes(*rest.first_chunk().ok_or(Errno::PROTO)?);
        if u32::from_ne_bytes(*opcode) == RELEASE {
            self.note_release(&buffer[..length]);
        }
        let errno = match u32::from_ne_bytes(*opcode) {
            opcode if WITHOUT_REPLY.contains(&opcode) => return Ok(None),
            // After EIO the kernel would drop a cached name, and detach every mount on or below it.
            LOOKUP => libc::ENOMEM,
            _ => libc::EIO,
        };
        send(self, unique, -errno, &[]).map(|()| Some(unique))
    }

    /// Waits until `wake` is readable, the time is over or the connection ends. With `refuses`, requests fail meanwhile.
    pub fn watch(&self, refuses: bool, wake: impl AsFd, time: Option<Duration>) -> Watched {
        let (started, wanted) = (Instant::now(), if refuses { PollFlags::IN } else { PollFlags::empty() });
        // A request is withdrawn when its program is killed, so a read after a poll could block.
        rustix::fs::fcntl_setfl(self, OFlags::NONBLOCK).ok();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let left = time.map(|time| time.saturating_sub(started.elapsed()));
            let mut polled = [PollFd::new(self, wanted), PollFd::new(&wake, PollFlags::IN)];
            rustix::event::poll(&mut polled, left.and_then(|left| Timespec::try_from(left).ok()).as_ref()).ok();
            match polled.map(|it| it.revents()) {
                [_, woken] if !woken.is_empty() => return Watched::Woken,
                [own, _] if own.contains(PollFlags::ERR) => return Watched::Unmounted,
                [own, _] if own.contains(PollFlags::IN) => _ = self.refuse_one(&mut buffer),
                _ => {}
            }
            if left == Some(Duration::ZERO) {
                return Watched::Elapsed;
            }
        }
    }
}
