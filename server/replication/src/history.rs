//! What a replica remembers across restarts to detect that its whole node was restored from a snapshot (R7).
//!
//! A restored replica cannot notice that by itself, and may continue alone. So it records a *bound* for each peer whenever it
//! loses contact: how far its own log reached at its start, or when the peer left the set. Until they meet again, the peer
//! cannot learn of anything beyond that bound. If it knows more all the same, this replica went back in time.
//!
//! ```text
//!          own start, or the peer leaves           the peer's report exceeds the bound
//!   met ───────────────────────────────▶ bounded ────────────────────────────────────▶ restored
//!    ▲                                      │ further restarts keep the oldest bound
//!    └──────────────────────────────────────┘ its report fits, or another primary accepts this replica
//! ```
//!
//! A snapshot of a running node looks like a power loss, which may legitimately take acknowledged effects. It cannot take a
//! barrier, so replicas also tell each other their last durable barrier, and report it back.

use super::message::Report;
use super::position::Position;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::BrickId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far this replica had come when it lost contact with a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Bound {
    /// Its log was complete and ended here.
    LogEnd(Position),
    /// It had lost power, and this was its last barrier.
    Barrier(Position),
}

/// Whether the history has to be written to the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Unsaved {
    /// It has not changed.
    #[default]
    Nothing,
    /// It has changed, and the previous state cannot cause a false alarm.
    Write,
    /// It must be durable before the replica's next action.
    Sync,
}

/// A replica's bounds, and the barriers of its peers. The fields are stored on the brick in this order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// `None` for a peer that it has met.
    bounds: BTreeMap<BrickId, Option<Bound>>,
    /// The bound of all other peers. A restored node's map may not list them yet.
    default_bound: Option<Bound>,
    /// Each peer's incarnation and last durable barrier.
    barriers: BTreeMap<BrickId, (u64, Position)>,
    is_diverged: bool,
    #[serde(skip)]
    unsaved: Unsaved,
}

impl History {
    fn bound(&self, peer: BrickId) -> Option<Bound> {
        self.bounds.get(&peer).copied().unwrap_or(self.default_bound)
    }

    fn changed(&mut self, unsaved: Unsaved) {
        self.unsaved = self.unsaved.max(unsaved);
    }

    pub(super) fn take_unsaved(&mut self) -> Unsaved {
        std::mem::take(&mut self.unsaved)
    }

    /// This replica starts, and so has lost contact with all peers.
    pub(super) fn bound_all(&mut self, bound: Bound) {
        for known in self.bounds.values_mut().chain([&mut self.default_bound]) {
            known.get_or_insert(bound);
        }
        self.changed(Unsaved::Write);
    }

    /// This primary continues without a peer.
    pub(super) fn bound_one(&mut self, peer: BrickId, bound: Bound) {
        if self.has_met(peer) {
            self.bounds.insert(peer, Some(bound));
            self.changed(Unsaved::Write);
        }
    }

    pub(super) fn has_met(&self, peer: BrickId) -> bool {
        self.bound(peer).is_none()
    }

    /// Whether a peer knows of more than this replica had when they lost contact.
    pub(super) fn is_exceeded_by(&self, peer: BrickId, report: &Report) -> bool {
        self.bound(peer).is_some_and(|bound| match bound {
            Bound::LogEnd(end) => end < report.last_acked.max(report.primary_barrier),
            Bound::Barrier(barrier) => barrier < report.primary_barrier,
        })
    }

    /// Whether this replica had not reached a position when it lost contact with a peer.
    pub(super) fn ended_before(&self, peer: BrickId, position: Position) -> bool {
        matches!(self.bound(peer), Some(Bound::LogEnd(end) | Bound::Barrier(end)) if end < position)
    }

    /// This primary has accepted a peer's report.
    pub(super) fn meet(&mut self, peer: BrickId, map: &SetMap) {
        if !self.has_met(peer) {
            self.bounds.retain(|brick, _| map.member(*brick).is_some());
            self.bounds.insert(peer, None);
            self.changed(Unsaved::Sync);
        }
    }

    /// This replica follows another primary, from which its peers get new effects too.
    pub(super) fn clear_bounds(&mut self) {
        if self.default_bound.take().is_some() || self.bounds.values().any(Option::is_some) {
            self.bounds.clear();
            self.changed(Unsaved::Sync);
        }
    }

    pub(super) fn note_barrier(&mut self, peer: BrickId, incarnation: u64, barrier: Position, map: &SetMap) {
        if self.barriers.insert(peer, (incarnation, barrier)) != Some((incarnation, barrier)) {
            self.barriers.retain(|brick, _| map.member(*brick).is_some());
            self.changed(Unsaved::Write);
        }
    }

    /// The last barrier that a peer's current disk is known to have made durable.
    pub(super) fn barrier_of(&self, peer: BrickId, map: &SetMap) -> Position {
        let known = self.barriers.get(&peer).zip(map.member(peer));
        known.filter(|(known, member)| known.0 == member.incarnation).map(|(known, _)| known.1).unwrap_or_default()
    }

    /// Whether this replica has acknowledged changes that its set has lost. It then refuses to be healed.
    pub fn is_diverged(&self) -> bool {
        self.is_diverged
    }

    pub(super) fn set_diverged(&mut self, is_diverged: bool) {
        if std::mem::replace(&mut self.is_diverged, is_diverged) != is_diverged {
            self.changed(Unsaved::Sync);
        }
    }
}
