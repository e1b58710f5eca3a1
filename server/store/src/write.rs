//! The part of a store that changes names, objects, data and the log. Once a brick is open, only its set's engine has it.

use super::BrickStore;
use super::files::{DataFile, ShortWrite};
use crate::aside::Room;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Effect, Stamp, Step};
use brickfs_replication::absence::Doubt;
use brickfs_replication::key::Key;
use std::ops::Range;
use std::sync::Arc;

/// The whole store of one brick.
pub trait WritableStore: BrickStore {
    /// Opens a file for writing.
    fn open_writable(&mut self, gfid: &Gfid) -> Result<Arc<dyn WritableFile>, Errno>;
    /// Turns the effect log; `kept` are written first into the part that is used now.
    fn turn_log(&mut self, kept: &[Effect]) -> Result<(), Errno>;
    /// Writes the record of an effect. It survives the death of this process from here on.
    fn append(&mut self, effect: &Effect) -> Result<(), Errno>;
    /// Applies one step of a logged effect. A step that is done already changes nothing.
    fn apply(&mut self, step: &Step, at: &Stamp) -> Result<(), Errno>;
    /// Finishes the last effect before a restart, where the brick shows that it was cut. `false`: it
    /// cannot be redone and did not happen, so its result must not be kept.
    fn redo(&mut self, effect: &Effect) -> Result<bool, Errno>;
    /// Removes what a make that failed has left; it has no name yet.
    fn undo_make(&mut self, gfid: &Gfid, kind: Kind);
    /// Gives a file that has a name and no handle its handle back.
    fn heal_file_handle(&mut self, gfid: &Gfid, parent: &Gfid, name: &[u8]) -> Result<(), Errno>;
    /// Removes the handle of a directory that is not where it leads to. Claims of names in it stay: they need no copy.
    fn drop_dir_handle(&mut self, gfid: &Gfid) -> Result<(), Errno>;
    /// Removes the handle of a file that a loss of power cut short while it was made: without a record, a name
    /// or data. False if it is none.
    fn drop_unfinished(&mut self, gfid: &Gfid) -> Result<bool, Errno>;
    /// Deletes an orphan.
    fn delete_orphan(&mut self, gfid: &Gfid) -> Result<(), Errno>;
    /// Copies up to `length` bytes between two positions in files, and returns how many it copied.
    fn copy_range(&mut self, source: (&Gfid, u64), target: (&Gfid, u64), length: u64) -> Result<u64, Errno>;
    /// Overwrites the pieces of a range that are marked as damaged, restores the file's size, and returns the number of
    /// pieces. `data` begins at the range's start. The file keeps its attributes, and the result is durable.
    fn repair_data(&mut self, gfid: &Gfid, range: Range<u64>, data: &[u8]) -> Result<u64, Errno>;
    /// Makes a key equal to the state that another replica has read. Idempotent.
    fn take_over(&mut self, key: &Key, content: &[u8]) -> Result<(), Errno>;
    /// Moves a file out of the volume and into `.brickfs/aside`. Beyond the limits it deletes the file, and records that.
    /// A file without a handle is moved when a heal finds one of its names.
    fn set_aside(&mut self, gfid: &Gfid, doubt: Doubt, room: Room) -> Result<(), Errno>;
    /// Removes names before others are put in their place. The objects stay.
    fn take_out(&mut self, keys: &[Key]) -> Result<(), Errno>;
}

/// A file that is open for writing.
pub trait WritableFile: DataFile {
    /// Writes the data of a logged `Step::Write`, and sets the modification time to the present.
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), ShortWrite>;
    /// Removes what a failed append has left beyond `size`.
    fn truncate(&self, size: u64) -> Result<(), Errno>;
    /// Sets the modification time.
    fn set_mtime(&self, mtime: Timestamp) -> Result<(), Errno>;
}
