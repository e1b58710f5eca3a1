//! The lock tables of all shards that a volume has on this node. They are behind one mutex, so that a deadlock is found
//! even if its files are on different disks. That mutex is taken last, and never held during I/O.

use super::lock_table::{Asked, LockTable, Wanted};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// One shard's handle.
#[derive(Clone)]
pub struct NodeLocks {
    tables: Arc<Mutex<Vec<LockTable>>>,
    own: usize,
}

impl Default for NodeLocks {
    fn default() -> NodeLocks {
        NodeLocks { tables: Arc::new(Mutex::new(vec![LockTable::default()])), own: 0 }
    }
}

impl NodeLocks {
    fn tables(&self) -> MutexGuard<'_, Vec<LockTable>> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves this shard's table to those of another shard.
    pub fn join(&mut self, other: &NodeLocks) {
        let (table, mut tables) = (self.with(std::mem::take), other.tables());
        *self = NodeLocks { tables: other.tables.clone(), own: tables.len() };
        tables.push(table);
    }

    /// Works on this shard's table.
    pub fn with<T>(&self, work: impl FnOnce(&mut LockTable) -> T) -> T {
        work(&mut self.tables()[self.own])
    }

    /// As `LockTable::ask`, which by itself sees only the deadlocks within one table.
    pub fn ask(&self, gfid: Gfid, request: u64, wanted: Wanted, waits: bool) -> Asked {
        let mut tables = self.tables();
        if waits && tables.len() > 1 && tables[self.own].is_deadlock(&tables, gfid, &wanted) {
            return Asked::Now(Err(Errno::EDEADLK.into()));
        }
        tables[self.own].ask(gfid, request, wanted, waits)
    }
}
