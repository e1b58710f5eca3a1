//! The changes whose programs were answered before they were sent (`-o writeback`). No I/O.
//!
//! Each change claims some subjects, and each subject serves its claims in order, like a fair reader-writer lock. A change
//! is sent when all its claims are at the front, and keeps them until its reply. So nothing depends on the order of a
//! stream, which a retry or a failover would break, and independent files are in flight together.
//!
//! ```text
//! mkdir d ─┬─▶ create d/a ─▶ write ─▶ set its times ─┬─▶ (removals that were queued later)
//!          └─▶ create d/b ─▶ write ─▶ set its times ─┘
//! ```

use super::claims::{Access, Claims, Subject, of_change, of_object};
use brickfs_client::mistakes::Mistake;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef, PIECE_BYTES};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::writeback::Queued;
use bytes::BytesMut;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// Programs wait while the backlog has this many changes or bytes, or while its oldest change is this old.
const CHANGES_MAX: usize = 1024;
const BYTES_MAX: usize = 16 << 20;
const AGE_MAX: Duration = Duration::from_secs(2);
/// Covers the different times that replicas give a new file. No other mount can use a private file this soon.
const CTIME_SLACK: Duration = Duration::from_secs(2);

/// Where a change happens, for the report of its failure and for the renames that depend on it.
#[derive(Default)]
pub struct Place {
    /// From the mount's root, if it begins with a slash.
    pub path: Vec<u8>,
    /// The directories on that path.
    pub directories: Vec<Gfid>,
}

impl Place {
    fn may_be_below(&self, directory: Gfid) -> bool {
        self.directories.contains(&directory) || !self.path.starts_with(b"/")
    }
}

/// How a change is kept from harming another mount's data.
#[derive(Clone, Copy)]
pub enum Guard {
    None,
    /// The file must still have this ctime.
    Unchanged(Timestamp),
    /// Only this mount's earlier changes may have altered the file since that time. Afterwards it has this size.
    Private {
        size: u64,
        private_until: Timestamp,
    },
}

/// One change.
pub struct Entry {
    pub caller: Caller,
    pub fop: Fop,
    /// What it creates, changes or removes.
    pub object: ObjectRef,
    /// By the servers' clock.
    pub time: Timestamp,
    pub guard: Guard,
    /// The descriptor of a write.
    pub handle: Option<u64>,
    pub place: Place,
}

impl Entry {
    /// The object that is not as its programs expect if this change fails. One that was not removed is intact.
    pub fn damaged(&self) -> Option<Gfid> {
        (!is_removal(&self.fop)).then_some(self.object.gfid)
    }
}

struct Slot {
    entry: Entry,
    claims: Claims,
    since: Instant,
    /// The data of merged writes, which replaces that in `entry`.
    merged: Option<BytesMut>,
    is_released: bool,
    was_stale: bool,
}

/// Consecutive claims of one subject that may run together.
struct Phase {
    access: Access,
    numbers: BTreeSet<u64>,
}

/// A caller that waits for the changes below `before`: those that conflict with its claims, or else all.
struct Wait<W> {
    claims: Option<Claims>,
    before: u64,
    pid: u32,
    since: Instant,
    answer: W,
}

/// What the owner has to do.
#[allow(clippy::large_enum_variant)] // nearly all are sends, and none is stored
pub enum Event<W> {
    Send {
        number: u64,
        caller: Caller,
        fop: Fop,
        home: SetId,
        queued: Queued,
        handle: Option<u64>,
    },
    /// A change has failed, or was dropped because one that it depends on has.
    Failed(Box<Entry>, Errno),
    Answer(W, Result<u32, Errno>),
}

/// See the module.
pub struct Backlog<W> {
    slots: BTreeMap<u64, Slot>,
    subjects: BTreeMap<Subject, VecDeque<Phase>>,
    /// Changes that may be sent.
    ready: VecDeque<u64>,
    /// Each blocks a thread of a program, which limits their number.
    waits: Vec<Wait<W>>,
    events: VecDeque<Event<W>>,
    /// The ctime in the last reply about each object that has further changes.
    ctimes: BTreeMap<Gfid, Timestamp>,
    /// The objects that were not created or written, and the first such error. Nothing is queued after a failure, so this
    /// is limited too.
    broken: (BTreeSet<Gfid>, Option<Errno>),
    bytes: usize,
}

impl<W> Default for Backlog<W> {
    fn default() -> Self {
        let (slots, subjects, ready, waits, events, ctimes, broken, bytes) = Default::default();
        Backlog { slots, subjects, ready, waits, events, ctimes, broken, bytes }
    }
}

fn bytes_of(fop: &Fop) -> usize {
    if let Fop::Write { data, .. } = fop { data.len() } else { 0 }
}

fn is_removal(fop: &Fop) -> bool {
    matches!(fop, Fop::Unlink { .. } | Fop::Rmdir { .. })
}

impl Slot {
    /// Takes over a later change of the same object, if one request can do both.
    fn absorb(&mut self, later: &Entry) -> bool {
        let Slot { entry, merged, is_released: false, .. } = self else { return false };
        if (entry.caller, entry.handle) != (later.caller, later.handle) {
            return false;
        }
        match (&mut entry.fop, &later.fop) {
            (Fop::SetAttr { set, .. }, Fop::SetAttr { set: next, .. }) => match set.followed_by(next) {
                Some(both) => *set = both,
                None => return false,
            },
            (Fop::Write { offset, data, .. }, Fop::Write { offset: next, data: more, .. }) => {
                let length = merged.as_ref().map_or(data.len(), BytesMut::len);
                if *offset + length as u64 != *next || length + more.len() > PIECE_BYTES {
                    return false;
                }
                merged.get_or_insert_with(|| BytesMut::from(std::mem::take(data))).extend_from_slice(more);
            }
            _ => return false,
        }
        (entry.time, entry.guard) = (later.time, later.guard);
        true
    }

    /// The outcome of its reply.
    fn judge(&self, reply: &FopReply) -> Result<(), Errno> {
        match (&self.entry.fop, &reply.result, self.entry.guard) {
            (Fop::Release { .. }, ..) => Ok(()),
            // Another mount has removed or replaced the name.
            (fop, Err(Errno::ENOENT | Errno::ESTALE), _) if is_removal(fop) => Ok(()),
            (_, Err(errno), _) => Err(*errno),
            (fop, Ok(_), Guard::Private { size, .. }) if !is_removal(fop) => {
                // The reply to a repeated request shows the file as it is now.
                if reply.attr.as_ref().is_some_and(|attr| attr.size > size) { Err(Errno::EBUSY) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }
}

impl<W> Backlog<W> {
    /// Adds a change. Its number is higher than all earlier ones.
    pub fn push(&mut self, number: u64, entry: Entry, now: Instant) {
        self.bytes += bytes_of(&entry.fop);
        let phase = self.subjects.get(&Subject::Object(entry.object.gfid)).and_then(VecDeque::back);
        let last = phase.and_then(|phase| self.slots.get_mut(phase.numbers.last()?));
        if last.is_some_and(|last| last.entry.object == entry.object && last.absorb(&entry)) {
            return;
        }
        let claims = of_change(&entry.fop, entry.object.gfid);
        for (subject, access) in &claims {
            let phases = self.subjects.entry(subject.clone()).or_default();
            match phases.back_mut().filter(|phase| phase.access.admits(*access)) {
                Some(phase) => _ = phase.numbers.insert(number),
                None => phases.push_back(Phase { access: *access, numbers: BTreeSet::from([number]) }),
            }
        }
        self.slots
            .insert(number, Slot { entry, claims, since: now, merged: None, is_released: false, was_stale: false });
        self.release(number);
    }

    /// Lets a change go if all its claims are at the front.
    fn release(&mut self, number: u64) {
        let Some(slot) = self.slots.get_mut(&number).filter(|slot| !slot.is_released) else { return };
        let is_first = |subject| self.subjects[subject].front().is_some_and(|phase| phase.numbers.contains(&number));
        if slot.claims.iter().all(|(subject, _)| is_first(subject)) {
            slot.is_released = true;
            self.ready.push_back(number);
        }
    }

    pub fn next_event(&mut self) -> Option<Event<W>> {
        while self.events.is_empty() {
            let number = self.ready.pop_front()?;
            let slot = self.slots.get_mut(&number)?;
            if let (Fop::Write { data, .. }, Some(merged)) = (&mut slot.entry.fop, slot.merged.take()) {
                *data = merged.freeze();
            }
            let Entry { caller, ref fop, object, time, guard, handle, .. } = slot.entry;
            // A removal may be that of the source of a copy which has failed.
            let is_broken = |it: ObjectRef| is_removal(fop) || self.broken.0.contains(&it.gfid);
            if let Some(errno) = self.broken.1.filter(|_| fop.is_mutation() && fop.objects()[0].is_some_and(is_broken))
            {
                self.end(number, Err(errno));
                continue;
            }
            let ctime_max = match guard {
                Guard::None => None,
                Guard::Unchanged(ctime) => Some(ctime),
                Guard::Private { private_until, .. } => Some(
                    private_until.max(self.ctimes.get(&object.gfid).copied().unwrap_or_default()).after(CTIME_SLACK),
                ),
            };
            let queued =
                Queued { time, gfid: object.gfid, ctime_max, is_answered: !Mistake::ForgoesOverdraft.is_planted() };
            return Some(Event::Send { number, caller, fop: fop.clone(), home: object.home, queued, handle });
        }
        self.events.pop_front()
    }

    /// A change has its reply.
    pub fn answered(&mut self, number: u64, reply: &FopReply) {
        let Some(slot) = self.slots.get_mut(&number) else { return };
        // The request may have been sent by an old map. The kernel repeats a system call once for the same reason.
        if reply.result == Err(Errno::ESTALE) && !std::mem::replace(&mut slot.was_stale, true) {
            return self.ready.push_back(number);
        }
        let (result, gfid) = (slot.judge(reply), slot.entry.object.gfid);
        self.ctimes.extend(reply.attr.as_ref().map(|attr| (gfid, attr.ctime)));
        self.end(number, result);
    }

    fn end(&mut self, number: u64, result: Result<(), Errno>) {
        let Some(Slot { entry, claims, .. }) = self.slots.remove(&number) else { return };
        self.bytes -= bytes_of(&entry.fop);
        let mut next = Vec::new();
        for (subject, _) in &claims {
            let Some(phases) = self.subjects.get_mut(subject) else { continue };
            if phases.front_mut().is_some_and(|phase| phase.numbers.remove(&number) && phase.numbers.is_empty()) {
                phases.pop_front();
                match phases.front() {
                    Some(phase) => next.extend(&phase.numbers),
                    None => _ = self.subjects.remove(subject),
                }
            }
        }
        if !self.is_busy(entry.object.gfid) {
            self.ctimes.remove(&entry.object.gfid);
        }
        if let Err(errno) = result {
            if matches!(entry.fop, Fop::Make { .. } | Fop::Write { .. }) {
                self.broken.0.insert(entry.object.gfid);
                self.broken.1.get_or_insert(errno);
            }
            self.events.push_back(Event::Failed(Box::new(entry), errno));
        }
        next.into_iter().for_each(|number| self.release(number));
        let mut waits = std::mem::take(&mut self.waits);
        let ended = Vec::from_iter(waits.extract_if(.., |wait| !self.blocks(wait.claims.as_ref(), wait.before)));
        self.events.extend(ended.into_iter().map(|wait| Event::Answer(wait.answer, Ok(0))));
        self.waits = waits;
    }

    /// Whether a change below the number `before` conflicts with these claims. `None` conflicts with all.
    pub fn blocks(&self, claims: Option<&Claims>, before: u64) -> bool {
        let Some(claims) = claims else { return self.slots.range(..before).next().is_some() };
        claims.iter().any(|(subject, access)| {
            let conflict = self.subjects.get(subject).into_iter().flatten().find(|it| !it.access.admits(*access));
            conflict.and_then(|phase| phase.numbers.first()).is_some_and(|first| *first < before)
        })
    }

    /// The claims that conflict with the changes of some objects, and with those below them.
    pub fn claims_of_trees(&self, tops: [Option<Gfid>; 2]) -> Claims {
        let mut objects = BTreeSet::from_iter(tops.into_iter().flatten());
        let is_below = |entry: &&Entry| tops.iter().flatten().any(|top| entry.place.may_be_below(*top));
        let changes = self.slots.values().map(|slot| &slot.entry).filter(|entry| entry.fop.is_mutation());
        objects.extend(changes.filter(is_below).map(|entry| entry.object.gfid));
        objects.into_iter().flat_map(of_object).collect()
    }

    /// A directory has been renamed, so the changes below it have these further directories above them.
    pub fn note_move(&mut self, moved: Gfid, above: &[Gfid]) {
        let places = self.slots.values_mut().map(|slot| &mut slot.entry.place);
        for place in places.filter(|place| place.directories.contains(&moved)) {
            place.directories.extend(above);
            place.directories.sort_unstable();
            place.directories.dedup();
        }
    }

    /// Makes the thread `pid` wait until `blocks` is false. The caller has checked that it is true.
    pub fn wait(&mut self, (claims, before): (Option<Claims>, u64), (pid, since): (u32, Instant), answer: W) {
        self.waits.push(Wait { claims, before, pid, since, answer });
    }

    /// A number above all changes that are here now.
    pub fn end_number(&self) -> u64 {
        self.slots.last_key_value().map_or(0, |(number, _)| number + 1)
    }

    /// A number above the oldest eighth of the changes. Waiting for several at once saves wake-ups.
    pub fn oldest_end(&self) -> u64 {
        self.slots.keys().nth(self.slots.len() / 8).map_or(0, |number| number + 1)
    }

    pub fn is_full(&self, now: Instant) -> bool {
        let is_old = self.slots.first_key_value().is_some_and(|(_, slot)| now >= slot.since + AGE_MAX);
        is_old || self.slots.len() >= CHANGES_MAX || self.bytes >= BYTES_MAX
    }

    /// The threads that have waited since `before` or longer.
    pub fn waiting_threads(&self, before: Instant) -> impl Iterator<Item = u32> {
        self.waits.iter().filter(move |wait| wait.pid != 0 && wait.since <= before).map(|wait| wait.pid)
    }

    /// Fails the waits of the threads that are chosen by their ID and the start of their wait. The changes go on.
    pub fn fail_waits(&mut self, errno: Errno, is_chosen: impl Fn(u32, Instant) -> bool) {
        let failed = self.waits.extract_if(.., |wait| wait.pid != 0 && is_chosen(wait.pid, wait.since));
        self.events.extend(failed.map(|wait| Event::Answer(wait.answer, Err(errno))));
    }

    pub fn has(&self, subject: &Subject) -> bool {
        self.subjects.contains_key(subject)
    }

    /// Whether an object, or a name in it, has a change here.
    pub fn is_busy(&self, gfid: Gfid) -> bool {
        self.has(&Subject::Object(gfid))
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }
}
