//! Directory listings in the order of the names' cookies (PROTOCOL 34): an entry is listed by the home of
//! its object, so every name is listed by exactly one set.

use super::unreadable_names::UnreadableNames;
use super::{lookup, prefetch};
use crate::replication::leaseless_reads;
use crate::{Ask, State, Volume, done};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::slots::readdir_cookie;
use brickfs_common::name::Name;
use brickfs_records::effect::Place;
use brickfs_set::Stop;
use brickfs_set::quotas::outside_names;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use brickfs_store::unreadable::is_damage;
use brickfs_store::{Metadata, NameReader};
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Listings kept between the pages of a reader.
const SNAPSHOTS: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");
/// Names that all kept listings have together at most; above it the oldest go.
const SNAPSHOT_NAMES_MAX: usize = 2_000_000;
/// Bytes of a page's names and attributes at most (a message has a limit).
const PAGE_BYTES_MAX: usize = 384 * 1024;
/// What an entry with attributes takes on the wire beside its name, at most.
const ENTRY_BYTES: usize = 192;
/// The same without attributes.
const BARE_ENTRY_BYTES: usize = 48;

/// A listing that nobody has used for this long is read again: names that came since are then in it.
const SNAPSHOT_AGE: Duration = Duration::from_secs(10);

/// Names listed before others' calls have their turn: some 300 us. Fewer make listings slow where there are many calls,
/// for each turn is as long as all of theirs.
const NAMES_AT_ONCE: usize = 32;

type Sorted = Arc<Vec<(u64, Vec<u8>)>>;

/// A page being listed.
struct Page {
    set: SetId,
    directory: Gfid,
    names: Sorted,
    /// The first name that has not been looked at.
    next: usize,
    /// Entries at most.
    limit: u32,
    plus: bool,
    bytes: usize,
    unreadable: Option<UnreadableNames>,
}

impl Page {
    /// Moves past the next name, which has given this entry.
    fn advance(&mut self, entry: Option<DirEntry>, entries: &mut Vec<DirEntry>) {
        if let Some(entry) = entry {
            self.bytes += entry.name.as_bytes().len() + if self.plus { ENTRY_BYTES } else { BARE_ENTRY_BYTES };
            entries.push(entry);
        }
        self.next += 1;
    }
}

/// Why `list_some` has stopped.
enum Pause {
    PageEnd,
    Turn,
    /// The next name's inode or record cannot be read.
    Unreadable,
}

/// Sorted listings, so that each page of a large directory does not read all of it again.
pub struct Snapshots {
    cache: LruCache<Key, Snapshot>,
    name_count: usize,
    /// For directories that are read on another thread: the oldest read whose result may still be kept. Reads can finish
    /// out of order, and a reader must never continue in names that are older than its first page.
    oldest_valid: LruCache<Key, u64>,
}

type Key = (SetId, Gfid);

struct Snapshot {
    /// The number of the read that it comes from.
    read: u64,
    kept_at: Instant,
    names: Sorted,
}

/// Where the names for a page come from.
enum Names {
    Ready(Sorted),
    /// The number of a read, and the work that performs it.
    ToRead(u64, NameReader),
}

/// Numbers directory reads in the order of their start. It outlives a `Snapshots`, as a running read may.
fn next_read() -> u64 {
    static READS: AtomicU64 = AtomicU64::new(0);
    READS.fetch_add(1, Ordering::Relaxed)
}

fn sort_by_cookie(names: Vec<Vec<u8>>) -> Sorted {
    let mut sorted: Vec<_> = names.into_iter().map(|name| (readdir_cookie(&name), name)).collect();
    sorted.sort_unstable();
    Arc::new(sorted)
}

impl Snapshots {
    /// No listings.
    pub fn new() -> Snapshots {
        Snapshots { cache: LruCache::new(SNAPSHOTS), name_count: 0, oldest_valid: LruCache::new(SNAPSHOTS) }
    }

    fn put(&mut self, key: Key, read: u64, names: Sorted) {
        self.outdate(&key, read);
        self.name_count += names.len();
        if let Some((_, old)) = self.cache.push(key, Snapshot { read, kept_at: Instant::now(), names }) {
            self.name_count -= old.names.len();
        }
        while self.name_count > SNAPSHOT_NAMES_MAX && self.cache.len() > 1 {
            if let Some((_, old)) = self.cache.pop_lru() {
                self.name_count -= old.names.len();
            }
        }
    }

    /// Keeps the result of a read on another thread, unless it is outdated.
    fn put_late(&mut self, key: Key, read: u64, names: Sorted) {
        match self.oldest_valid.peek(&key) {
            Some(oldest) if *oldest <= read => self.put(key, read, names),
            _ => self.outdate(&key, read),
        }
    }

    /// Drops the results of all reads of a directory that started before `read`, also of those that are still running.
    fn outdate(&mut self, key: &Key, read: u64) {
        if let Some(oldest) = self.oldest_valid.peek_mut(key) {
            *oldest = read.max(*oldest);
        }
        if self.cache.peek(key).is_some_and(|kept| kept.read < read) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &(SetId, Gfid)) {
        if let Some(old) = self.cache.pop(key) {
            self.name_count -= old.names.len();
        }
    }
}

/// A page of a directory's entries on one set. A transaction that is committed and not yet finished
/// here is waited for: a name is listed once.
pub async fn read_dir(
    volume: &Volume,
    ask: Ask,
    directory: ObjectRef,
    after: u64,
    page: (u32, bool),
) -> Result<FopReply, Stop> {
    let (request, set) = (ask.asker.request, ask.set);
    let holders = {
        let mut state = volume.lock();
        let engine = state.settled(set)?;
        if engine.held().is_empty() || volume.is_without_lease {
            Vec::new()
        } else {
            engine.held().holders_in(&directory.gfid)
        }
    };
    for tx in holders {
        lookup::outcome_of(volume, set, tx, false).await?;
    }
    // The client lists the directory's home too, which reports a directory that is gone. So another node need not ask
    // the home, unless the directory may have moved.
    let checks_directory = volume.is_here(directory.home) || volume.lock().map.has_moves();
    let attr = if checks_directory { Some(lookup::directory(volume, directory).await?) } else { None };
    if after == u64::MAX {
        // Nothing comes behind it: a mount only wants to hear from this set.
        return Ok(FopReply { result: Ok(Answer::Entries { entries: Vec::new(), end: true }), ..done(request) });
    }
    let names = sorted_names(volume, ask, directory.gfid, after).await;
    if let Err(Stop::Failed(error)) = names {
        note_error(volume, set, directory.gfid, error)?;
    }
    let names = names?;
    let next = names.partition_point(|(cookie, _)| *cookie <= after);
    let mut listing =
        Page { set, directory: directory.gfid, names, next, limit: page.0, plus: page.1, bytes: 0, unreadable: None };
    let mut entries = Vec::new();
    while prefetch_and_list(volume, &mut listing, &mut entries).await? {
        // A page takes milliseconds: others' calls go on meanwhile.
        tokio::task::yield_now().await;
    }
    let end = listing.next == listing.names.len();
    if end {
        volume.lock().snapshots.remove(&(set, directory.gfid));
    }
    let accessed = attr.as_ref().filter(|_| after == 0).and_then(|before| note_access(volume, ask, directory, before));
    let attr = accessed.or(attr.filter(|_| page.1));
    Ok(FopReply { result: Ok(Answer::Entries { entries, end }), attr, ..done(request) })
}

/// Has the error of a listing reported. The status does not show a snapshot's bricks, but the known damage of images.
fn note_error(volume: &Volume, set: SetId, directory: Gfid, error: Errno) -> Result<(), Stop> {
    let mut state = volume.lock();
    state.set(set)?.store().note_directory_error(&directory, error);
    let (id, is_snapshot) = (state.map.id, state.options.is_snapshot);
    drop(state);
    if let Some(all) = volume.world().images().filter(|_| is_snapshot && error.is_of_disk())
        && let Some(image) = all.of_snapshot(id, set)
    {
        all.damage.note_directory(&image.member, image.number, directory);
    }
    Ok(())
}

/// If a listing has moved the directory's access time, recalls the other mounts' leases and returns the new attributes.
fn note_access(volume: &Volume, ask: Ask, directory: ObjectRef, before: &Attr) -> Option<Attr> {
    if ask.is_prefetch || ask.set != directory.home {
        return None;
    }
    let after = volume.lock().attr_at_home(directory).ok().filter(|after| after.atime != before.atime)?;
    volume.leases().with(|table| table.access(directory, ask.asker.client, Instant::now()));
    Some(after)
}

/// The names of a directory in the order of their cookies. A large one is read and sorted on another thread.
async fn sorted_names(volume: &Volume, ask: Ask, directory: Gfid, after: u64) -> Result<Sorted, Stop> {
    if let Some(read) = (after == 0).then(|| prefetch::for_listing(volume, ask.set, directory)).flatten() {
        read.await;
    }
    let (read, reader) = match find_names(&mut volume.lock(), ask, directory, after)? {
        Names::Ready(names) => return Ok(names),
        Names::ToRead(read, reader) => (read, reader),
    };
    let (sender, receiver) = tokio::sync::oneshot::channel();
    volume.world().run_blocking(Box::new(move || drop(sender.send(reader().map(sort_by_cookie)))));
    let names = receiver.await.map_err(|_| Errno::EIO)??;
    volume.lock().snapshots.put_late((ask.set, directory), read, names.clone());
    Ok(names)
}

/// Drops the cached listings that lack an object which has arrived from another set.
pub fn forget_grown(state: &mut State, set: SetId) {
    let grown = state.set(set).map(|engine| engine.take_grown()).unwrap_or_default();
    grown.into_iter().for_each(|dir| state.snapshots.outdate(&(set, dir), next_read()));
}

/// A first page (`after` 0) reads the directory; later pages go on in what that found.
fn find_names(state: &mut State, ask: Ask, directory: Gfid, after: u64) -> Result<Names, Stop> {
    let (set, key) = (ask.set, (ask.set, directory));
    forget_grown(state, set);
    if after != 0
        && let Some(kept) = state.snapshots.cache.get_mut(&key)
        && kept.kept_at.elapsed() < SNAPSHOT_AGE
    {
        kept.kept_at = Instant::now();
        return Ok(Names::Ready(kept.names.clone()));
    }
    let read = next_read();
    let store = state.set(set)?.store();
    store.refuse_stand_in(&directory)?;
    if let Some(reader) = store.large_dir_reader(&directory)? {
        if ask.is_prefetch {
            // Sorting a million names for the sake of a few lookups would cost more than it can save.
            return Err(Errno::EFBIG.into());
        }
        state.snapshots.oldest_valid.get_or_insert(key, || read);
        return Ok(Names::ToRead(read, reader));
    }
    let names = if ask.is_prefetch { store.scan_names(&directory) } else { store.names(&directory) };
    let sorted = sort_by_cookie(names?);
    state.snapshots.put(key, read, sorted.clone());
    Ok(Names::Ready(sorted))
}

/// `list_some`, after another thread has read the names' uncached metadata.
async fn prefetch_and_list(volume: &Volume, page: &mut Page, entries: &mut Vec<DirEntry>) -> Result<bool, Stop> {
    let names = Vec::from_iter(page.names.iter().skip(page.next).take(NAMES_AT_ONCE).map(|(_, name)| &name[..]));
    if let Some(read) = prefetch::start(volume, page.set, Metadata { object: page.directory, names: &names }) {
        read.await;
    }
    let pause = list_some(&mut volume.lock(), page, entries)?;
    if matches!(pause, Pause::Unreadable) {
        // Boxed, so that the rare case does not enlarge the future of every request.
        let entry = Box::pin(list_unreadable(volume, page)).await?;
        page.advance(entry, entries);
    }
    Ok(!matches!(pause, Pause::PageEnd) && page.next < page.names.len())
}

/// Lists some more names of a page.
fn list_some(state: &mut State, page: &mut Page, entries: &mut Vec<DirEntry>) -> Result<Pause, Stop> {
    let names = page.names.clone();
    for (cookie, name) in names.iter().skip(page.next).take(NAMES_AT_ONCE) {
        let is_full = entries.len() >= page.limit as usize || page.bytes > PAGE_BYTES_MAX;
        // A page ends between cookies, for that is where the next one begins.
        if is_full && entries.last().is_some_and(|last| last.cookie != *cookie) {
            return Ok(Pause::PageEnd);
        }
        match list_entry(state, page, name, *cookie) {
            Err(Stop::Failed(error)) if is_damage(error) => return Ok(Pause::Unreadable),
            entry => page.advance(entry?, entries),
        }
    }
    Ok(Pause::Turn)
}

/// The entry for the page's next name, which cannot be read.
async fn list_unreadable(volume: &Volume, page: &mut Page) -> Result<Option<DirEntry>, Stop> {
    #[cfg(feature = "simulated")]
    if Mistake::ListingOmitsUnreadable.is_planted() {
        return Ok(None);
    }
    let unreadable = match &mut page.unreadable {
        Some(unreadable) => unreadable,
        none => none.insert(UnreadableNames::new(volume, page.set, page.directory)?),
    };
    let (cookie, name) = &page.names[page.next];
    let Ok(name) = Name::new(name.clone()) else { return Ok(None) };
    unreadable.entry(volume, name, *cookie).await
}

/// One entry; none for copies of directories and for names that went away.
fn list_entry(state: &mut State, page: &Page, name: &[u8], cookie: u64) -> Result<Option<DirEntry>, Stop> {
    let Page { set, directory: parent, plus, .. } = *page;
    let engine = state.set(set)?;
    let meta = engine.store().entry(&parent, name)?;
    let meta = meta.filter(|meta| meta.kind != Kind::Directory || meta.home == set);
    let (Some(meta), Ok(name)) = (meta, Name::new(name.to_vec())) else { return Ok(None) };
    outside_names::note_seen(engine, &parent, &meta.gfid);
    // While the names of a file are moving, neither set has its link count.
    let is_moving = engine.transit().may_have_left(&meta.gfid) || engine.held().brings(&meta.gfid);
    let attr = if plus && !is_moving { engine.store().attr(&meta.gfid).ok() } else { None };
    if state.is_without_lease && is_replaced(state, meta.gfid, &name, parent) {
        return Ok(None);
    }
    Ok(Some(DirEntry { name, cookie, gfid: meta.gfid, kind: meta.kind, attr }))
}

/// Whether a committed transaction that was not waited for has given this name to another object, whose home lists it.
fn is_replaced(state: &mut State, gfid: Gfid, name: &Name, parent: Gfid) -> bool {
    let (set, place) = (state.dentry_set(&parent, name), Place::new(parent, name));
    let Some(tx) = state.set(set).ok().and_then(|engine| engine.held().name_holder(&place)) else { return false };
    matches!(leaseless_reads::committed_claim(state, set, tx, &place), Ok(Some(claim)) if claim.gfid != gfid.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_finishes_late_never_replaces_newer_names() {
        let (mut snapshots, key) = (Snapshots::new(), (SetId(0), Gfid::ROOT));
        let kept = |snapshots: &Snapshots| snapshots.cache.peek(&key).map(|kept| kept.read);
        snapshots.oldest_valid.put(key, 1);
        snapshots.put_late(key, 2, Sorted::default());
        snapshots.put_late(key, 1, Sorted::default());
        assert_eq!(kept(&snapshots), Some(2));
        snapshots.outdate(&key, 4);
        snapshots.put_late(key, 3, Sorted::default());
        assert_eq!(kept(&snapshots), None);
        snapshots.put_late(key, 4, Sorted::default());
        assert_eq!(kept(&snapshots), Some(4));
    }
}
