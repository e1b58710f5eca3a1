//! Tells the peers what this replica has made durable, so that they can expose a later restore of it (`history`).

use super::Member;
use crate::message::Message;
use crate::position::Position;

/// How often a replica repeats its announcements.
const ANNOUNCE_MS: u64 = 2_000;

impl Member {
    /// A sync has made the log's record of this mark durable. The next tick announces it, so a sync costs no message.
    pub fn note_synced_mark(&mut self, mark: Position) {
        if mark > self.synced_mark {
            (self.synced_mark, self.announce_at_ms) = (mark, self.announce_at_ms.map(|_| 0));
        }
    }

    /// Tells the in-sync peers the last barrier and synced mark. A peer that it has not met must keep those that it knows.
    pub(super) fn announce(&mut self, now_ms: u64) {
        if self.announce_at_ms.is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        self.announce_at_ms = Some(now_ms + ANNOUNCE_MS);
        let (map, flushed) = (self.base.map.clone(), self.base.journal.flushed());
        let Some(own) = map.member(self.base.me) else { return };
        for peer in map.in_sync.iter().filter(|peer| **peer != own.brick) {
            if self.base.history.has_met(*peer) {
                self.base.send(*peer, Message::Barrier { incarnation: own.incarnation, flushed });
                if self.synced_mark > flushed {
                    self.base.send(*peer, Message::SyncedMark { incarnation: own.incarnation, mark: self.synced_mark });
                }
            }
        }
    }
}
