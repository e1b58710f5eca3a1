//! Directory offsets that fit 31 bits, for `enable-ino32`.
//!
//! A listing's offsets are 63-bit hashes. In a program without large-file support, readdir(3) fails with EOVERFLOW on those just
//! as on large inode numbers. Each open directory therefore numbers the offsets that it hands out.

use brickfs_common::errno::Errno;
use brickfs_mount::{Item, Listing};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Entries that one open directory can list, at about 40 bytes each. Beyond that the listing fails with EOVERFLOW.
const ENTRIES_MAX: usize = 1 << 23;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The offsets of one open directory. Short offset N stands for `long[N - 1]`; 0 is the start in both forms.
#[derive(Default)]
struct Numbering {
    long: Vec<u64>,
    short: HashMap<u64, u64>,
}

impl Numbering {
    fn shorten(&mut self, long: u64) -> Option<u64> {
        if !self.short.contains_key(&long) && self.long.len() < ENTRIES_MAX {
            self.long.push(long);
            self.short.insert(long, self.long.len() as u64);
        }
        self.short.get(&long).copied()
    }

    fn lengthen(&self, short: u64) -> Option<u64> {
        short.checked_sub(1).map_or(Some(0), |index| self.long.get(usize::try_from(index).ok()?).copied())
    }
}

/// The numberings of all open directories, by handle.
#[derive(Default)]
pub struct ShortOffsets(Mutex<HashMap<u64, Arc<Mutex<Numbering>>>>);

impl ShortOffsets {
    /// Translates the offset of a request, and wraps its reply so that it gets short offsets. Answers an offset that was never
    /// handed out with EINVAL and returns `None`.
    pub fn translate(&self, handle: u64, short: u64, reply: Box<dyn Listing>) -> Option<(u64, Box<dyn Listing>)> {
        let numbering = lock(&self.0).entry(handle).or_default().clone();
        let Some(long) = lock(&numbering).lengthen(short) else {
            reply.finish(Err(Errno::EINVAL));
            return None;
        };
        Some((long, Box::new(Shortened { reply, numbering, has_entries: false, is_exhausted: false })))
    }

    /// The long offsets of each open directory, for an upgrade.
    pub fn save(&self) -> Vec<(u64, Vec<u64>)> {
        lock(&self.0).iter().map(|(handle, numbering)| (*handle, lock(numbering).long.clone())).collect()
    }

    /// Continues with them.
    pub fn restore(&self, saved: Vec<(u64, Vec<u64>)>) {
        for (handle, long) in saved {
            let short = long.iter().copied().zip(1..).collect();
            lock(&self.0).insert(handle, Arc::new(Mutex::new(Numbering { long, short })));
        }
    }

    /// Forgets a directory that was closed.
    pub fn release(&self, handle: u64) {
        lock(&self.0).remove(&handle);
    }
}

struct Shortened {
    reply: Box<dyn Listing>,
    numbering: Arc<Mutex<Numbering>>,
    has_entries: bool,
    is_exhausted: bool,
}

impl Listing for Shortened {
    fn add(&mut self, item: &Item<'_>) -> bool {
        let offset = lock(&self.numbering).shorten(item.offset);
        self.is_exhausted = offset.is_none();
        let is_full = offset.is_none_or(|offset| self.reply.add(&Item { offset, ..*item }));
        self.has_entries |= !is_full;
        is_full
    }

    fn finish(self: Box<Self>, result: Result<(), Errno>) {
        // An empty reply would mean the end of the directory.
        let is_cut_short = self.is_exhausted && !self.has_entries;
        self.reply.finish(if is_cut_short { Err(Errno::EOVERFLOW) } else { result });
    }
}
