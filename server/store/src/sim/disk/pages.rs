//! Shows the oracle single pages of a file, and tells it when to look again. Unlike `image`, it reads nothing else of the
//! brick, so it is cheap enough to run after every change of the file.

use super::Disks;
use super::content::{Corruption, Data, PAGE_BYTES};
use super::tree::Number;
use crate::posix::handle_path;
use brickfs_common::ids::{Gfid, SetId};
use std::cell::Cell;

thread_local! {
    static HAS_CHANGED: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn note_watched_change() {
    HAS_CHANGED.set(true);
}

/// Whether a system call has changed a watched file since the last call. Damage and power losses do not count.
pub fn take_watched_change() -> bool {
    HAS_CHANGED.take()
}

impl Disks {
    fn by_handle(&self, set: SetId, gfid: Gfid) -> Option<Number> {
        self.own(set, &format!("handles/{}", handle_path(&gfid)))
    }

    /// Whether a file has a name on a set's brick, besides its handle.
    pub fn has_named(&self, set: SetId, gfid: Gfid) -> bool {
        self.by_handle(set, gfid).is_some_and(|number| self.inodes[number].attrs.links > 1)
    }

    /// The data of a file on a set's brick. The file is watched from now on.
    pub fn watch(&mut self, set: SetId, gfid: Gfid) -> Option<&Data> {
        let number = self.by_handle(set, gfid)?;
        self.inodes[number].is_watched = true;
        Some(&self.inodes[number].data)
    }

    /// As `corrupt`, but only if the page is on the disk and clean. Returns whether it was.
    pub fn corrupt_stored(&mut self, set: SetId, gfid: Gfid, offset: u64, how: Corruption) -> bool {
        let Some(number) = self.by_handle(set, gfid).filter(|it| self.inodes[*it].data.is_stored(offset)) else {
            return false;
        };
        let data = &mut self.inodes[number].data;
        if how == Corruption::BadSector {
            // A power loss that undoes the sector's replacement must not bring its data back.
            data.corrupt(offset, Corruption::FlippedByte);
        }
        data.corrupt(offset, how);
        self.corrupted.push((gfid, offset - offset % PAGE_BYTES));
        true
    }
}
