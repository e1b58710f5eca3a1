//! Keeps lock requests behind the unlocks that a last close has sent without waiting.
//!
//! A brick refuses an unlock while the file is moving, and the client sends it again later. The kernel reuses owner
//! numbers, so the late unlock could otherwise remove a lock that was granted in the meantime.

use super::Reply;
use super::locks::Locking;
use brickfs_client::volume::Caller;
use std::collections::HashMap;

/// An inode and a lock owner.
type Key = (u64, u64);

/// A request of the kernel to set or remove a lock.
pub struct LockRequest {
    pub caller: Caller,
    pub locking: Locking,
    pub done: Reply<()>,
}

/// The number of unanswered unlocks of each owner, and the requests that wait for them. Each request blocks a thread of
/// a program, which limits their number.
#[derive(Default)]
pub struct Unlocks(HashMap<Key, (usize, Vec<LockRequest>)>);

impl Unlocks {
    /// An unlock is sent.
    pub fn begin(&mut self, key: Key) {
        self.0.entry(key).or_default().0 += 1;
    }

    /// An unlock was answered. Returns the requests that may go on.
    pub fn end(&mut self, key: Key) -> Vec<LockRequest> {
        match self.0.get_mut(&key) {
            Some((count, _)) if *count > 1 => {
                *count -= 1;
                Vec::new()
            }
            _ => self.0.remove(&key).map(|(_, waiting)| waiting).unwrap_or_default(),
        }
    }

    /// Returns the request if it may go on now, and keeps it otherwise.
    pub fn admit(&mut self, request: LockRequest) -> Option<LockRequest> {
        let Some((_, waiting)) = self.0.get_mut(&(request.locking.ino, request.locking.owner)) else {
            return Some(request);
        };
        waiting.push(request);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::locks::{LockKind, LockRange};

    fn request(ino: u64, owner: u64) -> LockRequest {
        let kind = Some(LockKind::Exclusive);
        let locking = Locking { ino, handle: 1, owner, range: LockRange::ALL, kind, pid: 1, waits: false };
        LockRequest { caller: Caller::default(), locking, done: Box::new(|_| ()) }
    }

    #[test]
    fn a_lock_waits_for_all_unlocks_of_its_owner_and_for_no_others() {
        let mut unlocks = Unlocks::default();
        unlocks.begin((1, 7));
        unlocks.begin((1, 7));
        assert!(unlocks.admit(request(1, 7)).is_none());
        assert!(unlocks.admit(request(1, 8)).is_some());
        assert!(unlocks.admit(request(2, 7)).is_some());
        assert_eq!(unlocks.end((1, 7)).len(), 0);
        assert_eq!(unlocks.end((1, 7)).len(), 1);
        assert!(unlocks.admit(request(1, 7)).is_some());
    }
}
