//! `min-free-disk`: a set that is nearly full has its new files made on the set with the most free space, and keeps a
//! claim for each. Files that exist stay where they are.

use super::calls::{Call, Reply};
use super::{Site, ask, live_sets};
use crate::brick::effect::{Claim, Effect, NewObject, Old, Outcome, Place, Step};
use crate::brick::volume::data::space::percent_of;
use crate::brick::volume::namespace::lookup::Seen;
use crate::brick::volume::namespace::make::{OBJECT_BYTES, Order};
use crate::brick::volume::namespace::rename::name_item;
use crate::brick::volume::namespace::transaction::{NotPrepared, Tx};
use crate::brick::volume::namespace::{directories, lookup, make, transaction};
use crate::brick::volume::{Stop, Volume, known};
use brickfs_common::cluster::elastic::SetFacts;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, Making, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::volume_spec;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long the choice of the set with the most room is used.
const CHOICE_AGE: Duration = Duration::from_secs(1);
/// How long another set counts as full after it said so. It says so again with each new choice.
const FULL_AGE: Duration = Duration::from_secs(10);

/// What this node knows of the free space of other sets.
#[derive(Default)]
pub struct Overflow {
    /// For each full set that is led here: when it last chose, and the set that takes its files.
    choices: BTreeMap<SetId, (Instant, Option<SetId>)>,
    /// When other sets last said that they are full.
    full: BTreeMap<SetId, Instant>,
}

impl Overflow {
    /// Whether a set sends its new files elsewhere.
    pub fn is_full(&self, set: SetId) -> bool {
        self.full.get(&set).is_some_and(|since| since.elapsed() < FULL_AGE)
    }
}

pub(super) fn free_percent(facts: &SetFacts) -> u64 {
    percent_of(facts.available_bytes, facts.total_bytes)
}

pub(super) fn answer_facts(site: Site<'_>, full: Option<SetId>) -> Result<SetFacts, Errno> {
    let mut state = site.volume.lock();
    if let Some(full) = full.filter(|set| usize::from(set.0) < state.map.sets.len()) {
        state.overflow.full.insert(full, Instant::now());
    }
    let old_mounts = state.clients.by_id.values().filter(|client| client.session > 0 && client.is_too_old).count();
    let engine = state.set(site.set)?;
    let (space, device) = (engine.store.space()?, engine.store.device());
    let available_bytes = space.available_bytes.min(engine.least_free_of_others());
    Ok(SetFacts { total_bytes: space.total_bytes, available_bytes, old_mounts: old_mounts as u64, device })
}

/// The facts of the sets that answer.
pub(super) async fn ask_all(volume: &Volume, full: Option<SetId>) -> BTreeMap<SetId, SetFacts> {
    let sets = live_sets(volume);
    let answers = join_all(sets.iter().map(|set| ask(volume, *set, Call::Facts { full }))).await;
    let facts = |(set, answer)| if let Ok(Reply::Facts(facts)) = answer { Some((set, facts)) } else { None };
    sets.into_iter().zip(answers).filter_map(facts).collect()
}

/// The set that takes new files in place of `owner`, which is led here. `None` if that has room, or no other one has.
pub async fn choose(volume: &Volume, owner: SetId) -> Result<Option<SetId>, Errno> {
    let least = {
        let mut state = volume.lock();
        let least = volume_spec::min_free_percent(&state.map.options);
        if state.map.sets.len() == 1 || state.free_percent(owner)? >= u64::from(least) {
            return Ok(None);
        }
        let last = state.overflow.choices.get(&owner).copied();
        if let Some((_, choice)) = last.filter(|(at, _)| at.elapsed() < CHOICE_AGE) {
            return Ok(choice.filter(|set| !state.map.is_leaving(*set) && !state.map.is_retired(*set)));
        }
        least
    };
    let room = Box::pin(ask_all(volume, Some(owner))).await;
    let mut state = volume.lock();
    let takes_files = |set: SetId| set != owner && takes_files(&state.map, set);
    let others = room.iter().filter(|(set, facts)| takes_files(**set) && free_percent(facts) >= u64::from(least));
    let choice = others.max_by_key(|(_, facts)| facts.available_bytes).map(|(set, _)| *set);
    state.overflow.choices.insert(owner, (Instant::now(), choice));
    Ok(choice)
}

/// A set without slots is not part of the volume yet, or is being drained.
pub fn takes_files(map: &VolumeMap, set: SetId) -> bool {
    map.layout.runs.iter().any(|(_, owner)| *owner == set)
}

/// Makes a file on `home`, which is led here, with a claim on `owner`. `None`: the name was taken or in use.
pub(in crate::brick::volume) async fn make(
    volume: &Volume,
    order: &Order<'_>,
    (owner, home): (SetId, SetId),
    attempt: usize,
) -> Result<Option<FopReply>, Stop> {
    directories::ensure_dir(volume, home, order.parent).await?;
    let mut tx = transaction::begin(volume, home, attempt)?;
    let id = tx.id;
    let (effect, made) = match prepare_and_commit(volume, order, owner, &mut tx).await {
        Ok(done) => done,
        Err(why) => return Ok(transaction::abort_and_wait(volume, tx, why).await.map(|()| None)?),
    };
    transaction::finish(volume, home, id).await;
    let fresh = directories::send_touches(volume, home, &effect).await;
    Ok(Some(volume.reply_names(order.ask, Some(made), order.parent, None, &fresh).await))
}

async fn prepare_and_commit(
    volume: &Volume,
    order: &Order<'_>,
    owner: SetId,
    tx: &mut Tx,
) -> Result<(Effect, ObjectRef), NotPrepared> {
    let (home, parent, place) = (tx.set, order.parent.gfid, Place::new(order.parent.gfid, order.name));
    let gfid = volume.lock().set(home)?.store.choose_gfid();
    let item = name_item(place.clone(), Some(Claim { gfid: gfid.0, home }));
    let is_free = match transaction::hold_names(volume, tx, vec![(owner, item)]).await?[0] {
        Old::Absent => true,
        Old::Native(..) => false,
        Old::Claim(claim) => matches!(lookup::confirm(volume, parent, order.name, claim, 0).await?, Seen::Absent(_)),
    };
    let mut state = volume.lock();
    if !takes_files(&state.map, home) {
        return Err(Errno::EHOSTDOWN.into());
    }
    let engine = state.set(home)?;
    if !is_free || engine.takes_entries(&parent)? != Ok(true) {
        return Err(NotPrepared::Busy(owner, Vec::new()));
    }
    engine.check_way(&place, &[])?;
    let touches = engine.touch_steps(&[(parent, 0)])?;
    state.check_space(home, OBJECT_BYTES)?;
    let object = NewObject { gfid: gfid.0, ..make::choose_object(&mut state, home, order)? };
    let made = ObjectRef { gfid: Gfid(object.gfid), home };
    let steps = std::iter::once(Step::Make { place, object }).chain(touches).collect();
    let outcome = Outcome { object: known(made), parent: known(order.parent), ..Outcome::default() };
    let now = state.now();
    let effect = transaction::commit_tx(&mut state, tx, order.ask.asker, now, steps, outcome)?;
    if let Making::File { open: true, .. } = order.making {
        state.clients.count_open(order.ask.asker.client, gfid, home, 1);
    }
    Ok((effect, made))
}
