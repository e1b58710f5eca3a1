//! What the members of a set say to each other, and what a member asks of who drives it.

mod action;

use super::forwarding::Forwarded;
use super::full_heal::{Checkpoint, Page, PageRequest};
use super::key::Key;
use super::pace::Pace;
use super::position::Position;
use super::space::{DiskReport, FreeSpace};
pub use action::{Action, Flusher, ReplyId};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid};
use brickfs_common::membership::lease::{Grant, GrantRequest};
use brickfs_common::spliced::Spliced;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// One stretch of what a primary sends to one member. A later one ends all earlier ones: what of those is still on its
/// way is refused (R2, PROTOCOL 3). `run` grows with each process of a brick.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Stream {
    /// The epoch.
    pub epoch: u64,
    /// The primary's process.
    pub run: u64,
    /// Counts the streams of this process.
    pub number: u64,
    /// The member's process whose report the stream goes on from; 0 until there is one. Another process of the member may
    /// have lost what was reported, and must not go on with it.
    pub member: u64,
}

impl Stream {
    /// As it was begun.
    pub fn begun(self) -> Stream {
        Stream { member: 0, ..self }
    }
}

/// Who asked for an effect, and under which number (R6).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The client.
    pub client: ClientId,
    /// Its request number.
    pub number: u64,
}

/// An effect in its place in the order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ordered {
    /// Its place.
    pub position: Position,
    /// What it touches.
    pub keys: Vec<Key>,
    /// Effects that overlap it, not known to be everywhere: a member applies it behind them (PROTOCOL 21).
    pub after: Vec<Position>,
    /// Who asked.
    pub request: Option<Request>,
    /// The effect itself, with the data of a write: the machines do not look into it.
    pub payload: Spliced,
}

/// What a record of a member's log says that the member did.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Did {
    /// It applied the effect.
    Applied,
    /// It kept the result and left the effect out: some of its keys are to be healed (PROTOCOL 17).
    Dropped,
    /// It took over what the primary has of the keys.
    Healed,
    /// What it did counts no more: it was not in sync, and the primary of now does not know of it (PROTOCOL 2).
    Void,
}

/// A record above a member's acked mark.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reported {
    /// Its position.
    pub position: Position,
    /// What it touched.
    pub keys: Vec<Key>,
    /// What the member did.
    pub did: Did,
}

/// What a member says when a stream begins: its acked mark, never its highest position (PROTOCOL 2), and all that it
/// did above.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The process that says it.
    pub run: u64,
    /// Everything up to here was applied by every member in sync, and here.
    pub mark: Position,
    /// Up to here it is on the member's disk.
    pub flushed: Position,
    /// What its log has above the mark.
    pub records: Vec<Reported>,
    /// Its host lost power and nobody has made it equal since: only what was flushed counts (PROTOCOL 19).
    pub lost_power: bool,
    /// Objects that may have changed since the last barrier, after a loss of power: found by their ctime.
    pub scanned: Vec<Key>,
    /// There is more than could be told: only a full compare helps.
    pub is_cut: bool,
    /// It is an older copy that somebody put back: what it has is nobody's source (R7).
    pub is_older_copy: bool,
    /// Its host lost power, and it has been healed in part since: its keys are of different times.
    pub is_torn: bool,
    /// The newest effect that it has applied and knows to be acked (`rollback`). Release 0.1.0 ends the message before
    /// this field.
    #[serde(deserialize_with = "default_unless_sent")]
    pub last_acked: Position,
    /// The last durable barrier that the primary has announced to it (`history`). Release 0.2.0 ends the message before this field.
    #[serde(deserialize_with = "default_unless_sent")]
    pub primary_barrier: Position,
    /// How far an interrupted full heal has come. Release 0.3.0 ends the message before this field.
    #[serde(deserialize_with = "default_unless_sent")]
    pub checkpoint: Option<Box<Checkpoint>>,
    /// The last synced mark that the primary has announced to it (`history`). Release 0.4.0 ends the message before this field.
    #[serde(deserialize_with = "default_unless_sent")]
    pub primary_synced: Position,
}

fn default_unless_sent<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// What is acked, as a member that is equal is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Acked {
    /// The acked mark.
    pub mark: Position,
    /// Below here nobody's change index counts: all members have flushed it, or what changed is not known any more.
    pub floor: Position,
}

/// A member's answer to an effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberOutcome {
    /// It is in its log, and applied or dropped as it was told.
    Done,
    /// Its disk said no to what the primary's took (R8).
    Refused(Errno),
}

/// From the primary to a member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToMember {
    /// A stream begins: say what you have.
    Begin,
    /// An effect. With `is_dropped` it goes into the log only. `acked` comes with it, if it counts for this member.
    Apply {
        /// The effect.
        effect: Arc<Ordered>,
        /// Some of its keys are not healed here: keep the result only (PROTOCOL 17).
        is_dropped: bool,
        /// What is acked.
        acked: Option<Acked>,
    },
    /// What the primary has of a key.
    Heal {
        /// Its place in the order; a second one of this number changes nothing.
        position: Position,
        /// The key.
        key: Key,
        /// What it is, as the store of the primary tells the store of the member.
        content: Bytes,
    },
    /// Takes names out of the way before others are put in (PROTOCOL 17, first pass).
    TakeOut {
        /// Its place in the order.
        position: Position,
        /// The names.
        keys: Vec<Key>,
    },
    /// Results that clients may still ask for (R6): those that the member does not have.
    Results {
        /// As the primary's table tells the member's.
        content: Bytes,
    },
    /// What the member did above its mark counts no more: its keys are healed. Results of effects that did not happen
    /// are to be dropped (PROTOCOL 3).
    Forget {
        /// Their positions; `None`: all results go, the primary's come later.
        positions: Option<Vec<Position>>,
    },
    /// Say these effects whole: the primary does not have them.
    Fetch {
        /// Their positions.
        positions: Vec<Position>,
    },
    /// What is acked.
    Mark(Acked),
    /// Flush everything, once these effects are here: they are on their way.
    Flush {
        /// Number of the question.
        number: u64,
        /// What is to be in the log before the flush begins.
        behind: Vec<Position>,
        /// What is acked: a joiner knows the floor before it is in sync.
        acked: Acked,
    },
    /// Say every key that you have: a full compare. What changed before this position the member cannot tell others
    /// any more.
    List {
        /// Its place in the order.
        position: Position,
        /// The objects from here on, as many as a message takes.
        from: Gfid,
    },
    /// Say what you have of these keys at this place of the order (`compare`).
    Compare {
        /// Number of the question.
        number: u64,
        /// Its place: what has this position or a later one comes behind it.
        position: Position,
        /// Effects on these keys that come before it.
        after: Vec<Position>,
        /// The keys.
        keys: Vec<Key>,
    },
    /// The same for a read that waits: only what that depends on is told (`read-check`).
    See {
        /// Number of the question.
        number: u64,
        /// Its place.
        position: Position,
        /// What comes before it.
        after: Vec<Position>,
        /// The file, and the part of its data.
        keys: Vec<Key>,
    },
    /// Put these objects on the disk, once these effects are here (`syncs`).
    Sync {
        /// Number of the question.
        number: u64,
        /// What is to be applied before.
        behind: Vec<Position>,
        /// Its object. A cumulative question also has those of all unanswered ones.
        objects: Vec<Gfid>,
    },
    /// Like `Compare`, for a step in the repair of damaged data.
    Repair {
        /// The number of the query.
        number: u64,
        /// Its position in the order of effects.
        position: Position,
        /// The effects on the keys that precede it.
        after: Vec<Position>,
        /// The keys that must not have changed since.
        keys: Vec<Key>,
        /// The step, in the driver's encoding.
        content: Bytes,
    },
    /// A step of a heal in which the replica keeps what is right already.
    Offer {
        /// Its place in the order.
        position: Position,
        /// What the primary has.
        offer: Offer,
    },
    /// Asks for a page of a full heal's listing.
    ListPage {
        /// The replica's change index knows nothing before this.
        floor: Position,
        /// The page.
        request: PageRequest,
    },
    /// The progress of a full heal, which the replica stores.
    Checkpoint(Box<Checkpoint>),
}

/// What a replica compares with its own state. The bytes are in the store's encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Offer {
    /// The digests of a range of data. The replica changes nothing.
    Data(Key, Bytes),
    /// Names with their states. The replica takes out those that it cannot make equal yet, and those without a state.
    Names(Vec<(Key, Option<Bytes>)>),
}

/// From a member to the primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ToPrimary {
    /// What it has, at the beginning of a stream.
    Report(Box<Report>),
    /// It did what it was told with this effect.
    Answered {
        /// The effect.
        position: Position,
        /// Whether it could.
        outcome: MemberOutcome,
        /// The space that is left, if it was looked at.
        free: Option<FreeSpace>,
    },
    /// A heal or a taking out is done.
    Healed {
        /// Its number.
        position: Position,
        /// What was healed: of the end of a file it may be less than was asked for.
        keys: Vec<Key>,
    },
    /// The results are kept.
    ResultsKept,
    /// What did not happen is forgotten.
    Forgotten,
    /// Effects that the primary asked for.
    Fetched {
        /// The effects, with the data of writes as they are here now.
        effects: Vec<Ordered>,
    },
    /// Everything that was there at the question is on the disk.
    Flushed {
        /// Number of the question; 0: nobody has asked.
        number: u64,
        /// Up to this acked mark.
        flushed: Position,
    },
    /// The keys that it has of some of its objects, in the order of their ids.
    Listing {
        /// From where it was asked to.
        from: Gfid,
        /// The keys.
        keys: Vec<Key>,
        /// From where to go on; `None`: that is all.
        next: Option<Gfid>,
    },
    /// A message of a stream that is over; the epoch that is in force there (R2).
    Stale {
        /// The epoch.
        epoch: u64,
    },
    /// What it has of the keys that it was asked to compare.
    Compared {
        /// Number of the question.
        number: u64,
        /// As its store tells it; `None`: it was not at that place any more, or not yet.
        content: Option<Bytes>,
    },
    /// The objects of a `Sync` are on the disk.
    Synced {
        /// Number of the question.
        number: u64,
    },
    /// The answer to an `Offer`.
    Matched {
        /// Its position.
        position: Position,
        /// The names or ranges that are equal now.
        equal: Vec<Key>,
        /// For data, the ranges that differ. For names, the objects that have lost one.
        other: Vec<Key>,
    },
    /// The answer to `ListPage`.
    Page(Box<Page>),
}

/// A message between members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Message {
    /// To a member, of a stream.
    ToMember(Stream, ToMember),
    /// To the primary, of a stream.
    ToPrimary(Stream, ToPrimary),
    /// The primary asks for a grant (R5).
    Request(GrantRequest),
    /// A member grants.
    Grant(Grant),
    /// A member that is out says to the primary that its brick is open: it may be caught up.
    Here,
    /// A member describes its file system.
    Disk(DiskReport),
    /// The report that a member gave in this stream lacks an acked effect (`rollback`).
    RolledBack(Stream),
    /// A backup needed space from its reserve for an overwrite.
    CopiedOnWrite,
    /// A replica announces its last durable barrier (`history`).
    Barrier {
        /// The replica's disk.
        incarnation: u64,
        /// The barrier's mark.
        flushed: Position,
    },
    /// The report that a replica gave in this stream shows acknowledged changes which the set has lost (`rollback`).
    Diverged(Stream),
    /// A backup asks for the repair of these pieces, each given by its file and its number.
    Damaged(Vec<(Gfid, u64)>),
    /// An effect has shown that a brick was edited, so a backup asks for a comparison of the whole set (`conflict`).
    Differed,
    /// A backup's disk is behind with its writes, or has caught up.
    Pace(Option<Pace>),
    /// A replica announces the last mark that a sync has made durable in its log (`history`).
    SyncedMark {
        /// The replica's disk.
        incarnation: u64,
        /// The mark.
        mark: Position,
    },
    /// Bulk data, from the primary or from another backup.
    Forwarded(Forwarded),
}
