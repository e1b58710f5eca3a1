//! Keeps a walk from missing a directory that is renamed. Its handle is replaced then, and a listing that is under way
//! need not return a replaced entry. So the store announces these handles to the listings of their buckets.

use brickfs_common::ids::Gfid;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A bucket that is being listed, and its handles that were replaced meanwhile.
type Listing = ([u8; 2], Mutex<BTreeSet<Gfid>>);
type UnderWay = (Vec<Weak<Gfid>>, Vec<Weak<Listing>>);

/// The replacements and the listings that are under way on any brick. No disk is used under this lock.
static UNDER_WAY: Mutex<UnderWay> = Mutex::new((Vec::new(), Vec::new()));

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adds a replacement or a listing, and tells each listing of the replacements that overlap it.
fn begin(replacement: Weak<Gfid>, listing: Weak<Listing>) {
    let (replacements, listings) = &mut *lock(&UNDER_WAY);
    replacements.push(replacement);
    listings.push(listing);
    replacements.retain(|it| it.strong_count() > 0);
    listings.retain(|it| it.strong_count() > 0);
    for listing in listings.iter().filter_map(Weak::upgrade) {
        let gfids = replacements.iter().filter_map(Weak::upgrade).map(|gfid| *gfid);
        lock(&listing.1).extend(gfids.filter(|gfid| gfid.0[..2] == listing.0));
    }
}

/// Runs the call that replaces the handle of a directory.
pub fn replace_handle<T>(gfid: &Gfid, replace: impl FnOnce() -> T) -> T {
    let gfid = Arc::new(*gfid);
    begin(Arc::downgrade(&gfid), Weak::new());
    replace()
}

/// Runs the listing of a bucket, and also returns the directories that it may have missed. Some may be on other bricks.
pub(super) fn watch<T>(bucket: [u8; 2], list: impl FnOnce() -> T) -> (T, BTreeSet<Gfid>) {
    let listing = Arc::new((bucket, Mutex::default()));
    begin(Weak::new(), Arc::downgrade(&listing));
    (list(), std::mem::take(&mut lock(&listing.1)))
}
