//! Keeps a program that follows an appended file (`tail -f`) from reading zeros.
//!
//! Appends bypass the page cache, so that each stays one atomic write. The cached last page of the file holds zeros after
//! the end of the file. `state::pages` invalidates that page before the append is answered, which leaves two races in the kernel:
//!
//! 1. Attributes announce the new size before the appending thread has woken up and set it. `fuse_change_attributes` then
//!    calls `truncate_pagecache` with that size, without the inode lock. If it is delayed past the next append, it zeroes
//!    the new record in a page that another reader is about to copy.
//! 2. `filemap_read` takes a reference to a page first and reads the file size second. A reader that is descheduled between
//!    the two copies from the invalidated page, up to the new size.
//!
//! Against the first, the mount sets the kernel's size itself before it answers the append, by storing the last byte. Attributes
//! then never change the size. No invalidation can prevent the second, so a file that is opened read-only while this mount has
//! it open for appending is read without the page cache. The cost is one request per read(2) and no readahead.

use brickfs_common::ids::Gfid;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The last byte of a file after an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastByte {
    /// Its offset on the brick, which is past the kernel's guess if another mount has appended too.
    pub offset: u64,
    /// Its value.
    pub value: u8,
}

impl LastByte {
    /// The last of the `count` bytes of `data` that were written at `offset`.
    pub fn of(data: &[u8], offset: u64, count: u32) -> Option<LastByte> {
        let index = count.checked_sub(1)?;
        Some(LastByte { offset: offset.checked_add(index.into())?, value: *data.get(index as usize)? })
    }
}

#[derive(Default)]
struct Appended {
    opens: u32,
    last_byte: Option<LastByte>,
}

/// The files that this mount has open with O_APPEND.
#[derive(Default)]
pub struct Appends(HashMap<Gfid, Appended>);

impl Appends {
    /// Counts a descriptor that was opened with O_APPEND.
    pub fn opened(&mut self, gfid: Gfid) {
        self.0.entry(gfid).or_default().opens += 1;
    }

    /// Counts its release.
    pub fn closed(&mut self, gfid: Gfid) {
        if let Entry::Occupied(mut file) = self.0.entry(gfid) {
            file.get_mut().opens -= 1;
            if file.get().opens == 0 {
                file.remove();
            }
        }
    }

    /// Whether the file has such a descriptor.
    pub fn is_open(&self, gfid: &Gfid) -> bool {
        self.0.contains_key(gfid)
    }

    /// Records where an append has ended. The kernel sends the appends of a file one at a time.
    pub fn appended(&mut self, gfid: Gfid, last_byte: Option<LastByte>) {
        self.0.entry(gfid).and_modify(|file| file.last_byte = last_byte);
    }

    /// Takes the end of the append that is being answered.
    pub fn take_last_byte(&mut self, gfid: &Gfid) -> Option<LastByte> {
        self.0.get_mut(gfid)?.last_byte.take()
    }
}
