//! What sets say to each other: the questions and orders, and their answers. Travels between nodes as postcard, so the order of
//! variants and fields is the form.

use super::rebalance::calls::{Call, Reply};
use super::stripes::pieces;
use super::{coding, quotas, snapshots};
use brickfs_common::attr::Attr;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, CopyOf, Item, Old, Place, TouchedAt};
use brickfs_records::meta::Position;
use brickfs_set::admission::rules::PeerAccess;
use brickfs_set::replication::disks::SetDisks;
use brickfs_set::transactions::coordinator::TxState;
use brickfs_set::transactions::power_loss::Phase;
use serde::{Deserialize, Serialize};

/// A question or order from one set to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerCall {
    /// What a dentry set knows of a name, once no transaction holds it.
    Look { place: Place },
    /// Where a directory is and what its children inherit; of its home. A patient one waits for what moves it.
    Describe { dir: Gfid, is_patient: bool },
    /// Whether this set has a directory, once nothing closes it.
    HasDir { dir: Gfid },
    /// Makes copies of directories, the outermost first, unless a directory was closed since `closings`.
    MakeCopies { closings: u64, copies: Vec<(Place, CopyOf)> },
    /// Whether an object bears a name; of its home. `Busy`: not now, but what took the name may still be undone.
    Confirm { gfid: Gfid, place: Place },
    /// Attributes of an object; of its home.
    GetAttr { gfid: Gfid },
    /// Holds the items of a transaction. A patient one waits for what stands in the way of names.
    Prepare { tx: TxId, coordinator: SetId, items: Vec<Item>, is_patient: bool },
    /// Answers when none of the items is held any more.
    Await { tx: TxId, items: Vec<Item> },
    /// The transaction is decided. The items are repeated for a set that has lost its preparation.
    Finish { tx: TxId, is_committed: bool, items: Vec<Item> },
    /// What the transaction parked is needed no more.
    Release { tx: TxId },
    /// Flushes everything that this set has applied to its disk.
    Barrier,
    /// What became of a transaction; of its coordinator.
    Ask { tx: TxId },
    /// Entries of a directory changed at the asking set; of its home (PROTOCOL 28).
    Touch { dir: Gfid, set: SetId, touch: TouchedAt, subdirs: Option<u32> },
    /// The object has lost the name since the dentry set was asked for it: its claim goes, unless something
    /// was done to names there since (`SetEngine::name_changes`).
    DropClaim { place: Place, gfid: Gfid, name_changes: u64 },
    /// A name without a claim gets one, if it is still what it was when it was looked at.
    Reclaim { place: Place, old: Old, claim: Claim },
    /// What children of a directory inherit has changed (PROTOCOL 27).
    Inherit { copy: CopyOf },
    /// A directory was renamed at its home (PROTOCOL 26).
    Follow { dir: Gfid, to: Place, position: Position },
    /// Takes the volume's lock on directory renames; of the root's home (PROTOCOL 25).
    LockRenames { tx: TxId, coordinator: SetId },
    /// Gives it back.
    UnlockRenames { tx: TxId },
    /// What this set has decided that concerns a set that lost power, and what it holds for that one: a page of it, in
    /// the order of the transactions. What is not decided yet never will be.
    Outbox { by: SetId, after: TxId },
    /// Makes `lost+found`, unless its name has something. A claim of it may have been denied, as of
    /// `SetEngine::name_changes`.
    MakeLostAndFound { denied: Option<(Claim, u64)> },
    /// A part of add-brick, rebalance or remove-brick.
    Elastic(Box<Call>),
    /// A call about one piece of a striped file.
    Stripe(Box<pieces::Call>),
    /// The access ACL of an object; of its home.
    AccessAcl { gfid: Gfid },
    /// `Prepare` for a change that the mount `author` will apply to its own cache.
    PrepareFor { author: [u8; 16], tx: TxId, coordinator: SetId, items: Vec<Item>, is_patient: bool },
    /// `Touch`, likewise.
    TouchFor { author: [u8; 16], dir: Gfid, set: SetId, touch: TouchedAt, subdirs: Option<u32> },
    /// A call about quotas.
    Quota(Box<quotas::calls::Call>),
    /// A call about a snapshot. It may go to a backup.
    Snapshot(snapshots::Call),
    /// A question to a sealed image. The host answers it, not a set.
    Image(crate::images::Call),
    /// Makes this set's names and attributes durable, without the data of its files.
    SyncNames,
    /// A call to one brick about its fragments. Since cluster version 10.
    Fragment(Box<coding::Call>),
}

impl PeerCall {
    /// Whether the call changes something for the one request that waits for it.
    pub fn has_author(&self) -> bool {
        matches!(self, PeerCall::Prepare { .. } | PeerCall::Touch { touch: TouchedAt { is_late: false, .. }, .. })
    }

    /// The form that tells another node the author.
    pub fn with_author(self, ClientId(author): ClientId) -> PeerCall {
        match self {
            PeerCall::Prepare { tx, coordinator, items, is_patient } => {
                PeerCall::PrepareFor { author, tx, coordinator, items, is_patient }
            }
            PeerCall::Touch { dir, set, touch, subdirs } => PeerCall::TouchFor { author, dir, set, touch, subdirs },
            other => other,
        }
    }

    /// Undoes `with_author`.
    pub fn split_author(self) -> (PeerCall, Option<ClientId>) {
        match self {
            PeerCall::PrepareFor { author, tx, coordinator, items, is_patient } => {
                (PeerCall::Prepare { tx, coordinator, items, is_patient }, Some(ClientId(author)))
            }
            PeerCall::TouchFor { author, dir, set, touch, subdirs } => {
                (PeerCall::Touch { dir, set, touch, subdirs }, Some(ClientId(author)))
            }
            other => (other, None),
        }
    }

    /// The objects or the transaction whose changes a client could learn of through this call or its answer.
    pub fn subjects(&self) -> Vec<Gfid> {
        match self {
            PeerCall::Prepare { tx, items, .. } => {
                let parent =
                    |item: &Item| if let Item::Name { place, .. } = item { Some(place.parent()) } else { None };
                items.iter().filter_map(parent).chain([Gfid(tx.0)]).collect()
            }
            PeerCall::Finish { tx, .. } | PeerCall::Ask { tx } => vec![Gfid(tx.0)],
            PeerCall::Look { place } | PeerCall::Reclaim { place, .. } => vec![place.parent()],
            PeerCall::Confirm { gfid, .. } | PeerCall::DropClaim { gfid, .. } => vec![*gfid],
            PeerCall::GetAttr { gfid } | PeerCall::AccessAcl { gfid } => vec![*gfid],
            PeerCall::Touch { dir, .. } | PeerCall::Describe { dir, .. } => vec![*dir],
            PeerCall::Inherit { copy } => vec![Gfid(copy.gfid)],
            PeerCall::Elastic(call) => call.subjects(),
            _ => Vec::new(),
        }
    }

    /// How far a set must have recovered from a power loss to answer correctly.
    pub fn needed_phase(&self) -> Phase {
        match self {
            PeerCall::Confirm { .. } => Phase::Naming,
            PeerCall::Look { .. } | PeerCall::Prepare { .. } | PeerCall::LockRenames { .. } => Phase::Settled,
            PeerCall::Describe { .. } | PeerCall::HasDir { .. } | PeerCall::MakeCopies { .. } => Phase::Settled,
            PeerCall::DropClaim { .. } | PeerCall::Reclaim { .. } | PeerCall::Follow { .. } => Phase::Settled,
            PeerCall::MakeLostAndFound { .. } | PeerCall::PrepareFor { .. } => Phase::Settled,
            PeerCall::GetAttr { .. } | PeerCall::Touch { .. } | PeerCall::Inherit { .. } => Phase::Asking,
            // What was let go would look like lost, were it asked for before and answered after that.
            PeerCall::Release { .. } => Phase::Naming,
            PeerCall::AccessAcl { .. } | PeerCall::TouchFor { .. } | PeerCall::Quota(_) => Phase::Asking,
            PeerCall::Await { .. } | PeerCall::Finish { .. } | PeerCall::Snapshot(_) | PeerCall::Image(_) => {
                Phase::Asking
            }
            PeerCall::Barrier | PeerCall::SyncNames | PeerCall::Ask { .. } | PeerCall::Outbox { .. } => Phase::Asking,
            PeerCall::UnlockRenames { .. } | PeerCall::Elastic(_) | PeerCall::Stripe(_) => Phase::Asking,
            PeerCall::Fragment(_) => Phase::Asking,
        }
    }

    /// Whether its answer may have to wait for the end of a transaction.
    pub fn may_wait(&self) -> bool {
        match self {
            PeerCall::Look { .. } | PeerCall::Describe { .. } | PeerCall::HasDir { .. } => true,
            PeerCall::MakeCopies { .. } | PeerCall::Confirm { .. } | PeerCall::Await { .. } => true,
            PeerCall::LockRenames { .. } => true,
            PeerCall::Prepare { is_patient, .. } | PeerCall::PrepareFor { is_patient, .. } => *is_patient,
            PeerCall::Finish { .. } | PeerCall::Release { .. } | PeerCall::UnlockRenames { .. } => false,
            PeerCall::Ask { .. } | PeerCall::Outbox { .. } | PeerCall::Barrier | PeerCall::Touch { .. } => false,
            PeerCall::GetAttr { .. } | PeerCall::DropClaim { .. } | PeerCall::Reclaim { .. } => false,
            PeerCall::Inherit { .. } | PeerCall::Follow { .. } | PeerCall::MakeLostAndFound { .. } => false,
            PeerCall::Elastic(_) | PeerCall::Snapshot(_) | PeerCall::Image(_) | PeerCall::Fragment(_) => false,
            PeerCall::Quota(call) => matches!(**call, quotas::calls::Call::TagDirectory { .. }),
            PeerCall::Stripe(call) => matches!(call.action, pieces::Action::Permit),
            PeerCall::AccessAcl { .. } | PeerCall::TouchFor { .. } | PeerCall::SyncNames => false,
        }
    }

    /// Whether its answer waits for the disk for long.
    pub fn is_slow(&self) -> bool {
        match self {
            PeerCall::Elastic(call) => call.is_slow(),
            PeerCall::Quota(call) => call.is_slow(),
            other => matches!(other, PeerCall::Barrier),
        }
    }
}

/// A directory as its home describes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Described {
    /// Its parent directory.
    pub parent: ObjectRef,
    /// Its name there.
    pub name: Vec<u8>,
    /// What a copy has of it.
    pub copy: CopyOf,
}

/// The answer to a `PeerCall`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerReply {
    /// Done.
    Done,
    /// To `Finish`, `Release` and `Barrier`: done, in this life of the set (`SetEngine::life`).
    DoneIn { life: u64 },
    /// To `Look`, with `SetEngine::name_changes`.
    Name { old: Old, name_changes: u64 },
    /// To `HasDir`: whether it has; how often a directory was closed here that was not.
    HasDir { has_it: bool, closings: u64 },
    /// To `Describe`.
    Described(Box<Described>),
    /// To `Confirm`: the attributes if it does; to `GetAttr` and `Touch`, if there is such an object.
    Attr(Option<Box<Attr>>),
    /// To `Prepare`: what the names were, in the order of the `Name` items; whether anything is held.
    Prepared { olds: Vec<Old>, is_held: bool },
    /// To `Prepare`: something is held by another transaction.
    Busy,
    /// To `Ask`.
    Tx(TxState),
    /// To `Outbox`: transactions with what the asker has to do if this set has committed them, `None` if they are held
    /// here for the asker to decide. There are no more behind them if `is_end`.
    Outbox { told: Vec<(TxId, Option<Vec<Item>>)>, is_end: bool },
    /// To `MakeLostAndFound`.
    Made { gfid: Gfid },
    /// To `Elastic`.
    Elastic(Box<Reply>),
    /// To `Stripe`.
    Piece(Box<pieces::Found>),
    /// To `AccessAcl`: the value of the extended attribute, if the object has it.
    AccessAcl(Option<Vec<u8>>),
    /// To `Stripe`: the file systems of the set's replicas.
    Disks(SetDisks),
    /// To `Stripe`: the file's fencing token.
    Token(u64),
    /// To `Quota`.
    Quota(Box<quotas::calls::Reply>),
    /// To `Snapshot`.
    Snapshot(snapshots::Reply),
    /// To `Image`.
    Image(crate::images::Reply),
    /// To `Fragment`.
    Fragment(Box<coding::Reply>),
}

impl PeerCall {
    /// The call as the rules of its set see it.
    pub fn access(&self) -> PeerAccess<'_> {
        match self {
            PeerCall::Prepare { coordinator, items, .. } => PeerAccess::Prepare(items, *coordinator),
            PeerCall::Release { tx } => PeerAccess::Release(tx),
            PeerCall::MakeCopies { copies, .. } => PeerAccess::MakeCopies(copies.len()),
            PeerCall::Look { place } | PeerCall::Reclaim { place, .. } => PeerAccess::Name(place),
            PeerCall::Confirm { gfid, place } => PeerAccess::Confirm(gfid, place),
            PeerCall::GetAttr { gfid } => PeerAccess::Attributes(gfid),
            PeerCall::Describe { dir, .. } => PeerAccess::Describe(dir),
            PeerCall::Touch { dir, .. } => PeerAccess::Touch(dir),
            PeerCall::Inherit { copy } => PeerAccess::Inherit(copy),
            _ => PeerAccess::Other,
        }
    }
}
