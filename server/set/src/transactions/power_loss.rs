//! A set's progress after a power loss, and the redo of the parts of transactions that it has lost (PROTOCOL 8).
//!
//! ```text
//! begin ─▶ Asking ── the other sets have reported ─▶ Naming ── contested names are decided ─▶ Settled
//!   └────▶ in doubt ── the recovery scan has finished
//! ```

use super::{Context, outcome, participant};
use crate::{SetEngine, Stop};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, Item, Old, Place};
use brickfs_store::name_check::Traces;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// How much a set knows of the transactions that other sets have decided.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Phase {
    /// Some may be missing.
    Asking,
    /// All are redone, but perhaps out of order. Objects have their names, while claims may be wrong.
    Naming,
    /// Nothing is missing.
    #[default]
    Settled,
}

#[derive(Default)]
pub(super) struct Recovery {
    phase: Phase,
    /// An attempt to settle is running.
    is_busy: bool,
    has_warned: bool,
    waiters: Vec<oneshot::Sender<()>>,
    awaits_scan: bool,
    /// Places of objects whose dentry sets may have forgotten them in a power loss.
    strays: BTreeSet<Place>,
    nameless: Traces,
}

/// The objects without a name that the recovery has met. Only `traces` counts all vanished files.
pub fn nameless(set: &SetEngine) -> Traces {
    set.transactions.recovery.nameless
}

/// All traces of lost objects that the recovery has removed.
pub fn traces(set: &SetEngine) -> Traces {
    let counted = nameless(set);
    Traces { vanished: counted.vanished + set.store.checksums().vanished_files(), ..counted }
}

/// Adds the counts of a recovery that was interrupted before it had reported them.
pub fn add_earlier_traces(set: &mut SetEngine, earlier: Traces) {
    let counted = &mut set.transactions.recovery.nameless;
    counted.rescued += earlier.rescued;
    counted.removed += earlier.removed;
    counted.vanished += earlier.vanished;
}

/// Counts an object in `Traces::rescued`.
pub fn note_rescued(set: &mut SetEngine) {
    set.transactions.recovery.nameless.rescued += 1;
}

/// Counts an object in `Traces::removed`.
pub fn note_removed(set: &mut SetEngine) {
    set.transactions.recovery.nameless.removed += 1;
}

impl Recovery {
    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) fn awaits_scan(&self) -> bool {
        self.awaits_scan
    }

    pub(super) fn wake(&mut self) {
        self.waiters.clear();
    }
}

/// A lost part: its transaction, the coordinator and the items.
pub type Lost = (TxId, SetId, Vec<Item>);

/// The set may have lost power on all its replicas.
pub fn begin(set: &mut SetEngine) {
    expect_scan(set);
    set.transactions.recovery.phase = Phase::Asking;
}

/// This brick may have lost power. It is in doubt until `end_scan`.
pub fn expect_scan(set: &mut SetEngine) {
    set.transactions.recovery.awaits_scan = true;
}

/// The brick has been scanned, or healed from a replica that answers for its contents.
pub fn end_scan(set: &mut SetEngine) {
    set.transactions.recovery.awaits_scan = false;
}

/// `Retry` until the set has reached a phase. During the freeze of a layout change it does not count as settled.
pub fn require(set: &SetEngine, needed: Phase) -> Result<(), Stop> {
    let is_frozen = needed == Phase::Settled && set.transit().is_frozen();
    if set.transactions.recovery.phase >= needed && !is_frozen { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// Whether the caller has to try to settle the set, and to call `end_attempt` afterwards.
pub fn start_attempt(set: &mut SetEngine) -> bool {
    !set.is_settled() && !std::mem::replace(&mut set.transactions.recovery.is_busy, true)
}

/// All other sets have reported, and the lost parts are redone.
pub fn end_asking(set: &mut SetEngine) {
    set.transactions.recovery.phase = Phase::Naming;
}

/// Settles the set, or logs which other set it waits for.
pub fn end_attempt(set: &mut SetEngine, ended: Result<(), (SetId, Stop)>) {
    let recovery = &mut set.transactions.recovery;
    recovery.is_busy = false;
    match ended {
        Ok(()) => {
            tracing::info!(set = %set.id, "power-loss recovery: the other sets' transactions have been recovered");
            recovery.phase = Phase::Settled;
            recovery.wake();
        }
        Err((of, error)) if !std::mem::replace(&mut recovery.has_warned, true) => tracing::warn!(
            set = %set.id, %of,
            "power-loss recovery: name operations wait until another set reports its transactions: {error}"
        ),
        Err((of, error)) => {
            tracing::debug!(set = %set.id, %of, "name operations are still waiting for another set: {error}")
        }
    }
}

/// A channel that closes when the set is settled or no longer served here. `None` if it is settled.
pub fn wait_until_settled(set: &mut SetEngine) -> Option<oneshot::Receiver<()>> {
    if set.is_settled() {
        return None;
    }
    let (sender, receiver) = oneshot::channel();
    set.transactions.recovery.waiters.push(sender);
    Some(receiver)
}

/// Locks the items of a committed transaction whose record is lost. Names and objects are prepared separately, and with
/// only the first record, half of an exchange would be carried out.
pub(super) fn hold_lost_parts(set: &mut SetEngine, context: &Context, tx: &TxId, items: &[Item]) -> Result<(), Stop> {
    let kept = set.held().get(tx).filter(|holding| set.is_asking() && holding.parts > 0 && !holding.is_finished);
    let Some(kept) = kept else { return Ok(()) };
    let coordinator = kept.coordinator;
    let mut lost: Vec<Item> = items.iter().filter(|item| !kept.items.contains(item)).cloned().collect();
    lost.retain(|item| can_be_done(set, item).unwrap_or(true));
    if lost.is_empty() || set.held().blocker(tx, &lost).is_some() {
        return Ok(());
    }
    participant::hold(set, context, *tx, coordinator, lost)
}

/// Redoes lost parts. Their order is unknown, so those go first whose sources exist and whose targets are free. `Retry`
/// if some cannot be redone now.
pub fn redo_lost(set: &mut SetEngine, context: &Context, mut lost: Vec<Lost>) -> Result<(), Stop> {
    while !lost.is_empty() {
        let (count, mut left) = (lost.len(), Vec::new());
        for one in lost {
            // Each is judged by what those before it have left.
            match is_ready(set, &one.2).unwrap_or(true) {
                true => redo_one(set, context, one)?,
                false => left.push(one),
            }
        }
        if left.len() == count {
            return left.into_iter().try_for_each(|one| redo_one(set, context, one));
        }
        lost = left;
    }
    Ok(())
}

/// `Retry` if a reported part is unfinished and its record lacks a move. The set has to keep asking: finished from that
/// record alone, an exchange would look like a replacement and delete a file.
pub fn check_records(set: &SetEngine, reported: &[Lost]) -> Result<(), Stop> {
    let lacks_move = |(tx, _, items): &Lost| {
        let mut moves = items.iter().filter(|item| matches!(item, Item::Move { .. }));
        set.held().get(tx).is_some_and(|kept| !kept.is_finished && moves.any(|item| !kept.items.contains(item)))
    };
    if reported.iter().any(lacks_move) { Err(Stop::UNAVAILABLE) } else { Ok(()) }
}

fn is_ready(set: &mut SetEngine, items: &[Item]) -> Result<bool, Stop> {
    for item in items {
        let (gfid, place) = match item {
            // Also where it is another name of the same file: who takes that one away came first.
            Item::Move { to, .. } if set.native(&to.parent(), &to.name)?.is_some() => return Ok(false),
            Item::Name { place, old: Old::Native(gfid, kind), .. } if *kind != Kind::Directory => (gfid, place),
            Item::Drop { place, gfid } | Item::Move { gfid, from: place, .. } => (gfid, place),
            Item::Close { .. } if !can_be_done(set, item)? => return Ok(false),
            Item::Name { .. } | Item::Close { .. } | Item::Handover { .. } => continue,
        };
        if !set.store.bears(&Gfid(*gfid), &place.parent(), &place.name)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Prepares and finishes a part. It needs a record, because its coordinator may still lose power and revoke it.
fn redo_one(set: &mut SetEngine, context: &Context, (tx, coordinator, all): Lost) -> Result<(), Stop> {
    let mut items = all.clone();
    items.retain(|item| can_be_done(set, item).unwrap_or(true));
    if items.is_empty() {
        return Ok(());
    }
    tracing::info!(set = %set.id, %tx, %coordinator, "replayed after a power loss: {items:?}");
    let done = match set.held().blocker(&tx, &items) {
        Some(_) => Err(Errno::EAGAIN.into()),
        None => participant::hold(set, context, tx, coordinator, items)
            .and_then(|()| outcome::finish(set, context, &tx, true, &all)),
    };
    match done {
        Ok(()) => Ok(()),
        // Other members are being healed of it, or this one has no lease for a moment.
        Err(Stop::Retry(_)) => Err(Stop::UNAVAILABLE),
        Err(error) => {
            let line = format!("cannot replay transaction {tx} of set {coordinator} after a power loss: {error}");
            set.store.report_lasting_damage(line);
            Ok(())
        }
    }
}

/// False if other lost changes are in the way: a directory has entries again, or a target is taken or gone. The
/// recovery scan repairs those cases.
pub(super) fn can_be_done(set: &mut SetEngine, item: &Item) -> Result<bool, Stop> {
    match item {
        Item::Close { gfid } => Ok(!set.store.has_dir(&Gfid(*gfid))? || !set.has_entries(&Gfid(*gfid))?),
        Item::Move { gfid, to, .. } => {
            let there = set.native(&to.parent(), &to.name)?;
            Ok(set.store.has_dir(&to.parent())? && there.is_none_or(|meta| meta.gfid.0 == *gfid))
        }
        Item::Name { .. } | Item::Drop { .. } | Item::Handover { .. } => Ok(true),
    }
}

/// The names whose claims may be wrong after the redo, each with its candidates.
pub fn contested(set: &mut SetEngine) -> Result<Vec<(Place, Vec<Claim>)>, Stop> {
    let mut claims: BTreeMap<(Gfid, Vec<u8>), Vec<Claim>> = BTreeMap::new();
    for (tx, _) in set.held().decided_elsewhere(set.id) {
        let Some(holding) = set.held().get(&tx).filter(|holding| holding.is_finished) else { continue };
        for item in &holding.items {
            if let Item::Name { place, new: Some(claim), .. } = item {
                let known = claims.entry((place.parent(), place.name.clone())).or_default();
                if !known.contains(claim) {
                    known.push(*claim);
                }
            }
        }
    }
    let mut contested = Vec::new();
    for ((parent, name), known) in claims {
        if known.len() > 1 || set.store.claim(&parent, &name)? != known.first().copied() {
            contested.push((Place { parent: parent.0, name }, known));
        }
    }
    Ok(contested)
}

/// `Retry` if an object other than the `known` ones occupies a place. A power loss, here or on the dentry set, has left
/// it behind, and it is queued for repair.
pub fn check_way(set: &mut SetEngine, place: &Place, known: &[Gfid]) -> Result<(), Stop> {
    match set.native(&place.parent(), &place.name)? {
        Some(meta) if !known.contains(&meta.gfid) => {
            note_stray(set, place.clone());
            Err(Stop::UNAVAILABLE)
        }
        _ => Ok(()),
    }
}

/// Queues a place for a comparison with its dentry set.
pub fn note_stray(set: &mut SetEngine, place: Place) {
    set.transactions.recovery.strays.insert(place);
}

/// Empties that queue.
pub fn take_strays(set: &mut SetEngine) -> BTreeSet<Place> {
    std::mem::take(&mut set.transactions.recovery.strays)
}
