//! What the driver tells a member about the steps of a heal.

use super::Member;
use crate::absence::Absence;
use crate::backup::answer;
use crate::full_heal::{Checkpoint, Cursor, Limits, Page, Side};
use crate::key::Key;
use crate::message::{Action, Did, Stream, ToPrimary};
use crate::position::Position;
use crate::stream::MemberStream;
use brickfs_common::ids::{BrickId, Gfid};

impl Member {
    /// Withdraws `fail` if this member has left the in-sync list, so that it is healed. Otherwise it asks to leave again,
    /// and returns false.
    pub fn return_once_out(&mut self) -> bool {
        match self.base.is_in_sync() {
            true => self.fail(),
            false => self.base.has_failed = false,
        }
        !self.base.has_failed
    }

    /// Whether this backup's heal has ended. It need not be in sync yet.
    pub fn is_caught_up(&self) -> bool {
        self.backup.is_caught_up && self.stream().epoch == self.map().epoch
    }

    /// `Action::TakeOver` or `Action::TakeOut` is done: it is in the log and on the brick.
    pub fn healed(&mut self, (stream, from): (Stream, BrickId), position: Position, keys: Vec<Key>) {
        self.base.journal.note(position, &keys, Did::Healed);
        answer(&mut self.base, from, stream, ToPrimary::Healed { position, keys });
    }

    /// The primary's state of a stream that is still current, which `Action::Heal` updates with what it has read.
    pub fn stream_to(&mut self, to: BrickId, stream: Stream) -> Option<&mut MemberStream> {
        self.primary.as_mut()?.streams.get_mut(&to).filter(|member| member.id == stream)
    }

    /// What this primary can tell a replica about an object that it lacks.
    pub fn explain_absence(&self, to: BrickId, gfid: Gfid) -> Absence {
        // A power loss can keep a deletion and lose its record. A comparison removes only what it has outvoted.
        let is_outvoted = self.primary.as_ref().is_some_and(|primary| primary.differing.contains_key(&to));
        let knows_all = !self.base.journal.lost_power() && !is_outvoted;
        Absence::of(&self.base.journal.index, gfid, knows_all.then(|| self.base.acked().floor))
    }

    /// The current stream to a replica.
    pub fn stream_of(&mut self, to: BrickId) -> Option<&mut MemberStream> {
        self.primary.as_mut()?.streams.get_mut(&to)
    }

    /// Call it once the cluster is at version 8: all replicas know offers, pages and checkpoints.
    pub fn enable_offers(&mut self, limits: Limits) {
        self.base.heal_limits = Some(limits);
    }

    /// Whether the data that `Action::Heal` has read is offered before it is sent. That does not pay if it `is_small`.
    pub fn offers_first(&mut self, (stream, to): (Stream, BrickId), position: Position, is_small: bool) -> bool {
        let may_offer = self.base.heal_limits.is_some() && !is_small;
        let Some(MemberStream { plan, heals, .. }) = self.stream_to(to, stream) else { return false };
        let Some(heal) = heals.get_mut(&position) else { return false };
        *heal.is_offer.get_or_insert(may_offer && heal.step.keys().iter().all(|key| plan.may_be_equal(key)))
    }

    /// The state for a step has been read. For `Action::Heal`, `read` is the key that is sent.
    pub fn heal_sent(&mut self, now_ms: u64, (stream, to): (Stream, BrickId), position: Position, read: Option<&Key>) {
        let Some(heal) = self.stream_to(to, stream).and_then(|stream| stream.heals.get_mut(&position)) else { return };
        let is_shorter = matches!(read, Some(Key::Data { .. })) && read != heal.step.keys().first();
        heal.note_sent(read, now_ms);
        if let Some(primary) = self.primary.as_mut().filter(|_| is_shorter) {
            primary.go_on(&mut self.base, now_ms);
        }
    }

    /// The keys of `Action::Match` are in the log.
    pub fn note_matched(&mut self, position: Position, keys: &[Key]) {
        self.base.journal.note(position, keys, Did::Healed);
    }

    /// `Action::ListPage` is done.
    pub fn page_listed(&mut self, now_ms: u64, (stream, peer): (Stream, BrickId), side: Side, page: Page) {
        if side == Side::Replica {
            answer(&mut self.base, peer, stream, ToPrimary::Page(Box::new(page)));
        } else if let Some(stream) = self.stream_to(peer, stream) {
            stream.plan.take_page(side, page);
            self.primary.iter_mut().for_each(|primary| primary.go_on(&mut self.base, now_ms));
        }
    }

    /// `Action::SaveCheckpoint` is done, so no change index has to reach further back for this replica.
    pub fn checkpoint_saved(&mut self, position: Position) {
        if !self.base.is_in_sync() {
            let (stream, primary) = (self.stream(), self.base.map.primary);
            self.base.journal.index.trim(position);
            answer(&mut self.base, primary, stream, ToPrimary::Flushed { number: 0, flushed: position });
        }
    }

    /// Continues from the checkpoint of an earlier process. After a power loss, the journal's scanned keys must include
    /// everything that the brick had changed before the checkpoint and may have lost.
    pub fn restore_checkpoint(&mut self, checkpoint: Option<Box<Checkpoint>>) {
        self.base.checkpoint = checkpoint;
        if let Some(Checkpoint { dirty, frontier, .. }) = self.base.checkpoint.as_deref_mut() {
            dirty.extend(self.base.journal.scanned().iter().filter(|key| Cursor::of(key) < *frontier).cloned());
        }
    }

    /// Forgets the checkpoint once this replica is in sync. True if the driver has to delete the stored one.
    pub fn end_checkpoint(&mut self) -> bool {
        self.base.is_in_sync() && self.base.checkpoint.take().is_some()
    }

    /// What `Action::Heal` asked for cannot be read here: the key is free, and tried again later. Until then that member is
    /// not equal, and the set goes on.
    pub fn heal_failed(&mut self, now_ms: u64, to: BrickId, stream: Stream, position: Position) {
        if let Some(member) = self.stream_to(to, stream) {
            member.heal_failed(position, now_ms);
            self.base.out.push(Action::Unlocked);
        }
    }
}
