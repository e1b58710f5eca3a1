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

impl Primary {
    /// The reply goes when every member that is needed has on its disk what was decided of an object up to now.
    pub fn sync(&mut self, base: &mut Base, now_ms: u64, object: Gfid, reply: ReplyId) {
        base.flushes_asked += 1;
        let number = base.flushes_asked;
        self.replies.hold(reply, Waits { sync: Some((number, object)), ..Waits::default() });
        let objects = self.replies.unsynced(self.own_sync);
        base.out.push(Action::Sync { asked: Flusher::Own(number), objects });
        self.go_on(base, now_ms);
    }

    /// Its own sync is done.
    pub fn synced_here(&mut self, base: &mut Base, now_ms: u64, number: u64) {
        self.own_sync = self.own_sync.max(number);
        self.go_on(base, now_ms);
    }

    /// Asks an equal member for the syncs that replies wait for.
    pub(super) fn ask_sync(&self, base: &mut Base, brick: BrickId, stream: &mut MemberStream, now_ms: u64) {
        let (asked, asked_ms) = stream.sync_asked;
        if let Some(number) = self.replies.wanted_sync().filter(|number| *number > stream.sync_done)
            && stream.stage == Stage::Equal
            && (asked < number || now_ms.saturating_sub(asked_ms) >= RESEND_MS)
        {
            stream.sync_asked = (number, now_ms);
            let (behind, objects) = (stream.owed.keys().copied().collect(), self.replies.unsynced(stream.sync_done));
            base.send(brick, Message::ToMember(stream.id, ToMember::Sync { number, behind, objects }));
        }
    }
}
