//! Makes the kernel's retry after ESTALE succeed.
//!
//! A system call is a lookup followed by requests for the inode. If another mount replaces the name in between, the inode is
//! gone and these fail with ESTALE. The kernel then walks the path again, but only once. So a thread that has got ESTALE
//! pins what its next lookups find: a file is held open on its brick, and a symbolic link's target is kept here. A pin costs
//! a round trip, which is why other lookups do without.

use super::attrs::data_of;
use super::{Fs, Reply, Told, local_opens, lock};
use crate::tables::Asked;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a thread pins after an ESTALE, and how long a pin lasts.
const WINDOW: Duration = Duration::from_secs(2);
/// Most threads that pin, and most pins. A further pin ends the oldest one.
const PINS_MAX: usize = 1024;
/// How often one lookup starts again because its object was gone before it could be pinned.
pub(super) const TRIES: u32 = 100;

struct Pin {
    attr: Attr,
    /// Of a symbolic link. Without one, the object is a file that this mount holds open.
    target: Option<Bytes>,
    since: Instant,
}

/// The threads that are retrying, and their pins.
#[derive(Default)]
pub(super) struct Retries {
    /// When each got ESTALE.
    threads: HashMap<u32, Instant>,
    /// Oldest first.
    pins: VecDeque<Pin>,
}

impl Retries {
    /// A thread's request has failed with ESTALE.
    pub fn note_stale(&mut self, pid: u32) {
        if self.threads.len() < PINS_MAX {
            self.threads.insert(pid, Instant::now());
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

    /// Ends old pins. Answers the files that are to be closed.
    fn expire(&mut self, now: Instant) -> Vec<ObjectRef> {
        let is_over = |since: Instant| now.saturating_duration_since(since) >= WINDOW;
        self.threads.retain(|_, since| !is_over(*since));
        let old = self.pins.iter().take_while(|pin| is_over(pin.since)).count();
        let ended = self.pins.drain(..old.max(self.pins.len().saturating_sub(PINS_MAX)));
        ended.filter(|pin| pin.target.is_none()).map(|pin| object_of(&pin.attr)).collect()
    }

    /// Ends the pins of a file. Answers how many there were.
    fn take_file(&mut self, object: ObjectRef) -> usize {
        let before = self.pins.len();
        self.pins.retain(|pin| pin.attr.gfid != object.gfid || pin.target.is_some());
        before - self.pins.len()
    }
}

fn object_of(attr: &Attr) -> ObjectRef {
    ObjectRef { gfid: attr.gfid, home: attr.home }
}

/// Answers a lookup of a thread that is retrying, once its object is pinned. If that is gone, the lookup starts again.
pub(super) fn enter_pinned(
    fs: &Arc<Fs>,
    (caller, tries): (Caller, u32),
    (parent, name): (u64, &[u8]),
    found: (FopReply, Asked),
    done: Reply<Told>,
) {
    let attr = found.0.attr.clone().filter(|attr| match attr.kind {
        Kind::File => lock(&fs.holds).has_room(),
        kind => kind == Kind::Symlink,
    });
    let Some(attr) = attr else { return fs.enter(caller, (parent, name), found, done) };
    let (object, name) = (object_of(&attr), name.to_vec());
    let fop = match attr.kind {
        Kind::File => local_opens::plain_open(object),
        _ => Fop::ReadLink { object },
    };
    fs.submit(caller, fop, move |fs, reply, asked| match reply.result {
        Err(Errno::ESTALE | Errno::ENOENT) if tries > 0 => fs.try_look_up((caller, tries - 1), parent, &name, done),
        Err(errno @ (Errno::EINTR | Errno::EIO)) => done(Err(errno)),
        // A client with `--squash-root` may look up a file that it may not open.
        Err(_) => fs.enter(caller, (parent, &name), found, done),
        Ok(_) if attr.kind == Kind::File => {
            lock(&fs.holds).opened(object);
            fs.hear_with_entry(object, &reply, asked);
            add_pin(fs, attr, None);
            fs.enter(caller, (parent, &name), (reply, asked), done);
        }
        Ok(_) => {
            add_pin(fs, attr, Some(data_of(reply).unwrap_or_default()));
            fs.enter(caller, (parent, &name), found, done);
        }
    });
}

fn add_pin(fs: &Fs, attr: Attr, target: Option<Bytes>) {
    let since = Instant::now();
    lock(&fs.retries).pins.push_back(Pin { attr, target, since });
    expire_pins(fs, since);
}

/// Ends the pins and retries that are over.
pub(super) fn expire_pins(fs: &Fs, now: Instant) {
    let ended = lock(&fs.retries).expire(now);
    ended.into_iter().for_each(|object| fs.let_go(object));
}

/// Ends all pins, when the mount ends.
pub(super) fn end_pins(fs: &Fs) {
    expire_pins(fs, Instant::now() + WINDOW);
}

/// Ends the pins of a file that this mount is about to remove, so that its space is free at once.
pub(super) fn unpin(fs: &Fs, object: ObjectRef) {
    let count = lock(&fs.retries).take_file(object);
    (0..count).for_each(|_| fs.let_go(object));
}
