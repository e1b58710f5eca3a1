//! Keeps the listing of a directory between the calls that tag its entries, so that it is read only once.

use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_store::walker::{Names, SortedNames};
use std::collections::BTreeMap;

/// More than a round visits at once.
const KEPT_MAX: usize = 16;
/// The position of a listing that has begun, and has no name yet. A call with the empty position begins a new one.
const BEFORE_ALL: &[u8] = b"\0";

/// The names of one directory that are not tagged yet.
pub struct Listing {
    number: u64,
    life: u64,
    names: SortedNames,
    /// The last name that was tagged.
    pub after: Vec<u8>,
    /// The next names, whose inodes are cached.
    pub ready: Vec<Vec<u8>>,
}

impl Listing {
    /// Reads up to `max` names unless some are ready, which waits for the disk. False at the end.
    pub fn read(&mut self, max: usize) -> Result<bool, Errno> {
        if self.ready.is_empty() {
            let Some(names) = self.names.step(max)? else { return Ok(false) };
            self.names.warm(&names);
            self.ready = names;
        }
        Ok(true)
    }
}

/// For each directory, the number of its newest listing, and that listing unless a call is using it.
#[derive(Default)]
pub(super) struct Listings {
    last_number: u64,
    kept: BTreeMap<Gfid, (u64, Option<Listing>)>,
}

impl Listings {
    pub(super) fn clear(&mut self) {
        self.kept.clear();
    }
}

/// The listing that has stopped at `after`, or a new one from there.
pub fn take(set: &mut SetEngine, dir: &Gfid, after: &[u8]) -> Result<Listing, Stop> {
    let (life, listings) = (set.life(), &mut set.quotas.listings);
    let kept = listings.kept.get_mut(dir).and_then(|(_, listing)| listing.take());
    if let Some(listing) = kept.filter(|it| it.life == life && it.after == after) {
        return Ok(listing);
    }
    if listings.kept.len() >= KEPT_MAX {
        listings.clear();
    }
    listings.last_number += 1;
    listings.kept.insert(*dir, (listings.last_number, None));
    let after = after.max(BEFORE_ALL).to_vec();
    let names = Names::new(*dir, set.store.dir_to_list(dir)?).sorted(after.clone());
    Ok(Listing { number: listings.last_number, life, names, after, ready: Vec::new() })
}

/// Keeps a listing that `has_more` for the next call, unless a newer one has begun.
pub fn put_back(set: &mut SetEngine, dir: &Gfid, listing: Listing, has_more: bool) {
    let kept = &mut set.quotas.listings.kept;
    if kept.get(dir).is_some_and(|(number, _)| *number == listing.number) {
        kept.remove(dir);
        kept.extend(has_more.then_some((*dir, (listing.number, Some(listing)))));
    }
}
