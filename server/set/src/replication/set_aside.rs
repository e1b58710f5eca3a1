//! Keeps the files that a heal removes without proof of their deletion, and reports them. `brickfs_replication::absence`
//! decides, and `brickfs_store::aside` stores them.

use super::shard::Shard;
use super::{disks, heal};
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_common::health::{BrickStatus, Cause, Fault};
use brickfs_common::ids::BrickId;
use brickfs_common::size_text::size;
use brickfs_common::versions::CLUSTER_VERSION_0_5;
use brickfs_replication::absence::{Absence, Doubt};
use brickfs_replication::key::Key;
use brickfs_store::aside::{Room, days_kept};
use bytes::Bytes;

/// Begins a state that has an `Absence` attached. The store's own states begin with a small version number.
const ATTACHED: u8 = 0xab;

/// Puts an explanation before the state that a heal sends.
fn attach(absence: Absence, state: Bytes) -> Bytes {
    postcard::to_vec(&(ATTACHED, absence)).map(|head| [&head[..], &state[..]].concat().into()).unwrap_or(state)
}

/// Undoes `attach`. Anything else is left to the store, which refuses what it cannot decode.
pub(super) fn detach(content: &[u8]) -> (Option<Absence>, &[u8]) {
    let attached = content.strip_prefix(&[ATTACHED]).and_then(|rest| postcard::take_from_bytes(rest).ok());
    attached.map_or((None, content), |(absence, state)| (Some(absence), state))
}

/// On the primary: adds to the state of a missing object why it is missing.
pub(super) fn explain(engine: &SetEngine, to: BrickId, key: &Key, state: Bytes) -> Bytes {
    let (Key::Object { gfid } | Key::Touch { gfid }, Some(replica)) = (key, engine.replica()) else { return state };
    match replica.history_file.cluster_version() >= CLUSTER_VERSION_0_5 && engine.store.says_gone(&state) {
        true => attach(replica.member.explain_absence(to, *gfid), state),
        false => state,
    }
}

/// On the replica: sets a file aside unless it was deleted. For such a directory it returns the objects in it. They lose
/// their names, and no index would make them dirty.
pub(super) fn before_removal(engine: &mut SetEngine, key: &Key, absence: Option<Absence>) -> Result<Vec<Key>, Errno> {
    if let (Key::Object { gfid } | Key::Touch { gfid }, Some(_)) = (key, absence)
        && engine.store.lacks_object(gfid)
    {
        let room = room(engine)?;
        engine.store.set_aside(gfid, Doubt::Unconfirmed, room)?;
    }
    let unproven = absence.filter(|absence| *absence != Absence::Deleted);
    let (Key::Object { gfid } | Key::Touch { gfid }, Some(absence), Some(replica)) = (key, unproven, engine.replica())
    else {
        return Ok(Vec::new());
    };
    let journal = replica.member.journal();
    let (mark, lost_power, is_full) = (journal.mark(), journal.lost_power(), journal.is_full_copy());
    if let Some(doubt) = engine.store.file_worth_keeping(gfid).and_then(|file| absence.judge(file, mark, lost_power)) {
        let room = room(engine)?;
        engine.store.set_aside(gfid, doubt, room)?;
    }
    // A full heal visits every object, and the answer to a `Touch` has them already.
    if is_full || matches!(key, Key::Touch { .. }) {
        return Ok(Vec::new());
    }
    let mut names = heal::names_before_heal(engine.store(), *gfid, true)?;
    names.truncate(heal::ANSWERED_NAMES_MAX);
    Ok(heal::objects_at(engine.store(), &names))
}

fn room(engine: &SetEngine) -> Result<Room, Errno> {
    disks::measure(engine).map(|space| Room::of(&space, disks::free_space(engine, &space)))
}

/// Starts a sweep if one is due. Call it several times a second, so that the files give way before the disk is full.
pub fn tick(shard: &impl Shard, engine: &SetEngine) {
    let (aside, replica) = (engine.store.aside(), engine.replica());
    let is_out = replica.is_some_and(|replica| !replica.is_in_sync());
    if !is_out && !heal::has_lost_power(engine) {
        aside.forget_names();
    }
    let is_refilled = is_out && replica.is_some_and(|replica| replica.member.journal().is_full_copy());
    if !aside.is_empty()
        && let Ok(room) = room(engine)
        && let Some(sweep) = aside.begin_sweep(room, is_refilled)
    {
        shard.run_blocking(move |_| sweep.run());
    }
}

/// Adds a fault for lost files, and a notice for the others.
pub(super) fn describe(engine: &SetEngine, status: &mut BrickStatus) {
    let line = |doubt: Doubt, which: &str| {
        let totals = engine.store.aside().totals(doubt)?;
        let (files, bytes, name, days) = (totals.files, size(totals.bytes), doubt.name(), days_kept(doubt));
        let limit = if totals.reached_limit { "; the limit was reached, so others were deleted" } else { "" };
        let coded = match engine.store.aside().has_coded(doubt) {
            true => {
                "; those in its directories coded-by-* are erasure-coded, and only 'brickctl recover' can copy them"
            }
            false => "",
        };
        Some(format!(
            "a heal has set aside files {which}: {files} ({bytes}) in .brickfs/aside/{name}, kept for {days} days{limit}{coded}"
        ))
    };
    let lost = line(Doubt::Lost, "that the primary has lost");
    status.faults.extend(lost.map(|message| Fault::new(Cause::FilesSetAside, message)));
    status.notices.extend(line(Doubt::Unconfirmed, "whose deletion it could not confirm"));
}
