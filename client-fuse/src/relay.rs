//! Sends notifications in a way that lets a killed worker exit on Linux before 6.9.
//!
//! A notification waits, unkillably, for the requests that hold its pages or its directory. The kernel fails the requests
//! of a dead worker only when the descriptors that have read them are closed, and a waiting thread keeps its whole
//! descriptor table open. Since 6.9 the keeper can break that cycle (`Device::refuse_unanswered`).
//!
//! On older kernels, a *relay* thread sends the notifications. It has a descriptor table of its own, with only the keeper's
//! device in it. The jobs cannot run on that thread, because they also use sockets and the log. This costs two context
//! switches for each notification.

use crate::device::Device;
use brickfs_host::host_facts::{is_older, kernel_release};
use fuser::Notifier;
use rustix::thread::UnshareFlags;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, RawFd};
use std::sync::mpsc;

type Notification = Box<dyn FnOnce(&Notifier) -> io::Result<()> + Send>;

/// Describes the descriptor table of a thread that notifies the kernel.
#[derive(Clone, Copy)]
pub struct Isolation {
    /// A descriptor of the connection from which nobody reads.
    unread: RawFd,
    /// The number that the thread writes to.
    used: RawFd,
}

impl Isolation {
    /// `None` if the kernel needs none. Both descriptors must stay open until a thread has entered it.
    pub fn if_needed(unread: &Device, used: &impl AsFd) -> Option<Isolation> {
        let (unread, used) = (unread.as_fd().as_raw_fd(), used.as_fd().as_raw_fd());
        is_older(&kernel_release(), (6, 9)).then_some(Isolation { unread, used })
    }

    /// Gives this thread a table with only the standard streams and `used`, which becomes a copy of `unread`.
    ///
    /// # Safety
    ///
    /// The thread must not use or close any other descriptor afterwards, even after an error. So it must not log.
    #[allow(unsafe_code)]
    pub unsafe fn enter(self) -> io::Result<()> {
        // SAFETY: the caller shares no other descriptors with other threads from now on.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FILES) }?;
        // SAFETY: this changes only the new table, and both descriptors lead to the same connection.
        if unsafe { libc::dup2(self.unread, self.used) } < 0 {
            return Err(io::Error::last_os_error());
        }
        // close_range(2) needs Linux 5.9.
        let mut open: Vec<RawFd> = Vec::new();
        for entry in std::fs::read_dir("/proc/thread-self/fd")? {
            open.extend(entry?.file_name().to_string_lossy().parse::<RawFd>().ok());
        }
        for fd in open.into_iter().filter(|fd| *fd > libc::STDERR_FILENO && *fd != self.used) {
            // SAFETY: nothing owns these copies. The descriptor of the listing is already closed, and gives EBADF.
            unsafe { libc::close(fd) };
        }
        Ok(())
    }
}

/// One thread's way to notify the kernel.
pub enum Channel {
    /// The thread writes to the device itself.
    Direct(Notifier),
    /// It gives its relay one notification at a time, and waits for the result.
    Relayed(mpsc::Sender<Notification>, mpsc::Receiver<io::Result<()>>),
}

impl Channel {
    /// With an isolation, this starts a relay.
    pub fn new(notifier: &Notifier, isolation: Option<Isolation>) -> Channel {
        let Some(isolation) = isolation else { return Channel::Direct(notifier.clone()) };
        Channel::start_relay(notifier.clone(), isolation).unwrap_or_else(|error| {
            tracing::warn!("cannot isolate a cache invalidation thread, so the mount may fail to restart: {error}");
            Channel::Direct(notifier.clone())
        })
    }

    #[allow(unsafe_code)]
    fn start_relay(notifier: Notifier, isolation: Isolation) -> io::Result<Channel> {
        let (sender, notifications) = mpsc::channel::<Notification>();
        let (reporter, results) = mpsc::channel::<io::Result<()>>();
        std::thread::Builder::new().name("brickfs-relay".into()).spawn(move || {
            // SAFETY: this thread uses only the notifier's descriptor.
            reporter.send(unsafe { isolation.enter() }).ok();
            for notification in notifications {
                reporter.send(notification(&notifier)).ok();
            }
        })?;
        results.recv().map_err(io::Error::other)??;
        Ok(Channel::Relayed(sender, results))
    }

    /// Returns when the kernel has carried out a notification. The closure must only call the notifier.
    pub fn send(&self, notification: impl FnOnce(&Notifier) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        match self {
            Channel::Direct(notifier) => notification(notifier),
            Channel::Relayed(sender, results) => {
                sender.send(Box::new(notification)).ok();
                results.recv().map_err(io::Error::other)?
            }
        }
    }
}
