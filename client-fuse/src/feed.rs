//! Gives fuser requests that were read earlier: the kernel's INIT, on which it insists, and an upgrade's waits for locks.
//!
//! The session starts on a socket, whose descriptor `/dev/fuse` then replaces.

use crate::adapter::Mount;
use crate::kernel_mount::{FUSE_THREADS, session_config};
use fuser::Session;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd, RawFd};

const FUSE_FORGET: u32 = 2;
const FORGET_BYTES: usize = 48;
/// Where an INIT reply has `flags`, `max_write` and `flags2`.
const AGREED_FIELDS: [usize; 3] = [28, 36, 48];

/// See the module.
pub struct Feed {
    socket: OwnedFd,
    /// The descriptor that the session reads.
    session: RawFd,
    /// What the session has answered to INIT.
    pub init_reply: Vec<u8>,
}

impl Feed {
    /// A session that has answered INIT, and has no threads yet.
    pub fn open(mount: Mount, init: &[u8]) -> io::Result<(Session<Mount>, Feed)> {
        let (socket, theirs) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        rustix::io::write(&socket, init)?;
        let (config, mut reply) = (session_config(), [0; 4096]);
        let session = Session::from_fd(mount, theirs, config.acl, config)?;
        let length = rustix::io::read(&socket, &mut reply)?;
        let feed = Feed { socket, session: session.as_fd().as_raw_fd(), init_reply: reply[..length].to_vec() };
        Ok((session, feed))
    }

    /// Whether the session works with what the kernel was told by the first one.
    pub fn agrees_with(&self, first_reply: &[u8]) -> bool {
        AGREED_FIELDS.into_iter().all(|at| self.init_reply.get(at..at + 4) == first_reply.get(at..at + 4))
    }

    /// Sends a request, which must not be answered before `connect`.
    pub fn send(&self, request: &[u8]) -> io::Result<()> {
        Ok(rustix::io::retry_on_intr(|| rustix::io::write(&self.socket, request)).map(drop)?)
    }

    /// Makes the session read and answer through `device`. The session must still exist.
    #[allow(unsafe_code)]
    pub fn connect(self, device: impl AsFd) -> io::Result<()> {
        // SAFETY: both descriptors are open. The second stays open, and its owner only reads and writes it.
        if unsafe { libc::dup3(device.as_fd().as_raw_fd(), self.session, libc::O_CLOEXEC) } < 0 {
            return Err(io::Error::last_os_error());
        }
        // Each thread that is reading the socket needs a last request: to forget no lookups. Without such a thread, this fails.
        let mut request = Vec::from([FORGET_BYTES as u32, FUSE_FORGET].map(u32::to_ne_bytes).as_flattened());
        request.resize(FORGET_BYTES, 0);
        (0..FUSE_THREADS).for_each(|_| _ = self.send(&request));
        Ok(())
    }
}
