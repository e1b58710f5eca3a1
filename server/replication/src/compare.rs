//! Members compared while everything goes on (`volume heal check` and `full`, `read-check`): a question about keys has a
//! place in the order of effects, as if it were one, and each member answers with what it has there.
//!
//! ```text
//! primary   ── e1 ── e2 ── [question: what is here of K?] ── e3 ──▶
//! member    ── e1 ── e2 ── [answers] ───────────────────────── e3 ──▶   the same state, or the members differ
//!              e1 ── e3 ── [not there: asked again]                     e2 is missing, or e3 touches K as well
//! ```
//!
//! So nothing is locked and no change in flight is taken for a difference. What differs is healed like what a member has
//! missed: it leaves in_sync first, for nothing is copied over a member that may have to lead (PROTOCOL 17, 18).

use super::base::Base;
use super::journal::Journal;
use super::key::{Key, overlap};
use super::message::{Message, ToMember};
use super::position::Position;
use super::primary::{Primary, may_have_joined, others};
use super::stream::Stage;
use brickfs_common::ids::BrickId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What an ordered query asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Topic {
    /// The whole state of the keys.
    States,
    /// Only what a read of a file depends on.
    Read,
    /// See `ToMember::Repair`.
    Repair(Bytes),
    /// The same, but it goes to the connected bricks that are being refilled. Their answers may lack any effect.
    Refilled(Bytes),
}

/// What becomes of a member that differs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Mending {
    /// It leaves in_sync and is healed of what differs too.
    Begun,
    /// The set cannot do without it: nothing is done.
    Needed,
    /// It is not in sync: it is healed, or will be, of what the change index says alone.
    NotInSync,
    /// Another member leads.
    NotPrimary,
}

impl Primary {
    /// Asks the members in sync what they have of these keys; who was asked. The caller reads its own state before
    /// anything else is decided. `None`: not now, one of them is not equal yet.
    pub(super) fn compare(&self, base: &mut Base, number: u64, keys: &[Key], topic: &Topic) -> Option<Vec<BrickId>> {
        if !self.is_whole(base) || base.journal.lost_power() {
            return None;
        }
        let (after, position) = (self.window.after(keys), Position::new(base.map.epoch, base.next_seq));
        let is_connected = |brick: &BrickId| self.streams.get(brick).is_some_and(|it| it.stage > Stage::Asking);
        let is_asked = |brick: &BrickId| match topic {
            Topic::Refilled(_) => base.map.fresh.contains(brick) && is_connected(brick),
            _ => base.map.in_sync.contains(brick),
        };
        let asked: Vec<BrickId> = others(base).filter(is_asked).collect();
        for brick in &asked {
            let id = self.streams.get(brick)?.id;
            let (after, keys) = (after.clone(), keys.to_vec());
            let question = match topic.clone() {
                Topic::Repair(content) | Topic::Refilled(content) => {
                    ToMember::Repair { number, position, after, keys, content }
                }
                Topic::Read => ToMember::See { number, position, after, keys },
                Topic::States => ToMember::Compare { number, position, after, keys },
            };
            base.send(*brick, Message::ToMember(id, question));
        }
        Some(asked)
    }

    /// A member in sync has something else of these keys than this one.
    pub(super) fn mend(&mut self, base: &Base, brick: BrickId, keys: &[Key]) -> Mending {
        let is_in_sync = base.map.in_sync.contains(&brick) && brick != base.me;
        match self.differing.get_mut(&brick) {
            // It is leaving, or is being healed already: these too.
            Some(differing) if !may_have_joined(base, brick) => {
                differing.extend(keys);
                let stream = self.streams.get_mut(&brick).filter(|stream| !is_in_sync && stream.stage > Stage::Asking);
                stream.into_iter().for_each(|stream| stream.plan.add(keys));
                Mending::Begun
            }
            _ if !is_in_sync => Mending::NotInSync,
            _ if base.map.in_sync.len() <= base.map.min_in_sync() => Mending::Needed,
            _ => {
                self.differing.entry(brick).or_default().extend(keys);
                Mending::Begun
            }
        }
    }
}

/// Whether a member is at the place of a question: everything before it is here, nothing of the keys after it.
pub(super) fn is_at(journal: &Journal, position: Position, after: &[Position], keys: &[Key]) -> bool {
    let is_passed = |(_, touched, _): (Position, &[Key], _)| overlap(touched, keys);
    // A mark that is beyond the question came with something later.
    journal.mark() < position
        && after.iter().all(|before| journal.has(*before))
        && !journal.above(position.below()).any(is_passed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Did;
    use brickfs_common::ids::Gfid;

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    #[test]
    fn a_member_answers_at_the_place_of_the_question_only() {
        let key = |id: u8| Key::Object { gfid: Gfid([id; 16]) };
        let mut journal = Journal::default();
        journal.note(at(1), &[key(1)], Did::Applied);
        assert!(is_at(&journal, at(3), &[at(1)], &[key(1)]));
        assert!(!is_at(&journal, at(3), &[at(1), at(2)], &[key(1)]), "something before it is missing");
        journal.note(at(4), &[key(2)], Did::Applied);
        assert!(is_at(&journal, at(3), &[at(1)], &[key(1)]), "what came later is another key's");
        assert!(!is_at(&journal, at(3), &[], &[key(1), key(2)]));
        journal.note(at(3), &[key(1)], Did::Applied);
        assert!(!is_at(&journal, at(3), &[at(1)], &[key(1)]));
        journal.set_mark(at(4));
        assert!(!is_at(&journal, at(4), &[], &[key(9)]));
    }
}
