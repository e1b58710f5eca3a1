//! The volume's side of a session handshake: checks the client, and takes over its open files and locks (PROTOCOL 16).

use super::clients::Owner;
use super::clients::epoch_of;
use super::reclaims::{self, Reclaim};
use super::{lock_terms, locks, orphans};
use crate::rebalance::holders;
use crate::{Slot, State, TO_OPEN, Volume, stripes};
use brickfs_common::fop::{FEATURE_ELASTIC, FEATURE_STRIPES, Hello, ObjectRef};
use brickfs_common::ids::{Gfid, NodeId, SetId};
use brickfs_common::leases::FEATURE_LOCAL_OPENS;
use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};

/// What the answer to a handshake has to say about the volume.
pub struct Accepted {
    /// The client's lease had expired or its reclaim is refused. It has to repeat the handshake without its locks.
    pub locks_lost: bool,
    /// The client's open files that have moved here.
    pub arrivals: Vec<ObjectRef>,
}

/// Starts a session, which supersedes the client's earlier ones. A remote client has an `owner`, the holder of its
/// certificate. The error is a line for the client's user.
pub fn accept(volume: &Volume, node: NodeId, hello: &Hello, owner: Option<Owner>) -> Result<Accepted, String> {
    let mut state = volume.lock();
    check(&mut state, hello, owner)?;
    let is_known = state.clients.has_lease(&hello.client);
    let accepted = Accepted { locks_lost: false, arrivals: Vec::new() };
    if state.clients.refuses_reclaim(hello) || !is_known && !hello.locks.is_empty() {
        let epoch_of = |set: SetId| hello.epochs.get(usize::from(set.0)).copied().unwrap_or(0);
        let locked: HashSet<Gfid> = hello.locks.iter().map(|owned| owned.gfid).collect();
        let locked = hello.open_objects.iter().filter(|(object, _)| locked.contains(&object.gfid));
        if locked.map(|(object, _)| object.home).any(|set| is_about_to_lead(&state, node, set, epoch_of(set))) {
            return Err("this node is becoming the primary of a set in which the client holds locks".to_owned());
        }
        return Ok(Accepted { locks_lost: true, ..accepted });
    }
    if !is_known && !hello.epochs.is_empty() && state.has_begun_to_lead_since(&hello.epochs) {
        // The client will announce its locks in that set once it has the new map, and another client may hold them by
        // now. It stays unknown until then, or that announcement would be trusted.
        return Ok(accepted);
    }
    let reclaim = match reclaims::verify(&mut state, hello) {
        Ok(reclaim) => reclaim,
        Err(refusal) => {
            reclaims::refuse(&mut state.clients, hello.client, refusal);
            return Ok(Accepted { locks_lost: true, ..accepted });
        }
    };
    if !is_known {
        note_client(&mut state, hello);
    }
    take_announced(&mut state, hello, owner.map(|it| it.id), reclaim);
    let status = hello.writeback.clone().unwrap_or_default();
    state.clients.leases.with(|table| table.note_status(hello.client, &status));
    Ok(Accepted { arrivals: holders::arrivals_for(&mut state, hello.client), ..accepted })
}

fn check(state: &mut State, hello: &Hello, owner: Option<Owner>) -> Result<(), String> {
    let known = state.clients.by_id.get(&hello.client).map_or(0, |client| client.session);
    if hello.session <= known {
        return Err(format!("session {} of this client was superseded by session {known}", hello.session));
    }
    if is_too_old(hello) && state.map.elastic.is_some() {
        return Err(format!(
            "volume '{}' has been resized, which this brickfs is too old for: upgrade it",
            state.map.name
        ));
    }
    if hello.features & FEATURE_STRIPES == 0 && state.map.stripes.is_some() {
        return Err(format!("volume '{}' is striped, which this brickfs is too old for: upgrade it", state.map.name));
    }
    state.clients.check_owner(&hello.client, owner)?;
    if state.clients.by_id.get(&hello.client).is_some_and(|client| client.is_evicted) {
        return Err("an administrator has evicted this mount: it can reconnect when its lease has expired".to_owned());
    }
    if has_taken_files_to_successor(state, hello) || lock_terms::is_too_early(state, hello) {
        return Err("this node has not heard yet that one of its sets has a new primary".to_owned());
    }
    Ok(())
}

/// Whether the client omits an open file because it knows of a newer primary than this node does. Accepting that would
/// close the file here: a waiter would get its locks, and an unlinked file would be deleted on all replicas.
fn has_taken_files_to_successor(state: &State, hello: &Hello) -> bool {
    let Some(client) = state.clients.by_id.get(&hello.client) else { return false };
    let announced = LazyCell::new(|| hello.open_objects.iter().map(|(object, _)| object.gfid).collect::<HashSet<_>>());
    let is_behind = |set: SetId| {
        state.map.sets.get(usize::from(set.0)).is_some_and(|known| epoch_of(&hello.epochs, set) > known.epoch)
    };
    let is_leased = |(holder, set)| holder == hello.client && is_behind(set) && state.is_here(set);
    if hello.features & FEATURE_LOCAL_OPENS != 0 && state.clients.leases.with(|table| table.in_use().any(is_leased)) {
        return true;
    }
    client.opens.iter().any(|(gfid, (home, _))| is_behind(*home) && state.is_here(*home) && !announced.contains(gfid))
}

/// Notes a new client on the bricks.
fn note_client(state: &mut State, hello: &Hello) {
    for engine in state.bricks() {
        if let Err(error) = engine.disk().note_client(&hello.client) {
            let brick = engine.disk().path().display();
            tracing::warn!(client = %hello.client, %brick, "cannot record this client, so a restart will not wait for it to reclaim its locks: {error}");
        }
    }
}

/// Whether a client is of a release that cannot follow a layout change.
fn is_too_old(hello: &Hello) -> bool {
    hello.features & FEATURE_ELASTIC == 0
}

/// Starts a client's session with the open files and locks that it announces.
fn take_announced(state: &mut State, hello: &Hello, owner: Option<NodeId>, reclaim: Reclaim) {
    // One that has heard of no map yet has nothing of any set: it begins with the one that it is answered.
    let epochs = match hello.epochs.is_empty() {
        true => state.map.sets.iter().map(|set| set.epoch).collect(),
        false => hello.epochs.clone(),
    };
    let announced = hello.open_objects.iter().filter(|(_, count)| *count > 0);
    let mut opens = HashMap::with_capacity(hello.open_objects.len());
    opens.extend(announced.map(|(it, count)| (it.gfid, (it.home, *count))));
    let closed = state.clients.announce(hello.client, opens);
    let client = state.clients.client(hello.client);
    (client.session, client.owner, client.is_too_old) = (hello.session, owner, is_too_old(hello));
    client.features = hello.features;
    client.epochs.clone_from(&epochs);
    client.seen(hello.lowest_unanswered);
    reclaim.apply(state, hello.client);
    state.clients.note_handshake(hello);
    holders::note_announced(state, hello.client, &hello.open_objects);
    stripes::reaper::note_announced(state, &hello.open_objects);
    if state.has_begun_to_lead_since(&epochs) {
        // It did not know whom to tell what it has of a set: its next greeting does (PROTOCOL 16).
        state.clients.expect_again(hello.client);
    }
    locks::look_at_grace(state);
    for (gfid, home) in closed {
        orphans::delete_if_orphan(state, ObjectRef { gfid, home });
    }
}

/// Whether a set that is led here by a client's epoch of it, or by the map, is not led yet. Until then it is not known
/// which clients are expected (PROTOCOL 16).
fn is_about_to_lead(state: &State, node: NodeId, set: SetId, epoch: u64) -> bool {
    let Some((map, slot)) = state.map.sets.iter().zip(&state.sets).nth(usize::from(set.0)) else { return false };
    let is_primary = map.member_on(node).is_some_and(|member| member.brick == map.primary);
    let is_opening = map.members.len() > 1 && matches!(slot, Slot::Failed(why) if why == TO_OPEN);
    epoch > map.epoch || is_primary && (is_opening || matches!(slot, Slot::Open(engine) if !engine.leads()))
}
