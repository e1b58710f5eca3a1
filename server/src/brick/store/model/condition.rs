//! The model store's records of power losses and clients. Nobody edits a model brick from outside BrickFS.

use super::ModelStore;
use super::disk::Brick;
use crate::brick::records::effect::Effect;
use crate::brick::records::meta::Position;
use crate::brick::store::BrickStore as _;
use crate::brick::store::condition::BrickCondition;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid};
use brickfs_common::replicate::space::FsLimits;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// On the root directory, so that healing copies it.
const LOSS_XATTR: &[u8] = b"trusted.brickfs.loss";

/// Writes a record file and syncs it, which commits the journal. Does nothing in a dead process.
fn record(store: &ModelStore, change: impl FnOnce(&mut Brick)) {
    if store.process.call().is_ok() {
        let mut disks = store.disks.lock();
        change(disks.brick(store.set));
        disks.sync(store.set, &[]);
    }
}

impl BrickCondition for ModelStore {
    fn path(&self) -> &Path {
        &self.path
    }

    fn limits(&self) -> FsLimits {
        FsLimits::NONE
    }

    fn damage(&self) -> &[String] {
        &self.damage
    }

    fn refill_ballast(&mut self) {}

    fn lost_power(&self) -> bool {
        self.lost_power
    }

    fn outlived(&mut self, effect: &Effect) -> bool {
        effect.steps.iter().all(|step| self.is_left(step, &effect.stamp()).unwrap_or(false))
    }

    fn note_loss(&self, flushed: Position) {
        let mount = {
            let mut disks = self.disks.lock();
            (self.device, disks.brick(self.set).power_losses)
        };
        let number = xxh3_64(format!("{mount:?}{flushed}").as_bytes()).max(1);
        if self.loss() != Ok(number) {
            let noted = self.call(|fs| {
                fs.inodes.entry(Gfid::ROOT).and_modify(|root| root.set_xattr(LOSS_XATTR, Some(&number.to_le_bytes())));
                fs.touch(&Gfid::ROOT);
                Ok(())
            });
            // It fails only in a dead process.
            noted.ok();
        }
    }

    fn loss(&self) -> Result<u64, Errno> {
        let stored = self.fs(|fs| fs.inodes[&Gfid::ROOT].xattrs.get(LOSS_XATTR)?.first_chunk().copied());
        Ok(stored.map_or(0, u64::from_le_bytes))
    }

    fn note_mended(&mut self) {
        self.lost_power = false;
        record(self, |brick| brick.lost_power = false);
    }

    fn is_unseen(&self) -> bool {
        self.disks.lock().brick(self.set).is_unseen
    }

    fn note_unseen(&mut self, is_unseen: bool) {
        record(self, |brick| brick.is_unseen = is_unseen);
    }

    fn note_clean(&mut self) {
        // It fails only in a dead process.
        self.flusher()().ok();
    }

    fn is_wiped(&self) -> bool {
        false
    }

    fn was_emptied(&mut self) -> bool {
        false
    }

    fn has_shown_names(&self) -> Result<bool, Errno> {
        Ok(self.fs(|fs| !fs.is_empty_dir(&Gfid::ROOT)))
    }

    fn has_nameless_file(&self) -> Result<bool, Errno> {
        Ok(self.fs(|fs| fs.handles.iter().any(|gfid| fs.links(gfid) == 1)))
    }

    fn note_client(&self, id: &ClientId) -> Result<(), Errno> {
        self.call(|fs| Ok(fs.clients.insert(*id))).map(drop)
    }

    fn forget_client(&self, id: &ClientId) -> Result<(), Errno> {
        self.call(|fs| Ok(fs.clients.remove(id))).map(drop)
    }

    fn noted_clients(&self) -> Result<Vec<ClientId>, Errno> {
        Ok(self.fs(|fs| fs.clients.iter().copied().collect()))
    }
}
