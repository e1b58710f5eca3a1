//! The table of a simulated brick's change index. A crash or a power loss takes the changes since its last sync.

use super::{Process, SharedDisks};
use crate::brick::set::replication::index::{Row, Table};
use brickfs_common::ids::SetId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// See the file's header.
pub struct SimulatedTable {
    disks: SharedDisks,
    set: SetId,
    process: Arc<Process>,
}

impl SimulatedTable {
    pub fn open(set: SetId, disks: SharedDisks, process: Arc<Process>) -> SimulatedTable {
        let synced = disks.lock().mounted(set).index[1].clone();
        disks.lock().mounted(set).index[0] = synced;
        SimulatedTable { disks, set, process }
    }

    fn with<R>(&self, work: impl FnOnce(&mut BTreeMap<Vec<u8>, Vec<u8>>) -> R) -> anyhow::Result<R> {
        anyhow::ensure!(!self.process.is_dead(), "the process is dead");
        Ok(work(&mut self.disks.lock().mounted(self.set).index[0]))
    }
}

impl Table for SimulatedTable {
    fn get(&self, key: &[u8]) -> anyhow::Result<Option<Vec<u8>>> {
        self.with(|rows| rows.get(key).cloned())
    }

    fn rows(&self) -> Box<dyn Iterator<Item = anyhow::Result<Row>>> {
        Box::new(self.with(|rows| rows.clone()).unwrap_or_default().into_iter().map(Ok))
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
        self.with(|rows| drop(rows.insert(key.to_vec(), value.to_vec())))
    }

    fn remove(&self, key: &[u8]) -> anyhow::Result<()> {
        self.with(|rows| drop(rows.remove(key)))
    }

    fn clear(&self) -> anyhow::Result<()> {
        self.with(BTreeMap::clear)
    }

    fn sync(&self) -> anyhow::Result<()> {
        self.process.call()?;
        let rows = self.with(|rows| rows.clone())?;
        self.disks.lock().mounted(self.set).index[1] = rows;
        Ok(())
    }
}
