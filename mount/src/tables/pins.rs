//! Makes the kernel's retry after ESTALE succeed.
//!
//! A system call is a lookup followed by requests for the inode. If another mount replaces the name in between, the inode is
//! gone and these fail with ESTALE. The kernel then walks the path again, but only once. So a thread that has got ESTALE
//! pins what its next lookups find: a file is held open on its brick, and a symbolic link's target is kept here. A pin costs
//! a round trip, which is why other lookups do without.

use super::object_of;
use brickfs_common::attr::Attr;
use brickfs_common::fop::ObjectRef;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// How long a thread pins after an ESTALE, and how long a pin lasts.
pub const WINDOW: Duration = Duration::from_secs(2);
/// Most threads that pin, and most pins. A further pin ends the oldest one.
const PINS_MAX: usize = 1024;

struct Pin {
    attr: Attr,
    /// Of a symbolic link. Without one, the object is a file that this mount holds open.
    target: Option<Bytes>,
    since: Instant,
}

/// The threads that are retrying, and their pins.
#[derive(Default)]
pub struct Pins {
    /// When each got ESTALE.
    threads: HashMap<u32, Instant>,
    /// Oldest first.
    pins: VecDeque<Pin>,
}

impl Pins {
    /// A thread's request has failed with ESTALE.
    pub fn note_stale(&mut self, pid: u32, now: Instant) {
        if self.threads.len() < PINS_MAX {
            self.threads.insert(pid, now);
        }
    }

    /// Whether a thread's lookups pin.
    pub fn is_retrying(&self, pid: u32) -> bool {
        self.threads.contains_key(&pid)
    }

    /// The attributes and target of a pinned symbolic link.
    pub fn link(&self, object: ObjectRef) -> Option<(Attr, Bytes)> {
        let pin = self.pins.iter().rfind(|pin| pin.attr.gfid == object.gfid)?;
        Some((pin.attr.clone(), pin.target.clone()?))
    }

    /// Pins a symbolic link with its target, or a file that the mount has opened for this. Call `expire` next.
    pub fn add(&mut self, attr: Attr, target: Option<Bytes>, now: Instant) {
        self.pins.push_back(Pin { attr, target, since: now });
    }

    /// Ends old pins. Answers the files that are to be closed.
    pub fn expire(&mut self, now: Instant) -> Vec<ObjectRef> {
        let is_over = |since: Instant| now.saturating_duration_since(since) >= WINDOW;
        self.threads.retain(|_, since| !is_over(*since));
        let old = self.pins.iter().take_while(|pin| is_over(pin.since)).count();
        let ended = self.pins.drain(..old.max(self.pins.len().saturating_sub(PINS_MAX)));
        ended.filter(|pin| pin.target.is_none()).map(|pin| object_of(&pin.attr)).collect()
    }

    /// Ends the pins of a file. Answers how many there were.
    pub fn take_file(&mut self, object: ObjectRef) -> usize {
        let before = self.pins.len();
        self.pins.retain(|pin| pin.attr.gfid != object.gfid || pin.target.is_some());
        before - self.pins.len()
    }
}
