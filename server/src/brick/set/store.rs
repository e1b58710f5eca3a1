//! What code outside the set may do with its brick besides `commit`: read it, and make the repairs that are no effects.

use super::SetEngine;
use crate::brick::records::effect::Effect;
use crate::brick::store::{BrickStore, WritableStore};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;

/// A change of this brick alone, by a heal or by recovery. No rule sees it, and it is neither logged nor replicated.
pub enum Repair<'a> {
    /// Gives a file its handle back, from its directory and name.
    FileHandle(&'a Gfid, &'a Gfid, &'a [u8]),
    /// Removes the handle of a directory that is gone.
    DanglingHandle(&'a Gfid),
}

impl SetEngine {
    /// The brick, for reading.
    pub fn store(&mut self) -> &mut dyn BrickStore {
        &mut *self.store
    }

    /// The same, for the questions that fill no cache.
    pub fn disk(&self) -> &dyn BrickStore {
        &*self.store
    }

    /// Ends the engine and keeps its brick open.
    pub fn into_store(self) -> Box<dyn WritableStore> {
        self.store
    }

    /// Makes a repair.
    pub fn repair(&mut self, repair: Repair<'_>) -> Result<(), Errno> {
        match repair {
            Repair::FileHandle(gfid, parent, name) => self.store.heal_file_handle(gfid, parent, name),
            Repair::DanglingHandle(dir) => self.store.drop_dir_handle(dir),
        }
    }

    /// Removes a file whose creation a power loss has interrupted. False if it is not such a file.
    pub fn drop_unfinished(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        self.store.drop_unfinished(gfid)
    }

    /// Rotates the log, and keeps the `results` that clients may still ask for.
    pub fn rotate_log(&mut self, results: Vec<Effect>) -> Result<(), Errno> {
        let mut kept = self.kept_records();
        kept.extend(results);
        self.store.turn_log(&kept)
    }
}
