//! Serves while an in-sync replica is healed after a power loss, because the set cannot spare it (PROTOCOL 19).
//!
//! That replica is durably marked as partly healed, so it cannot take over until it is equal and has all results. No
//! failover can take back what a client reads meanwhile. Once the objects and names in doubt are healed, the set serves:
//!
//! | request | waits until the replica has |
//! |---|---|
//! | any | the changes that were decided before its reply, as always |
//! | a sync | these and all earlier writes to its object, on its disk |
//! | a flush | these and all earlier writes, on its disk |
//!
//! The data that requests wait for is healed first. Nothing waits for the rest of a region that is merely in doubt.

use super::base::Base;
use super::key::{Key, KeySet, TO_END};
use super::position::Position;
use super::primary::Primary;
use super::stream::{MemberStream, Stage};
use brickfs_common::ids::{BrickId, Gfid};

/// Ranges that are put first at one time.
const URGENT_MAX: usize = 32;

/// The data that has been written since a replica's last barrier. Writes below the index's floor were durable, or a power
/// loss on all replicas has been reported for them.
pub(super) fn written_since(base: &Base, barrier: Position) -> KeySet {
    let (index, mut written) = (&base.journal.index, KeySet::default());
    let keys = index.since(barrier.max(index.floor())).into_iter().flatten();
    keys.filter(|key| matches!(key, Key::Data { .. })).for_each(|key| written.insert(&key));
    written
}

impl MemberStream {
    /// The part of `written` that the sync of an object, or a flush, waits for.
    fn written_of(&self, object: Option<Gfid>) -> Box<dyn Iterator<Item = Key> + '_> {
        match object {
            Some(gfid) => Box::new(self.written.data_within(Key::Data { gfid, start: 0, end: TO_END })),
            None => Box::new(self.written.data()),
        }
    }

    /// Drops the healed ranges from the start of that part.
    fn forget_healed(&mut self, object: Option<Gfid>) {
        let healed =
            Vec::from_iter(self.written_of(object).take_while(|key| !self.is_dirty(std::slice::from_ref(key))));
        healed.iter().for_each(|key| self.written.remove(key));
    }

    /// Whether replies need not wait for the end of its heal.
    pub(super) fn allows_service(&self) -> bool {
        self.stage == Stage::Equal || self.lacks_only_data
    }

    /// Whether something that an effect has changed is still to be healed. The other data of its files does not count.
    pub(super) fn lacks_change(&self, keys: &[Key]) -> bool {
        keys.iter().any(|key| match *key {
            Key::Object { gfid } => self.is_dirty(&[Key::Touch { gfid }]),
            _ => self.is_dirty(std::slice::from_ref(key)),
        })
    }
}

impl Primary {
    /// Whether replies may go, although a replica may not be equal yet.
    pub(super) fn is_in_service(&self, base: &Base) -> bool {
        let allows = |brick| self.streams.get(&brick).is_some_and(MemberStream::allows_service);
        self.is_collected(base) && base.lease.needed().all(allows)
    }

    /// Puts first what requests wait for, if this replica is healed in place.
    pub(super) fn steer_heal(&self, base: &Base, brick: BrickId, stream: &mut MemberStream) {
        if stream.stage != Stage::Healing || !stream.needs_results || !base.map.in_sync.contains(&brick) {
            return;
        }
        let (dirty, mut urgent) = (stream.plan.dirty(), Vec::new());
        let has_metadata = dirty.objects().chain(dirty.entries()).next().is_some();
        if stream.lacks_only_data {
            let changed = self.window.unacked().flat_map(|entry| entry.effect.keys.iter().cloned());
            let awaited = changed
                .chain(self.replies.deferred_objects().flat_map(|object| stream.written_of(object).take(URGENT_MAX)));
            urgent.extend(awaited.flat_map(|key| dirty.data_within(key)).take(URGENT_MAX));
        } else if !has_metadata && stream.plan.full_heal().is_none() {
            // Such a key may stand for the names of a directory (`lost_removals`). Its first step shows that.
            let is_whole = |key: &Key| matches!(key, Key::Data { start: 0, end: TO_END, .. });
            urgent.extend(dirty.data().filter(is_whole).take(URGENT_MAX));
            stream.lacks_only_data = urgent.is_empty();
        }
        if has_metadata || !urgent.is_empty() {
            // The budget is for work in the background.
            stream.rests_until_ms = 0;
        }
        stream.plan.urgent = urgent;
    }

    /// Begins the deferred syncs and flushes for which all needed replicas have the data.
    pub(super) fn begin_deferred(&mut self, base: &mut Base) {
        let begins_heal = |brick| self.streams.get(&brick).is_some_and(|stream| stream.stage == Stage::Forgetting);
        if base.lease.needed().any(begins_heal) {
            // That replica has lost what they were meant to make durable.
            self.replies.defer_all(&self.window.all_in_doubt());
        }
        if !self.replies.has_deferred() || !self.is_in_service(base) {
            return;
        }
        for object in self.replies.deferred_objects() {
            self.streams.values_mut().for_each(|stream| stream.forget_healed(object));
        }
        let needed: Vec<&MemberStream> = base.lease.needed().filter_map(|brick| self.streams.get(&brick)).collect();
        let is_healed = |object: Option<Gfid>| needed.iter().all(|stream| stream.written_of(object).next().is_none());
        for (reply, object) in self.replies.take_deferred(|position| !self.window.is_in_doubt(position), is_healed) {
            self.begin_sync(base, object, reply);
        }
    }
}
