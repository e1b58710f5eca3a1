//! Stores what is known of one directory's names: each set's part of the listing, and absent names.

use super::bounded::Weigh;
use super::objects::Held;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::fop::DirEntry;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::slots::readdir_cookie;
use brickfs_common::name::Name;
use std::collections::BTreeMap;
use std::time::Instant;

/// Memory for all directories.
pub const BYTES_MAX: usize = 48 << 20;
/// Memory for one collection of names, so that a huge directory does not displace all others.
const NAMES_BYTES_MAX: usize = BYTES_MAX / 4;
/// The memory of a name without its text, and of a collection with few names.
const NAME_BYTES: usize = 144;
const NAMES_BYTES: usize = 768;

/// Names in the order of a listing. No key is stored with `None`, which serves as the start of a range.
pub struct Names<V> {
    names: BTreeMap<(u64, Option<Name>), V>,
    bytes: usize,
}

impl<V> Default for Names<V> {
    fn default() -> Self {
        Names { names: BTreeMap::new(), bytes: NAMES_BYTES }
    }
}

fn key_of(name: Name) -> (u64, Option<Name>) {
    (readdir_cookie(name.as_bytes()), Some(name))
}

impl<V> Names<V> {
    pub fn contains(&self, name: &Name) -> bool {
        self.names.contains_key(&key_of(name.clone()))
    }

    pub fn insert(&mut self, name: &Name, value: V) {
        if self.names.insert(key_of(name.unshared()), value).is_none() {
            self.bytes += NAME_BYTES + name.as_bytes().len();
        }
    }

    fn remove(&mut self, name: &Name) {
        if self.names.remove(&key_of(name.clone())).is_some() {
            self.bytes -= NAME_BYTES + name.as_bytes().len();
        }
    }

    fn is_full(&self) -> bool {
        self.bytes > NAMES_BYTES_MAX
    }
}

/// The start of a set's listing.
struct Listing {
    entries: Names<(Gfid, Kind)>,
    /// All entries up to this cookie are present. `u64::MAX` if the listing is complete.
    last_cookie: u64,
    /// The logical time at which its first page arrived.
    received: u64,
}

/// What one set's lease on a directory covers.
pub struct Share {
    pub lease: Held,
    listing: Option<Listing>,
    /// The names that this set has denied under the lease, and whether each is absent after the mount's own changes.
    denied: Names<bool>,
}

impl Share {
    pub fn new(lease: Held) -> Share {
        Share { lease, listing: None, denied: Names::default() }
    }

    pub fn is_absent(&self, name: &Name) -> bool {
        self.denied.names.get(&key_of(name.clone())) == Some(&true)
    }

    pub fn add_absent(&mut self, name: &Name) {
        if self.denied.is_full() {
            self.denied = Names::default();
        }
        self.denied.insert(name, true);
    }

    /// Whether the listing has got past the place of a name, and does not have it.
    pub fn is_unlisted(&self, name: &Name) -> bool {
        let lacks_it = |it: &Listing| readdir_cookie(name.as_bytes()) <= it.last_cookie && !it.entries.contains(name);
        self.listing.as_ref().is_some_and(lacks_it)
    }

    /// Whether the listing is complete, and all its names pass a test.
    pub fn lists_only(&self, test: impl Fn(&Name) -> bool) -> bool {
        let passes = |it: &Listing| it.entries.names.keys().all(|(_, name)| name.as_ref().is_some_and(&test));
        self.listing.as_ref().is_some_and(|listing| listing.last_cookie == u64::MAX && passes(listing))
    }

    /// Adds the page after the cookie `after`. A set continues a listing in the names that it read for a first page, so a
    /// later page counts only if it was requested after the cached first page had arrived.
    pub fn add_page(&mut self, after: u64, (entries, is_last): (&[DirEntry], bool), (requested, received): (u64, u64)) {
        if after == 0 {
            self.listing = Some(Listing { entries: Names::default(), last_cookie: 0, received });
        }
        let Some(listing) = &mut self.listing else { return };
        let continues = after <= listing.last_cookie && listing.received < requested && !listing.entries.is_full();
        if after == 0 || continues {
            let new = entries.iter().filter(|entry| entry.cookie > listing.last_cookie);
            new.for_each(|entry| listing.entries.insert(&entry.name, (entry.gfid, entry.kind)));
            let last = if is_last { u64::MAX } else { entries.last().map_or(0, |entry| entry.cookie) };
            listing.last_cookie = listing.last_cookie.max(last);
        }
    }

    /// About `limit` entries without attributes, and whether they are the last. Equal cookies stay on one page.
    pub fn page(&self, after: u64, limit: usize) -> Option<(Vec<DirEntry>, bool)> {
        let listing = self.listing.as_ref().filter(|listing| after < listing.last_cookie)?;
        let mut page: Vec<DirEntry> = Vec::new();
        for ((cookie, name), (gfid, kind)) in listing.entries.names.range((after + 1, None)..) {
            if page.len() >= limit && page.last().is_some_and(|last| last.cookie != *cookie) {
                return Some((page, false));
            }
            page.push(DirEntry { name: name.clone()?, cookie: *cookie, gfid: *gfid, kind: *kind, attr: None });
        }
        Some((page, listing.last_cookie == u64::MAX))
    }
}

/// A directory that this mount has created, while its change counter shows only this mount's changes. A create gets a lease
/// from one set at most, so without this the first lookup on every other set would need a round trip.
pub struct Created {
    pub names: Names<()>,
    /// `Attr::change`, which starts again with each session.
    pub change: u64,
    pub session: u64,
    /// The counter had that value at this time or later.
    pub as_of: Instant,
}

/// What the cache has of one directory.
#[derive(Default)]
pub struct Directory {
    pub shares: BTreeMap<SetId, Box<Share>>,
    pub created: Option<Created>,
}

impl Weigh for Directory {
    fn heap_bytes(&self) -> usize {
        let shares =
            self.shares.values().map(|it| it.denied.bytes + it.listing.as_ref().map_or(0, |it| it.entries.bytes));
        shares.sum::<usize>() + self.created.as_ref().map_or(0, |created| created.names.bytes)
    }
}

impl Directory {
    /// Applies a change by this mount, after which a name leads to this object or to none.
    pub fn set_name(&mut self, name: &Name, object: Option<&Attr>) {
        for (set, share) in &mut self.shares {
            // Only the name's own set recalls its lease when another mount takes the name.
            share.denied.names.entry(key_of(name.clone())).and_modify(|is_absent| *is_absent = object.is_none());
            // The remaining pages would come from before the change.
            share.listing.take_if(|listing| listing.last_cookie != u64::MAX || listing.entries.is_full());
            match (&mut share.listing, object.filter(|attr| attr.home == *set)) {
                (Some(listing), Some(attr)) => listing.entries.insert(name, (attr.gfid, attr.kind)),
                (Some(listing), None) => listing.entries.remove(name),
                (None, _) => {}
            }
        }
        match (&mut self.created, object) {
            (Some(created), Some(_)) => created.names.insert(name, ()),
            (Some(created), None) => created.names.remove(name),
            (None, _) => {}
        }
    }

    /// Compares the change counter in a reply with the expected one, after `own` further changes by this mount.
    pub fn check_counter(&mut self, change: Option<u64>, own: u64, as_of: Instant) {
        self.created.take_if(|created| {
            (created.change, created.as_of) = (created.change.wrapping_add(own), created.as_of.max(as_of));
            change != Some(created.change)
        });
    }
}
