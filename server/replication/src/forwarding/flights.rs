//! Times the effects in a chain. That shows how much the chain can carry, and whether it is slower than direct sending.
//!
//! A chain gets one effect at first, and then as much as it has carried in `BUDGET_MS`. More would queue up in a slow link and
//! delay the forwarder's heartbeats.

use crate::position::Position;
use brickfs_common::ids::BrickId;
use std::collections::BTreeMap;

const BUDGET_MS: u64 = 400;
/// A later backup that answers within this time of the first one never counts as a drag.
const LAG_MS: u64 = 20;
/// A chain is too slow once all its effects have dragged for this long.
const DRAG_MS: u64 = 1_000;
/// The writer's node decides the order of the backups, so a set has several chains.
const CHAINS_MAX: usize = 8;

#[derive(Debug)]
struct Flight {
    chain: Vec<BrickId>,
    /// The backups that have not answered.
    missing: Vec<BrickId>,
    bytes: usize,
    /// The size of all effects that were in flight with it when it was sent.
    queued_bytes: usize,
    sent_ms: u64,
    first_answer_ms: Option<u64>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Flights {
    all: BTreeMap<Position, Flight>,
    bytes: usize,
    /// How much each chain may have in flight.
    capacities: BTreeMap<Vec<BrickId>, usize>,
    /// The first and the last time of an unbroken series of effects that have dragged, and who answered last.
    drag: Option<(u64, u64, BrickId)>,
}

impl Flights {
    /// Takes an effect, unless the chain is full.
    pub fn begin(&mut self, position: Position, chain: Vec<BrickId>, bytes: usize, now_ms: u64) -> bool {
        let queued_bytes = self.bytes + bytes;
        if !self.all.is_empty() && self.capacities.get(&chain).is_none_or(|capacity| queued_bytes > *capacity) {
            return false;
        }
        let flight =
            Flight { missing: chain.clone(), chain, bytes, queued_bytes, sent_ms: now_ms, first_answer_ms: None };
        self.all.insert(position, flight);
        self.bytes = queued_bytes;
        true
    }

    /// Notes a backup's answer to any effect.
    pub fn note_answer(&mut self, brick: BrickId, position: Position, now_ms: u64) {
        let Some(flight) = self.all.get_mut(&position) else { return };
        flight.missing.retain(|other| *other != brick);
        if flight.chain.first() == Some(&brick) {
            flight.first_answer_ms.get_or_insert(now_ms);
        }
        let Some(first_ms) = flight.first_answer_ms.filter(|_| flight.missing.is_empty()) else { return };
        let Some(Flight { chain, bytes, queued_bytes, sent_ms, .. }) = self.all.remove(&position) else { return };
        self.bytes -= bytes;
        // Sent directly, each backup's copy would take about as long as the first one's has.
        let direct_ms = first_ms.saturating_sub(sent_ms) * chain.len() as u64;
        let is_drag = now_ms.saturating_sub(first_ms) > LAG_MS.max(2 * direct_ms);
        self.drag = is_drag.then(|| (self.drag.map_or(now_ms, |(since_ms, ..)| since_ms), now_ms, brick));
        if self.capacities.len() >= CHAINS_MAX && !self.capacities.contains_key(&chain) {
            self.capacities.clear();
        }
        let carried = (queued_bytes as u64 * BUDGET_MS / now_ms.saturating_sub(sent_ms).max(1)) as usize;
        let capacity = self.capacities.entry(chain).or_default();
        *capacity = carried.max(*capacity);
    }

    /// The backup behind a link that makes the chain much slower than direct sending.
    pub fn dragging(&self) -> Option<BrickId> {
        self.drag.filter(|(since_ms, last_ms, _)| last_ms.saturating_sub(*since_ms) >= DRAG_MS).map(|(.., brick)| brick)
    }

    /// The first backup in its chain that lacks the oldest effect.
    pub fn first_missing(&self) -> Option<BrickId> {
        self.all.values().next()?.missing.first().copied()
    }

    /// Forgets the effects that no longer wait for an answer, as after a backup has left.
    pub fn forget_ended(&mut self, is_awaited: impl Fn(Position) -> bool) {
        while let Some(oldest) = self.all.first_entry().filter(|oldest| !is_awaited(*oldest.key())) {
            self.bytes -= oldest.remove().bytes;
        }
    }
}
