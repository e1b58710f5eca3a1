//! The shards of a volume. The list changes at most twice for each brick and every call reads it, so all its editions are
//! kept, and readers take no lock.

use super::Shard;
use brickfs_volume::sessions::node_locks::NodeLocks;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// See the module.
pub(super) struct ShardList {
    first: Edition,
    /// Lets a shard join the lock tables without locking a volume that may hang.
    locks: NodeLocks,
    /// Signals each new edition, and each set that has moved to another shard. Its lock orders the writers.
    changes: watch::Sender<()>,
}

struct Edition {
    shards: Vec<Arc<Shard>>,
    next: OnceLock<Box<Edition>>,
}

impl ShardList {
    /// Takes at least one shard. None of them may be in use yet.
    pub fn new(shards: Vec<Arc<Shard>>) -> ShardList {
        let locks = shards[0].volume.lock().locks.clone();
        shards[1..].iter().for_each(|shard| shard.volume.lock().locks.join(&locks));
        ShardList { first: Edition { shards, next: OnceLock::new() }, locks, changes: watch::Sender::new(()) }
    }

    fn newest(&self) -> &Edition {
        let mut edition = &self.first;
        while let Some(next) = edition.next.get() {
            edition = next;
        }
        edition
    }

    /// The current shards.
    pub fn all(&self) -> &[Arc<Shard>] {
        &self.newest().shards
    }

    /// Puts a shard that is not in use yet at an index, which is at most the length of the list.
    pub fn put(&self, index: usize, shard: Arc<Shard>) {
        shard.volume.lock().locks.join(&self.locks);
        self.changes.send_modify(|()| {
            let mut shards = self.all().to_vec();
            match shards.get_mut(index) {
                Some(place) => *place = shard,
                None => shards.push(shard),
            }
            self.newest().next.get_or_init(|| Box::new(Edition { shards, next: OnceLock::new() }));
        });
    }

    /// A set has moved to another shard, or its primary to another brick of this node.
    pub fn note_move(&self) {
        self.changes.send_replace(());
    }

    /// Signals each change from now on.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}
