//! Lets the kernel of a coherent mount cache attributes under a lease, and takes them back (PROTOCOL 33).
//!
//! Names get no timeout, so every component of a path is looked up, and that reply carries attributes. They only have to
//! last until the kernel has checked the permissions, which saves the request that would follow each lookup.
//!
//! ```text
//!            a reply repeats settled attributes            a recall, an own change, a tick, the limit
//!  (none) ────────────────────────────────────▶ granted ──────────────────────────────────────────────▶ (none)
//!                                                  │ the same, but the kernel lacks the inode             ▲
//!                                                  └─────────▶ missed ────────────────────────────────────┘
//!                                                                 the inode appears or is forgotten
//! ```
//!
//! A timeout starts when its caller wakes up, so waiting for its end is not enough. Each of these events invalidates all
//! granted inodes, before anyone can learn of the event. That costs at most one system call for each reply with a timeout,
//! and needs no knowledge of what a change affects.

use super::State;
use crate::consistency::Consistency;
use crate::kernel::{Lane, NO_PAGES, Told};
use brickfs_client::mistakes::Mistake;
use brickfs_common::attr::{Attr, Kind, without_suidgid};
use brickfs_common::ids::SetId;
use brickfs_common::leases::TERM;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// For how long the kernel keeps leased attributes: two ticks of its coarsest clock.
pub const ATTRIBUTE_TIMEOUT: Duration = Duration::from_millis(20);
/// The rest of the term has to include the mount's next tick. A term is renewed when half of it is left.
const TERM_LEFT_MIN: Duration = Duration::from_millis(400);
/// Most granted inodes. They are invalidated under the mount's lock.
const GRANTED_MAX: usize = 256;

/// See the module.
pub struct Timeouts {
    is_on: bool,
    /// The inodes that have had a timeout since their last invalidation, with the sets of their leases.
    granted: BTreeMap<u64, SetId>,
    /// Granted inodes that the kernel has evicted, and when that was noticed. The caller of a lookup may be about to create
    /// one again, with its timeout, so no recall is acknowledged meanwhile.
    missed: BTreeMap<u64, (SetId, Instant)>,
    /// `Cache::last_own_change` at the last check.
    own_change: u64,
    /// The notifications that have not returned.
    notices: usize,
}

impl Timeouts {
    pub fn new(consistency: Consistency) -> Timeouts {
        let is_on = consistency == Consistency::Coherent;
        Timeouts { is_on, granted: BTreeMap::new(), missed: BTreeMap::new(), own_change: 0, notices: 0 }
    }
}

impl State {
    /// For how long the kernel may cache the attributes that a thread gets for a lookup or a stat.
    pub fn attribute_timeout(&mut self, thread: u32, told: &Told) -> Duration {
        if self.timeouts.is_on && self.host.can_drop_attributes() && self.grant_timeout(thread, told) {
            ATTRIBUTE_TIMEOUT
        } else {
            told.ttl
        }
    }

    fn grant_timeout(&mut self, thread: u32, Told { ino, attr, .. }: &Told) -> bool {
        let now = self.awake_now();
        let lease = self.tables.cache_view().lease_on(attr, now);
        let Some(inode) = self.tables.inodes().get_mut(*ino) else { return false };
        let is_settled = inode.settled.repeats(thread, lease.map(|(id, _)| id), attr);
        let Some((_, set)) = lease.filter(|_| is_settled || Mistake::TrustsFirstReply.is_planted()) else {
            return false;
        };
        if !self.may_invalidate(*ino, attr) || !self.tables.cache_view().is_running(set, now + TERM_LEFT_MIN) {
            return false;
        }
        if self.timeouts.granted.len() >= GRANTED_MAX {
            self.revoke_timeouts();
        }
        self.timeouts.granted.insert(*ino, set);
        self.tables.inodes().get_mut(*ino).into_iter().for_each(|inode| inode.settled.note_timeout());
        true
    }

    /// Whether an invalidation of an inode will be safe, and certain to take effect.
    fn may_invalidate(&self, ino: u64, attr: &Attr) -> bool {
        // A lookup of another name could create a hard link's inode again after its invalidation.
        let is_plain = attr.kind == Kind::Directory || attr.nlink == 1 && without_suidgid(attr.perm).is_none();
        // The kernel ignores the end of a file that a short read shows if an invalidation has crossed it, and returns zeros.
        let is_closed = !self.holds.has_descriptor(&attr.gfid);
        let is_idle = self.changes.backlog_len() == 0 && !self.changes.is_busy(ino) && self.timeouts.notices == 0;
        is_plain && is_closed && is_idle
    }

    /// The time, after the terms have ended if the machine was suspended.
    fn awake_now(&mut self) -> Instant {
        let now = self.now();
        self.tables.cache().note_sleep(self.host.time_suspended(), now);
        now
    }

    /// Revokes the timeouts if this mount has begun, queued or finished a change.
    pub(super) fn revoke_after_own_change(&mut self) {
        let last = self.tables.cache_view().last_own_change();
        if std::mem::replace(&mut self.timeouts.own_change, last) != last || self.changes.backlog_len() > 0 {
            self.revoke_timeouts();
        }
    }

    /// A notification is about to be sent that may wait for a request. An unmount waits for it, and an invalidation would wait
    /// for the unmount with the mount's lock held, so the two must not overlap.
    pub(super) fn begin_blocking_notice(&mut self) {
        self.revoke_timeouts();
        self.timeouts.notices += 1;
    }

    pub(super) fn end_blocking_notice(&mut self) {
        self.timeouts.notices -= 1;
    }

    /// Invalidates the attributes of all granted inodes. It has to precede the end of their terms in the cache.
    pub(super) fn revoke_timeouts(&mut self) {
        if !self.timeouts.granted.is_empty() || !self.timeouts.missed.is_empty() {
            let granted = std::mem::take(&mut self.timeouts.granted);
            self.revoke(granted);
        }
    }

    /// Whether a notification has not returned, or an inode may still have a timeout.
    pub(super) fn waits_for_kernel(&self) -> bool {
        self.timeouts.notices > 0 || !self.timeouts.granted.is_empty() || !self.timeouts.missed.is_empty()
    }

    /// Revokes the timeout of one inode that is being opened, or that the kernel has forgotten.
    pub(super) fn revoke_timeout_of(&mut self, ino: u64) {
        let granted = self.timeouts.granted.remove_entry(&ino);
        if granted.is_some() || self.timeouts.missed.contains_key(&ino) {
            self.revoke(granted);
        }
    }

    /// Invalidates these inodes and the missed ones.
    fn revoke(&mut self, granted: impl IntoIterator<Item = (u64, SetId)>) {
        let (now, mut inodes) = (self.awake_now(), std::mem::take(&mut self.timeouts.missed));
        // After a restart the kernel's count of lookups may be below ours, and then the inode is never forgotten.
        inodes.retain(|_, (_, since)| now < *since + TERM);
        inodes.extend(granted.into_iter().map(|(ino, set)| (ino, (set, now))));
        inodes.retain(|ino, (set, _)| self.misses_inode(*ino, *set));
        self.backend.hold_acknowledgements(!inodes.is_empty() && !Mistake::IgnoresMissedInode.is_planted());
        self.timeouts.missed = inodes;
    }

    /// Invalidates an inode's attributes. Returns whether that has to be repeated.
    fn misses_inode(&self, ino: u64, set: SetId) -> bool {
        // After the term, another mount's change may have returned. An invalidation would then discard the reply that shows it.
        let is_late = !self.tables.cache_view().is_running(set, self.now());
        if is_late && !Mistake::InvalidatesAfterTerm.is_planted() || self.tables.object(ino).is_none() {
            return false;
        }
        if Mistake::AcknowledgesBeforeInvalidating.is_planted() {
            self.host.schedule(Lane::Invalidations, Box::new(move |kernel| kernel.drop_pages(ino, NO_PAGES)));
            return false;
        }
        self.timeouts.notices > 0 || !self.host.drop_attributes(ino)
    }
}
