//! What the home of a striped file asks the sets that hold its pieces. The calls travel as postcard, so the order of
//! variants and fields is the format. Each can be repeated, and one of an earlier intent changes nothing.

use super::unsynced::Term;
use super::{creation, fencing};
use crate::data::file_io;
use crate::quotas::surveys;
use crate::rebalance::locate;
use crate::{PeerCall, PeerReply, State, Volume, replication};
use brickfs_common::attr::{Attr, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{ObjectRef, WriteFlags};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::stripes::{Marker, Stripes, is_partial, piece_of};
use brickfs_records::effect::{Outcome, Step};
use brickfs_records::stripe_record::{Intent, Record, STRIPE_XATTR};
use brickfs_replication::key::{Key, TO_END};
use brickfs_set::admission::rules::part_permits;
use brickfs_set::admission::space::expect_object;
use brickfs_set::quotas::limits;
use brickfs_set::replication::{disks, durability, flush};
use brickfs_set::{Asker, SetEngine, Stop};
use bytes::Bytes;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The asker of a write that no client has sent to this set. No result is kept for it.
const NO_CLIENT: Asker = Asker { client: ClientId([0; 16]), request: 0 };

/// Other requests have the thread for this long after each step of a large truncation.
const SHORTEN_PAUSE: Duration = Duration::from_millis(1);

/// A question or an order about one piece. ESTALE: the set does not hold it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The piece.
    pub gfid: Gfid,
    /// What to do with it.
    pub action: Action,
}

/// What a `Call` asks for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Its attributes and its record.
    Look,
    /// Gives a part its share of intent `number`, and syncs it. With `create_in`, a missing part is created, unless the
    /// layout generation is another one by now or the intent has ended.
    Resize { number: u64, share: Intent, create_in: Option<u64> },
    /// Writes appended data, unless the piece has seen a later intent than `number`.
    Write { number: u64, offset: u64, data: Bytes },
    /// Whether the set takes changes now, and has room for a new part if it `creates` one. Suspends the part's permit.
    Check { creates: bool },
    /// Deletes a part.
    Delete,
    /// As `Check`. It is answered with the piece if a truncation to `size` would remove data that may have been synced.
    CheckCut { size: u64 },
    /// As `Resize`, without the sync. A file that `grows` keeps the space that is reserved beyond its end.
    ResizeUnsynced { number: u64, share: Intent, grows: bool },
    /// The file systems of the set's replicas. The piece does not matter.
    Disks,
    /// From a part to the head: whether clients may change the part, and with which fencing token.
    Permit,
    /// Makes a part forget its fencing token, and ignore the appends up to the number `abandoned`.
    Fence { abandoned: u64 },
    /// Gives a part the project `to` and syncs it, if it has the project `from`.
    Tag { from: u32, to: u32 },
}

impl Action {
    /// The version of the peer protocol that introduced it.
    pub fn version(&self) -> u32 {
        match self {
            Action::Look | Action::Resize { .. } | Action::Write { .. } | Action::Check { .. } | Action::Delete => 2,
            Action::CheckCut { .. } | Action::ResizeUnsynced { .. } | Action::Disks => 3,
            Action::Permit | Action::Fence { .. } | Action::Tag { .. } => 3,
        }
    }
}

/// A piece as its set has it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Found {
    /// Its attributes.
    pub attr: Attr,
    /// Its record; the default one if it has none.
    pub record: Record,
}

impl Found {
    pub(super) fn object(&self) -> ObjectRef {
        ObjectRef { gfid: self.attr.gfid, home: self.attr.home }
    }
}

/// Asks the set that `piece` names.
pub(super) async fn send(volume: &Volume, piece: ObjectRef, action: Action) -> Result<PeerReply, Stop> {
    if volume.lock().map.is_retired(piece.home) {
        return Err(Errno::ESTALE.into());
    }
    let call = Call { gfid: piece.gfid, action };
    match volume.is_here(piece.home) {
        true => serve(volume, piece.home, call).await,
        false => volume.world().send(piece.home, PeerCall::Stripe(Box::new(call))).await,
    }
}

/// The same for an action that is answered with the piece or with nothing.
pub(super) async fn ask(volume: &Volume, piece: ObjectRef, action: Action) -> Result<Option<Found>, Stop> {
    match send(volume, piece, action).await? {
        PeerReply::Piece(found) => Ok(Some(*found)),
        PeerReply::Done => Ok(None),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Asks a file's home on behalf of one of its parts, which may be on another group. `None` if the file is gone.
pub(super) async fn send_to_home(volume: &Volume, file: ObjectRef, action: Action) -> Result<Option<PeerReply>, Stop> {
    match send(volume, file, action.clone()).await {
        Err(Stop::Failed(Errno::ESTALE)) => match locate::find(volume, file.gfid, None).await? {
            Some(home) => send(volume, ObjectRef { home, ..file }, action).await.map(Some),
            None => Ok(None),
        },
        reply => reply.map(Some),
    }
}

/// A piece, if it is on the set that `piece` names.
pub(super) async fn look(volume: &Volume, piece: ObjectRef) -> Result<Option<Found>, Stop> {
    ask(volume, piece, Action::Look).await.or_else(|error| if error == Errno::ESTALE { Ok(None) } else { Err(error) })
}

/// A piece, wherever it is. `None` only if every set that could have it has denied that.
pub(super) async fn find(volume: &Volume, piece: ObjectRef) -> Result<Option<Found>, Stop> {
    let found = look(volume, piece).await?;
    if found.is_some() || !volume.lock().map.has_moves() {
        return Ok(found);
    }
    let Some(home) = locate::find(volume, piece.gfid, None).await? else { return Ok(None) };
    look(volume, ObjectRef { home, ..piece }).await?.map(Some).ok_or(Stop::UNAVAILABLE)
}

/// The parts of a file, in order.
pub(super) async fn find_parts(volume: &Volume, stripes: Stripes, file: ObjectRef) -> Result<Vec<Option<Found>>, Stop> {
    try_join_all(stripes.parts().map(|part| find(volume, stripes.piece(file, part)))).await
}

/// Answers a call to a set of this node, once all its replicas have what the answer stands on.
pub async fn serve(volume: &Volume, set: SetId, call: Call) -> Result<PeerReply, Stop> {
    let piece = ObjectRef { gfid: call.gfid, home: set };
    if let Action::ResizeUnsynced { number, .. } = call.action
        && fencing::is_overtaken(&mut volume.lock(), piece, number) == Ok(true)
    {
        return Err(Stop::UNAVAILABLE);
    }
    if let Action::Resize { number, share, .. } | Action::ResizeUnsynced { number, share, .. } = call.action {
        while shorten(volume, piece, number, share) == Ok(true) {
            if !replication::driver::settle_reply(volume, set).await {
                return Err(Stop::UNAVAILABLE);
            }
            tokio::time::sleep(SHORTEN_PAUSE).await;
        }
    }
    let answer = match call.action {
        Action::Permit => fencing::grant_permit(volume, piece).await,
        Action::Write { .. } => write(volume, piece, &call.action).await,
        Action::Resize { number, create_in: Some(generation), .. } => match act(volume, piece, &call.action) {
            Err(Stop::Failed(Errno::ESTALE)) => {
                let created = Box::pin(creation::create(volume, piece, number, generation)).await;
                created.and_then(|()| act(volume, piece, &call.action))
            }
            answer => answer,
        },
        _ => act(volume, piece, &call.action),
    };
    if matches!(call.action, Action::Disks) {
        return answer;
    }
    if answer.is_ok() && matches!(call.action, Action::Resize { .. } | Action::Tag { .. }) {
        sync(volume, piece).await?;
    }
    if replication::driver::settle_reply(volume, set).await { answer } else { Err(Stop::UNAVAILABLE) }
}

/// Calls between sets are not parked, so this one makes the surveys that a quota needs: for the usage, for a
/// reservation, and before a refusal.
async fn write(volume: &Volume, piece: ObjectRef, action: &Action) -> Result<PeerReply, Stop> {
    limits::forget(volume.lock().set(piece.home)?, NO_CLIENT.client, NO_CLIENT.request);
    for _ in 0..4 {
        let answer = act(volume, piece, action);
        if !matches!(answer, Err(Stop::Retry(_))) || !Box::pin(surveys::run_now(volume, piece.home)).await {
            return answer;
        }
    }
    act(volume, piece, action)
}

/// Frees the end of a large part, as `truncation` does for plain files. False once the rest can be freed in one go. An
/// error is left to `act`, which meets it too.
fn shorten(volume: &Volume, part: ObjectRef, number: u64, share: Intent) -> Result<bool, Stop> {
    let state = &mut *volume.lock();
    let found = read(state, part)?;
    let is_due = state.map.is_part(part.gfid) && found.record.number < number;
    let next = state.set(part.home)?.store().next_truncation(&part.gfid, share.size)?;
    let Some(size) = next.filter(|_| is_due) else { return Ok(false) };
    truncate(volume, state, &found, Intent { size, ..share }, false).map(|()| true)
}

fn act(volume: &Volume, piece: ObjectRef, action: &Action) -> Result<PeerReply, Stop> {
    let state = &mut *volume.lock();
    if usize::from(piece.home.0) >= state.map.sets.len() || !state.is_here(piece.home) {
        return Err(Stop::UNAVAILABLE);
    }
    if matches!(action, Action::Resize { .. } | Action::ResizeUnsynced { .. } | Action::Delete | Action::Fence { .. })
        && !state.map.is_part(piece.gfid)
    {
        return Err(Errno::EPROTO.into());
    }
    if matches!(action, Action::Check { .. } | Action::CheckCut { .. }) {
        part_permits::suspend(state.set(piece.home)?, piece.gfid);
    }
    if let Action::Check { creates } = action {
        if !creates {
            // A part that has moved has its permit on another set.
            read(state, piece)?;
        }
        return check(state.set(piece.home)?, *creates).map(|()| PeerReply::Done);
    }
    if matches!(action, Action::Disks) {
        let set = &state.map.sets[usize::from(piece.home.0)];
        let here = set.member(set.primary).map(|primary| primary.node);
        return disks::disks_of(state.set(piece.home)?, here).map(PeerReply::Disks);
    }
    let found = read(state, piece)?;
    match action {
        Action::Look => return Ok(PeerReply::Piece(Box::new(found))),
        Action::CheckCut { size } => {
            check(state.set(piece.home)?, false)?;
            if cuts_synced_data(volume, state, &found, *size)? {
                return Ok(PeerReply::Piece(Box::new(found)));
            }
        }
        Action::Resize { number, share, .. } | Action::ResizeUnsynced { number, share, .. }
            if found.record.number < *number =>
        {
            // The record comes last, so a crash in between repeats the truncation.
            truncate(volume, state, &found, *share, matches!(action, Action::ResizeUnsynced { grows: true, .. }))?;
            store(state, piece, Record { number: *number, ..Record::default() })?;
            part_permits::resume(state.set(piece.home)?, piece.gfid);
            if matches!(action, Action::Resize { .. }) {
                note_synced_cut(volume, state, piece, share.size)?;
            }
        }
        Action::Write { number, offset, data } if found.record.number <= *number => {
            check_overwrite(volume, state, piece, (*offset, offset.saturating_add(data.len() as u64)))?;
            file_io::write(state, (NO_CLIENT, None), piece, *offset, data, WriteFlags::default())?;
        }
        Action::Resize { .. } | Action::ResizeUnsynced { .. } | Action::Write { .. } => {}
        Action::Check { .. } | Action::Disks | Action::Permit => {}
        Action::Fence { abandoned } => {
            part_permits::revoke_token(state.set(piece.home)?, piece.gfid);
            if (1..=*abandoned).contains(&found.record.number) {
                store(state, piece, Record { number: abandoned.saturating_add(1), ..Record::default() })?;
            }
        }
        Action::Tag { from, to } => super::projects::tag_part(state, &found, *from, *to)?,
        Action::Delete => {
            let now = state.now();
            let engine = state.set(piece.home)?;
            engine.delete_orphan(now, &piece.gfid)?;
            if engine.disk().is_orphan(&piece.gfid) {
                return Err(Stop::UNAVAILABLE);
            }
        }
    }
    Ok(PeerReply::Done)
}

pub(super) fn term_of(state: &mut State, set: SetId) -> Result<Term, Stop> {
    let engine = state.set(set)?;
    Ok((set, engine.epoch(), engine.life()))
}

/// Notes that a piece has got its share of a synced intent.
pub(super) fn note_synced_cut(volume: &Volume, state: &mut State, piece: ObjectRef, size: u64) -> Result<(), Stop> {
    term_of(state, piece.home).map(|term| volume.shared.unsynced_tails.begin(piece.gfid, term, size))
}

/// Whether a piece has data beyond `size` that may have been promised to be durable.
pub(super) fn cuts_synced_data(volume: &Volume, state: &mut State, found: &Found, size: u64) -> Result<bool, Stop> {
    let term = term_of(state, found.attr.home)?;
    Ok(size < found.attr.size && !volume.shared.unsynced_tails.covers(&found.attr.gfid, term, size))
}

fn check(engine: &mut SetEngine, creates: bool) -> Result<(), Stop> {
    engine.check_available()?;
    if creates { expect_object(engine, 0) } else { Ok(()) }
}

/// A piece that is homed on a set of this node. `Retry` while it is being handed over.
pub(super) fn read(state: &mut State, piece: ObjectRef) -> Result<Found, Stop> {
    let engine = state.set(piece.home)?;
    if engine.transit().is_sealed(&piece.gfid) || engine.held().brings(&piece.gfid) {
        return Err(Stop::UNAVAILABLE);
    }
    let attr = engine.store().attr(&piece.gfid)?;
    if attr.home != piece.home {
        return Err(Errno::ESTALE.into());
    }
    // The flags are written after the record, so they say whether it counts.
    let record = match is_partial(&attr) {
        true => Record::decode(&engine.store().xattr(&piece.gfid, STRIPE_XATTR)?)?,
        false => Record::default(),
    };
    let intent = record.intent.filter(|_| Marker::of(&attr) == Marker::Resizing);
    Ok(Found { attr, record: Record { intent, ..record } })
}

/// Stores the record of a piece, for no client.
pub(super) fn store(state: &mut State, piece: ObjectRef, record: Record) -> Result<(), Stop> {
    commit(state, piece.home, record.step(piece.gfid)?)
}

pub(super) fn commit(state: &mut State, set: SetId, step: Step) -> Result<(), Stop> {
    let now = state.now();
    state.commit(set, None, now, vec![step], Outcome::default()).map(drop)
}

/// Gives a piece its size and modification time. A truncation to the same size frees the space that is reserved beyond
/// it, so that is skipped if the file `grows`.
pub(super) fn truncate(
    volume: &Volume,
    state: &mut State,
    found: &Found,
    Intent { size, mtime }: Intent,
    grows: bool,
) -> Result<(), Stop> {
    let piece = found.object();
    check_overwrite(volume, state, piece, (size, TO_END))?;
    // The file's access time is the latest of its pieces', and a new part has not been read.
    let atime = (found.record.number == 0 && piece_of(piece.gfid) != 0).then(Timestamp::default);
    let (gfid, size, mtime) = (piece.gfid.0, (!grows || size != found.attr.size).then_some(size), Some(mtime));
    commit(state, piece.home, Step::SetAttr { gfid, perm: None, uid: None, gid: None, size, atime, mtime })?;
    Ok(())
}

/// `Retry` until the log of a replicated set names the piece as one whose old data changes (`replication::overwrites`).
fn check_overwrite(volume: &Volume, state: &mut State, piece: ObjectRef, (start, end): (u64, u64)) -> Result<(), Stop> {
    if state.set(piece.home)?.may_write_over(&[Key::Data { gfid: piece.gfid, start, end }]) {
        return Ok(());
    }
    flush::name_overwritten(volume, state, piece.home);
    Err(Stop::UNAVAILABLE)
}

/// Makes one piece durable on all replicas of a set that is led here.
pub async fn sync(volume: &Volume, piece: ObjectRef) -> Result<(), Stop> {
    tracing::trace!(gfid = %piece.gfid, "syncing a piece");
    durability::sync_object(volume, piece).await
}
