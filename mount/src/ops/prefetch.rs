//! Drives tree read-ahead: reports programs' requests to the `Planner`, and sends what it decides to fetch.
//!
//! No program waits for these requests, and their errors are ignored. A program that overtakes them sends its own, so a
//! set that is down delays nothing but what needs that set.

use crate::backend::Backend;
use crate::cache::Cached;
use crate::fs::Fs;
use crate::prefetch::{Access, Action, CacheView, Entry, FILE_BYTES_MAX, Fetch};
use crate::state::Route;
use crate::tables::Tables;
use brickfs_client::task::spawn;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Kind;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

const PAGE_ENTRIES: u32 = 1_024;
/// The entries of one directory that are fetched or planned with, from all sets together.
const ENTRIES_MAX: usize = 16_384;
/// Further entries that a program can earn by its misses. The cache holds about 130,000 objects.
const EXTRA_ENTRIES_MAX: usize = 81_920;

fn read(object: ObjectRef, size: u64) -> Fop {
    Fop::Read { object, offset: 0, size: size as u32, wants_descriptor: false }
}

fn sets(count: usize) -> impl Iterator<Item = SetId> {
    (0..count as u16).map(SetId)
}

impl Fs {
    /// A program looks into a directory, or starts to read a file that the kernel has not cached.
    pub(super) fn observe(self: &Arc<Self>, caller: Caller, (action, object): (Action, ObjectRef), is_miss: bool) {
        let fetches = self.with(|state| {
            let tables = &state.tables;
            let is_large = action == Action::Read
                && tables.kernel_size(&object.gfid).is_none_or(|size| size.told > FILE_BYTES_MAX);
            if is_large || !tables.cache_view().has_terms() {
                return Vec::new();
            }
            let (view, parent) = (self.view(tables), tables.parent_object(tables.ino(&object.gfid)));
            // Without a lease on the object itself, the volume is probably granting none.
            let is_miss = is_miss && tables.cache_view().lease_of(object.gfid, view.now).is_some();
            state.planner.observe(Access { action, object, parent, is_miss }, &view, view.now)
        });
        self.start_fetches(caller.unattended(), fetches);
    }

    fn start_fetches(self: &Arc<Self>, caller: Caller, fetches: Vec<Fetch>) {
        fetches.into_iter().for_each(|fetch| spawn(self.clone().prefetch(caller, fetch)));
    }

    async fn prefetch(self: Arc<Self>, caller: Caller, fetch: Fetch) {
        let (object, entries) = (fetch.object, AtomicUsize::new(0));
        match fetch.size {
            Some(size) => self.prefetch_file(caller, object, size).await,
            None => {
                _ = join_all(
                    sets(self.backend.set_count()).map(|set| self.prefetch_pages(caller, (fetch, set), &entries)),
                )
                .await
            }
        }
        let next = self.with(|state| {
            let view = self.view(&state.tables);
            state.planner.finish(fetch, entries.into_inner(), &view, view.now)
        });
        self.start_fetches(caller, next);
    }

    async fn prefetch_file(self: &Arc<Self>, caller: Caller, file: ObjectRef, size: u64) {
        let mut request = self.with(|state| state.begin_read(Route::Prefetch(file.home), caller, read(file, size)));
        let reply = request.subscribe();
        match self.read_backup((caller, true), file, (0, size as u32)).await {
            Some(data) => self.finish(request.flight, FopReply { result: Ok(Answer::Data(data)), ..FopReply::done(0) }),
            None => self.submit(*request),
        }
        reply.await.ok();
    }

    /// Fetches one set's pages of a directory, one after another. `count` has the entries of all sets.
    async fn prefetch_pages(
        self: &Arc<Self>,
        caller: Caller,
        (fetch, set): (Fetch, SetId),
        count: &AtomicUsize,
    ) -> Option<()> {
        let (directory, mut after) = (fetch.object, 0);
        let route = if fetch.repeats_program { Route::To(Some(set)) } else { Route::Prefetch(set) };
        loop {
            let page = Fop::ReadDir { directory, after, limit: PAGE_ENTRIES, plus: true };
            let mut request = self.with(|state| state.begin_read(route, caller, page));
            let reply = request.subscribe();
            self.submit(*request);
            let Answer::Entries { entries, end } = reply.await.ok()?.reply.result.ok()? else { return None };
            let total = count.fetch_add(entries.len(), Ordering::Relaxed) + entries.len();
            let most = ENTRIES_MAX + self.with(|state| state.planner.extra_entries(directory)).min(EXTRA_ENTRIES_MAX);
            after = entries.last().filter(|_| !end && total < most)?.cookie;
        }
    }

    pub(crate) fn view<'a>(&'a self, tables: &'a Tables) -> View<'a> {
        View { tables, backend: &*self.backend, set_count: self.backend.set_count(), now: self.host.now() }
    }
}

/// The current entries of the cache. Looking at them renews no term.
pub(crate) struct View<'a> {
    tables: &'a Tables,
    backend: &'a dyn Backend,
    set_count: usize,
    now: Instant,
}

impl View<'_> {
    fn reply(&self, set: SetId, fop: &Fop) -> Option<FopReply> {
        match self.tables.cache_view().peek(Some(set), fop, self.now) {
            Cached::Hit(hit) if hit.is_current => Some(hit.reply),
            _ => None,
        }
    }

    fn names(&self, directory: ObjectRef, set: SetId, limit: usize) -> Option<Answer> {
        self.reply(set, &Fop::ReadDir { directory, after: 0, limit: limit as u32, plus: false })?.result.ok()
    }
}

impl CacheView for View<'_> {
    fn set_count(&self) -> u64 {
        self.set_count as u64
    }

    fn is_listed(&self, directory: ObjectRef) -> bool {
        self.backend.sets_in_use().into_iter().all(|set| self.names(directory, set, 1).is_some())
    }

    fn entries(&self, parent: ObjectRef) -> Vec<Entry> {
        let mut merged: Vec<(u64, Entry)> = Vec::new();
        for home in sets(self.set_count) {
            if let Some(Answer::Entries { entries, .. }) = self.names(parent, home, ENTRIES_MAX / self.set_count) {
                let entry = |gfid, kind: Kind| Entry { parent, object: ObjectRef { gfid, home }, kind };
                merged.extend(entries.iter().map(|listed| (listed.cookie, entry(listed.gfid, listed.kind))));
            }
        }
        merged.sort_by_key(|(cookie, _)| *cookie);
        merged.into_iter().map(|(_, entry)| entry).collect()
    }

    fn leased_size(&self, object: ObjectRef) -> Option<u64> {
        Some(self.reply(object.home, &Fop::GetAttr { object })?.attr?.size)
    }

    fn has_data(&self, file: ObjectRef) -> bool {
        self.tables.has_known_pages(self.tables.ino(&file.gfid)) || self.reply(file.home, &read(file, 1)).is_some()
    }
}
