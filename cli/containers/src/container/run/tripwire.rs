//! Has the kernel end a container whose supervisor and holder are killed at the same time.
//!
//! Each of the two opens both ends of one FIFO and asks for SIGKILL to LXC's monitor as the I/O signal. Nothing is ever
//! written, so the only event is that the last reader or the last writer is closed. The container's init dies with the
//! monitor. It cannot be the target itself, because an init ignores I/O signals.

use anyhow::Context as _;
use nix::errno::Errno;
use nix::libc;
use rustix::fs::{CWD, Mode, OFlags};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;

const F_SETSIG: libc::c_int = 10;

/// Armed until it is dropped.
pub struct Tripwire([OwnedFd; 2]);

impl Tripwire {
    /// Opens the FIFO, creating it if necessary.
    #[allow(unsafe_code)] // neither rustix nor nix has F_SETOWN and F_SETSIG
    pub fn arm(fifo: &Path, monitor: i32) -> anyhow::Result<Tripwire> {
        let _ = rustix::fs::mkfifoat(CWD, fifo, Mode::RUSR | Mode::WUSR); // a real failure shows in the open
        let open = |access| {
            rustix::fs::open(fifo, access | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
                .with_context(|| format!("cannot open {}", fifo.display()))
        };
        let tripwire = Tripwire([open(OFlags::RDONLY)?, open(OFlags::WRONLY)?]);
        for end in &tripwire.0 {
            for (command, value) in
                [(libc::F_SETOWN, monitor), (F_SETSIG, libc::SIGKILL), (libc::F_SETFL, libc::O_ASYNC)]
            {
                // SAFETY: these commands take an integer and access no memory.
                Errno::result(unsafe { libc::fcntl(end.as_raw_fd(), command, value) })?;
            }
        }
        Ok(tripwire)
    }
}

impl Drop for Tripwire {
    fn drop(&mut self) {
        for end in &self.0 {
            let _ = rustix::fs::fcntl_setfl(end, OFlags::empty()); // it cannot fail for an open FIFO
        }
    }
}
