//! What an fsync asks of a set: one object on the disks of all members that are needed (R1; PROTOCOL 35). A flush would do, but
//! it waits for all that anybody has written to their file systems. So syncs go beside flushes, with numbers of their own, and
//! move no barrier: after a loss of power their objects are in doubt like all others, and the same on whoever leads.
//!
//! ```text
//!   sync n ─▶ here, and to each equal member: "the objects of all that wait, up to n, behind these effects" ─▶ Synced n
//! ```
//!
//! A later question names what earlier ones still wait for, so its answer is theirs too, and any of them may be lost.

use super::base::Base;
use super::message::{Action, Flusher, Message, ReplyId, ToMember};
use super::primary::Primary;
use super::replies::Waits;
use super::stream::{MemberStream, RESEND_MS, Stage};
use crate::ids::{BrickId, Gfid};

/// No object has this ID, and a replica that cannot sync an object flushes its brick. Unlike `ToMember::Flush`, such a sync
/// does not tell it that it is equal.
const WHOLE_BRICK: Gfid = Gfid([0; 16]);

impl Primary {
    /// The reply goes when every member that is needed has on its disk what was decided of an object up to now. Without an
    /// object it is a flush of the whole set.
    pub fn sync(&mut self, base: &mut Base, now_ms: u64, object: Option<Gfid>, reply: ReplyId) {
        let is_in_heal =
            |stream: &MemberStream| stream.stage != Stage::Equal && (stream.needs_results || stream.lacks_only_data);
        match base.map.in_sync.iter().filter_map(|brick| self.streams.get(brick)).any(is_in_heal) {
            true => self.replies.defer(reply, object, self.window.all_in_doubt()),
            false => self.begin_sync(base, object, reply),
        }
        self.go_on(base, now_ms);
    }

    /// Numbers a sync or a flush, and starts it on this brick.
    pub(super) fn begin_sync(&mut self, base: &mut Base, object: Option<Gfid>, reply: ReplyId) {
        base.flushes_asked += 1;
        let (number, asked) = (base.flushes_asked, Flusher::Own(base.flushes_asked));
        let (sync, flush) = (object.map(|object| (number, object)), object.is_none().then_some(number));
        self.replies.hold(reply, Waits { sync, flush, ..Waits::default() });
        base.out.push(match object {
            Some(_) => Action::Sync { asked, objects: self.replies.unsynced(self.own_sync) },
            None => Action::Flush { asked, mark: base.journal.mark() },
        });
    }

    /// Its own sync is done.
    pub fn synced_here(&mut self, base: &mut Base, now_ms: u64, number: u64) {
        self.own_sync = self.own_sync.max(number);
        self.go_on(base, now_ms);
    }

    /// Asks a member for the syncs that replies wait for. One that is healed in place gets the flushes this way too.
    pub(super) fn ask_sync(&self, base: &mut Base, brick: BrickId, stream: &mut MemberStream, now_ms: u64) {
        let mut flush = None;
        if stream.stage != Stage::Equal {
            stream.flush_done = stream.flush_done.max(stream.sync_done);
            flush = self.replies.wanted_flush().filter(|number| *number > stream.flush_done);
        }
        let (asked, asked_ms) = stream.sync_asked;
        if let Some(number) = self.replies.wanted_sync().max(flush).filter(|number| *number > stream.sync_done)
            && stream.allows_service()
            && (asked < number || now_ms.saturating_sub(asked_ms) >= RESEND_MS)
        {
            stream.sync_asked = (number, now_ms);
            let (behind, mut objects) =
                (stream.owed.keys().copied().collect(), self.replies.unsynced(stream.sync_done));
            objects.extend(flush.map(|_| WHOLE_BRICK));
            base.send(brick, Message::ToMember(stream.id, ToMember::Sync { number, behind, objects }));
        }
    }
}
