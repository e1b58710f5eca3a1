//! What the oracle knows about one page of a file that disks damage, and which of its copies are good.
//!
//! A page begins with a `Stamp`, which rot spares. So even a damaged copy shows which write it belongs to.
//!
//! | A copy is | if |
//! |---|---|
//! | intact | it is readable, and has exactly the bytes that belong to its stamp |
//! | good | it is intact, and has the newest stamp of the in-sync replicas or only lacks a write that is in flight |
//! | in doubt | its node lost power before its write was synced, so that no checksum need have survived |

use crate::disk::content::{Data, PAGE_BYTES};
use brickfs_common::ids::{BrickId, SetId};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// A partial write changes so many bytes at the start of a page.
pub const HEAD_BYTES: usize = 2;
/// The stamp and the page's own offset. Zeros follow.
pub const LABEL_BYTES: usize = 12;

/// The numbers of the writes that a page holds. They count from 1, so a hole has 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stamp {
    /// The last write.
    pub head: usize,
    /// The last write of the whole page.
    pub body: usize,
}

impl Stamp {
    pub fn of(data: &[u8]) -> Stamp {
        let number = |at: usize| data.get(at..at + 2).map_or(0, |it| u16::from_le_bytes([it[0], it[1]]).into());
        Stamp { head: number(0), body: number(HEAD_BYTES) }
    }

    /// The intact page at an offset.
    pub fn content(self, offset: u64) -> Vec<u8> {
        let [head, body] = [self.head, self.body].map(|number| (number as u16).to_le_bytes());
        [&head[..], &body, &(!offset).to_le_bytes(), &[0; PAGE_BYTES as usize - LABEL_BYTES]].concat()
    }
}

/// Whether these are the undamaged bytes of some version of the page at an offset.
pub fn is_intact(data: &[u8], offset: u64) -> bool {
    data == Stamp::of(data).content(offset)
}

/// A brick that should have the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    pub set: SetId,
    pub brick: BrickId,
    pub node: usize,
    pub is_in_sync: bool,
    /// It is in sync and not held, also by the primary's map. So the primary asks it for repairs.
    pub is_present: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Condition {
    Intact,
    Damaged,
    Unreadable,
    Missing,
}

/// The page on one replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PageCopy {
    replica: Replica,
    stamp: Stamp,
    condition: Condition,
}

impl PageCopy {
    pub fn read(replica: Replica, file: Option<&Data>, offset: u64) -> PageCopy {
        let data = file.map(|file| file.cached.read(offset, PAGE_BYTES as usize)).unwrap_or_default();
        let condition = match file {
            None => Condition::Missing,
            Some(file) if !file.is_readable(offset, 1) => Condition::Unreadable,
            Some(_) if is_intact(&data, offset) => Condition::Intact,
            Some(_) => Condition::Damaged,
        };
        PageCopy { replica, stamp: Stamp::of(&data), condition }
    }

    fn is_intact(&self) -> bool {
        self.condition == Condition::Intact
    }
}

/// See the file's header.
#[derive(Clone, Default)]
pub struct Page {
    /// The numbers of the last writes that were begun, acknowledged and synced.
    begun: usize,
    acknowledged: usize,
    synced: usize,
    copies: Vec<PageCopy>,
    /// Each node that has crashed, with the last write that was begun by then.
    crashes: BTreeSet<(usize, usize)>,
    /// Each node that has lost power, with each write that was unsynced then.
    doubts: BTreeSet<(usize, usize)>,
    /// The nodes that have ever had a damaged copy.
    damaged_nodes: BTreeSet<usize>,
    was_unreadable: bool,
    /// The last write of the whole page of which all good copies have been lost. A later partial write can make an outdated
    /// copy right by chance, but no checksum can prove that.
    lost_body: usize,
    /// Since when some replica has had a good copy without interruption.
    good_since: Option<Duration>,
    /// The same for a copy that the primary can find and recognise.
    available_since: Option<Duration>,
}

impl Page {
    /// A page whose first write is synced.
    pub fn new() -> Page {
        let since = Some(Duration::ZERO);
        Page { begun: 1, acknowledged: 1, synced: 1, good_since: since, available_since: since, ..Page::default() }
    }

    /// Returns the number of the next write.
    pub fn begin_write(&mut self) -> usize {
        self.begun += 1;
        self.begun
    }

    pub fn note_acknowledged(&mut self, write: usize) {
        self.acknowledged = write;
    }

    pub fn note_synced(&mut self, write: usize) {
        self.synced = self.synced.max(write);
    }

    pub(super) fn note_crash(&mut self, node: usize, loses_power: bool) {
        self.crashes.insert((node, self.begun));
        self.doubts.extend((self.synced + 1..=self.begun).filter(|_| loses_power).map(|write| (node, write)));
    }

    /// Takes the present state of the disks. If that is new, it returns the previous one.
    pub(super) fn update(&mut self, copies: Vec<PageCopy>, now: Duration) -> Option<Page> {
        let before = (self.copies != copies).then(|| self.clone());
        // A heal passes the doubt on with the data.
        for new in copies.iter().filter(|new| !new.replica.is_in_sync) {
            let mut holders = self.copies.iter().filter(|old| old.stamp == new.stamp);
            let is_new = holders.clone().all(|old| old.replica.node != new.replica.node);
            if is_new && holders.any(|old| old.replica.is_in_sync && self.is_in_doubt(old)) {
                self.doubts.insert((new.replica.node, new.stamp.head));
            }
        }
        self.copies = copies;
        // A replica that is being filled has holes.
        let is_damaged = |it: &&PageCopy| !it.is_intact() && (it.replica.is_in_sync || it.stamp.head != 0);
        self.damaged_nodes.extend(self.copies.iter().filter(is_damaged).map(|it| it.replica.node));
        self.was_unreadable |= self.copies.iter().any(|it| it.condition == Condition::Unreadable);
        // No set has the file for a moment while it moves.
        if !self.copies.is_empty() {
            if !self.has_good_copy() {
                self.lost_body = self.copies.iter().map(|it| it.stamp.body).fold(self.lost_body, usize::max);
            }
            self.good_since = self.has_good_copy().then(|| self.good_since.unwrap_or(now));
            self.available_since = self.is_available().then(|| self.available_since.unwrap_or(now));
        }
        before
    }

    fn is_newest(&self, copy: &PageCopy) -> bool {
        let stamps = self.copies.iter().filter(|it| it.replica.is_in_sync).map(|it| it.stamp);
        // A hole that stands for a bad sector has lost its stamp.
        let heads = stamps.clone().map(|it| if it.head == 0 { self.acknowledged } else { it.head });
        Some(copy.stamp.head) == heads.max() && Some(copy.stamp.body) >= stamps.map(|it| it.body).max()
    }

    fn is_good(&self, copy: &PageCopy) -> bool {
        let awaits_write = copy.replica.is_in_sync && (self.acknowledged..self.begun).contains(&copy.stamp.head);
        copy.is_intact() && copy.stamp.body > self.lost_body && (awaits_write || self.is_newest(copy))
    }

    fn is_in_doubt(&self, copy: &PageCopy) -> bool {
        self.doubts.contains(&(copy.replica.node, copy.stamp.head))
    }

    fn has_good_copy(&self) -> bool {
        self.copies.iter().any(|it| self.is_good(it))
    }

    pub fn good_replicas(&self) -> impl Iterator<Item = Replica> {
        self.copies.iter().filter(|it| self.is_good(it)).map(|it| it.replica)
    }

    /// Whether a copy lacks a write that can only arrive damaged: after a crash, it is resent from another replica's file.
    fn awaits_lost_write(&self, copy: &PageCopy) -> bool {
        self.crashes.iter().any(|(_, begun)| *begun > copy.stamp.head)
            && !self.copies.iter().any(|it| it.replica.is_in_sync && it.is_intact() && self.is_newest(it))
    }

    /// The replicas from which the primary can repair the page.
    fn sources(&self) -> impl Iterator<Item = Replica> {
        let is_source = |it: &&PageCopy| it.replica.is_present && self.is_good(it) && !self.is_in_doubt(it);
        self.copies.iter().filter(is_source).filter(|it| !self.awaits_lost_write(it)).map(|it| it.replica)
    }

    /// Whether a read has to succeed now.
    pub fn is_available(&self) -> bool {
        let confirms = |it: &&PageCopy| it.replica.is_present && it.is_intact() && self.is_newest(it);
        let is_served_by = |set: SetId| {
            let mut copies = self.copies.iter().filter(move |it| it.replica.set == set);
            self.sources().any(|it| it.set == set)
                || copies.clone().filter(confirms).count() > 1
                || copies.all(|it| it.replica.is_present && it.is_intact())
        };
        (self.has_good_copy() || !self.was_damaged()) && self.replicas().all(|it| is_served_by(it.set))
    }

    pub fn replicas(&self) -> impl Iterator<Item = Replica> {
        self.copies.iter().map(|it| it.replica)
    }

    pub fn is_intact_everywhere(&self) -> bool {
        !self.copies.is_empty() && self.copies.iter().all(PageCopy::is_intact)
    }

    pub fn was_damaged(&self) -> bool {
        !self.damaged_nodes.is_empty()
    }

    /// Whether the step from `before` has ruined a good copy, and left no other. Going back to an intact older version is
    /// not judged here, but by the readers.
    pub(super) fn has_lost_last_copy(&self, before: &Page) -> bool {
        let was_good = |it: &&PageCopy| before.is_good(it) && before.is_newest(it) && !before.is_in_doubt(it);
        let is_kept =
            |old: &PageCopy| self.copies.iter().any(|it| it.replica.brick == old.replica.brick && it.is_intact());
        !self.copies.is_empty() && !self.has_good_copy() && !before.copies.iter().filter(was_good).all(is_kept)
    }

    /// Whether some replica has had the right bytes ever since `start`.
    pub fn was_good_since(&self, start: Duration) -> bool {
        self.good_since.is_some_and(|since| since <= start)
    }

    /// Whether a crash can have cost a damaged copy with this stamp its checksum.
    pub fn may_be_unverified(&self, stamp: Stamp) -> bool {
        self.crashes.iter().any(|(node, begun)| self.damaged_nodes.contains(node) && *begun >= stamp.body)
    }

    /// Whether a read that began at `start` may fail with EIO.
    pub fn may_refuse_read(&self, start: Duration) -> bool {
        self.available_since.is_none_or(|since| since > start)
    }

    /// The same for a partial write. The last replica refuses it if it cannot read or confirm the rest of the page.
    pub fn may_refuse_write(&self, start: Duration) -> bool {
        self.may_refuse_read(start) && (self.was_unreadable || !self.crashes.is_empty())
    }

    /// Whether the retry of the last write may fail with EIO, because a node has crashed during it and had damage in the page.
    pub fn may_refuse_retry(&self) -> bool {
        self.damaged_nodes.iter().any(|node| self.crashes.contains(&(*node, self.begun)))
    }
}

impl fmt::Display for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[write {} begun, {} acknowledged, {} synced", self.begun, self.acknowledged, self.synced)?;
        for copy @ PageCopy { replica, stamp, condition } in &self.copies {
            let standing = match (replica.is_in_sync, replica.is_present) {
                (true, true) => "",
                (true, false) => ", away",
                (false, _) => ", out of sync",
            };
            let doubt = if self.is_in_doubt(copy) { ", in doubt" } else { "" };
            write!(f, "; node {}: {condition:?} {}/{}{standing}{doubt}", replica.node, stamp.head, stamp.body)?;
        }
        write!(f, "]")
    }
}
