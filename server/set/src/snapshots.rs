//! A brick's part in taking a snapshot: the rule that holds changes during the cut, and the state of the image that is
//! being made. `volume::snapshots` has the protocol.

use crate::SetEngine;
use crate::admission::rules::{Rule, Verdict, wait_if};
use crate::commit::Change;
use crate::directories::{inherited, touches};
use crate::replication::status;
use brickfs_records::effect::Step;
use brickfs_replication::key::{Key, KeySet};
use brickfs_store::limit::Limit;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// A set resumes by itself after this time, whatever has become of the coordinator.
pub const HOLD_MAX: Duration = Duration::from_millis(4_500);
/// An image is given up when this many keys have changed during one pass.
const CHANGED_KEYS_MAX: usize = 4 << 20;
/// With every so many changed ranges, further ones are noted in units of twice the size, so that they merge.
const RANGES_PER_DOUBLING: Limit<usize> = Limit { real: 1 << 16, small: 16 };

/// Identifies one hold: the attempt's number, and a count within the attempt. Later ones are greater.
pub type HoldId = (u64, u32);

/// What a set holds back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Level {
    /// New transactions, and clients' changes other than writes.
    Names,
    /// Every change.
    All,
    /// Nothing. The hold is over, and cannot be taken up again.
    Released,
}

/// If two stamps of a brick are equal, it has not changed between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamp {
    /// `None` without replicas, where no other brick can take over.
    epoch: Option<u64>,
    life: u64,
    changes: u64,
    /// See `BrickCondition::repair_count`.
    pub repairs: u64,
}

impl Stamp {
    /// Whether it was taken in this epoch of the set.
    pub fn is_of(&self, epoch: u64) -> bool {
        self.epoch.is_none_or(|own| own == epoch)
    }
}

/// What the coordinator wants of an image. An order never goes back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Order {
    /// Follow the brick.
    Prepare,
    /// Become equal to it, if it is in this epoch.
    Capture(u64),
    /// Become durable.
    Seal,
}

/// How far an image is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ImageState {
    /// The first pass has got so many percent far.
    Preparing(u8),
    /// A capture would be short.
    Ready,
    /// It is equal to the brick.
    Captured,
    /// It is durable.
    Sealed,
    /// The brick makes none, for this reason, and its replicas may do without it.
    Unfit(String),
    /// A restart, a heal or a failover has spoilt it. Another attempt may succeed.
    Interrupted,
    /// No snapshot can be taken, for this reason.
    Failed(String),
    /// It copies recent changes, and has had so many setbacks (`convergence`). From cluster version 8.
    Following(u32),
}

struct Image {
    number: u64,
    order: Order,
    state: ImageState,
    /// `None` if there were too many.
    changed: Option<KeySet>,
}

#[derive(Default)]
pub(super) struct State {
    hold: Option<(HoldId, Level, Instant)>,
    changes: u64,
    image: Option<Image>,
}

impl State {
    /// An effect with these keys is about to be applied.
    pub(super) fn note(&mut self, keys: &[Key]) {
        self.changes += u64::from(!keys.is_empty());
        let Some(Image { changed, .. }) = &mut self.image else { return };
        changed.iter_mut().for_each(|changed| keys.iter().for_each(|key| note_key(changed, key)));
        changed.take_if(|changed| self.changes.is_multiple_of(65_536) && changed.len() > CHANGED_KEYS_MAX);
    }
}

fn note_key(changed: &mut KeySet, key: &Key) {
    let Key::Data { gfid, start, end } = *key else { return changed.insert(key) };
    let unit = 4096u64 << (changed.counts().2.count / RANGES_PER_DOUBLING.get()).min(20);
    changed.insert(&Key::Data { gfid, start: start - start % unit, end: end.div_ceil(unit).saturating_mul(unit) });
}

/// The brick's stamp.
pub fn stamp(set: &SetEngine) -> Stamp {
    let changes = set.snapshots.changes;
    #[cfg(feature = "simulated")]
    let changes = if Mistake::ResumesEarly.is_planted() { 0 } else { changes };
    Stamp {
        epoch: set.replaceable_brick().map(|_| set.epoch()),
        life: set.life(),
        changes,
        repairs: set.store.repair_count(),
    }
}

/// Whether the brick has all that its set has acknowledged, and nothing that recovery may still change. A backup
/// can stay in doubt after a power loss, but is equal to its primary.
pub fn is_complete(set: &SetEngine) -> bool {
    (status::has_all_data(set) || status::is_equal_replica(set))
        && !status::needs_scan(set)
        && !(set.leads() && set.is_in_doubt())
}

/// Sets the level of a hold. Returns whether the set holds, and owes no other set anything: an image taken now needs no
/// recovery.
pub fn hold(set: &mut SetEngine, id: HoldId, level: Level) -> bool {
    let until = match set.snapshots.hold {
        Some((known, ..)) if known > id => return false,
        Some((known, Level::Released, _)) if known == id => return false,
        Some((known, _, until)) if known == id => until,
        _ => Instant::now() + HOLD_MAX,
    };
    set.snapshots.hold = Some((id, level, until));
    #[cfg(feature = "simulated")]
    if Mistake::ResumesEarly.is_planted() && level == Level::All {
        set.snapshots.hold = Some((id, Level::Names, until));
    }
    set.wake_parked();
    let has_transactions = set.coordinator().records() > 0 || set.held().has_records();
    let has_told_all =
        touches::are_reported(set) && inherited::pending(set).is_empty() && set.store.resizing().is_empty();
    Instant::now() < until && !has_transactions && has_told_all && set.is_settled() && is_complete(set)
}

/// Passes an order on to the image of this number, and returns its state. `None` if the brick has none.
pub fn order_image(set: &mut SetEngine, number: u64, order: Order) -> Option<ImageState> {
    let image = set.snapshots.image.as_mut().filter(|image| image.number == number)?;
    image.order = image.order.max(order);
    Some(image.state.clone())
}

/// Starts to note the changes for a new image, in place of any earlier one.
pub fn begin_image(set: &mut SetEngine, number: u64) {
    let (order, state, changed) = (Order::Prepare, ImageState::Preparing(0), Some(KeySet::default()));
    set.snapshots.image = Some(Image { number, order, state, changed });
}

/// Records an image's state, and returns the newest order. `None` if another image has taken its place.
pub fn report_image(set: &mut SetEngine, number: u64, state: ImageState) -> Option<Order> {
    let image = set.snapshots.image.as_mut().filter(|image| image.number == number)?;
    if !matches!(state, ImageState::Preparing(_) | ImageState::Following(_) | ImageState::Ready) {
        image.changed = None;
    }
    image.state = state;
    Some(image.order)
}

/// The keys that have changed since the last call. `None` if there were too many.
pub fn take_changed(set: &mut SetEngine, number: u64) -> Option<KeySet> {
    set.snapshots.image.as_mut().filter(|image| image.number == number)?.changed.as_mut().map(std::mem::take)
}

/// The work that the changed keys mean for the image: one for each key, and one for each MiB.
pub fn backlog(set: &SetEngine) -> u64 {
    let changed = set.snapshots.image.as_ref().and_then(|image| image.changed.as_ref());
    changed.map_or(0, |changed| (changed.len() as u64).saturating_add((changed.counts().2.bytes >> 20) as u64))
}

/// The rule.
pub struct SnapshotCut;

impl Rule for SnapshotCut {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let Some((_, level, until)) = set.snapshots.hold.filter(|hold| hold.1 != Level::Released) else {
            return Ok(());
        };
        let waits = |step: &Step| match step {
            Step::Prepare { .. } | Step::Commit { .. } => true,
            Step::Write { .. } | Step::Fallocate { .. } => false,
            _ => change.author().is_some(),
        };
        wait_if(Instant::now() < until && (level == Level::All || change.steps().iter().any(waits)))
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        set.snapshots.note(change.keys());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::Gfid;

    #[test]
    fn scattered_writes_to_a_large_file_take_few_keys() {
        let writes = (0..10_000u64).map(|nth| nth * 7_919 % 10_000 * 100_000);
        let keys: Vec<Key> = writes.map(|start| Key::Data { gfid: Gfid::ROOT, start, end: start + 1 }).collect();
        let mut changed = KeySet::default();
        keys.iter().for_each(|key| note_key(&mut changed, key));
        assert!(changed.len() < 20 * RANGES_PER_DOUBLING.get() && keys.iter().all(|key| changed.overlaps(key)));
    }
}
