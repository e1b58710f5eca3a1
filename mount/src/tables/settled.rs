//! Tracks whether the kernel is known to have stored an inode's current attributes.
//!
//! An invalidation makes the kernel discard the replies that cross it, and keep its stored size and permissions. That is
//! harmless only if those are current. A reply is stored by its caller, who may wake up late, so only that thread's next
//! request shows that it has happened.

use crate::cache::LeaseId;
use brickfs_common::attr::Attr;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// The state of one inode.
#[derive(Clone, Copy, Default)]
pub struct Settled {
    /// A hash of the lease and the attributes in the last reply, or 0.
    version: u64,
    /// The thread that got that reply.
    thread: u32,
    /// How many more requests of that thread are needed.
    requests_left: u8,
    /// An invalidation may cross the first reply with a new version, so that reply does not count. The thread's next one does.
    had_timeout: bool,
}

fn version_of(lease: Option<LeaseId>, attr: &Attr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (lease, attr.perm, attr.uid, attr.gid, attr.nlink, attr.size, attr.blocks).hash(&mut hasher);
    [attr.atime, attr.mtime, attr.ctime].hash(&mut hasher);
    hasher.finish() | 1
}

impl Settled {
    /// Notes a reply to a thread. Returns whether the kernel had these attributes before, so that it may get a timeout.
    pub fn repeats(&mut self, thread: u32, lease: Option<LeaseId>, attr: &Attr) -> bool {
        let version = version_of(lease, attr);
        if version == self.version && self.requests_left == 0 {
            return true;
        }
        // All threads outside the mount's PID namespace have the number 0.
        if (version, thread) == (self.version, self.thread) && thread != 0 {
            (self.requests_left, self.had_timeout) = (self.requests_left - 1, false);
        } else {
            *self = Settled { version, thread, requests_left: 1 + u8::from(self.had_timeout), ..*self };
        }
        false
    }

    /// The reply has a timeout, so an invalidation will follow.
    pub fn note_timeout(&mut self) {
        self.had_timeout = true;
    }

    /// Whether such an invalidation may have made the kernel discard attributes that it does not have.
    pub fn is_in_doubt(&self) -> bool {
        self.had_timeout && (self.requests_left > 0 || self.version == 0)
    }

    /// The kernel may have other attributes now.
    pub fn forget(&mut self) {
        self.version = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::attr::Kind;
    use brickfs_common::ids::{Gfid, SetId};

    fn replies<const N: usize>(settled: &mut Settled, size: u64, threads: [u32; N]) -> [bool; N] {
        let attr = Attr { size, ..Attr::empty(Gfid::ROOT, SetId(0), Kind::File) };
        threads.map(|thread| settled.repeats(thread, None, &attr))
    }

    #[test]
    fn only_a_named_thread_s_next_request_shows_that_a_reply_is_stored() {
        let repeats = replies(&mut Settled::default(), 0, [0, 0, 0, 1, 2, 2, 3]);
        assert_eq!(repeats, [false, false, false, false, false, false, true]);
    }

    #[test]
    fn a_changed_file_is_in_doubt_for_one_reply_and_short_lived_processes_settle_it_again() {
        let mut settled = Settled::default();
        replies(&mut settled, 0, [1, 1]);
        settled.note_timeout();
        assert!(!settled.is_in_doubt());
        replies(&mut settled, 5, [2]);
        assert!(settled.is_in_doubt());
        assert_eq!(replies(&mut settled, 5, [2, 3, 3, 4]), [false, false, false, true]);
        assert!(!settled.is_in_doubt());
    }
}
