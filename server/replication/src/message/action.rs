//! What a member asks of its driver.

use super::{Message, Offer, Ordered, Stream};
use crate::compare::Topic;
use crate::full_heal::{Checkpoint, PageRequest, Side};
use crate::key::Key;
use crate::position::Position;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::membership::transition::SetChange;
use bytes::Bytes;
use std::sync::Arc;

/// Names a reply that waits with who drives the machine.
pub type ReplyId = u64;

/// Who asked for a flush, or for a sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flusher {
    /// The clock: a barrier.
    Clock,
    /// This primary, for the question of this number.
    Own(u64),
    /// The primary, in a stream, with a question of this number.
    Primary(Stream, BrickId, u64),
}

/// What a member's driver has to do. In order; `Log`, `Apply` and `Drop` before anything behind them is sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send a message to another member.
    Send {
        /// To whom.
        to: BrickId,
        /// What.
        message: Message,
    },
    /// Ask the manager for a change of membership, decided in this epoch.
    Ask {
        /// The epoch.
        epoch: u64,
        /// The change.
        change: SetChange,
    },
    /// A higher epoch was heard of: get the map.
    LookForMap,
    /// Log an effect and apply it (`is_dropped`: log it only), then call `Member::applied`.
    Apply {
        /// The stream it came in.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// The effect.
        effect: Arc<Ordered>,
        /// To be logged only.
        is_dropped: bool,
    },
    /// Log that a key is healed, take over the content, then call `Member::healed`.
    TakeOver {
        /// The stream it came in.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// Number of the heal.
        position: Position,
        /// What.
        key: Key,
        /// As the primary has it.
        content: Bytes,
    },
    /// Log that names are taken out, take them out, then call `Member::healed`.
    TakeOut {
        /// The stream it came in.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// Its number.
        position: Position,
        /// The names.
        keys: Vec<Key>,
    },
    /// Read what is here of a key and send it as `ToMember::Heal`, of data a bounded piece from the start of the range
    /// and the key of that piece. Nobody changes the key until it is healed. The driver may take its time, and may send an
    /// `Offer` instead. It then calls `Member::heal_sent` or `Member::heal_failed`.
    Heal {
        /// To whom.
        to: BrickId,
        /// In which stream.
        stream: Stream,
        /// Number of the heal.
        position: Position,
        /// What.
        key: Key,
    },
    /// Send the states of names as an `Offer`, then call `Member::heal_sent`.
    OfferNames {
        /// To whom.
        to: BrickId,
        /// In which stream.
        stream: Stream,
        /// The position of the step.
        position: Position,
        /// The names.
        keys: Vec<Key>,
    },
    /// Log an offer's keys as healed, call `Member::note_matched`, and answer with `ToPrimary::Matched`.
    Match {
        /// The stream it came in.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// The position of the step.
        position: Position,
        /// What the primary has.
        offer: Offer,
    },
    /// List a page of this brick, then call `Member::page_listed`.
    ListPage {
        /// The stream.
        stream: Stream,
        /// The brick at its other end.
        peer: BrickId,
        /// The role of this brick.
        side: Side,
        /// The page.
        request: PageRequest,
    },
    /// Store this for `Member::restore_checkpoint` in the next process. A failure only costs time.
    SaveCheckpoint(Box<Checkpoint>),
    /// Send the results that clients may still ask for as `ToMember::Results`.
    CopyResults {
        /// To whom.
        to: BrickId,
        /// In which stream.
        stream: Stream,
        /// Without those of these effects, which travel with them,
        except: Vec<Position>,
        /// and of effects from here on, which do so too: a driver may have decided some before it does this.
        below: Position,
    },
    /// Keep these results, durably as the log is, then say `ToPrimary::ResultsKept`.
    KeepResults {
        /// The stream.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// The results.
        content: Bytes,
    },
    /// Write into the log that all that is above the mark there is void, drop the results of these effects, then say
    /// `ToPrimary::Forgotten`.
    Forget {
        /// The stream.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// The effects; `None`: every result.
        positions: Option<Vec<Position>>,
    },
    /// Put these objects on the disk with their names, and the log; then call `Member::synced`.
    Sync {
        /// Who asked. Each question needs its own answer, in any order.
        asked: Flusher,
        /// The objects.
        objects: Vec<Gfid>,
    },
    /// Write into the log that these effects did not happen, and drop their results.
    ForgetOwn {
        /// The effects.
        positions: Vec<Position>,
    },
    /// Read these effects from the log and tell them as `ToPrimary::Fetched`.
    Fetch {
        /// The stream.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// Their positions.
        positions: Vec<Position>,
    },
    /// Log and apply an effect of another member, which counts from now on, and keep its result.
    Adopt {
        /// The effect.
        effect: Arc<Ordered>,
        /// All changes that this brick has before it are at or below this position.
        follows: Position,
    },
    /// Read these effects from the log and call `Member::loaded`.
    Load {
        /// Their positions.
        positions: Vec<Position>,
    },
    /// Tell the keys of the next objects that are here: to the primary as `ToPrimary::Listing`, or, where this is the
    /// primary, by `Member::listed`.
    List {
        /// The stream.
        stream: Stream,
        /// Whom to tell; oneself to compare with another member.
        to: BrickId,
        /// The member that is compared.
        of: BrickId,
        /// The first object.
        from: Gfid,
    },
    /// Read what is here of these keys and tell it as `ToPrimary::Compared`.
    Compare {
        /// The stream.
        stream: Stream,
        /// From whom.
        from: BrickId,
        /// Number of the question.
        number: u64,
        /// The keys.
        keys: Vec<Key>,
        /// What is asked.
        topic: Topic,
    },
    /// A member's answer to `Member::compare`; `None`: it has to be asked again.
    Compared {
        /// Whose.
        from: BrickId,
        /// Number of the question.
        number: u64,
        /// What it has.
        content: Option<Bytes>,
    },
    /// The log of this brick counts up to here. It goes with the next record, since a lower mark is always safe; only
    /// where a loss of power was noted it is kept at once, with that this is made good.
    KeepMark {
        /// The acked mark.
        mark: Position,
    },
    /// Note durably that the change index knows nothing below here.
    KeepFloor {
        /// The floor.
        floor: Position,
    },
    /// Flush everything, this mark with it, then call `Member::flushed` with the same.
    Flush {
        /// Who asked.
        asked: Flusher,
        /// The acked mark now.
        mark: Position,
    },
    /// The reply may go.
    Reply(ReplyId),
    /// This member does not lead any more: the reply must not go, the client asks again.
    DropReply(ReplyId),
    /// A key is free again: what waited may be tried, when all actions are done: nothing is decided before.
    Unlocked,
}
