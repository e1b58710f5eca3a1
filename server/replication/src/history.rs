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
//! barrier, or the mark that a sync has made durable in the log. So replicas tell each other both, and report them back.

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
    /// The same from cluster version 9.
    PowerLoss {
        /// Its last barrier.
        barrier: Position,
        /// The highest position that had survived in its log.
        logged: Position,
    },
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
    barriers: Announced,
    is_diverged: bool,
    /// Each peer's incarnation and last synced mark. The padding of an older file decodes as an empty map.
    synced: Announced,
    #[serde(skip)]
    unsaved: Unsaved,
}

type Announced = BTreeMap<BrickId, (u64, Position)>;

/// Returns whether the announcement is new.
fn note(announced: &mut Announced, peer: BrickId, value: (u64, Position), map: &SetMap) -> bool {
    let is_new = announced.insert(peer, value) != Some(value);
    announced.retain(|brick, _| map.member(*brick).is_some());
    is_new
}

fn position_of(announced: &Announced, peer: BrickId, map: &SetMap) -> Position {
    let known = announced.get(&peer).zip(map.member(peer));
    known.filter(|(known, member)| known.0 == member.incarnation).map(|(known, _)| known.1).unwrap_or_default()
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

    /// Whether this replica keeps a bound for this very peer. It drops those of bricks that have left the map.
    pub(super) fn knows(&self, peer: BrickId) -> bool {
        self.bounds.contains_key(&peer)
    }

    /// Whether a peer knows of more than this replica had when they lost contact.
    pub(super) fn is_exceeded_by(&self, peer: BrickId, report: &Report) -> bool {
        self.bound(peer).is_some_and(|bound| match bound {
            Bound::LogEnd(end) => end < report.last_acked.max(report.primary_barrier),
            Bound::Barrier(barrier) => barrier < report.primary_barrier,
            Bound::PowerLoss { barrier, logged } => barrier < report.primary_barrier || logged < report.primary_synced,
        })
    }

    /// Whether this replica had not reached a position when it lost contact with a peer.
    pub(super) fn ended_before(&self, peer: BrickId, position: Position) -> bool {
        self.bound(peer).is_some_and(|bound| match bound {
            Bound::LogEnd(end) | Bound::Barrier(end) | Bound::PowerLoss { barrier: end, .. } => end < position,
        })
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
        if note(&mut self.barriers, peer, (incarnation, barrier), map) {
            self.changed(Unsaved::Write);
        }
    }

    pub(super) fn note_synced(&mut self, peer: BrickId, incarnation: u64, mark: Position, map: &SetMap) {
        if note(&mut self.synced, peer, (incarnation, mark), map) {
            self.changed(Unsaved::Write);
        }
    }

    /// The last barrier that a peer's current disk is known to have made durable.
    pub(super) fn barrier_of(&self, peer: BrickId, map: &SetMap) -> Position {
        position_of(&self.barriers, peer, map)
    }

    /// The last mark that it is known to have synced.
    pub(super) fn synced_of(&self, peer: BrickId, map: &SetMap) -> Position {
        position_of(&self.synced, peer, map)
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
