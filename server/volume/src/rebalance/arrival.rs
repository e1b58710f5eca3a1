//! The participants' side of a handover: the destination receives the object and becomes its home, dentry sets change
//! their claims, and sets with a copy of a directory note its new home.

use super::calls::{Edit, Reply};
use super::{Site, steps};
use crate::State;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Item, Outcome, Place, Step};
use brickfs_records::handover::{Arrival, HandoverStep, Image, Piece, Role};
use brickfs_records::meta::Position;
use brickfs_set as set;
use brickfs_set::admission::space::expect_object;
use brickfs_set::commit::Change;
use brickfs_set::directories::touches;
use brickfs_set::effects::Write;
use brickfs_set::transactions::participant;
use brickfs_set::transactions::participant::Prepared;
use brickfs_set::{SetEngine, Stop};
use std::ops::Range;

/// FALLOC_FL_PUNCH_HOLE with FALLOC_FL_KEEP_SIZE.
const PUNCH_HOLE: i32 = 3;

/// Whether a transaction may still act on an earlier life of the object here. A departure that is repeated after a
/// restart would remove what has come back.
fn is_in_use(engine: &SetEngine, gfid: &Gfid) -> bool {
    engine.held().acts_on(gfid) || engine.coordinator().unflushed_departures().any(|left| left == *gfid)
}

pub(super) fn stage(
    site: Site<'_>,
    (tx, from): (TxId, SetId),
    (gfid, kind): (Gfid, Kind),
    target: &[u8],
    bytes: u64,
) -> Result<Reply, Stop> {
    let mut state = site.volume.lock();
    let now = state.now();
    let engine = state.settled(site.set)?;
    if engine.is_in_doubt() || engine.transit().map.is_none() {
        return Err(Stop::UNAVAILABLE);
    }
    if engine.held().object_holder(&gfid) == Some(tx) {
        return Ok(Reply::Done);
    }
    if is_in_use(engine, &gfid) {
        return Ok(Reply::Busy);
    }
    match engine.store().meta(&gfid) {
        Ok(meta) if meta.home == site.set || meta.kind == Kind::Directory => return Err(Errno::EEXIST.into()),
        Ok(_) | Err(Errno::ESTALE) => {}
        Err(error) => return Err(error.into()),
    }
    expect_object(engine, bytes)?;
    steps::apply(engine, now, [HandoverStep::Stage { gfid, kind, from, target: target.to_vec() }])?;
    participant::hold_staged(engine, tx, from, gfid);
    engine.receive_round(gfid, 0);
    Ok(Reply::Done)
}

pub(super) fn edit(site: Site<'_>, (tx, gfid): (TxId, Gfid), round: u32, edit: &Edit) -> Result<Reply, Stop> {
    let mut state = site.volume.lock();
    let now = state.now();
    let engine = state.set(site.set)?;
    let is_own = engine.held().object_holder(&gfid) == Some(tx);
    engine.transit().receiving.get(&gfid).filter(|latest| is_own && **latest <= round).ok_or(Stop::UNAVAILABLE)?;
    engine.receive_round(gfid, round);
    match edit {
        Edit::Truncate(size) => {
            let (gfid, size) = (gfid.0, Some(*size));
            let step = Step::SetAttr { gfid, perm: None, uid: None, gid: None, size, atime: None, mtime: None };
            engine.commit(None, now, vec![step], Outcome::default())?;
        }
        Edit::Fill(piece) => fill(&mut state, site.set, gfid, piece)?,
        Edit::Reserve { size, ranges } => {
            ranges.iter().try_for_each(|range| reserve(&mut state, site.set, (gfid, *size), range))?
        }
        Edit::Replace(piece) => {
            let length = piece.end.saturating_sub(piece.start);
            if piece.data_bytes() < length {
                let punch = Step::Fallocate { gfid: gfid.0, mode: PUNCH_HOLE, offset: piece.start, length };
                engine.commit(None, now, vec![punch], Outcome::default())?;
            }
            fill(&mut state, site.set, gfid, piece)?;
        }
    }
    Ok(Reply::Done)
}

fn reserve(state: &mut State, set: SetId, (gfid, size): (Gfid, u64), range: &Range<u64>) -> Result<(), Stop> {
    let length = range.end.saturating_sub(range.start);
    let (now, mode) = (state.now(), if range.end > size { libc::FALLOC_FL_KEEP_SIZE } else { 0 });
    let step = Step::Fallocate { gfid: gfid.0, mode, offset: range.start, length };
    match state.set(set)?.commit(None, now, vec![step], Outcome::default()) {
        // This file system cannot reserve space beyond the end of a file.
        Ok(_) | Err(Stop::Failed(Errno::EOPNOTSUPP)) => Ok(()),
        Err(error) => Err(error),
    }
}

fn fill(state: &mut State, set: SetId, gfid: Gfid, piece: &Piece) -> Result<(), Stop> {
    for (offset, data) in &piece.extents {
        let now = state.now();
        let engine = state.set(set)?;
        let write = Write { gfid, offset: *offset, data, is_append: false };
        engine.commit_change(Change::write(None, now, write, Outcome::default()))?;
        engine.count_unflushed();
    }
    Ok(())
}

pub(super) fn hold(
    site: Site<'_>,
    (tx, from): (TxId, SetId),
    items: &[Item],
    image: Option<&Image>,
) -> Result<Reply, Stop> {
    let mut state = site.volume.lock();
    let arrival = items.iter().find_map(Item::arrival);
    // A client that this node does not know could not be told of the new home.
    if arrival.is_some_and(|(_, it)| !it.holders.iter().all(|client| state.clients.has_lease(client))) {
        return Ok(Reply::Busy);
    }
    let context = state.peer_context();
    let engine = state.settled(site.set)?;
    let is_receiving = |item: &Item| matches!(item, Item::Handover { role: Role::Receiving, .. });
    let is_repeated = engine.held().get(&tx).is_some_and(|holding| !holding.items.iter().all(is_receiving));
    if engine.is_in_doubt() || engine.transit().map.is_none() || is_repeated {
        return Err(Stop::UNAVAILABLE);
    }
    if let Some((gfid, arrival)) = arrival {
        if !make_way(engine, context.now, (tx, gfid), arrival)? {
            return Ok(Reply::Busy);
        }
        let image = Box::new(image.ok_or(Errno::EPROTO)?.clone());
        steps::apply(engine, context.now, [HandoverStep::Settle { gfid, image }])?;
    }
    match participant::prepare(engine, &context, tx, from, items)? {
        Some(Prepared { olds, is_held }) => Ok(Reply::Held { olds, is_held, life: engine.life() }),
        _ => Ok(Reply::Busy),
    }
}

/// Checks that the object can take its names here, and puts the copy of a directory at its name.
fn make_way(engine: &mut SetEngine, now: Timestamp, (tx, gfid): (TxId, Gfid), arrival: &Arrival) -> Result<bool, Stop> {
    for place in &arrival.places {
        if engine.takes_entries(&place.parent())? != Ok(true) || engine.native(&place.parent(), &place.name)?.is_some()
        {
            return Ok(false);
        }
    }
    if arrival.kind != Kind::Directory {
        // A restart or a failover since staging has lost the hold, and perhaps data.
        let is_staged = engine.held().object_holder(&gfid) == Some(tx) && engine.end_receiving(gfid);
        return if is_staged { Ok(true) } else { Err(Stop::UNAVAILABLE) };
    }
    let [place] = &arrival.places[..] else { return Err(Errno::EPROTO.into()) };
    if is_in_use(engine, &gfid) || !engine.store().has_dir(&gfid)? {
        return Ok(false);
    }
    if !engine.store().bears(&gfid, &place.parent(), &place.name)? {
        let known = engine.store().meta(&gfid)?.position;
        let follow =
            Step::Follow { gfid: gfid.0, to: place.clone(), position: Position { seq: known.seq + 1, ..known } };
        engine.commit(None, now, vec![follow], Outcome::default())?;
    }
    Ok(engine.store().bears(&gfid, &place.parent(), &place.name)?)
}

pub(super) fn follow(
    site: Site<'_>,
    home: SetId,
    (dir, to): (Gfid, &Place),
    position: Position,
) -> Result<Reply, Stop> {
    let mut state = site.volume.lock();
    let now = state.now();
    let engine = state.settled(site.set)?;
    if !engine.held().hands_over(&dir) && engine.store().meta(&dir).is_ok_and(|meta| meta.home == home) {
        set::directories::follow(engine, now, &dir, to, position)?;
    }
    Ok(Reply::Done)
}

/// Queues a new report of this set's subdirectory count, which the directory's home may have lost with the power.
/// A report that is queued already, as after a handover, is sent now.
pub(super) fn recount(site: Site<'_>, dir: &Gfid) -> Result<Reply, Stop> {
    site.with(|engine, _| {
        if engine.store().has_dir(dir)? {
            touches::hasten(engine, *dir);
            touches::note_recount(engine, *dir);
        }
        Ok(())
    })?;
    site.volume.tell_touches_later(site.set);
    Ok(Reply::Done)
}

/// Deletes the staged files of handovers that were aborted.
pub fn collect_garbage(site: Site<'_>) -> Result<(), Stop> {
    let orphans = site.with(|engine, _| match engine.is_settled() && engine.note_garbage(false) {
        true => Ok(engine.store().orphans()?),
        false => Ok(Vec::new()),
    })?;
    orphans.iter().try_for_each(|gfid| {
        site.with(|engine, now| match engine.store().meta(gfid) {
            Ok(meta) if meta.home != engine.id() => {
                engine.delete_orphan(now, gfid).inspect_err(|_| _ = engine.note_garbage(true))
            }
            _ => Ok(()),
        })
    })
}
