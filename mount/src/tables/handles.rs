//! Open files and directories by the numbers that the kernel knows them by.

use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// The bits of a number above these count the processes that have served the mount, so that none reuses another's number.
const GENERATION_SHIFT: u32 = 40;

/// What an open file's number stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenFile {
    /// The object.
    pub object: ObjectRef,
    /// Nothing can be written through it.
    pub is_read_only: bool,
    /// O_APPEND: one write is one append.
    pub append: bool,
    /// O_DIRECT: answered when the brick has it.
    pub direct: bool,
    /// O_SYNC or O_DSYNC.
    pub sync: bool,
    /// It was opened under a lease, without a request.
    pub is_local: bool,
    /// Who opened it: pages that the kernel writes back come in nobody's name.
    pub opener: Caller,
}

impl OpenFile {
    /// An object opened with the flags of open(2).
    pub fn new(object: ObjectRef, flags: i32, opener: Caller) -> OpenFile {
        let has = |flag: i32| flags & flag == flag;
        OpenFile {
            object,
            is_read_only: flags & libc::O_ACCMODE == libc::O_RDONLY,
            append: has(libc::O_APPEND),
            direct: has(libc::O_DIRECT),
            sync: has(libc::O_SYNC) || has(libc::O_DSYNC),
            is_local: false,
            opener,
        }
    }

    /// Whether it is read and written through the kernel's pages.
    pub fn is_cached(&self) -> bool {
        !self.append && !self.direct
    }
}

/// Things by number; the kernel closes each once.
pub struct Handles<T> {
    open: HashMap<u64, T>,
    next: u64,
    /// Lower numbers are from before the last crash.
    first: u64,
}

/// How a table numbers its handles.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Numbering {
    next: u64,
    first: u64,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Handles { open: HashMap::new(), next: 0, first: 0 }
    }
}

impl<T> Handles<T> {
    /// To be called before the first `open`, with the number of earlier processes.
    pub fn start_generation(&mut self, generation: u64) {
        self.first = generation << GENERATION_SHIFT;
        self.next = self.first;
    }

    /// For `continue_numbering`.
    pub fn numbering(&self) -> Numbering {
        Numbering { next: self.next, first: self.first }
    }

    /// Replaces `start_generation` after an upgrade, which leaves all handles as they were.
    pub fn continue_numbering(&mut self, Numbering { next, first }: Numbering) {
        (self.next, self.first) = (next, first);
    }

    /// Whether a number was given out before a crash.
    pub fn is_inherited(&self, number: u64) -> bool {
        number < self.first
    }

    /// Like `get`, with the error for a program.
    pub fn find(&self, number: u64) -> Result<&T, Errno> {
        self.get(number).ok_or(if self.is_inherited(number) { Errno::EIO } else { Errno::EBADF })
    }

    /// Opens one more.
    pub fn open(&mut self, thing: T) -> u64 {
        self.next += 1;
        self.open.insert(self.next, thing);
        self.next
    }

    /// Adds one that an earlier process has opened.
    pub fn restore(&mut self, number: u64, thing: T) {
        self.open.insert(number, thing);
    }

    /// The thing of a number.
    pub fn get(&self, number: u64) -> Option<&T> {
        self.open.get(&number)
    }

    /// See `get`.
    pub fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        self.open.get_mut(&number)
    }

    /// Closes it.
    pub fn close(&mut self, number: u64) -> Option<T> {
        self.open.remove(&number)
    }

    /// All that are open, in no order.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.open.values()
    }

    /// The same with their numbers.
    pub fn numbered(&self) -> impl Iterator<Item = (u64, &T)> {
        self.open.iter().map(|(number, thing)| (*number, thing))
    }

    /// How many are open.
    pub fn len(&self) -> usize {
        self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::{Gfid, SetId};

    #[test]
    fn a_number_is_used_once() {
        let mut handles = Handles::default();
        let (a, b) = (handles.open("a"), handles.open("b"));
        assert_eq!((handles.get(a).copied(), handles.close(a), handles.get(a)), (Some("a"), Some("a"), None));
        assert!(handles.open("c") > b);
        assert_eq!((handles.len(), handles.get(b)), (2, Some(&"b")));
    }

    #[test]
    fn flags_of_open_are_understood() {
        let object = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
        let opener = Caller { uid: 5, gid: 6, pid: 0 };
        let plain = OpenFile {
            object,
            is_read_only: false,
            append: false,
            direct: false,
            sync: false,
            is_local: false,
            opener,
        };
        assert_eq!(OpenFile::new(object, libc::O_RDWR | libc::O_CREAT, opener), plain);
        assert_eq!(OpenFile::new(object, libc::O_WRONLY | libc::O_APPEND, opener), OpenFile { append: true, ..plain });
        for flag in [libc::O_SYNC, libc::O_DSYNC] {
            assert_eq!(OpenFile::new(object, libc::O_WRONLY | flag, opener), OpenFile { sync: true, ..plain });
        }
    }
}
