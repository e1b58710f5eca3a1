//! Calls that name an object by a home that it has left. No set keeps a forwarding address: a call that fails with ESTALE
//! makes this node ask all sets for its objects, and the reply tells the client their new homes.

use super::calls::{Call, Presence, Reply};
use super::{Site, ask, live_sets};
use crate::{State, Volume};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::queried_inode;
use brickfs_common::fop::{Answer, CallHeader, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::snapshot::queries::is_damage_query;
use brickfs_set::Stop;
use futures::future::join_all;

/// What has to be known of a call to explain its failure.
#[derive(Clone, Copy)]
pub struct Address {
    client: ClientId,
    set: SetId,
    objects: [Option<ObjectRef>; 2],
    is_listing: bool,
    /// The call goes to the home of its first object, not to the dentry set of a name.
    is_to_home: bool,
}

impl Address {
    /// The address of a call.
    pub fn of(client: ClientId, header: &CallHeader, fop: &Fop) -> Address {
        let is_listing = matches!(fop, Fop::ReadDir { .. });
        Address { client, set: SetId(header.set), objects: fop.objects(), is_listing, is_to_home: fop.goes_to_home() }
    }
}

/// Refuses a call that has not run yet: with `Retry` if it was routed by another map, and with ESTALE if its object or
/// the set that it was sent to has gone.
pub fn admit(state: &mut State, header: &CallHeader, fop: &Fop) -> Result<(), Stop> {
    let Some(first) = fop.objects()[0].filter(|_| state.map.elastic.is_some()) else { return Ok(()) };
    let map = state.map.clone();
    if matches!(fop, Fop::Release { .. }) {
        return Ok(());
    }
    // A listing merges pages of all sets, which must be of one layout and one run. So must the answers for a file handle.
    let is_query = queried_inode(fop).is_some();
    if (is_query || matches!(fop, Fop::ReadDir { .. })) && header.generation != map.layout.generation {
        return Err(Stop::UNAVAILABLE);
    }
    let is_stale = |object: &ObjectRef| match object.gfid == Gfid::ROOT {
        true => object.home != map.root_home,
        false => map.is_retired(object.home),
    };
    if map.has_moves() && (map.is_retired(SetId(header.set)) || fop.objects().iter().flatten().any(is_stale)) {
        return Err(Errno::ESTALE.into());
    }
    // The client has not heard of a new set yet, and does not know where it is led.
    if header.epoch == 0 || fop.goes_to_home() && !state.is_here(first.home) {
        return Err(Stop::UNAVAILABLE);
    }
    if is_query || is_damage_query(fop) || !fop.goes_to_home() || first.gfid == Gfid::ROOT || !map.has_moves() {
        return Ok(());
    }
    let second = fop.objects()[1].filter(|object| matches!(fop, Fop::CopyRange { .. }) && object.home == first.home);
    let Ok(engine) = state.set(first.home) else { return Ok(()) };
    for object in std::iter::once(first).chain(second) {
        match engine.store().meta(&object.gfid) {
            Ok(meta) if meta.home != object.home => return Err(Errno::ESTALE.into()),
            Err(Errno::ESTALE) => return Err(Errno::ESTALE.into()),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// Whether `explain` can have another answer than this one.
///
/// A missing part is always searched for. Its file's home may have created it on another group because a removal has
/// started, before this node has the map that says so.
pub fn needs_explaining(volume: &Volume, object: Option<ObjectRef>, reply: &FopReply) -> bool {
    let may_be_elsewhere = |map: &VolumeMap| map.has_moves() || object.is_some_and(|object| map.is_part(object.gfid));
    reply.result == Err(Errno::ESTALE) && may_be_elsewhere(&volume.lock().map)
}

/// The reply to a call that failed with ESTALE: where to send it, or that its object is really gone.
pub async fn explain(volume: &Volume, address: Address, reply: FopReply) -> FopReply {
    let map = volume.lock().map.clone();
    if address.is_listing && map.is_retired(address.set) {
        return FopReply { result: Ok(Answer::Entries { entries: Vec::new(), end: true }), ..reply };
    }
    match find_homes(volume, &map, address).await {
        Ok(homes) if homes != [None; 2] || map.is_retired(address.set) => {
            let first = address.objects[0].map(|object| homes[0].unwrap_or(object.home));
            let stays = if map.is_retired(address.set) { map.root_home } else { address.set };
            FopReply { go_to: Some(first.filter(|_| address.is_to_home).unwrap_or(stays)), homes, ..reply }
        }
        // Its objects are in place, so it has met another directory that was on its way.
        Ok(_) if map.is_moving() => Stop::UNAVAILABLE.reply(reply.request),
        Ok(_) => reply,
        Err(errno) => errno.reply(reply.request),
    }
}

/// The new home of each object that has one. ESTALE if one of them is nowhere.
async fn find_homes(volume: &Volume, map: &VolumeMap, address: Address) -> Result<[Option<SetId>; 2], Stop> {
    let mut homes = [None; 2];
    for (home, object) in homes.iter_mut().zip(address.objects) {
        let Some(object) = object else { continue };
        let found = match object.gfid {
            Gfid::ROOT if map.is_frozen() || map.is_retired(map.root_home) => return Err(Stop::UNAVAILABLE),
            Gfid::ROOT => map.root_home,
            gfid => find(volume, gfid, Some(address.client)).await?.ok_or(Errno::ESTALE)?,
        };
        *home = (found != object.home).then_some(found);
    }
    Ok(homes)
}

/// The home of an object; `None` if it is gone. A silent set is never taken for an absence.
pub async fn find(volume: &Volume, gfid: Gfid, client: Option<ClientId>) -> Result<Option<SetId>, Stop> {
    // One round can ask the destination before a move and the source after it. The second round then finds it.
    for _ in 0..2 {
        let sets = live_sets(volume);
        let answers = join_all(sets.iter().map(|set| ask(volume, *set, Call::Locate { gfid, client }))).await;
        let says = |answer: &Result<Reply, Stop>, what| matches!(answer, Ok(Reply::Presence(it)) if *it == what);
        if let Some(at) = answers.iter().position(|answer| says(answer, Presence::Home)) {
            return Ok(Some(sets[at]));
        }
        if !answers.iter().all(|answer| says(answer, Presence::Absent)) {
            return Err(Stop::UNAVAILABLE);
        }
    }
    let map = volume.lock().map.clone();
    // A directory whose home was lost is about to get another.
    if map.is_after_loss() && map.layout_change().is_some() { Err(Stop::UNAVAILABLE) } else { Ok(None) }
}

pub(super) fn answer(site: Site<'_>, gfid: &Gfid, client: Option<ClientId>) -> Result<Presence, Stop> {
    site.with(|engine, _| {
        let is_awaited =
            client.is_some_and(|id| engine.transit().awaited.get(gfid).is_some_and(|all| all.contains(&id)));
        if is_awaited || engine.transit().may_have_left(gfid) {
            return Ok(Presence::InTransit);
        }
        match engine.store().meta(gfid) {
            Ok(meta) if meta.home == engine.id() => Ok(Presence::Home),
            Ok(_) if engine.held().brings(gfid) => Ok(Presence::InTransit),
            Ok(_) | Err(Errno::ESTALE) => Ok(Presence::Absent),
            Err(error) => Err(error.into()),
        }
    })
}
