//! Flushes the remote sets on which an fsync depends (PROTOCOL 35). An object's data and names are on its own set, and its
//! claims can be restored from their transaction's record. But only their homes make the directories above it durable, and
//! the entries of a directory may be on any set.
//!
//! For each home, a set counts the directory copies that it has made since that home was last flushed. So a new tree costs
//! one remote flush, and a file in an old tree costs none.

use crate::brick::set::Stop;
use crate::brick::volume::{PeerCall, PeerReply, Slot, State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use futures::future::join_all;

/// An earlier process may have made copies of directories whose homes were not flushed since.
pub fn expect_unflushed(sets: &mut [Slot]) {
    let all: Vec<SetId> = (0..sets.len() as u16).map(SetId).collect();
    for slot in sets {
        if let Slot::Open(engine) = slot {
            engine.unflushed_homes = all.iter().filter(|set| **set != engine.id()).map(|set| (*set, 1)).collect();
        }
    }
}

/// Flushes the in-sync bricks of these sets, for `volume sync`. Answers the sets that failed. May sleep on the disk.
pub async fn flush_all(volume: &Volume, sets: &[SetId]) -> Vec<(SetId, Stop)> {
    let flush = |set: SetId| async move { Some((set, volume.peer(set, PeerCall::Barrier).await.err()?)) };
    join_all(sets.iter().copied().map(flush)).await.into_iter().flatten().collect()
}

/// Flushes the sets of other nodes on which an object of `set` depends; of a directory, all of them. Those of this node
/// are flushed by who calls.
pub async fn flush_elsewhere(volume: &Volume, set: SetId, is_directory: bool) -> Result<(), Stop> {
    let homes = unflushed_elsewhere(&mut volume.lock(), set, is_directory)?;
    let flush = |(home, count): (SetId, u64)| async move {
        match volume.peer(home, PeerCall::Barrier).await? {
            PeerReply::DoneIn { .. } => note_home_flushed(&mut volume.lock(), set, home, count),
            _ => Err(Errno::EPROTO.into()),
        }
    };
    join_all(homes.into_iter().map(flush)).await.into_iter().collect()
}

fn unflushed_elsewhere(state: &mut State, set: SetId, is_directory: bool) -> Result<Vec<(SetId, u64)>, Stop> {
    let unflushed = state.set(set)?.unflushed_homes.clone();
    let elsewhere: Vec<SetId> = state.map.sets_in_use().filter(|other| !state.is_here(*other)).collect();
    let needed = elsewhere.into_iter().filter(|other| is_directory || unflushed.contains_key(other));
    Ok(needed.map(|other| (other, unflushed.get(&other).copied().unwrap_or(0))).collect())
}

/// More copies may have been made since.
fn note_home_flushed(state: &mut State, set: SetId, home: SetId, count: u64) -> Result<(), Stop> {
    let unflushed = &mut state.set(set)?.unflushed_homes;
    if unflushed.get(&home) == Some(&count) {
        unflushed.remove(&home);
    }
    Ok(())
}
