//! All access of scripts to the insides of servers and bricks. A set is reached at its primary.

use super::*;
use crate::disk::Fs;
use crate::server;
use brickfs_records::effect::{Effect, Stamp, Step};
use brickfs_set::Stop;
use brickfs_store::checksums::Checksums;
use brickfs_volume::recovery::{scan_job, transactions};

impl Stage<'_> {
    /// What a set's brick stores.
    pub fn brick(&self, set: u16) -> Fs {
        self.brick_on(self.primary(set), set)
    }

    pub fn brick_on(&self, node: usize, set: u16) -> Fs {
        self.cluster.nodes[node].disks.lock().fs(SetId(set))
    }

    /// The checksums of a node's brick.
    #[track_caller]
    pub fn checksums_on(&self, node: usize, set: u16) -> Checksums {
        let volume = self.process(node).server().unwrap().volume;
        volume.lock().brick(SetId(set)).unwrap().disk().checksums().clone()
    }

    pub fn log(&self, set: u16) -> Vec<Effect> {
        self.cluster.nodes[self.primary(set)].disks.lock().log(SetId(set))
    }

    /// Whether the recovery scan of an unreplicated brick has still to finish.
    pub fn needs_scan(&self, set: u16) -> bool {
        self.cluster.nodes[self.primary(set)].disks.lock().brick(SetId(set)).lost_power
    }

    /// Returns the damage that has been reported so far, which the oracle then ignores.
    pub fn take_damage(&self, set: u16) -> Vec<String> {
        self.cluster.nodes[self.primary(set)].disks.lock().take_damage(SetId(set))
    }

    /// Kills a set's node, and changes its brick without a record in the log.
    pub fn plant(&self, set: u16, step: Step) {
        let (node, position) = (self.primary(set), self.log(set).iter().map(|effect| effect.position).max());
        let stamp = Stamp { position: position.unwrap_or_default(), time: self.cluster.clock.now() };
        self.kill(node);
        self.boot(node);
        server::open_primary(self.process(node), SetId(set)).apply(&step, &stamp).unwrap();
        self.kill(node);
    }

    /// Calls a set as another set would.
    #[track_caller]
    pub fn ask(&self, set: u16, call: PeerCall) -> Result<PeerReply, Stop> {
        let process = self.process(self.primary(set));
        self.until(|| process.server().is_some());
        let server = process.server().unwrap();
        let answer = async move { server.answer(SetId(set), call).await };
        self.block_on(crate::network::ask(Host::Manager, &process, answer)).expect("the set answers")
    }

    /// Each of these nodes passes one barrier. Three of them end a transaction.
    pub fn pass_barrier(&self, nodes: impl IntoIterator<Item = usize>) {
        for process in nodes.into_iter().map(|node| self.process(node)) {
            let volume = process.server().unwrap().volume;
            process.spawn(async move { transactions::pass_barriers(&volume).await });
            self.settle();
        }
    }

    /// Starts a recovery scan on a node, and settles.
    pub fn scan(&self, node: usize) {
        let volume = self.process(node).server().unwrap().volume;
        self.process(node).spawn(async move { _ = scan_job::scan_shards(&[volume]).await });
        self.settle();
    }
}
