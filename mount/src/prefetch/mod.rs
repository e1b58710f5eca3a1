//! Tree read-ahead: decides which listings and small files to fetch before a program asks for them. It does no I/O;
//! `ops::prefetch` reports what programs do and sends the requests. Replies only fill the cache, whose leases keep them
//! valid, so a wrong guess costs traffic and never gives a wrong answer.
//!
//! | A program | The planner fetches | This serves |
//! |---|---|---|
//! | misses several names in a directory | its listing, with attributes | git status, rsync, imports |
//! | misses attributes in a directory that is listed | its listing once more (`details`) | rsync, tar, ls -l |
//! | scans a directory and then a subdirectory | the listings of the other subdirectories | du, find |
//! | reads two small files of a listed directory | the other small files, depth first | grep -r, tar |
//!
//! A directory is *scanned* when it is listed, by a program or by the first rule. It is part of a *walk* when its parent
//! or a subdirectory is scanned too. Within a walk, one miss is enough for each rule.

mod budget;
mod details;
mod queue;
#[cfg(test)]
mod tests;

use brickfs_common::attr::Kind;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use budget::Budget;
use details::Details;
use lru::LruCache;
use queue::{Limits, Queue, WALK_TIMEOUT};
use std::num::NonZeroUsize;
use std::time::Instant;

/// Larger files are left to the kernel's read-ahead.
pub const FILE_BYTES_MAX: u64 = crate::cache::FILE_BYTES_MAX as u64;
/// A rename looks up two names, and is no reason to list a directory.
const LOOKUPS_BEFORE_LISTING: u32 = 3;
const READS_BEFORE_FETCHING: u32 = 2;
/// A listing costs one unit for each set.
const LISTING_LIMITS: Limits = Limits { per_miss: 8, in_flight: 16, unused: 256 };
/// Files cost their size and `REQUEST_BYTES`. The limit of unused ones is well below the cache's capacity.
const FILE_LIMITS: Limits = Limits { per_miss: 64 << 10, in_flight: 1 << 20, unused: 8 << 20 };
/// A request takes about as much work as this much data.
const REQUEST_BYTES: u64 = 16 << 10;
/// Candidate files that one call adds or examines, because programs and recalls wait for its thread.
const STEPS_MAX: usize = 1_024;
const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("not zero");

/// An entry of a cached listing.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub parent: ObjectRef,
    pub object: ObjectRef,
    pub kind: Kind,
}

/// What the planner needs to know about the cache.
pub trait CacheView {
    /// The number of sets that a listing asks.
    fn set_count(&self) -> u64;
    /// Whether a directory's listing is cached.
    fn is_listed(&self, directory: ObjectRef) -> bool;
    /// The cached entries of a directory, in the order in which programs get them.
    fn entries(&self, directory: ObjectRef) -> Vec<Entry>;
    /// The size of a file, if it has a lease.
    fn leased_size(&self, file: ObjectRef) -> Option<u64>;
    /// Whether the mount or the kernel has a file's data.
    fn has_data(&self, file: ObjectRef) -> bool;
}

/// A listing or a whole file to fetch. It goes back to `Planner::finish`.
#[derive(Clone, Copy, Debug)]
pub struct Fetch {
    pub object: ObjectRef,
    /// The size of a file; `None` for a directory.
    pub size: Option<u64>,
    /// The program has listed this directory itself. So the servers may treat the fetch as its request, and list a large one.
    pub repeats_program: bool,
    is_for_details: bool,
    cost: u64,
}

impl Fetch {
    fn new(object: ObjectRef, size: Option<u64>, cost: u64) -> Fetch {
        Fetch { object, size, repeats_program: false, is_for_details: false, cost }
    }
}

/// What a program does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Looks up a name in a directory.
    Lookup,
    /// Starts to list a directory.
    List,
    /// Starts to read a small file.
    Read,
    /// Asks for the extended attributes of an entry.
    Xattrs,
}

/// A program's request.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    pub action: Action,
    /// The directory or the file.
    pub object: ObjectRef,
    /// The directory in which that was found.
    pub parent: Option<ObjectRef>,
    /// The cache could not answer.
    pub is_miss: bool,
}

/// The recent use of a directory.
#[derive(Default)]
struct Directory {
    /// Known only within a walk.
    parent: Option<ObjectRef>,
    lookup_misses: u32,
    read_misses: u32,
    /// What its listing has taken from the budget, until a program lists it too.
    spent: i64,
    details: Details,
    is_listed_by_program: bool,
    is_scanned: bool,
    has_scanned_child: bool,
    is_in_walk: bool,
    has_queued_directories: bool,
    has_queued_files: bool,
    /// Its subdirectories were queued with the files.
    has_queued_tree: bool,
}

/// See the module's description.
pub struct Planner {
    /// Each with the time at which it is forgotten, so that a directory that keeps changing is not listed again and again.
    directories: LruCache<Gfid, (Directory, Instant)>,
    listings: Queue,
    budget: Budget,
    /// A directory in this queue stands for its entries.
    files: Queue,
}

impl Default for Planner {
    fn default() -> Planner {
        let directories = LruCache::new(DIRECTORIES_MAX);
        Planner {
            directories,
            budget: Budget::default(),
            listings: Queue::new(LISTING_LIMITS),
            files: Queue::new(FILE_LIMITS),
        }
    }
}

impl Planner {
    /// Takes note of a program's request, and returns what to fetch now.
    pub fn observe(&mut self, access: Access, cached: &impl CacheView, now: Instant) -> Vec<Fetch> {
        self.listings.expire(now);
        self.files.expire(now);
        let mut fetches = Vec::new();
        match access.action {
            Action::Lookup | Action::List => fetches.extend(self.use_directory(access, cached, now)),
            Action::Read => self.use_file(access, cached, now),
            Action::Xattrs => {}
        }
        fetches.extend(self.list_for_details(access, now));
        fetches.extend(self.next_fetches(cached, now));
        fetches
    }

    /// A fetch has ended; a listing has brought so many entries. Returns what to fetch next.
    pub fn finish(&mut self, fetch: Fetch, entries: usize, cached: &impl CacheView, now: Instant) -> Vec<Fetch> {
        let Fetch { object, size, cost, .. } = fetch;
        if fetch.is_for_details {
            self.directory(object, now).details.finish();
            self.budget.finish(entries, cached.set_count());
        } else if size.is_some() {
            self.files.finish(object.gfid, cost, cached.has_data(object));
        } else {
            self.listings.finish(object.gfid, cost, cached.is_listed(object));
            self.directory(object, now).spent = self.budget.finish(entries, cached.set_count());
            if let Some(parent) = self.directory(object, now).parent {
                // Breadth first: a program may skip this subtree, as git skips `.git/objects`.
                self.listings.push_back(subdirectories(object, cached));
                if self.directory(parent, now).has_queued_tree {
                    // The read-ahead of files may have passed it while it had no listing.
                    self.files.push_back([Entry { parent, object, kind: Kind::Directory }]);
                }
            }
        }
        self.next_fetches(cached, now)
    }

    /// The entries that a directory's listing may fetch beyond the usual number.
    pub fn extra_entries(&self, directory: ObjectRef) -> usize {
        self.directories.peek(&directory.gfid).map_or(0, |(directory, _)| directory.details.extra_entries())
    }

    fn list_for_details(&mut self, access: Access, now: Instant) -> Option<Fetch> {
        let object = match access.action {
            Action::List => {
                self.directory(access.object, now).is_listed_by_program = true;
                return None;
            }
            Action::Lookup if access.is_miss && self.directory(access.object, now).is_listed_by_program => {
                access.object
            }
            Action::Xattrs if access.is_miss => {
                self.budget.earn(true, 0);
                access.parent?
            }
            _ => return None,
        };
        let may_list = self.budget.allows();
        let directory = self.directory(object, now);
        let repeats_program = directory.is_listed_by_program;
        let starts = directory.details.miss(may_list);
        starts.then(|| Fetch { repeats_program, is_for_details: true, ..self.start_listing(object, 0) })
    }

    fn directory(&mut self, object: ObjectRef, now: Instant) -> &mut Directory {
        let new = || (Directory::default(), now + WALK_TIMEOUT);
        let known = self.directories.get_or_insert_mut(object.gfid, new);
        if now >= known.1 {
            // A program can work in a large directory for longer.
            let (old, until) = std::mem::replace(known, new());
            if now < until + WALK_TIMEOUT {
                (known.0.is_listed_by_program, known.0.details) = (old.is_listed_by_program, old.details);
            }
        }
        &mut known.0
    }

    /// Returns the directory's own listing, if lookups have shown that it is worth fetching.
    fn use_directory(&mut self, access: Access, cached: &impl CacheView, now: Instant) -> Option<Fetch> {
        let Access { action, object, parent, is_miss } = access;
        let spent = if action == Action::List { std::mem::take(&mut self.directory(object, now).spent) } else { 0 };
        self.budget.earn(is_miss, spent);
        if self.listings.hit(object.gfid, now) {
            self.queue_subdirectories(object, None, cached, now);
            return None;
        }
        if !is_miss {
            if action == Action::List {
                self.directory(object, now).is_scanned = true;
            }
            return None;
        }
        let continues_walk = parent.is_some_and(|parent| self.directory(parent, now).is_in_walk);
        let may_list = self.budget.allows();
        let directory = self.directory(object, now);
        directory.lookup_misses += u32::from(action == Action::Lookup);
        let scans =
            action == Action::List || may_list && (continues_walk || directory.lookup_misses >= LOOKUPS_BEFORE_LISTING);
        if !scans || std::mem::replace(&mut directory.is_scanned, true) {
            return None;
        }
        if let Some(parent) = parent {
            // A second subdirectory shows a walk even if the scan of their parent was long ago.
            let above = self.directory(parent, now);
            if std::mem::replace(&mut above.has_scanned_child, true) || above.is_scanned {
                self.join_walk(object, parent, now);
                self.listings.miss(now);
                self.queue_subdirectories(parent, Some(object), cached, now);
            }
        }
        (action == Action::Lookup).then(|| self.start_listing(object, 0))
    }

    fn start_listing(&mut self, object: ObjectRef, cost: u64) -> Fetch {
        self.budget.start();
        Fetch::new(object, None, cost)
    }

    fn join_walk(&mut self, object: ObjectRef, parent: ObjectRef, now: Instant) {
        let directory = self.directory(object, now);
        (directory.parent, directory.is_scanned, directory.is_in_walk) = (Some(parent), true, true);
    }

    fn queue_subdirectories(
        &mut self,
        object: ObjectRef,
        at: Option<ObjectRef>,
        cached: &impl CacheView,
        now: Instant,
    ) {
        let directory = self.directory(object, now);
        if !directory.has_queued_directories && cached.is_listed(object) {
            (directory.has_queued_directories, directory.is_in_walk) = (true, true);
            self.listings.push_front(starting_after(at, subdirectories(object, cached)));
        }
    }

    fn use_file(&mut self, access: Access, cached: &impl CacheView, now: Instant) {
        let is_hit = self.files.hit(access.object.gfid, now);
        let Some(parent) = access.parent.filter(|_| access.is_miss && !is_hit) else { return };
        let directory = self.directory(parent, now);
        directory.read_misses += 1;
        if directory.is_in_walk || directory.read_misses >= READS_BEFORE_FETCHING {
            self.files.miss(now);
            self.queue_files(parent, Some(access.object), cached, now);
        }
    }

    /// Returns the number of new candidates.
    fn queue_files(
        &mut self,
        object: ObjectRef,
        at: Option<ObjectRef>,
        cached: &impl CacheView,
        now: Instant,
    ) -> usize {
        let directory = self.directory(object, now);
        let is_queued = if directory.is_in_walk { directory.has_queued_tree } else { directory.has_queued_files };
        if is_queued || !cached.is_listed(object) {
            return 0;
        }
        (directory.has_queued_files, directory.has_queued_tree) = (true, directory.is_in_walk);
        let (descends, above) = (directory.is_in_walk, directory.parent);
        let mut entries = starting_after(at, cached.entries(object));
        entries.retain(|entry| entry.kind == Kind::File || entry.kind == Kind::Directory && descends);
        // The walk continues in the parent, which may have no file of its own to show that.
        entries.extend(above.map(|above| Entry { parent: object, object: above, kind: Kind::Directory }));
        let count = entries.len();
        self.files.push_front(entries);
        count
    }

    fn next_fetches(&mut self, cached: &impl CacheView, now: Instant) -> Vec<Fetch> {
        let mut fetches = Vec::new();
        while self.budget.allows()
            && let Some(Entry { parent, object, .. }) = self.listings.pop()
        {
            if !self.directory(object, now).is_scanned && !cached.is_listed(object) {
                let cost = cached.set_count();
                self.join_walk(object, parent, now);
                self.listings.start(object.gfid, cost, now);
                fetches.push(self.start_listing(object, cost));
            }
        }
        let mut steps = 0;
        while steps < STEPS_MAX
            && let Some(entry) = self.files.pop()
        {
            steps += 1;
            if entry.kind == Kind::Directory {
                steps += self.queue_files(entry.object, Some(entry.parent), cached, now);
            } else if let Some(size @ 1..=FILE_BYTES_MAX) = cached.leased_size(entry.object)
                && !cached.has_data(entry.object)
            {
                let cost = size + REQUEST_BYTES;
                self.files.start(entry.object.gfid, cost, now);
                fetches.push(Fetch::new(entry.object, Some(size), cost));
            }
        }
        fetches
    }
}

fn subdirectories(directory: ObjectRef, cached: &impl CacheView) -> Vec<Entry> {
    cached.entries(directory).into_iter().filter(|entry| entry.kind == Kind::Directory).collect()
}

/// The entries after the one that a program has reached, and then those before it, for programs that sort the names.
fn starting_after(at: Option<ObjectRef>, mut entries: Vec<Entry>) -> Vec<Entry> {
    if let Some(index) = entries.iter().position(|entry| Some(entry.object) == at) {
        entries.rotate_left(index + 1);
        entries.pop();
    }
    entries
}
