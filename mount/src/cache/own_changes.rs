//! The mount's own changes. No recall precedes them, so the cache has to know what each one may alter, and which replies
//! may show the state before it.

use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Finished changes are remembered by hash. A collision only keeps a concurrent reply out of the cache.
const BUCKETS: usize = 4096;

/// Something that a change may alter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    /// An object's attributes and contents, which for a directory include its listing.
    Object(Gfid),
    /// A name in a directory, by the hash of both.
    Name(u64),
    /// Any directory whose name the cache does not know. The request may remove or move it.
    UnnamedDirectories,
    /// Any other object that has a name which the cache does not know.
    UnnamedFiles,
}

impl Subject {
    pub fn name(parent: Gfid, name: &Name) -> Subject {
        Subject::Name(xxh3_64_with_seed(name.as_bytes(), parent.ino()))
    }

    fn bucket(self) -> usize {
        match self {
            Subject::Object(gfid) => xxh3_64_with_seed(&gfid.0, 0) as usize % BUCKETS,
            Subject::Name(hash) => hash as usize % BUCKETS,
            Subject::UnnamedDirectories => BUCKETS,
            Subject::UnnamedFiles => BUCKETS + 1,
        }
    }
}

/// Concurrent changes of one subject.
#[derive(Default)]
struct InFlight {
    count: usize,
    /// The logical time at which one of them last began or ended.
    touched: u64,
}

/// The changes in flight, and a logical clock that orders requests with the finished ones.
pub struct OwnChanges {
    clock: u64,
    in_flight: BTreeMap<Subject, InFlight>,
    changed_at: Vec<u64>,
    /// The latest of those times.
    last_change: u64,
    /// Like `changed_at`, without the beginnings of changes.
    ended_at: Vec<u64>,
}

impl OwnChanges {
    pub fn new() -> OwnChanges {
        let [changed_at, ended_at] = [(); 2].map(|()| vec![0; BUCKETS + 2]);
        OwnChanges { clock: 0, in_flight: BTreeMap::new(), changed_at, last_change: 0, ended_at }
    }

    /// Returns a time that is later than all earlier ones.
    pub fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Outdates the replies to all earlier requests.
    pub fn touch(&mut self, subject: Subject) {
        self.note(subject);
        self.ended_at[subject.bucket()] = self.clock;
    }

    fn note(&mut self, subject: Subject) {
        let clock = self.tick();
        (self.changed_at[subject.bucket()], self.last_change) = (clock, clock);
        self.in_flight.entry(subject).and_modify(|changes| changes.touched = clock);
    }

    pub fn begin(&mut self, subject: Subject) {
        self.in_flight.entry(subject).or_default().count += 1;
        self.note(subject);
    }

    /// Ends a change that was sent at `sent`. Returns whether it overlapped no other, so that its reply shows the result.
    pub fn end(&mut self, subject: Subject, sent: u64) -> bool {
        let InFlight { count, touched } = self.in_flight.remove(&subject).unwrap_or_default();
        if count > 1 {
            self.in_flight.insert(subject, InFlight { count: count - 1, touched });
        }
        self.touch(subject);
        count == 1 && touched < sent
    }

    /// When any subject was last touched.
    pub fn last_change(&self) -> u64 {
        self.last_change
    }

    pub fn is_in_flight(&self, subject: Subject) -> bool {
        self.in_flight.contains_key(&subject)
    }

    /// Whether all changes of the subject since that time are still in flight.
    pub fn has_none_ended_since(&self, subject: Subject, clock: u64) -> bool {
        self.ended_at[subject.bucket()] < clock
    }

    /// Whether no change of the subject has been in flight since that time.
    pub fn is_quiet_since(&self, subject: Subject, clock: u64) -> bool {
        self.changed_at[subject.bucket()] < clock && !self.is_in_flight(subject)
    }
}
