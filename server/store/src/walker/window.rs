//! Sorts the entries of directories in limited memory. Each pass reads them all, in steps, and keeps the smallest.

use crate::fs::Entries;
use crate::limit::Limit;
use crate::posix::errno;
use brickfs_common::errno::Errno;
use std::collections::{BinaryHeap, VecDeque};

/// The directory entries that a step reads: some dozens of blocks.
const ENTRIES_PER_STEP: Limit<usize> = Limit { real: 4_096, small: 8 };
/// The memory for one pass: two million gfids, or half a million names of usual length.
const BYTES_MAX: Limit<usize> = Limit { real: 32 << 20, small: 400 };

/// What can be sorted.
pub trait Item: Ord {
    /// The memory that it takes.
    fn bytes(&self) -> usize;
}

impl Item for super::Found {
    fn bytes(&self) -> usize {
        size_of::<Self>()
    }
}

impl Item for Vec<u8> {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.len() + 16
    }
}

struct Pass<T> {
    unread: Vec<Entries>,
    kept: BinaryHeap<T>,
    bytes: usize,
    /// The smallest item that had no room.
    ceiling: Option<T>,
}

impl<T: Item> Pass<T> {
    fn offer(&mut self, item: T) {
        if self.ceiling.as_ref().is_some_and(|ceiling| item >= *ceiling) {
            return;
        }
        self.bytes += item.bytes();
        self.kept.push(item);
        while self.bytes > BYTES_MAX.get() && self.kept.len() > 1 {
            self.ceiling = self.kept.pop();
            self.bytes -= self.ceiling.as_ref().map_or(0, Item::bytes);
        }
    }
}

/// The next items in ascending order.
pub struct Window<T> {
    sorted: VecDeque<T>,
    has_more: bool,
    pass: Option<Pass<T>>,
}

impl<T: Item> Window<T> {
    pub fn new() -> Window<T> {
        Window { sorted: VecDeque::new(), has_more: true, pass: None }
    }

    /// Whether `first` is the next item, or says that there is none.
    pub fn is_ready(&self) -> bool {
        !self.sorted.is_empty() || !self.has_more
    }

    pub fn first(&self) -> Option<&T> {
        self.sorted.front()
    }

    pub fn pop(&mut self) -> Option<T> {
        self.sorted.pop_front()
    }

    /// Makes a step of a pass if one is needed, and returns `is_ready`. `parse` gets the index of a listing and a name in
    /// it, and must reject what has been popped. An error discards the pass.
    pub fn fill(
        &mut self,
        open: impl FnOnce() -> Result<Vec<Entries>, Errno>,
        parse: impl Fn(usize, Vec<u8>) -> Option<T>,
    ) -> Result<bool, Errno> {
        if self.is_ready() {
            return Ok(true);
        }
        self.sorted = VecDeque::new();
        let mut pass = match self.pass.take() {
            Some(pass) => pass,
            None => Pass { unread: open()?, kept: BinaryHeap::new(), bytes: 0, ceiling: None },
        };
        for _ in 0..ENTRIES_PER_STEP.get() {
            let Some(listing) = pass.unread.last_mut() else {
                (self.sorted, self.has_more) = (pass.kept.into_sorted_vec().into(), pass.ceiling.is_some());
                return Ok(true);
            };
            match listing.next().transpose().map_err(errno)? {
                Some(entry) => parse(pass.unread.len() - 1, entry.name).into_iter().for_each(|item| pass.offer(item)),
                None => drop(pass.unread.pop()),
            }
        }
        self.pass = Some(pass);
        Ok(false)
    }
}
