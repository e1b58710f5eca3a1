//! The change feed's description of a change of file data. The store reports every one, whether it comes from an effect,
//! the redo, a heal or a move; `posix::tracked` passes it on.

use super::files::Allocation;
use std::ops::Range;

/// One change of a file's bytes or size.
#[derive(Clone, Copy)]
pub enum Edit<'a> {
    /// Stores bytes at an offset.
    Write(u64, &'a [u8]),
    /// fallocate(2), with its offset and length.
    Allocate(Allocation, u64, u64),
    /// Sets the size.
    Resize(u64),
}

impl Edit<'_> {
    /// The new size of a file that had `size`.
    pub fn size_after(&self, size: u64) -> u64 {
        use Allocation::{Reserve, Zero};
        match *self {
            Edit::Write(_, []) => size,
            Edit::Write(offset, data) => size.max(offset.saturating_add(data.len() as u64)),
            Edit::Allocate(Reserve { keeps_size: false } | Zero { keeps_size: false }, offset, length) => {
                size.max(offset.saturating_add(length))
            }
            Edit::Allocate(..) => size,
            Edit::Resize(new) => new,
        }
    }

    /// The bytes that it replaces, adds or removes in a file of `size`. Those that remain and are not written become zeros.
    pub fn changed(&self, size: u64) -> Range<u64> {
        let new = self.size_after(size);
        match *self {
            Edit::Write(offset, data) => offset.min(size)..offset.saturating_add(data.len() as u64).min(new),
            Edit::Allocate(Allocation::Reserve { .. }, ..) => size..new,
            Edit::Allocate(_, offset, length) => offset.min(size)..offset.saturating_add(length).min(new),
            Edit::Resize(_) => size.min(new)..u64::MAX,
        }
    }
}
