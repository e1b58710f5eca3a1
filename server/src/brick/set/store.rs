//! What code outside the set may do with its brick besides `commit`: read it, and make the repairs that are no effects.

use super::SetEngine;
use crate::brick::records::effect::Effect;
use crate::brick::store::{BrickStore, WritableStore};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::key::Key;

/// A change of this brick alone, by a heal or by recovery. No rule sees it, and it is neither logged nor replicated.
pub enum Repair<'a> {
    /// Gives a file its handle back, from its directory and name.
    FileHandle(&'a Gfid, &'a Gfid, &'a [u8]),
    /// Removes the handle of a directory that is gone.
    DanglingHandle(&'a Gfid),
    /// Gives a key the content that it has on another replica.
    TakeOver(&'a Key, &'a [u8]),
    /// Removes names that another replica does not have.
    TakeOut(&'a [Key]),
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

    /// The brick for reading, and the replica, at the same time.
    pub fn store_and_replica(&mut self) -> (&mut dyn BrickStore, Option<&mut super::Replica>) {
        (&mut *self.store, self.replica.as_deref_mut())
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
            Repair::TakeOver(key, content) => self.store.take_over(key, content),
            Repair::TakeOut(names) => self.store.take_out(names),
        }
    }

    /// Removes a file whose creation a power loss has interrupted. False if it is not such a file.
    pub fn drop_unfinished(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        self.store.drop_unfinished(gfid)
    }

    /// Logs a result that another replica has.
    pub fn log_result(&mut self, result: &Effect) -> Result<(), Errno> {
        self.store.append(&Effect { steps: Vec::new(), ..result.clone() })
    }

    /// Rotates the log, and keeps the `results` that clients may still ask for.
    pub fn rotate_log(&mut self, results: Vec<Effect>) -> Result<(), Errno> {
        let mut kept = self.kept_records();
        kept.extend(results);
        self.store.turn_log(&kept)
    }
}
