//! Reads the effect log of a brick that is being opened: which effect was interrupted and is redone, which effects were lost,
//! the next position, and the directory changes that homes may not have received (PROTOCOL 8, 28).

use crate::State;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{Change, Claim, Commitment, Effect, Item, Note, Old, Outcome, Place, Stamp, Step};
use brickfs_records::meta::Position;
use brickfs_records::set_xattrs;
use brickfs_replication::key::Key;
use brickfs_set::Stop;
use brickfs_set::directories::touches::touched;
use brickfs_store::{BrickStore, WritableStore};
use std::collections::BTreeMap;

/// Void effects that one record names: 240 KiB at most, half of what a record may have.
const VOID_MAX: usize = 16_384;

/// Writes down which effects of a set with one member count no more, on the disk, before anything else is done there:
/// a later start cannot see it any more (R6).
pub fn log_void(state: &mut State, set: SetId, positions: &[Position]) -> Result<(), Stop> {
    for some in positions.chunks(VOID_MAX) {
        let (time, note) = (state.now(), Step::Note(Note::Void(Some(some.to_vec()))));
        let engine = state.set(set)?;
        engine.log(None, time, vec![note], Outcome::default())?;
        engine.disk().log_flusher()()?;
    }
    Ok(())
}

/// The effects of a set's log whose touches may not have reached the homes of the directories: the last one of each, for its
/// home may have been away for long.
pub fn untold(effects: &[Effect]) -> impl Iterator<Item = &Effect> {
    let mut last: BTreeMap<(Gfid, bool), &Effect> = BTreeMap::new();
    for effect in effects {
        // An effect that only sets a count must not hide the last one with a time.
        let is_count = effect.steps.iter().any(|step| matches!(step, Step::TouchFrom { .. }));
        for (dir, _) in touched(effect) {
            if last.get(&(dir, is_count)).is_none_or(|known| known.position < effect.position) {
                last.insert((dir, is_count), effect);
            }
        }
    }
    last.into_values()
}

/// The directories that a heal has changed. It may have brought a subdirectory count which the former primary could not
/// send to the directory's home, and whose effect this log lacks.
pub fn healed_directories(records: &[Effect]) -> impl Iterator<Item = Gfid> + '_ {
    let healed = records.iter().flat_map(|record| match record.steps.first() {
        Some(Step::Note(Note::Healed(keys))) => &keys[..],
        _ => &[],
    });
    healed.filter_map(|key| if let Key::Touch { gfid } = key { Some(*gfid) } else { None })
}

/// Where the order of a set goes on. A power loss may have cut the log below positions that objects carry:
/// the clock in microseconds, which no set's effects outrun, is above those. There is a gap to what is logged,
/// by which the effects of two processes are told apart.
pub fn first_seq(effects: &[Effect], now: Timestamp) -> u64 {
    let logged = effects.iter().map(|effect| effect.position.seq).max().unwrap_or(0);
    let micros = now.sec.saturating_mul(1_000_000).saturating_add(i64::from(now.nsec / 1000));
    (logged + 1).max(u64::try_from(micros).unwrap_or(0))
}

/// Makes a brick whole before it is used: what its log says of the end of the last process, and what a power loss has left
/// of transactions.
pub fn make_whole(
    store: &mut dyn WritableStore,
    set: SetId,
    effects: &mut Vec<Effect>,
    lost_power: bool,
) -> Result<(), Errno> {
    if lost_power {
        // Also before: the brick may be older than the last process, of which an effect is done again. That gives an object a
        // later position, by which a change that an earlier process made and the power took looks done.
        drop_unchanged(store, set)?;
    }
    redo_last(store, effects, lost_power);
    drop_unchanged(store, set)
}

/// Takes back commitments whose change here a power loss has lost: nobody has let go anything for them, because that
/// takes a barrier of this set. What `redo_last` does again gets its record again.
pub fn drop_unchanged(store: &mut dyn WritableStore, set: SetId) -> Result<(), Errno> {
    for (tx, commitment, is_flushed) in store.commits()? {
        let Some(change) = commitment.change.as_ref().filter(|_| !is_flushed) else { continue };
        let (gfid, position) = (Gfid(change.gfid), change.position);
        let is_named = match &change.name {
            Some(place) => store.bears(&gfid, &place.parent(), &place.name)?,
            None => false,
        };
        match store.meta(&gfid) {
            Ok(meta) if meta.home == set && meta.position < position && !is_named => {
                tracing::warn!(%set, %tx, "rolling back a transaction: only its record survived a power loss");
                let at = Stamp { position, time: meta.ctime };
                let items = changed_claims(store, set, &commitment);
                store.apply(&Step::undo_claims(tx, items), &at)?;
                // Last: a start that is cut finds it again.
                store.apply(&Step::Forget { tx }, &at)?;
            }
            Ok(_) | Err(Errno::ESTALE) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// What a commit whose object has not moved may have done to the claims of its own set, which come before the move. Its record
/// does not name them, but what the others have to do tells who had the new name.
fn changed_claims(store: &mut dyn BrickStore, set: SetId, commitment: &Commitment) -> Vec<Item> {
    let Some(name) = commitment.change.as_ref().and_then(|change| change.name.as_ref()) else { return Vec::new() };
    let all = || commitment.participants.iter().flat_map(|(home, items)| items.iter().map(|item| (*home, item)));
    // Of those that close a directory its home is the first (`Tx::put_first`).
    let former = all().find_map(|(home, item)| match item {
        Item::Drop { gfid, .. } | Item::Close { gfid } => Some((Claim { gfid: *gfid, home }, None)),
        Item::Move { gfid, to, .. } => Some((Claim { gfid: *gfid, home }, Some(to))),
        Item::Name { .. } | Item::Handover { .. } => None,
    });
    let Some((claim, exchanged)) = former else { return Vec::new() };
    let made = exchanged.map(|place| Item::Name { place: place.clone(), new: Some(claim), old: Old::Absent });
    let is_of_another = all().any(|(_, item)| matches!(item, Item::Name { place, .. } if place == name));
    // What is damaged there is reported, and keeps the name.
    let there = store.entry(&name.parent(), &name.name);
    let is_free = there.is_ok_and(|there| there.is_none_or(|meta| meta.kind == Kind::Directory && meta.home != set));
    let dropped = Item::Name { place: name.clone(), new: None, old: Old::Claim(claim) };
    made.into_iter().chain((is_free && !is_of_another).then_some(dropped)).collect()
}

/// Finishes the effect of a set's log that was cut and says what of the log still counts. After the death of a
/// process that is the last one; a power loss may leave a log that is newer than the brick, and then it is the
/// first that the brick has not seen. What comes behind it is lost.
fn redo_last(store: &mut dyn WritableStore, effects: &mut Vec<Effect>, lost_power: bool) {
    let Some(cut) = find_cut(store, effects) else { return };
    let mut lost: Vec<Effect> = effects.extract_if(.., |effect| effect.position > cut.position).collect();
    let is_out_of_turn = lost_power && (has_moved(store, &cut) || would_lose_name(store, effects, &cut));
    let _last_copy = store.checksums().as_last_copy();
    let redone = if is_out_of_turn { Ok(false) } else { store.redo(&cut) };
    match redone {
        Ok(true) => {}
        Ok(false) => lost.extend(effects.extract_if(.., |effect| effect.position == cut.position)),
        // What it stands on is not there either; or it is refused now as it would have been then, which nobody has heard.
        Err(error)
            if lost_power
                || meets_bad_block(store, &cut, error)
                || (!error.is_of_disk() && is_unnamed(store, &cut)) =>
        {
            tracing::info!("the effect {:?} is lost: {error}", cut.position);
            lost.extend(effects.extract_if(.., |effect| effect.position == cut.position));
        }
        Err(error) => {
            let gfid = cut.outcome.object.map(|(gfid, _)| Gfid(gfid).to_string()).unwrap_or_default();
            store.report_damage(format!(
                "the last effect before the restart could not be finished: object {gfid}: {error}"
            ));
        }
    }
    write_off(store, effects, lost);
}

/// Whether a change of data has failed at an unreadable block, which the ledger has then reported.
fn meets_bad_block(store: &dyn BrickStore, effect: &Effect, error: Errno) -> bool {
    let changes_data =
        |step: &Step| matches!(step, Step::Write { .. } | Step::Fallocate { .. } | Step::SetAttr { size: Some(_), .. });
    error == Errno::EIO && effect.steps.iter().any(changes_data) && store.checksums().unreadable_pieces() > 0
}

/// Whether an effect was to give an object a name that it does not bear.
fn is_unnamed(store: &mut dyn BrickStore, effect: &Effect) -> bool {
    let Some(change) = effect.steps.iter().find_map(|step| step.change(effect.position)) else { return false };
    change.name.is_some_and(|place| store.bears(&Gfid(change.gfid), &place.parent(), &place.name) == Ok(false))
}

/// Whether an effect made a directory of which there is a handle that leads nowhere. It may never have got its name, or a
/// later effect that the log has lost gave it another: made again, it would be there twice. A copy may be anywhere, and is
/// made again when it is needed.
fn has_moved(store: &mut dyn BrickStore, effect: &Effect) -> bool {
    let is_it = |step: &Step| match step {
        Step::Make { object, .. } if object.kind == Kind::Directory => {
            let gfid = Gfid(object.gfid);
            matches!(store.dir_place(&gfid), Ok(Some(_))) && store.meta(&gfid) == Err(Errno::ESTALE)
        }
        Step::Copy { .. } => true,
        _ => false,
    };
    effect.steps.iter().any(is_it)
}

/// Whether an effect has still to give a file a name that a transaction had taken from it. The power may have taken that too,
/// or only the note that it is done: then it is done again after the start, and would take the name for good.
fn would_lose_name(store: &mut dyn BrickStore, before: &[Effect], effect: &Effect) -> bool {
    let change = effect.steps.iter().find_map(|step| step.change(effect.position));
    let Some(Change { gfid, name: Some(place), .. }) = change else { return false };
    let takes_it = |other: &&Effect| {
        other.steps.iter().flat_map(finished_items).any(|item| taken_name(item) == Some((&gfid, &place)))
    };
    let Some(taken_at) = before.iter().filter(takes_it).map(|other| other.position).max() else { return false };
    let Ok(meta) = store.meta(&Gfid(gfid)) else { return false };
    let has_it_again = meta.position >= taken_at && store.bears(&meta.gfid, &place.parent(), &place.name) == Ok(true);
    meta.position < effect.position && !has_it_again
}

/// What did not happen must not be found in the log again: each of it gets a record that says so, in its
/// order, with a gap before each, so that nothing behind is taken for a part of what comes.
fn write_off(store: &mut dyn WritableStore, effects: &mut Vec<Effect>, mut lost: Vec<Effect>) {
    lost.sort_unstable_by_key(|effect| effect.position);
    let Some(mut position) = lost.last().map(|effect| effect.position) else { return };
    for effect in lost {
        position.seq += 2;
        let outcome = Outcome { aborted: true, ..Outcome::default() };
        let gone = Effect { position, steps: Vec::new(), outcome, ..effect };
        if let Err(error) = store.append(&gone) {
            store.report_damage(format!("cannot mark an unapplied effect as void: {error}"));
        }
        effects.push(gone);
    }
}

fn find_cut(store: &mut dyn BrickStore, effects: &[Effect]) -> Option<Effect> {
    let mut order: Vec<&Effect> =
        effects.iter().filter(|effect| !effect.steps.is_empty() || effect.outcome.aborted).collect();
    order.sort_unstable_by_key(|effect| std::cmp::Reverse(effect.position));
    let mut cut = *order.first()?;
    // Each process starts with a gap, and what an earlier one left has been settled.
    let one_process = order.windows(2).take_while(|pair| pair[0].position.seq == pair[1].position.seq + 1);
    for pair in one_process.filter(|pair| !pair[0].outcome.aborted) {
        match is_applied(store, pair[1]) {
            Some(true) => break,
            Some(false) => cut = pair[1],
            None => {}
        }
    }
    Some(cut.clone())
}

/// Whether the objects of an effect have seen it; `None` if that cannot be seen.
fn is_applied(store: &mut dyn BrickStore, effect: &Effect) -> Option<bool> {
    let is_made = |step: &Step| matches!(step, Step::Make { object, .. } if store.meta(&Gfid(object.gfid)).is_ok());
    if effect.steps.iter().any(is_made) {
        return Some(true);
    }
    let changed = effect.steps.iter().find_map(|step| match step {
        Step::Finish { is_committed: true, items, .. } => items.iter().find_map(moved_object),
        // It leaves no position on the root, and would always look lost.
        step if set_xattrs::is_stored_by(step) => None,
        step => step.changed_object(),
    });
    // What is gone by now cannot be asked, nor a directory that has got another home: that has reset its position.
    let position = store.meta(&changed?).ok()?.position;
    (position != Position::default() || changed == Some(Gfid::ROOT)).then_some(position >= effect.position)
}

fn finished_items(step: &Step) -> &[Item] {
    match step {
        Step::Finish { is_committed: true, items, .. } => items,
        _ => &[],
    }
}

/// The file that an item takes a name from, and that name.
fn taken_name(item: &Item) -> Option<(&[u8; 16], &Place)> {
    match item {
        Item::Name { place, old: Old::Native(gfid, kind), .. } if *kind != Kind::Directory => Some((gfid, place)),
        Item::Drop { place, gfid } => Some((gfid, place)),
        _ => None,
    }
}

fn moved_object(item: &Item) -> Option<Gfid> {
    match item {
        Item::Move { gfid, .. } => Some(Gfid(*gfid)),
        _ => None,
    }
}
