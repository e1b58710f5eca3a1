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
use tokio::sync::oneshot;

/// Most mounts that are remembered to have ended with a permit.
const ABANDONED_MAX: usize = 1024;
/// Most opens that are remembered for the removals that they may have overtaken.
const OPENS_MAX: usize = 16_384;

struct Permit {
    tag: Tag,
    is_recalled: bool,
    /// Dropping them ends the waits.
    waiters: Vec<oneshot::Sender<()>>,
}

/// See the module.
#[derive(Default)]
pub struct Permits {
    held: BTreeMap<ClientId, Permit>,
    by_tag: BTreeSet<(Tag, ClientId)>,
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
            self.held.extend(tag.map(|tag| (client, Permit { tag, is_recalled: false, waiters: Vec::new() })));
            self.by_tag.extend(tag.map(|tag| (tag, client)));
        }
        self.held.get(&client).is_none_or(|permit| !permit.is_recalled)
    }

    fn end(&mut self, client: ClientId) {
        if let Some(permit) = self.held.remove(&client) {
            self.by_tag.remove(&(permit.tag, client));
        }
    }

    /// The mounts that have a permit.
    pub fn holders(&self) -> Vec<ClientId> {
        self.held.keys().copied().collect()
    }

    pub fn is_holder(&self, client: ClientId) -> bool {
        self.held.contains_key(&client)
    }

    /// The mount other than `user` to which a directory is private.
    pub fn owner_of(&self, directory: Gfid, user: ClientId) -> Option<ClientId> {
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
    fn after_a_restart_a_mounts_directories_wait_for_its_handshake() {
        let mut permits = Permits { expected: BTreeSet::from([OWNER]), ..Permits::default() };
        let [own, other] = [OWNER, OTHER].map(|mount| Tag::new(7).granted_to(mount).prefix(1, true));
        assert_eq!([own, other].map(|directory| permits.owner_of(directory, OTHER)), [Some(OWNER), None]);
        permits.note_status(OWNER, None);
        assert_eq!(permits.owner_of(own, OTHER), None);
    }
}
