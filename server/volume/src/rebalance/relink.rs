//! Moves the names of a file that do not fit into the records of its handover. A file can have 17 MiB of names.
//!
//! These names move after the commit is on the disk and before anybody learns of it, so the work only goes forward and
//! nobody can use the file meanwhile. The names that are left on the source are the list of what remains to be done.
//!
//! ```text
//! link them at the destination ─▶ flush ─▶ change their claims ─▶ flush ─▶ unlink them here ─▶ flush ─▶ depart as usual
//! ```

use super::calls::Call;
use super::walk::{Position, Walk};
use super::{RECORD_BYTES_MAX, Site, deliver, departure, flush, groups, steps};
use crate::namespace::transaction;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Old, Place};
use brickfs_records::handover::{Arrival, HandoverStep};
use brickfs_set::admission::transit::Withheld;
use brickfs_set::transactions::{handover, participant, power_loss};
use brickfs_set::{SetEngine, Stop};
use brickfs_store::limit::Limit;
use brickfs_store::walker::Area;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Most bytes of names in one record. In the simulators that is two names, so that their files need several records.
const NAMES_BYTES_MAX: Limit<usize> = Limit { real: RECORD_BYTES_MAX, small: 500 };
/// Names in one `Order`. Other calls to the set wait while it is applied.
const NAMES_AT_ONCE: Limit<usize> = Limit { real: 256, small: 2 };
const NAME_MAX: usize = 255;

/// What a set is to do with some names.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Action {
    Link,
    Claim,
    Unlink,
}

/// One step of the work. Repeating it changes nothing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    tx: TxId,
    gfid: Gfid,
    from: SetId,
    to: SetId,
    /// The layout's generation. In a later run, the file may be back on `from`.
    generation: u64,
    action: Action,
    places: Vec<Place>,
}

impl Order {
    /// The file whose names move.
    pub fn file(&self) -> Gfid {
        self.gfid
    }
}

/// What a name of this length takes in a record, where it stands up to three times.
fn record_bytes(length: usize) -> usize {
    3 * length + 192
}

/// The names that the records of a handover list, and the others.
pub fn split(places: &[Place]) -> (&[Place], &[Place]) {
    let records = groups(places, NAMES_BYTES_MAX.get(), |place| record_bytes(place.name.len()));
    places.split_at(records.first().map_or(0, |first| first.len()))
}

/// Whether a file has names on its source that its commit does not list.
pub fn is_due(engine: &mut SetEngine, gfid: &Gfid, arrival: &Arrival) -> Result<bool, Stop> {
    let listed: usize = arrival.places.iter().map(|place| record_bytes(place.name.len())).sum();
    if arrival.kind == Kind::Directory || listed + record_bytes(NAME_MAX) <= NAMES_BYTES_MAX.get() {
        return Ok(false);
    }
    match engine.store().link_count(gfid) {
        Err(Errno::ESTALE) => Ok(false),
        count => Ok(count? as usize > arrival.places.len()),
    }
}

/// Moves the names and completes the handover, unless that is not due or another task is doing it. Names that are not
/// `known` are found by a walk over the brick. After an error, `departure::resume` tries again.
pub async fn run(site: Site<'_>, tx: TxId, known: Option<&[Place]>) {
    let [waiting, running] = [false, true].map(|is_running| Withheld::Relinking { is_running });
    let switch = |from, to| site.with(|engine, _| Ok(engine.switch_withheld(tx, from, to))) == Ok(true);
    if !switch(waiting, running) {
        return;
    }
    match move_names(site, tx, known).await {
        Ok(()) => transaction::finish_now(site.volume, site.set, tx).await,
        Err(Stop::Retry(_)) => tracing::debug!(set = %site.set, %tx, "the names of a file wait for another set"),
        Err(error) => tracing::warn!(set = %site.set, %tx, "the names of a file cannot be moved yet: {error}"),
    }
    switch(running, waiting);
}

async fn move_names(site: Site<'_>, tx: TxId, known: Option<&[Place]>) -> Result<(), Stop> {
    let (to, gfid, listed) = site.with(|engine, _| {
        let handover = engine.coordinator().commitment(&tx).and_then(|it| it.handover());
        handover.map(|(to, gfid, arrival)| (to, gfid, arrival.places.clone())).ok_or(Stop::UNAVAILABLE)
    })?;
    if departure::is_lost(site, tx, to).await? {
        return departure::resume_one(site, tx, to).await;
    }
    let places = known.map_or_else(|| find_names(site, gfid, &listed), |known| Ok(known.to_vec()))?;
    let (map, mut by_owner) = (site.map(), BTreeMap::<SetId, Vec<Place>>::new());
    for place in &places {
        let owner = map.layout.dentry_set(&place.parent(), &Name::new(place.name.clone())?);
        by_owner.entry(owner).or_default().push(place.clone());
    }
    // The sweep that follows the loss of a set gives its names to their new owners.
    by_owner.retain(|owner, _| !map.is_retired(*owner));
    let sets: BTreeSet<SetId> = by_owner.keys().copied().chain([site.set, to]).collect();
    let (from, generation) = (site.set, map.layout.generation);
    let order = |action, places: &[Place]| Order { tx, gfid, from, to, generation, action, places: places.to_vec() };
    let lives = flush_all(site, &sets).await?;
    send(site, to, order(Action::Link, &places)).await?;
    // A destination that lost a link with the power and then dropped its claim would take the name for free.
    if flush_all(site, &sets).await? != lives {
        return Err(Stop::UNAVAILABLE);
    }
    for (owner, places) in &by_owner {
        send(site, *owner, order(Action::Claim, places)).await?;
    }
    if flush_all(site, &sets).await? != lives {
        return Err(Stop::UNAVAILABLE);
    }
    send(site, site.set, order(Action::Unlink, &places)).await?;
    // A name that a power loss brought back would be moved again, although a program may have removed it since.
    flush(site.volume, site.set).await?;
    departure::resume_one(site, tx, to).await
}

async fn flush_all(site: Site<'_>, sets: &BTreeSet<SetId>) -> Result<Vec<u64>, Stop> {
    try_join_all(sets.iter().map(|set| flush(site.volume, *set))).await
}

async fn send(site: Site<'_>, set: SetId, all: Order) -> Result<(), Stop> {
    for places in all.places.chunks(NAMES_AT_ONCE.get()) {
        deliver(site.volume, set, Call::Relink(Order { places: places.to_vec(), ..all })).await?;
    }
    Ok(())
}

fn find_names(site: Site<'_>, gfid: Gfid, listed: &[Place]) -> Result<Vec<Place>, Stop> {
    let count = (site.with(|engine, _| Ok(engine.store().link_count(&gfid)?))? as usize).saturating_sub(listed.len());
    let (listed, mut walk, mut places) =
        (BTreeSet::from_iter(listed), Walk::new(&[Area::Dirs], Position::default()), Vec::new());
    while places.len() < count {
        if walk.is_over() {
            return Err(Errno::ENOENT.into());
        }
        let found = walk.homed(site)?.into_iter();
        let own = found.filter(|found| found.attr.as_ref().is_ok_and(|attr| attr.gfid == gfid));
        places.extend(own.map(|found| found.place).filter(|place| !listed.contains(place)));
    }
    Ok(places)
}

/// Carries out an order. A freeze does not stop it, because the freeze waits for the end of the handover.
pub fn serve(site: Site<'_>, order: &Order) -> Result<(), Stop> {
    let (Order { tx, gfid, .. }, generation) = (order, site.map().layout.generation);
    site.with(|engine, now| {
        let places = order.places.clone();
        let step = match order.action {
            _ if engine.is_asking() || generation != order.generation => return Err(Stop::UNAVAILABLE),
            Action::Claim => return change_claims(engine, now, order),
            Action::Link if engine.held().object_holder(gfid) == Some(*tx) => {
                places.iter().try_for_each(|place| power_loss::check_way(engine, place, &[*gfid]))?;
                engine.note_arrived_names(&places);
                HandoverStep::AddNames { gfid: *gfid, places }
            }
            Action::Unlink if engine.transit().withheld.contains_key(tx) => {
                HandoverStep::DropNames { gfid: *gfid, places }
            }
            Action::Link | Action::Unlink => return Err(Stop::UNAVAILABLE),
        };
        let restored = handover::restore_parents(engine, (Kind::File, &order.places), 0)?;
        steps::apply(engine, now, std::iter::once(step).chain(restored))
    })
}

fn change_claims(engine: &mut SetEngine, now: Timestamp, order: &Order) -> Result<(), Stop> {
    let Order { gfid, from, to, .. } = *order;
    for place in &order.places {
        let leads_to_source = match engine.id() == from {
            true => engine.store().bears(&gfid, &place.parent(), &place.name)?,
            false => engine.store().claim(&place.parent(), &place.name)? == Some(Claim { gfid: gfid.0, home: from }),
        };
        if leads_to_source {
            redirect(engine, now, place, Claim { gfid: gfid.0, home: to })?;
        }
    }
    Ok(())
}

/// Makes a name that this set owns lead to the next home of its object. As long as the object bears the name here,
/// the claim is not used.
pub fn redirect(engine: &mut SetEngine, now: Timestamp, place: &Place, claim: Claim) -> Result<(), Stop> {
    if engine.held().name_holder(place).is_some() {
        return Err(Stop::UNAVAILABLE);
    }
    let new = (claim.home != engine.id()).then_some(claim);
    participant::replace_claim(engine, now, place.clone(), Old::Absent, new)
}
