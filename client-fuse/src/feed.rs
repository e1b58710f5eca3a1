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
/// Where an INIT reply has `flags`, `max_write` and `flags2`, and the bits that may differ. Those say whether the mount offers
/// file handles, which it can begin to do after its servers are upgraded. The kernel then just does not use them.
const AGREED_FIELDS: [(usize, u32); 3] = [(28, 1 << 4), (36, 0), (48, 1 << 6)];

/// Whether a session with this INIT reply works with what the first one has told the kernel.
pub fn is_compatible(reply: &[u8], first: &[u8]) -> bool {
    let field = |reply: &[u8], at: usize| reply.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes);
    AGREED_FIELDS
        .into_iter()
        .all(|(at, free)| field(reply, at).map(|it| it | free) == field(first, at).map(|it| it | free))
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use fuser::InitFlags;

    fn reply(flags: InitFlags) -> Vec<u8> {
        let mut reply = vec![0; 80];
        reply[28..32].copy_from_slice(&(flags.bits() as u32).to_ne_bytes());
        reply[48..52].copy_from_slice(&((flags.bits() >> 32) as u32).to_ne_bytes());
        reply
    }

    #[test]
    fn only_the_offer_of_file_handles_may_change() {
        let first = reply(InitFlags::FUSE_NO_EXPORT_SUPPORT);
        assert!(is_compatible(&reply(InitFlags::FUSE_EXPORT_SUPPORT), &first));
        assert!(!is_compatible(&reply(InitFlags::FUSE_NO_EXPORT_SUPPORT | InitFlags::FUSE_ALLOW_IDMAP), &first));
    }
}
