//! The faults of disks that a script can cause.

use super::*;
use crate::disk::Failure;

/// The unsynced changes that a disk keeps in a power loss.
#[derive(Clone, Copy, Debug)]
pub enum Kept {
    Nothing,
    Everything,
    /// The seed decides.
    Random,
    /// So many changes of metadata, and either all or none of the effect log and the file data.
    Part {
        changes: usize,
        data: bool,
    },
}

impl Stage<'_> {
    /// The node's process makes so many more calls that change a disk, and dies at the next.
    pub fn crash_after(&self, node: usize, calls: usize) {
        self.process(node).calls.die_after(calls as u64);
    }

    /// What a node has asked of its disks since the previous call.
    pub fn take_counts(&self, node: usize) -> crate::disk::Counts {
        std::mem::take(&mut self.cluster.nodes[node].disks.lock().counts)
    }

    pub fn cancel_crash(&self, node: usize) {
        self.process(node).calls.live();
    }

    /// A node's kernel writes everything back. The server does not learn of it.
    pub fn sync_node(&self, node: usize) {
        let mut disks = self.cluster.nodes[node].disks.lock();
        disks.devices().into_iter().for_each(|device| disks.flush(device));
    }

    pub fn sync_disks(&self) {
        (0..self.cluster.nodes.len()).for_each(|node| self.sync_node(node));
    }

    /// The same for the disk of one brick.
    pub fn sync_brick(&self, node: usize, set: u16) {
        let mut disks = self.cluster.nodes[node].disks.lock();
        let device = disks.device(SetId(set));
        disks.flush(device);
    }

    /// Another program takes all but so many bytes of a brick's disk, or gives everything back.
    pub fn fill_disk(&self, node: usize, set: u16, free_bytes: Option<u64>) {
        let mut disks = self.cluster.nodes[node].disks.lock();
        let device = disks.device(SetId(set));
        disks.fill(device, free_bytes);
    }

    /// Makes a brick's disk fail, or repairs it.
    pub fn fail_disk(&self, node: usize, set: u16, failure: Option<Failure>) {
        let mut disks = self.cluster.nodes[node].disks.lock();
        let device = disks.device(SetId(set));
        disks.fail(device, failure);
    }

    /// The content of a file on one brick.
    pub fn stored_data(&self, node: usize, set: u16, file: ObjectRef) -> Vec<u8> {
        let disks = self.cluster.nodes[node].disks.lock();
        disks.content(disks.fs(SetId(set)).inodes[&file.gfid].number).read(0, usize::MAX)
    }

    /// Cuts the power of a node, which may be dead already. True if a change of metadata was lost.
    pub fn lose_power(&self, node: usize, kept: Kept) -> bool {
        self.kill(node);
        tracing::info!("node {node} loses power and keeps {kept:?}");
        let (mut disks, mut has_lost) = (self.cluster.nodes[node].disks.lock(), false);
        for device in disks.devices() {
            let mut is_metadata = true;
            disks.lose_power(device, |count| {
                let choice = match kept {
                    Kept::Part { changes, .. } if is_metadata => changes.min(count - 1),
                    Kept::Nothing | Kept::Part { data: false, .. } => 0,
                    Kept::Everything | Kept::Part { data: true, .. } => count - 1,
                    Kept::Random => self.cluster.below(count),
                };
                has_lost |= std::mem::take(&mut is_metadata) && choice < count - 1;
                choice
            });
        }
        self.cluster.manager.note_power_loss(node);
        has_lost
    }
}
