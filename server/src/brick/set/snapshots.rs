//! A brick's part in taking a snapshot: the rule that holds changes during the cut, and the state of the image that is
//! being made. `volume::snapshots` has the protocol.

use crate::brick::records::effect::Step;
use crate::brick::set::SetEngine;
use crate::brick::set::admission::rules::{Rule, Verdict, wait_if};
use crate::brick::set::commit::Change;
use crate::brick::set::directories::{inherited, touches};
use crate::brick::set::replication::status;
#[cfg(test)]
use crate::brick::sim::mistakes::Mistake;
use brickfs_common::replicate::key::{Key, KeySet};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// A set resumes by itself after this time, whatever has become of the coordinator.
pub const HOLD_MAX: Duration = Duration::from_millis(4_500);
/// An image is given up when this many keys have changed during one pass.
const CHANGED_KEYS_MAX: usize = 4 << 20;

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
        changed.iter_mut().for_each(|changed| changed.extend(keys));
        changed.take_if(|changed| self.changes.is_multiple_of(65_536) && changed.len() > CHANGED_KEYS_MAX);
    }
}

/// The brick's stamp.
pub fn stamp(set: &SetEngine) -> Stamp {
    let changes = set.snapshots.changes;
    #[cfg(test)]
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
    #[cfg(test)]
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
    if !matches!(state, ImageState::Preparing(_) | ImageState::Ready) {
        image.changed = None;
    }
    image.state = state;
    Some(image.order)
}

/// The keys that have changed since the last call. `None` if there were too many.
pub fn take_changed(set: &mut SetEngine, number: u64) -> Option<KeySet> {
    set.snapshots.image.as_mut().filter(|image| image.number == number)?.changed.as_mut().map(std::mem::take)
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
