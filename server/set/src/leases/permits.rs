//! The permits of the mounts that may have queued changes (`docs/internals/writeback.md`), as one shard knows them.
//!
//! ```text
//!          status with a tag          another client's request, or a sync          status without that tag
//! (none) ────────────────────▶ held ───────────────────────────────────────▶ recalled ─────────────────────▶ (none)
//!                                └─────────────── the client's lease ends ───────┴──────▶ abandoned
//! ```
//!
//! Nothing is stored: a mount tells every node its status, also in each handshake. After a restart, all directories that a
//! mount may have made count as private until its handshake.

use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{ClientId, Gfid};
use brickfs_common::writeback::Tag;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Most mounts that are remembered to have ended with a permit.
const ABANDONED_MAX: usize = 1024;
/// Most opens that are remembered for the removals that they may have overtaken.
const OPENS_MAX: usize = 16_384;
/// Time for a change that has waited for all permits to run, before a mount gets a new one.
const SUSPENDED_FOR: Duration = Duration::from_secs(2);
/// A mount that keeps a recalled permit for this long loses its exclusive directories and the space for its queue.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);

struct Permit {
    tag: Tag,
    is_recalled: bool,
    /// The first tick after the recall.
    recalled_at: Option<Instant>,
    is_overdue: bool,
    exclusive: Vec<Gfid>,
    /// Dropping them ends the waits.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Permit {
    fn new(tag: Tag) -> Permit {
        let (is_recalled, recalled_at, is_overdue, exclusive, waiters) = Default::default();
        Permit { tag, is_recalled, recalled_at, is_overdue, exclusive, waiters }
    }

    fn needs_room(&self) -> bool {
        self.tag.allows_directories() && !self.is_overdue
    }
}

/// See the module.
#[derive(Default)]
pub struct Permits {
    held: BTreeMap<ClientId, Permit>,
    by_tag: BTreeSet<(Tag, ClientId)>,
    /// The owner of each exclusive directory.
    exclusive: BTreeMap<Gfid, ClientId>,
    suspended_until: Option<Instant>,
    abandoned: BTreeSet<ClientId>,
    /// The clients of the last process that have neither reconnected nor lost their lease.
    pub expected: BTreeSet<ClientId>,
    /// The latest open for writing of each file, while another mount had a permit. The queue has the files, oldest first.
    opens: BTreeMap<Gfid, (ClientId, Timestamp)>,
    opened: VecDeque<Gfid>,
}

impl Permits {
    /// Takes the tag of a mount's status. Returns false if that permit has been recalled.
    pub fn note_status(&mut self, client: ClientId, tag: Option<Tag>) -> bool {
        self.abandoned.remove(&client);
        self.expected.remove(&client);
        let tag = tag.map(|tag| tag.granted_to(client));
        if self.held.get(&client).map(|permit| permit.tag) != tag {
            self.end(client);
            self.held.extend(tag.map(|tag| (client, Permit::new(tag))));
            self.by_tag.extend(tag.map(|tag| (tag, client)));
        }
        self.held.get(&client).is_none_or(|permit| !permit.is_recalled)
    }

    fn end(&mut self, client: ClientId) {
        if let Some(permit) = self.held.remove(&client) {
            self.by_tag.remove(&(permit.tag, client));
            permit.exclusive.iter().for_each(|directory| _ = self.exclusive.remove(directory));
        }
    }

    /// Replaces a mount's exclusive directories. It gets no new one that `is_cached` by another mount. Returns whether it
    /// has them all.
    pub(super) fn set_exclusive(
        &mut self,
        client: ClientId,
        wanted: &[Gfid],
        is_cached: impl Fn(Gfid) -> bool,
    ) -> bool {
        let Some(permit) = self.held.get_mut(&client) else { return false };
        let is_granted = |directory: &Gfid| match self.exclusive.get(directory) {
            Some(owner) => *owner == client,
            None => !permit.is_recalled && !is_cached(*directory),
        };
        let granted: Vec<Gfid> = wanted.iter().copied().filter(is_granted).collect();
        permit.exclusive.iter().for_each(|directory| _ = self.exclusive.remove(directory));
        self.exclusive.extend(granted.iter().map(|directory| (*directory, client)));
        permit.exclusive = granted;
        permit.exclusive.len() == wanted.len()
    }

    /// Whether a mount may have queued creates and writes.
    pub fn needs_room(&self, client: ClientId) -> bool {
        self.held.get(&client).is_some_and(Permit::needs_room)
    }

    /// The number of such mounts.
    pub fn queue_count(&self) -> u64 {
        self.held.values().filter(|permit| permit.needs_room()).count() as u64
    }

    /// Stops granting permits for a while. Returns the mounts whose permits have not been recalled yet.
    pub(super) fn suspend(&mut self, now: Instant) -> Vec<ClientId> {
        self.suspended_until = Some(now + SUSPENDED_FOR);
        self.held.iter().filter(|(_, permit)| !permit.is_recalled).map(|(client, _)| *client).collect()
    }

    /// Whether permits are refused because a disk is nearly full.
    pub fn is_suspended(&self) -> bool {
        self.suspended_until.is_some()
    }

    /// Ends a suspension, and keeps a mount that ignores its recall from blocking others for ever.
    pub(super) fn tick(&mut self, now: Instant) {
        self.suspended_until = self.suspended_until.filter(|until| now < *until);
        for permit in self.held.values_mut().filter(|permit| permit.is_recalled) {
            permit.is_overdue = now >= *permit.recalled_at.get_or_insert(now) + OVERDUE_AFTER;
            if permit.is_overdue {
                permit.exclusive.drain(..).for_each(|directory| _ = self.exclusive.remove(&directory));
            }
        }
    }

    /// The mounts that have a permit.
    pub fn holders(&self) -> Vec<ClientId> {
        self.held.keys().copied().collect()
    }

    pub fn is_holder(&self, client: ClientId) -> bool {
        self.held.contains_key(&client)
    }

    /// The mount other than `user` to which a directory is private or exclusive.
    pub fn owner_of(&self, directory: Gfid, user: ClientId) -> Option<ClientId> {
        if let Some(owner) = self.exclusive.get(&directory).filter(|owner| **owner != user) {
            return Some(*owner);
        }
        let tag = Tag::of_directory(directory)?;
        let owners = self.by_tag.range((tag, ClientId([0; 16]))..=(tag, ClientId([u8::MAX; 16])));
        let expected = self.expected.iter().copied().filter(|client| tag.granted_to(*client) == tag);
        owners.map(|(_, owner)| *owner).chain(expected).find(|owner| *owner != user)
    }

    /// Marks a mount's permit as recalled. Returns its tag the first time, and a channel that closes when it ends.
    pub(super) fn recall(&mut self, client: ClientId) -> (Option<Tag>, oneshot::Receiver<()>) {
        let (waiter, ended) = oneshot::channel();
        let Some(permit) = self.held.get_mut(&client) else { return (None, ended) };
        permit.waiters.retain(|waiter| !waiter.is_closed());
        permit.waiters.push(waiter);
        ((!std::mem::replace(&mut permit.is_recalled, true)).then_some(permit.tag), ended)
    }

    /// Ends the permit of a mount whose client lease has expired. With `is_reported`, `take_abandoned` returns the mount.
    pub fn abandon(&mut self, client: ClientId, is_reported: bool) {
        self.end(client);
        self.abandoned.extend((is_reported && self.abandoned.len() < ABANDONED_MAX).then_some(client));
    }

    /// The mounts that have fallen silent with a permit since the last call.
    pub fn take_abandoned(&mut self) -> BTreeSet<ClientId> {
        std::mem::take(&mut self.abandoned)
    }

    /// A client has opened a file that it may write.
    pub fn note_open(&mut self, file: Gfid, client: ClientId, now: Timestamp) {
        let may_be_removed = self.held.keys().chain(&self.abandoned).any(|holder| *holder != client);
        if may_be_removed && self.opens.insert(file, (client, now)).is_none() {
            self.opened.push_back(file);
            if self.opened.len() > OPENS_MAX {
                self.opened.pop_front().and_then(|oldest| self.opens.remove(&oldest));
            }
        }
    }

    /// When a client other than `remover` last did that.
    pub fn opened_by_other(&self, file: Gfid, remover: ClientId) -> Option<Timestamp> {
        self.opens.get(&file).filter(|(opener, _)| *opener != remover).map(|(_, time)| *time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use oneshot::error::TryRecvError;

    const OWNER: ClientId = ClientId([1; 16]);
    const OTHER: ClientId = ClientId([2; 16]);

    #[test]
    fn a_directory_stays_private_until_its_recalled_permit_is_returned() {
        let (mut permits, tag) = (Permits::default(), Tag::new(7).granted_to(OWNER));
        let owners = |permits: &Permits| [OWNER, OTHER].map(|user| permits.owner_of(tag.prefix(1, true), user));
        assert!(permits.note_status(OWNER, Some(tag)));
        let (recalled, mut ended) = permits.recall(OWNER);
        assert_eq!((recalled, permits.recall(OWNER).0), (Some(tag), None));
        assert!(!permits.note_status(OWNER, Some(tag)));
        assert_eq!((owners(&permits), ended.try_recv()), ([None, Some(OWNER)], Err(TryRecvError::Empty)));
        assert!(permits.note_status(OWNER, Some(Tag::new(8))));
        assert_eq!((owners(&permits), ended.try_recv()), ([None, None], Err(TryRecvError::Closed)));
    }

    #[test]
    fn an_exclusive_directory_has_one_owner_who_cannot_keep_it_for_ever() {
        let (mut permits, directory, now) = (Permits::default(), Gfid([3; 16]), Instant::now());
        permits.note_status(OWNER, Some(Tag::new(7)));
        permits.note_status(OTHER, Some(Tag::new(8).without_directories()));
        assert!(!permits.set_exclusive(OWNER, &[directory], |_| true));
        assert_eq!([OWNER, OTHER].map(|mount| permits.set_exclusive(mount, &[directory], |_| false)), [true, false]);
        drop(permits.recall(OWNER));
        permits.tick(now);
        assert!(permits.set_exclusive(OWNER, &[directory], |_| true), "it still has queued removals");
        assert_eq!((permits.owner_of(directory, OTHER), permits.queue_count()), (Some(OWNER), 1));
        permits.tick(now + OVERDUE_AFTER);
        assert!(!permits.set_exclusive(OWNER, &[directory], |_| false));
        assert_eq!((permits.owner_of(directory, OTHER), permits.queue_count()), (None, 0));
    }

    #[test]
    fn after_a_restart_a_mounts_directories_wait_for_its_handshake() {
        let mut permits = Permits { expected: BTreeSet::from([OWNER]), ..Permits::default() };
        let [own, other] = [OWNER, OTHER].map(|mount| Tag::new(7).granted_to(mount).prefix(1, true));
        assert_eq!([own, other].map(|directory| permits.owner_of(directory, OTHER)), [Some(OWNER), None]);
        permits.note_status(OWNER, None);
        assert_eq!(permits.owner_of(own, OTHER), None);
    }
}
