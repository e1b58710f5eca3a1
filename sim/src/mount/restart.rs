//! The keeper of a simulated mount: it has what outlives the mount's process, and starts the next one under the same kernel.

use super::connection::Network;
use super::machine::Machine;
use super::{Mount, Options};
use crate::cluster::lock;
use brickfs_client::connection::Embedding;
use brickfs_client::records::{HeapStore, Reclaims, Records};
use brickfs_client::volume::Volume;
use brickfs_mount::{Fs, Inheritance, InodeRecord, Ledger};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The inodes, and whether there is a backlog.
#[derive(Clone, Default)]
struct HeapLedger(Arc<Mutex<(BTreeMap<u64, InodeRecord>, bool)>>);

impl Ledger for HeapLedger {
    fn put(&mut self, record: InodeRecord) {
        lock(&self.0).0.insert(record.ino, record);
    }

    fn remove(&mut self, ino: u64) {
        lock(&self.0).0.remove(&ino);
    }

    fn set_backlog(&mut self, has_backlog: bool) {
        lock(&self.0).1 = has_backlog;
    }
}

/// See the module.
pub struct Keeper {
    options: Options,
    generation: u64,
    ledger: HeapLedger,
    store: Arc<HeapStore>,
}

impl Keeper {
    /// Takes charge of a mount that has had no request yet.
    pub fn new(mount: &Mount, options: Options) -> Keeper {
        let keeper = Keeper { options, generation: 0, ledger: HeapLedger::default(), store: Arc::default() };
        mount.volume.save_to(&keeper.records());
        keeper.hand_over(&mount.fs);
        keeper
    }

    fn records(&self) -> Records {
        Records::new(self.store.clone())
    }

    fn hand_over(&self, fs: &Arc<Fs>) -> Reclaims {
        let (inodes, had_backlog) = lock(&self.ledger.0).clone();
        let (generation, inodes, records) = (self.generation, inodes.into_values().collect(), self.records());
        fs.inherit(Box::new(self.ledger.clone()), Inheritance { generation, inodes, had_backlog, records })
    }

    /// Kills the mount's process. Its destructors still run here, so the next one gets copies of what it has saved.
    pub fn kill(&mut self, mount: &Mount) {
        let ledger = lock(&self.ledger.0).clone();
        (self.ledger, self.store) = (HeapLedger(Arc::new(Mutex::new(ledger))), Arc::new(HeapStore::clone(&self.store)));
        mount.machine.kill();
    }

    /// Starts the next process, after `kill`. No time passes, so it has not connected yet.
    pub fn start(&mut self, mount: &mut Mount) {
        let Options { consistency, node, has_old_call, has_writeback, .. } = self.options;
        self.generation += 1;
        mount.machine = Machine::start(&mount.machine.cluster, mount.host(), mount.kernel.caches.clone());
        let network: Arc<dyn Embedding> =
            Arc::new(Network { machine: mount.machine.clone(), first_node: node, has_old_call });
        mount.volume = Volume::restore(&self.records(), Some(network)).expect("the client was saved");
        mount.fs = Fs::mount(&mount.volume, mount.machine.clone(), mount.volume.root(), consistency);
        if has_writeback {
            mount.fs.use_writeback();
        }
        mount.volume.resume(&self.hand_over(&mount.fs)).expect("the sessions start");
    }
}
