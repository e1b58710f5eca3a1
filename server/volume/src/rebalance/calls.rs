//! What sets ask each other when a volume is resized. It travels as postcard, so the order of variants and fields is the
//! format. A set that is asked never asks a third one.

use super::{
    Site, agreement, arrival, driver, inquiry, locate, overflow, owner, parts, relink, results, steps, stranded, sweep,
    xattrs,
};
use crate::data::throttle;
use crate::recovery::lost_copies;
use brickfs_common::attr::Kind;
use brickfs_common::cluster::elastic::{SetFacts, Survey};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_common::layout::generation::Layout;
use brickfs_records::effect::{Item, Old, Place};
use brickfs_records::handover::{Image, Piece, Xattrs};
use brickfs_records::meta::Position;
use brickfs_set::Stop;
use brickfs_set::admission::space::Capacity;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

pub use super::pages::Cursor;

/// A question or an order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Call {
    /// What the set has under a name that it may not own any more.
    Former { place: Place },
    /// The set's space and its node's mounts. `full` is a set that is sending its new files elsewhere.
    Facts { full: Option<SetId> },
    /// Whether the set is the home of an object that `client` is looking for.
    Locate { gfid: Gfid, client: Option<ClientId> },
    /// Starts receiving a file of `bytes` allocated bytes.
    Stage { tx: TxId, from: SetId, gfid: Gfid, kind: Kind, target: Vec<u8>, bytes: u64 },
    /// Changes the data of a staged file.
    Edit { tx: TxId, gfid: Gfid, round: u32, edit: Edit },
    /// Prepares a handover. The destination gets the object's image with it.
    Hold { tx: TxId, from: SetId, items: Vec<Item>, image: Option<Image> },
    /// Whether the set has prepared a handover.
    Holds { tx: TxId },
    /// Takes over the root directory's attributes during the freeze of `step`.
    TakeRoot { step: u64, image: Image },
    /// As `PeerCall::Follow`, unless the directory has left `home` since.
    Follow { home: SetId, dir: Gfid, to: Place, position: Position },
    /// What the set has of a directory whose home was lost.
    Remains { dir: Gfid },
    /// A page of what would move under a layout.
    Survey { from: Cursor, layout: Layout, is_leaving: bool },
    /// A page of the names that lead to these sets.
    NamesOn { after: Option<Gfid>, sets: BTreeSet<SetId> },
    /// The directory's home is to be told again how many subdirectories the set has in it, after a power loss or a handover.
    Recount { dir: Gfid },
    /// A page of the striped files that are homed on the set.
    StripedFiles { from: Cursor },
    /// A page of the parts that the set holds.
    Parts { after: Option<Gfid> },
    /// Whether any in-sync replica has a file. `Presence::Copy` means that only backups do. Since peer protocol 3.
    LocateOnReplicas { gfid: Gfid },
    /// The set's bytes, inodes and limits; `full` as in `Facts`. This and the later calls need cluster version 7.
    Capacity { full: Option<SetId> },
    /// Whether the set has reported how much it has to move in `step`. `Busy` if not.
    HasCounted { step: u64 },
    /// Moves some names of a file whose handover is committed.
    Relink(relink::Order),
    /// Extended attributes that did not fit into an image.
    Xattrs { of: xattrs::Owner, xattrs: Xattrs },
    /// Results of requests that a leaving set has run.
    Results(Vec<results::Copied>),
    /// The directory's home may have lost it. If so, the set rescues what it has in it.
    RepairCopy { dir: Gfid },
    /// `Busy` if the set awaits a recovery scan.
    IsScanned,
    /// A page of the directories that are homed on the set and in which it counts subdirectories of another one.
    SubdirCounts { of: SetId, from: Gfid },
}

impl Call {
    /// See `PeerCall::subjects`. A name may leave its source only when no mount can use a listing of the destination that
    /// lacks it.
    pub fn subjects(&self) -> Vec<Gfid> {
        match self {
            Call::Hold { tx, .. } => vec![Gfid(tx.0)],
            Call::Relink(order) => vec![order.file()],
            _ => Vec::new(),
        }
    }
}

/// A change of a staged file's data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Edit {
    /// Sets the size.
    Truncate(u64),
    /// Writes to a range that has no data yet.
    Fill(Piece),
    /// Replaces a range, holes included.
    Replace(Piece),
    /// Reserves space in a file of this size, or beyond its end. Needs cluster version 7.
    Reserve { size: u64, ranges: Vec<Range<u64>> },
}

/// Where an object is, as one set sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Presence {
    /// The set is not its home, and has no part of it.
    Absent,
    /// The set is its home.
    Home,
    /// It is being handed over, or the client has to announce it first.
    InTransit,
    /// The set has a copy of the directory under a name.
    Copy,
}

/// The answer to a `Call`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Done.
    Done,
    /// Something else is using the object or its name.
    Busy,
    /// To `Former`.
    Name(Old),
    /// To `Facts`.
    Facts(SetFacts),
    /// To `Locate` and `Remains`.
    Presence(Presence),
    /// To `Hold`: what the names were, whether anything is held, and the set's life.
    Held { olds: Vec<Old>, is_held: bool, life: u64 },
    /// To `Holds`.
    Holds(bool),
    /// To `Survey`, with where the next page starts.
    Survey(Survey, Option<Cursor>),
    /// To `NamesOn`: how many there are, the paths of the first ones, and where the next page starts.
    Names { count: u64, paths: Vec<String>, next: Option<Gfid> },
    /// To `StripedFiles`: the files with their paths, and where the next page starts.
    StripedFiles(Vec<(Gfid, String)>, Option<Cursor>),
    /// To `Parts`.
    Parts(Vec<(Gfid, u64)>),
    /// To `Capacity`.
    Capacity(Capacity),
    /// To `SubdirCounts`: the directories with their counts, and where the next page starts.
    SubdirCounts(Vec<(Gfid, u32)>, Option<Gfid>),
}

impl Call {
    /// The version of the peer protocol that introduced the call.
    pub fn version(&self) -> u32 {
        match self {
            Call::LocateOnReplicas { .. } | Call::Capacity { .. } | Call::HasCounted { .. } => 3,
            Call::Results(_) | Call::RepairCopy { .. } | Call::IsScanned | Call::SubdirCounts { .. } => 3,
            Call::Relink(_) | Call::Xattrs { .. } | Call::Edit { edit: Edit::Reserve { .. }, .. } => 3,
            _ => 2,
        }
    }

    /// Whether the answer takes a walk over the brick, which must not run on the thread that serves clients.
    pub fn is_slow(&self) -> bool {
        matches!(self, Call::Survey { .. } | Call::NamesOn { .. } | Call::StripedFiles { .. } | Call::Parts { .. })
            || matches!(self, Call::SubdirCounts { .. })
    }
}

/// Answers a call to a set that is led here.
pub async fn serve(site: Site<'_>, call: &Call) -> Result<Reply, Stop> {
    match call {
        Call::Former { place } => owner::answer_former(site, place),
        Call::Facts { full } => overflow::answer_facts(site, *full).map(Reply::Facts),
        Call::Locate { gfid, client } => locate::answer(site, gfid, *client).map(Reply::Presence),
        Call::LocateOnReplicas { gfid } => {
            Box::pin(agreement::locate_on_replicas(site, *gfid)).await.map(Reply::Presence)
        }
        Call::Stage { tx, from, gfid, kind, target, bytes } => {
            arrival::stage(site, (*tx, *from), (*gfid, *kind), target, *bytes)
        }
        Call::Edit { tx, gfid, round, edit } => {
            let reply = arrival::edit(site, (*tx, *gfid), *round, edit)?;
            // Later rounds are not slowed, because clients may be waiting for them.
            if let Edit::Fill(piece) = edit {
                throttle::wait(site.volume, ObjectRef { gfid: *gfid, home: site.set }, piece.data_bytes()).await;
            }
            Ok(reply)
        }
        Call::Hold { tx, from, items, image } => arrival::hold(site, (*tx, *from), items, image.as_ref()),
        Call::Holds { tx } => site.with(|engine, _| Ok(Reply::Holds(engine.held().get(tx).is_some()))),
        Call::TakeRoot { step, image } => steps::take_root(site, *step, image),
        Call::Follow { home, dir, to, position } => arrival::follow(site, *home, (*dir, to), *position),
        Call::Remains { dir } => sweep::answer_remains(site, dir).map(Reply::Presence),
        Call::Recount { dir } => arrival::recount(site, dir),
        Call::Survey { from, layout, is_leaving } => inquiry::survey_page(site, *from, layout, *is_leaving),
        Call::StripedFiles { from } => parts::files_page(site, *from),
        Call::Parts { after } => parts::parts_page(site, *after),
        Call::Capacity { full } => overflow::answer_capacity(site, *full).map(Reply::Capacity),
        Call::HasCounted { step } => Ok(if driver::has_counted(site, *step)? { Reply::Done } else { Reply::Busy }),
        Call::Relink(order) => relink::serve(site, order).map(|()| Reply::Done),
        Call::Xattrs { of, xattrs } => xattrs::add(site, *of, xattrs).map(|()| Reply::Done),
        Call::Results(copied) => results::store(site, copied),
        Call::IsScanned => site.with(|engine, _| Ok(if engine.is_in_doubt() { Reply::Busy } else { Reply::Done })),
        Call::SubdirCounts { of, from } => lost_copies::counts_page(site, *of, *from),
        Call::RepairCopy { dir } => stranded::repair_copy(site, *dir),
        Call::NamesOn { after, sets } => inquiry::names_page(site, *after, sets),
    }
}
