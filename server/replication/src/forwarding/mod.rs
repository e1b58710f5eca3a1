//! Sends bulk data along a chain of backups, so that it crosses each node's link once.
//!
//! ```text
//!   primary ── Forwarded ─▶ backup 1 ── Forwarded ─▶ backup 2
//!      ▲                       │                        │
//!      └────── Answered ───────┴────────────────────────┘
//! ```
//!
//! A backup passes the effect on, and then treats it as the primary's `Apply` in its own stream. It answers the primary
//! itself. For the protocol, the chain is therefore only a network that can lose, delay and reorder messages.
//!
//! What the chain changes is the blame for a delay, because the primary cannot tell whose fault a missing answer is. So it
//! takes a stalled chain down, sends the missing effects directly, and tries again after a growing pause. A backup counts as
//! slow only if it has depended on no other backup for the whole of `Options::slow_ms`. A chain that works
//! but is much slower than direct sending is taken down too (`flights`).

mod flights;

use crate::base::Base;
use crate::key::Key;
use crate::message::{Acked, Message, Ordered, Stream, ToMember};
use crate::position::Position;
use crate::primary::Primary;
use crate::stream::{MemberStream, Stage};
use brickfs_common::ids::{BrickId, NodeId};
use flights::Flights;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A chain has stalled when a backup has answered none of its forwarded effects for this long.
const STALL_MS: u64 = 1_000;
/// How often the pause doubles.
const DOUBLINGS_MAX: u32 = 5;
/// After this time without a stall, the next pause is the shortest one again.
const FORGIVEN_MS: u64 = 600_000;
/// The pause after an ordered query. It limits how often queries cause effects to be sent twice.
const QUERY_PAUSE_MS: u64 = 1_000;

/// Says what is bulk data. The chain adds a hop, which pays only if the primary's link is busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The least size of a forwarded effect.
    pub effect_bytes: usize,
    /// The least size of all unacknowledged effects, including that one.
    pub window_bytes: usize,
    /// The first pause after a stall.
    pub pause_ms: u64,
}

impl Limits {
    /// Those of `brickd`.
    pub const REAL: Limits = Limits { effect_bytes: 32 << 10, window_bytes: 256 << 10, pause_ms: 10_000 };
    /// Those of simulations, whose writes are small and whose chains stall often.
    pub const SMALL: Limits = Limits { effect_bytes: 2 << 10, window_bytes: 0, pause_ms: 100 };
}

/// An effect on its way along a chain.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Forwarded {
    /// The replica that has ordered it, and gets the answers.
    pub primary: BrickId,
    /// The receiver's stream.
    pub stream: Stream,
    /// The backups after the receiver, with their streams.
    pub onward: Vec<(BrickId, Stream)>,
    /// The effect.
    pub effect: Arc<Ordered>,
    /// What is acknowledged.
    pub acked: Acked,
}

impl Forwarded {
    /// Takes out the message for the next backup, if there is one.
    pub(crate) fn take_next(&mut self) -> Option<(BrickId, Message)> {
        let onward = std::mem::take(&mut self.onward);
        let (&(brick, stream), onward) = onward.split_first()?;
        Some((brick, Message::Forwarded(Forwarded { stream, onward: onward.to_vec(), ..self.clone() })))
    }

    /// What the primary would have sent the receiver directly.
    pub(crate) fn into_apply(self) -> ToMember {
        ToMember::Apply { effect: self.effect, is_dropped: false, acked: Some(self.acked) }
    }
}

/// A chain that was taken down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stall {
    /// The first backup in the chain that has fallen behind. The cause may be the link to it.
    pub brick: BrickId,
    /// For how long the primary sends directly.
    pub pause_ms: u64,
}

/// The primary's state.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    /// The node of the mount that has written last, if it runs on one.
    pub writer: Option<NodeId>,
    /// The last stall, until the driver has taken it.
    pub stall: Option<Stall>,
    flights: Flights,
    paused_until_ms: u64,
    /// The number of recent stalls, and the time of the last one.
    stalls: (u32, u64),
}

impl Chain {
    /// Notes that a backup has applied an effect.
    pub fn note_answer(&mut self, brick: BrickId, position: Position, now_ms: u64) {
        self.flights.note_answer(brick, position, now_ms);
    }
}

/// The effects that one backup is to get from another.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expected {
    unanswered: BTreeSet<Position>,
    /// When it answered one of them last, or began to expect some.
    progress_ms: u64,
    /// When it last expected any.
    last_ms: Option<u64>,
}

impl Expected {
    fn insert(&mut self, position: Position, now_ms: u64) {
        if self.unanswered.is_empty() {
            self.progress_ms = now_ms;
        }
        self.unanswered.insert(position);
    }

    pub fn note_answer(&mut self, position: Position, now_ms: u64) {
        if self.unanswered.remove(&position) {
            (self.progress_ms, self.last_ms) = (now_ms, Some(now_ms));
        }
    }

    fn take(&mut self, now_ms: u64) -> BTreeSet<Position> {
        if !self.unanswered.is_empty() {
            self.last_ms = Some(now_ms);
        }
        std::mem::take(&mut self.unanswered)
    }

    fn is_stalled(&self, now_ms: u64) -> bool {
        !self.unanswered.is_empty() && now_ms.saturating_sub(self.progress_ms) >= STALL_MS
    }

    /// Whether the backup has depended on another one within the last `period_ms`.
    pub fn is_recent(&self, now_ms: u64, period_ms: u64) -> bool {
        !self.unanswered.is_empty() || self.last_ms.is_some_and(|last_ms| now_ms.saturating_sub(last_ms) <= period_ms)
    }
}

impl Primary {
    /// Sends a new effect along the chain, if it is bulk data. Backups that are left out get it directly, as usual.
    pub(crate) fn forward(&mut self, base: &mut Base, effect: &Arc<Ordered>, now_ms: u64) {
        let is_bulk =
            |limits: Limits| effect.payload.len() >= limits.effect_bytes && self.window.bytes() >= limits.window_bytes;
        if !base.forwarding.is_some_and(is_bulk) || now_ms < self.chain.paused_until_ms {
            return;
        }
        let links = self.links(base, effect.position);
        let Some((&(first, stream), onward @ [_, ..])) = links.split_first() else { return };
        self.chain.flights.forget_ended(|position| self.window.is_in_doubt(position));
        let chain = links.iter().map(|(brick, _)| *brick).collect();
        if !self.chain.flights.begin(effect.position, chain, effect.payload.len(), now_ms) {
            return;
        }
        for (brick, _) in &links {
            let Some(stream) = self.streams.get_mut(brick) else { continue };
            if *brick == first {
                stream.note_sent(effect.position, Some(now_ms));
            } else {
                // Without a time, the stream does not take it for lost when a direct effect overtakes it.
                stream.note_sent(effect.position, None);
                stream.expected.insert(effect.position, now_ms);
            }
        }
        let (effect, onward) = (self.window.to_send(effect.clone()), onward.to_vec());
        base.send(
            first,
            Message::Forwarded(Forwarded { primary: base.me, stream, onward, effect, acked: base.acked() }),
        );
    }

    /// The backups that can take an effect from a chain, in its order. They follow the primary as in the set's list, which
    /// spreads the work of sets with different primaries evenly. The writer's node comes last, because it sends already.
    fn links(&self, base: &Base, position: Position) -> Vec<(BrickId, Stream)> {
        let mut members = Vec::from_iter(&base.map.members);
        let own = members.iter().position(|member| member.brick == base.me).unwrap_or(0);
        members.rotate_left(own);
        members.sort_by_key(|member| Some(member.node) == self.chain.writer);
        let can_link = |stream: &&MemberStream| {
            let applies = stream.owed.get(&position).is_some_and(|owed| !owed.is_dropped);
            applies && stream.stage == Stage::Equal && !stream.has_failed
        };
        let in_sync = members.into_iter().map(|member| member.brick).filter(|brick| base.map.in_sync.contains(brick));
        in_sync.filter_map(|brick| Some((brick, self.streams.get(&brick).filter(can_link)?.id))).collect()
    }

    /// Takes the chain down if it has stalled or drags, or if one of its backups is halfway to counting as slow.
    pub(crate) fn watch_chain(&mut self, base: &mut Base, now_ms: u64) {
        let Some(limits) = base.forwarding.filter(|_| now_ms >= self.chain.paused_until_ms) else { return };
        let slow_ms = base.options.slow_ms;
        let is_behind = |(brick, stream): &(&BrickId, &MemberStream)| {
            let oldest = stream.owed.keys().next().and_then(|position| self.window.get(*position));
            let owed_ms = oldest.map_or(0, |entry| now_ms.saturating_sub(entry.since_ms));
            let is_late = owed_ms.max(self.late_ms(**brick, now_ms)) > slow_ms / 2;
            stream.expected.is_stalled(now_ms) || is_late && stream.expected.is_recent(now_ms, slow_ms)
        };
        let behind = self.streams.iter().find(is_behind).map(|(brick, _)| *brick);
        let flights = &mut self.chain.flights;
        flights.forget_ended(|position| self.window.is_in_doubt(position));
        let behind = behind.map(|brick| flights.first_missing().unwrap_or(brick));
        let Some(brick) = behind.or(flights.dragging()) else { return };
        *flights = Flights::default();
        let (count, last_ms) = self.chain.stalls;
        let count = if now_ms.saturating_sub(last_ms) > FORGIVEN_MS { 0 } else { count };
        let pause_ms = limits.pause_ms << count.min(DOUBLINGS_MAX);
        (self.chain.stalls, self.chain.stall) = ((count + 1, now_ms), Some(Stall { brick, pause_ms }));
        self.send_directly(base, now_ms, pause_ms);
    }

    /// An ordered query fails at a backup that lacks an earlier effect on its keys. Beside a long write it would overtake
    /// such an effect every time, so the effects go directly, ahead of it.
    pub(crate) fn prepare_query(&mut self, base: &mut Base, keys: &[Key]) {
        let is_forwarding = self.streams.values().any(|stream| !stream.expected.unanswered.is_empty());
        if is_forwarding && !self.window.after(keys).is_empty() {
            self.send_directly(base, self.ticked_ms, QUERY_PAUSE_MS);
        }
    }

    fn send_directly(&mut self, base: &mut Base, now_ms: u64, pause_ms: u64) {
        self.chain.paused_until_ms = self.chain.paused_until_ms.max(now_ms + pause_ms);
        for (brick, stream) in &mut self.streams {
            for position in stream.expected.take(now_ms) {
                let Some(effect) = stream.note_sent(position, Some(now_ms)) else { continue };
                let (effect, acked) = (self.window.to_send(effect), Some(base.acked()));
                base.send(*brick, Message::ToMember(stream.id, ToMember::Apply { effect, is_dropped: false, acked }));
            }
        }
    }
}
