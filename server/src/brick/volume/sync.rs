//! What an fsync needs of other nodes (PROTOCOL 35). The data and the names of an object are on its own set, its claims come
//! back from the record of their transaction; but the directories above it are made durable by their homes alone, and
//! entries of a directory may be on any set.
//!
//! A set counts, for each home, the copies of directories that it has made since that home was flushed: a new tree costs
//! one flush, what is made in an old one costs none.

use super::{PeerCall, PeerReply, Slot, State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use futures::future::join_all;

/// An earlier process may have made copies of directories whose homes were not flushed since.
pub(super) fn expect_unflushed(sets: &mut [Slot]) {
    let all: Vec<SetId> = (0..sets.len() as u16).map(SetId).collect();
    for slot in sets {
        if let Slot::Open(engine) = slot {
            engine.unflushed_homes = all.iter().filter(|set| **set != engine.id).map(|set| (*set, 1)).collect();
        }
    }
}

impl Volume {
    /// Flushes the in-sync bricks of these sets, for `volume sync`. Answers the sets that failed. May sleep on the disk.
    pub async fn flush_all(&self, sets: &[SetId]) -> Vec<(SetId, Errno)> {
        let flush = |set: SetId| async move { Some((set, self.peer(set, PeerCall::Barrier).await.err()?)) };
        join_all(sets.iter().copied().map(flush)).await.into_iter().flatten().collect()
    }

    /// Flushes the sets of other nodes on which an object of `set` depends; of a directory, all of them. Those of this node
    /// are flushed by who calls.
    pub(super) async fn flush_elsewhere(&self, set: SetId, is_directory: bool) -> Result<(), Errno> {
        let homes = self.lock().unflushed_elsewhere(set, is_directory)?;
        let flush = |(home, count): (SetId, u64)| async move {
            match self.peer(home, PeerCall::Barrier).await? {
                PeerReply::DoneIn { .. } => self.lock().note_home_flushed(set, home, count),
                _ => Err(Errno::EPROTO),
            }
        };
        join_all(homes.into_iter().map(flush)).await.into_iter().collect()
    }
}

impl State {
    fn unflushed_elsewhere(&mut self, set: SetId, is_directory: bool) -> Result<Vec<(SetId, u64)>, Errno> {
        let unflushed = self.set(set)?.unflushed_homes.clone();
        let elsewhere: Vec<SetId> = self.map.sets_in_use().filter(|other| !self.is_here(*other)).collect();
        let needed = elsewhere.into_iter().filter(|other| is_directory || unflushed.contains_key(other));
        Ok(needed.map(|other| (other, unflushed.get(&other).copied().unwrap_or(0))).collect())
    }

    /// More copies may have been made since.
    fn note_home_flushed(&mut self, set: SetId, home: SetId, count: u64) -> Result<(), Errno> {
        let unflushed = &mut self.set(set)?.unflushed_homes;
        if unflushed.get(&home) == Some(&count) {
            unflushed.remove(&home);
        }
        Ok(())
    }
}
