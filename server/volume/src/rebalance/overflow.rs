//! `min-free-disk`: a set that is short of bytes or inodes has its new objects made on a set with more room, and keeps a
//! claim for each. Objects that exist stay where they are.

use super::calls::{Call, Reply};
use super::{Site, ask, is_upgraded, live_sets};
use crate::namespace::lookup::Seen;
use crate::namespace::make::Order;
use crate::namespace::rename::name_item;
use crate::namespace::transaction::{NotPrepared, Tx};
use crate::namespace::{directories, lookup, make, transaction};
use crate::{State, Volume, known};
use brickfs_common::cluster::elastic::SetFacts;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::fop::{FopReply, Making, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::volume_spec;
use brickfs_records::effect::{Claim, Effect, NewObject, Old, Outcome, Place, Step};
use brickfs_set::Stop;
use brickfs_set::admission::space::{Capacity, Level, capacity, measure_capacity};
use brickfs_set::replication::disks;
use brickfs_set::transactions::power_loss;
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
    /// For each full set that is led here: when it last chose, its level then, and the set that takes its objects.
    choices: BTreeMap<SetId, (Instant, Level, Option<SetId>)>,
    /// When other sets last said that they are full.
    full: BTreeMap<SetId, Instant>,
}

impl Overflow {
    /// Whether a set sends its new files elsewhere.
    pub fn is_full(&self, set: SetId) -> bool {
        self.full.get(&set).is_some_and(|since| since.elapsed() < FULL_AGE)
    }
}

/// Notes that a set sends its new objects elsewhere. The set itself chooses again where.
fn note_full(state: &mut State, site: Site<'_>, full: Option<SetId>) {
    if let Some(full) = full.filter(|set| usize::from(set.0) < state.map.sets.len()) {
        state.overflow.full.insert(full, Instant::now());
        if full == site.set {
            state.overflow.choices.remove(&full);
        }
    }
}

pub(super) fn answer_capacity(site: Site<'_>, full: Option<SetId>) -> Result<Capacity, Stop> {
    let mut state = site.volume.lock();
    note_full(&mut state, site, full);
    measure_capacity(state.set(site.set)?)
}

pub(super) fn answer_facts(site: Site<'_>, full: Option<SetId>) -> Result<SetFacts, Stop> {
    let mut state = site.volume.lock();
    note_full(&mut state, site, full);
    let old_mounts = state.clients.by_id.values().filter(|client| client.session > 0 && client.is_too_old).count();
    let engine = state.set(site.set)?;
    let (space, device) = (engine.disk().space()?, engine.disk().device());
    let available_bytes = space.available_bytes.min(disks::least_free_of_others(engine));
    Ok(SetFacts { total_bytes: space.total_bytes, available_bytes, old_mounts: old_mounts as u64, device })
}

/// The room of the sets that answer.
pub(super) async fn ask_all(volume: &Volume, full: Option<SetId>) -> BTreeMap<SetId, Capacity> {
    let (sets, call) =
        (live_sets(volume), if is_upgraded(volume) { Call::Capacity { full } } else { Call::Facts { full } });
    let answers = join_all(sets.iter().map(|set| ask(volume, *set, call.clone()))).await;
    let capacity = |(set, answer)| match answer {
        Ok(Reply::Capacity(capacity)) => Some((set, capacity)),
        Ok(Reply::Facts(facts)) => Some((set, Capacity::of_bytes(facts.total_bytes, facts.available_bytes))),
        _ => None,
    };
    sets.into_iter().zip(answers).filter_map(capacity).collect()
}

/// Whether an object of this kind may be made on another set than its name's. Older releases accept only files.
pub fn applies_to(volume: &Volume, making: &Making) -> bool {
    matches!(making, Making::File { .. }) || is_upgraded(volume)
}

/// The set with the most room, if it is at a better level than `than`.
fn better_set(map: &VolumeMap, room: &BTreeMap<SetId, Capacity>, than: SetId) -> Option<SetId> {
    let least = volume_spec::min_free_percent(&map.options);
    let level = room.get(&than)?.level(least);
    let better = room.iter().filter(|(set, it)| takes_files(map, **set) && it.level(least) > level);
    better.max_by_key(|(_, it)| (it.level(least), it.spare_bytes)).map(|(set, _)| *set)
}

/// The set that takes new objects in place of `owner`, which is led here. `None` if no other one is better off.
pub async fn choose(volume: &Volume, owner: SetId) -> Result<Option<SetId>, Stop> {
    let level = {
        let mut state = volume.lock();
        let least = volume_spec::min_free_percent(&state.map.options);
        let level = if state.map.sets.len() == 1 { Level::Ample } else { capacity(state.set(owner)?)?.level(least) };
        if level == Level::Ample {
            return Ok(None);
        }
        let last = state.overflow.choices.get(&owner).copied();
        if let Some((.., choice)) = last.filter(|(at, then, _)| at.elapsed() < CHOICE_AGE && *then <= level) {
            return Ok(choice.filter(|set| !state.map.is_leaving(*set) && !state.map.is_retired(*set)));
        }
        level
    };
    let room = Box::pin(ask_all(volume, Some(owner))).await;
    let mut state = volume.lock();
    let choice = better_set(&state.map, &room, owner);
    state.overflow.choices.insert(owner, (Instant::now(), level, choice));
    Ok(choice)
}

/// `home` has refused an object of `owner` for lack of space. Returns whether `owner` will now choose a better set.
pub async fn reconsider(volume: &Volume, (owner, home): (SetId, SetId)) -> bool {
    if !is_upgraded(volume) {
        return false;
    }
    let room = ask_all(volume, Some(owner)).await;
    let is_short = room.get(&home).is_some_and(|it| it.level(0) <= Level::Tight);
    is_short && better_set(&volume.lock().map, &room, home).is_some()
}

/// A set without slots is not part of the volume yet, or is being drained.
pub fn takes_files(map: &VolumeMap, set: SetId) -> bool {
    map.layout.runs.iter().any(|(_, owner)| *owner == set)
}

/// Makes an object on `home`, which is led here, with a claim on `owner`. `None`: the name was taken or in use.
pub(crate) async fn make(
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
        Err(why) => return transaction::abort_and_wait(volume, tx, why).await.map(|()| None),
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
    let gfid = volume.lock().set(home)?.store().choose_gfid();
    let item = name_item(place.clone(), Some(Claim { gfid: gfid.0, home }));
    let is_free = match transaction::hold_names(volume, tx, vec![(owner, item)]).await?[0] {
        Old::Absent => true,
        Old::Native(..) => false,
        Old::Claim(claim) => matches!(lookup::confirm(volume, parent, order.name, claim, 0).await?, Seen::Absent(_)),
    };
    let mut state = volume.lock();
    if !takes_files(&state.map, home) {
        return Err(Stop::UNAVAILABLE.into());
    }
    let engine = state.set(home)?;
    if !is_free || engine.takes_entries(&parent)? != Ok(true) {
        return Err(NotPrepared::Busy(owner, Vec::new()));
    }
    power_loss::check_way(engine, &place, &[])?;
    let touches = engine.touch_steps(&[(parent, i32::from(matches!(order.making, Making::Directory)))])?;
    let object = NewObject { gfid: gfid.0, ..make::choose_object(state.set(home)?.store(), order)? };
    let made = ObjectRef { gfid: Gfid(object.gfid), home };
    let steps = std::iter::once(Step::Make { place, object }).chain(touches).collect();
    let outcome = Outcome { object: known(made), parent: known(order.parent), ..Outcome::default() };
    let now = state.now();
    let effect = transaction::commit_tx(&mut state, tx, order.ask.asker, now, steps, outcome)?;
    if let Making::File { open: true, .. } = order.making {
        state.clients.note_open(order.ask.asker, gfid, home);
    }
    Ok((effect, made))
}
