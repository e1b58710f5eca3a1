//! Issues proofs of locks, and verifies the locks that a handshake reclaims (PROTOCOL 16).
//!
//! A proof is authenticated with a key in the cluster state, so every node can verify it and none has to store it. It shows
//! that a lock was held once, not that it still is. `lock_terms` refuses a client that has missed the loss of its locks.
//! Conflicts decide about clients that misreport: if two claim the same bytes, the earlier grant must have ended before the
//! later one was made.

use super::clients::epoch_of;
use super::lock_table::LockOwner;
use super::lock_terms;
use crate::sessions::clients::Clients;
use crate::{Slot, State};
use brickfs_common::fop::{Hello, ObjectRef, OwnedLock};
use brickfs_common::ids::{ClientId, Gfid, SetId, VolumeId};
use brickfs_common::lock_proofs::{
    FEATURE_LOCK_PROOFS, FEATURE_READ_ONLY, FEATURE_UNPROVEN_LOCKS, GrantTime, LockProof,
};
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_common::volume_spec::LOCK_RECLAIM;
use ring::hmac;
use std::collections::{BTreeSet, HashMap, HashSet};

/// Why a reclaim is refused.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("it has no valid proof of its lock on {0}")]
    Unproven(Gfid),
    #[error("another client has got its lock on {0}")]
    Taken(Gfid),
    #[error("it has missed a primary that may have granted its lock on {0} to another client")]
    Missed(Gfid),
}

/// The locks of a handshake that has passed.
#[derive(Default)]
pub struct Reclaim {
    /// They carry only valid proofs.
    locks: Vec<OwnedLock>,
    /// Clients that have to give up their locks on a file.
    displaced: BTreeSet<(ClientId, Gfid)>,
}

struct Signer {
    key: hmac::Key,
    volume: VolumeId,
}

impl Signer {
    fn of(state: &State) -> Option<Signer> {
        Some(Signer { key: hmac::Key::new(hmac::HMAC_SHA256, &state.world.lock_key()?.0), volume: state.map.id })
    }

    fn sign(&self, gfid: Gfid, owner: LockOwner, proof: LockProof) -> LockProof {
        let mut proof = LockProof { tag: [0; 16], ..proof };
        let text =
            [&self.volume.0[..], &gfid.0, &owner.client.0, &owner.number.to_be_bytes(), &proof.encode()].concat();
        proof.tag.copy_from_slice(&hmac::sign(&self.key, &text).as_ref()[..16]);
        proof
    }

    fn has_signed(&self, gfid: Gfid, owner: LockOwner, proof: LockProof) -> bool {
        // ring verifies only whole tags. Signing both truncated ones again compares them in constant time.
        let expected = hmac::sign(&self.key, &self.sign(gfid, owner, proof).tag);
        hmac::verify(&self.key, &proof.tag, expected.as_ref()).is_ok()
    }
}

/// Proves the lock into which a granted range has been merged. Returns the proof if the client takes one.
pub fn prove(state: &mut State, object: ObjectRef, owner: LockOwner, range: LockRange) -> Option<LockProof> {
    let (signer, now) = (Signer::of(state)?, state.now());
    // A former primary must not date a grant with its successor's epoch.
    state.set(object.home).ok()?;
    let epoch = state.map.sets.get(usize::from(object.home.0))?.epoch;
    let clock_ns = (now.sec as u64).saturating_mul(1_000_000_000).saturating_add(now.nsec.into());
    let granted = GrantTime { set: object.home, epoch, clock_ns };
    let proof = state.locks.with(|table| {
        let lock = table.held_by(&object.gfid, owner).iter().find(|lock| lock.range.common(&range) == Some(range))?;
        let proof =
            signer.sign(object.gfid, owner, LockProof { range: lock.range, kind: lock.kind, granted, tag: [0; 16] });
        table.note_proof(&object.gfid, owner, proof.range, Some(proof));
        Some(proof)
    })?;
    (state.clients.by_id.get(&owner.client)?.features & FEATURE_LOCK_PROOFS != 0).then_some(proof)
}

/// Checks the locks of a handshake. One that fails costs the client all of them.
pub fn verify(state: &mut State, hello: &Hello) -> Result<Reclaim, Refusal> {
    let locked: HashSet<Gfid> = hello.locks.iter().map(|owned| owned.gfid).collect();
    let locked = hello.open_objects.iter().filter(|(object, _)| locked.contains(&object.gfid));
    let homes: HashMap<Gfid, SetId> = locked.map(|(object, _)| (object.gfid, object.home)).collect();
    let (signer, mut reclaim) = (Signer::of(state), Reclaim::default());
    let mut missed_terms = HashMap::new();
    for claim in &hello.locks {
        let (gfid, owner) = (claim.gfid, LockOwner { client: hello.client, number: claim.owner });
        let Some(&home) = homes.get(&gfid) else { continue };
        if state.clients.by_id.get(&hello.client).is_some_and(|client| client.lost_files.contains(&gfid)) {
            return Err(Refusal::Taken(gfid));
        }
        let is_signed = |proof| signer.as_ref().is_some_and(|signer| signer.has_signed(gfid, owner, proof));
        let proof = claim.proof.filter(|proof| proof.covers(&claim.lock) && is_signed(*proof));
        let is_held = state.locks.with(|table| table.holds(&gfid, owner, claim.lock.range, claim.lock.kind));
        if proof.is_none() && !is_held && !needs_no_proof(state, hello.features, claim) {
            return Err(Refusal::Unproven(gfid));
        }
        if let Some(term) = *missed_terms.entry(home).or_insert_with(|| lock_terms::missed_term(state, hello, home)) {
            // The answer to an accepted handshake may have been lost.
            let known = state.clients.by_id.get(&hello.client);
            let was_accepted = is_held && known.is_some_and(|client| epoch_of(&client.epochs, home) >= term);
            let awaited = state.brick(home).and_then(|engine| engine.transit().awaited.get(&gfid));
            if !was_accepted && !awaited.is_some_and(|holders| holders.contains(&hello.client)) {
                return Err(Refusal::Missed(gfid));
            }
        }
        for (rival, granted) in state.locks.with(|table| table.rivals(hello.client, claim)) {
            let wins = match (proof, granted) {
                (Some(proof), Some(granted)) => proof.granted.is_after(&granted),
                (None, None) => {
                    !is_read_only(hello.features)
                        && state.clients.by_id.get(&rival).is_some_and(|it| is_read_only(it.features))
                }
                _ => proof.is_some(),
            };
            if !wins || !expects_reclaims(state, ObjectRef { gfid, home }) {
                return Err(Refusal::Taken(gfid));
            }
            reclaim.displaced.insert((rival, gfid));
        }
        reclaim.locks.push(OwnedLock { proof, ..*claim });
    }
    Ok(reclaim)
}

fn is_read_only(features: u64) -> bool {
    features & FEATURE_READ_ONLY != 0
}

/// Whether a lock is believed because an older release may be involved. Any client can pretend that, hence the limits.
fn needs_no_proof(state: &State, features: u64, claim: &OwnedLock) -> bool {
    let is_old = features & FEATURE_LOCK_PROOFS == 0
        || features & FEATURE_UNPROVEN_LOCKS != 0 && claim.proof.is_none()
        || state.world.lock_key().is_none();
    is_old
        && (!is_read_only(features) || claim.lock.kind == LockKind::Shared)
        && state.map.options.get(LOCK_RECLAIM).is_none_or(|value| value == "compatible")
}

/// Whether a file's rightful holders may still be on their way: during a grace period, a takeover or the end of a move.
fn expects_reclaims(state: &mut State, object: ObjectRef) -> bool {
    let Some(Slot::Open(engine)) = state.sets.get_mut(usize::from(object.home.0)) else { return false };
    state.clients.is_lock_grace()
        || engine.transit().awaited.contains_key(&object.gfid)
        || !engine.leads() && engine.store().meta(&object.gfid).is_ok()
}

/// Fails a client's calls until it has made a handshake without the lock.
pub fn refuse(clients: &mut Clients, id: ClientId, refusal: Refusal) {
    let (Refusal::Unproven(gfid) | Refusal::Taken(gfid) | Refusal::Missed(gfid)) = refusal;
    tracing::warn!(client = %id, "a client loses its locks: {refusal}");
    // A client can name any number of files, but one is enough to refuse a repetition of this handshake.
    if let Some(client) = clients.by_id.get_mut(&id).filter(|client| client.lost_files.is_empty()) {
        client.lost_files.insert(gfid);
    }
}

impl Reclaim {
    /// Replaces the client's locks.
    pub fn apply(self, state: &mut State, id: ClientId) {
        state.clients.client(id).lost_files.clear();
        state.locks.with(|table| table.announce(id, &self.locks));
        for (rival, gfid) in self.displaced {
            tracing::warn!(client = %rival, "a client loses its locks: {}", Refusal::Taken(gfid));
            state.clients.client(rival).lost_files.insert(gfid);
            state.locks.with(|table| table.end_file(rival, gfid));
        }
    }
}
