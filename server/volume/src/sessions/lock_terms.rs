//! Makes the loss of a lock durable before another client gets that lock (PROTOCOL 16). Otherwise the former holder could
//! reclaim it after the next restart or failover.
//!
//! | a client loses its locks because | what is synced before the next grant |
//! |---|---|
//! | it has not reclaimed them from a new primary | that primary's term, on all in-sync replicas (`records::lock_term`) |
//! | its lease has expired | the removal of the client's record from the brick |
//!
//! A handshake names the last epoch in which its locks were accepted, and is refused if the stored term is later. A primary
//! that has granted no lock stores nothing, so locks survive several failovers in quick succession.

use crate::stripes::pieces;
use crate::{Slot, State, TO_OPEN, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Hello, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::locks::LockKind;
use brickfs_common::membership::set::FIRST_EPOCH;
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::lock_term::{self, LOCK_TERM_XATTR};
use brickfs_set::Stop;
use std::collections::{HashMap, HashSet};

/// What a set has to have on its disks before it grants a lock.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Losses {
    /// The first epoch of its primary, if another primary may have come before.
    term: Option<u64>,
    expiries: u64,
}

/// What the sets of a shard have synced.
#[derive(Default)]
pub struct LockTerms {
    expiries: u64,
    synced: HashMap<SetId, Losses>,
}

impl LockTerms {
    /// The lease of a client that may have held locks has expired.
    pub fn note_expiry(&mut self) {
        self.expiries += 1;
    }
}

fn unsynced(state: &mut State, set: SetId, kind: LockKind) -> Option<Losses> {
    let is_supported = state.world.cluster_version() >= CLUSTER_VERSION_0_3;
    let engine = state.brick(set)?;
    // A set below `min-in-sync` can store nothing, and its readers must not hang.
    if kind == LockKind::Shared && engine.is_read_only_for_long() {
        return None;
    }
    let term = engine.primary_since().filter(|epoch| is_supported && *epoch > FIRST_EPOCH);
    let LockTerms { expiries, synced } = &state.clients.lock_terms;
    Some(Losses { term, expiries: *expiries }).filter(|due| *due != synced.get(&set).copied().unwrap_or_default())
}

/// Whether a set can grant a lock without `sync`.
pub fn is_synced(state: &mut State, set: SetId, kind: LockKind) -> bool {
    unsynced(state, set, kind).is_none()
}

/// Stores and syncs what a grant needs.
pub async fn sync(volume: &Volume, set: SetId, kind: LockKind) -> Result<(), Stop> {
    let losses = {
        let state = &mut *volume.lock();
        let Some(losses) = unsynced(state, set, kind) else { return Ok(()) };
        if let Some(term) = losses.term.filter(|term| stored_term(state, set) != Some(*term)) {
            // The record would shut out the clients that are still awaited.
            if state.clients.is_lock_grace() {
                return Err(Stop::UNAVAILABLE);
            }
            let now = state.now();
            state.commit(set, None, now, vec![lock_term::step(term)], Default::default())?;
        }
        losses
    };
    match pieces::sync(volume, ObjectRef { gfid: Gfid::ROOT, home: set }).await {
        // A failed brick without replicas serves only reads.
        Err(Stop::Failed(_)) if losses.term.is_none() => {}
        synced => synced?,
    }
    volume.lock().clients.lock_terms.synced.insert(set, losses);
    Ok(())
}

/// The term in the record of this node's brick, or 0. `None` if it cannot be read.
fn stored_term(state: &mut State, set: SetId) -> Option<u64> {
    let epoch = state.map.sets.get(usize::from(set.0))?.epoch;
    let term = match state.brick(set)?.store().xattr(&Gfid::ROOT, LOCK_TERM_XATTR) {
        Err(Errno::ENODATA) => 0,
        value => u64::from_le_bytes(value.ok()?.try_into().ok()?),
    };
    // A higher term is from before the cluster's configuration was restored.
    Some(if term <= epoch { term } else { 0 })
}

/// The epoch in which a handshake's locks of a set were last accepted, and the epoch that it goes by.
fn epochs_of(hello: &Hello, set: SetId) -> Option<(u64, u64)> {
    Some((*hello.reclaimed_in.get(usize::from(set.0))?, *hello.epochs.get(usize::from(set.0))?))
}

/// Whether the handshake has to wait for another map: a primary that the client has missed may still grant locks with this
/// node's consent, or the brick with the record is closed and will be opened, or another replica will take over.
pub fn is_too_early(state: &State, hello: &Hello) -> bool {
    let locked: HashSet<Gfid> = hello.locks.iter().map(|owned| owned.gfid).collect();
    hello.open_objects.iter().filter(|(file, _)| locked.contains(&file.gfid)).any(|(file, _)| {
        let (set, Some((accepted, epoch))) = (usize::from(file.home.0), epochs_of(hello, file.home)) else {
            return false;
        };
        let (known, in_sync) = state.map.sets.get(set).map_or((0, 0), |set| (set.epoch, set.in_sync.len()));
        let will_be_led = matches!(state.sets.get(set), Some(Slot::Failed(why)) if in_sync > 1 || why == TO_OPEN);
        epoch > known && epoch - 1 > accepted || will_be_led && epoch > accepted
    })
}

/// The term of a primary that may have granted locks of a set without knowing those of this handshake.
pub fn missed_term(state: &mut State, hello: &Hello, set: SetId) -> Option<u64> {
    let (accepted, epoch) = epochs_of(hello, set)?;
    if matches!(state.sets.get(usize::from(set.0))?, Slot::Elsewhere) {
        return None;
    }
    Some(stored_term(state, set).unwrap_or(epoch)).filter(|term| *term > accepted)
}
