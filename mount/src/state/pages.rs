//! Keeps the kernel's page cache right.
//!
//! Appends and direct writes bypass it. A file's last page has zeros beyond the end, which the kernel gives to programs once
//! it knows of a larger size. Before Linux 6.19 such a write does not drop that page, and attributes set the size first. So
//! the mount drops the pages before it answers the write, and attributes wait for that. The answer to a truncation does not:
//! until then the kernel writes no page back, which a drop may wait for.
//!
//! What other mounts may have changed is dropped at a lock, at an open beside a writer (`tables::cached`), and while a file
//! is open only for reading (`open_readers`).
//!
//! A gateway opens every file with `FOPEN_DIRECT_IO`, but since Linux 6.5 `splice` and `sendfile` may use the page cache
//! anyway, as the kernel's NFS server does. A hit there sends no request, and `FUSE_AUTO_INVAL_DATA` would miss an
//! overwrite that keeps the modification time. So a gateway drops a file's pages
//!
//! - before the kernel gets attributes of another version, which an NFS client asks for at every open;
//! - before a write of this mount returns;
//! - when the file's lease is recalled, and after `TIMEOUT` in any case.

use super::{Answered, Effect, State};
use crate::consistency::TIMEOUT;
use crate::kernel::{ALL_PAGES, BACKGROUND_MAX, Lane, Span, Writing};
use crate::promise::{Pending, Wake, promise};
use crate::tables::ToldFile;
use crate::tables::appends::LastByte;
use crate::tables::cached::{Cached, Heard, KernelSize, Stale};
use crate::tables::handles::OpenFile;
use crate::tables::versions::{Hashes, is_same_version};
use brickfs_common::attr::Attr;
use brickfs_common::ids::Gfid;
use brickfs_common::leases::LeaseEvent;
use serde::{Deserialize, Serialize};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

/// With this many drops pending, a direct write is answered before its own. Readahead locks its pages before it waits for a
/// background slot, so writes that wait for a drop of those pages must not take all slots.
const DROPS_MAX: u32 = BACKGROUND_MAX as u32 / 2;

/// What to tell the kernel about an inode.
pub enum Order {
    /// Nothing. It only waits for the earlier orders.
    Wait,
    /// Drop these pages and the attributes.
    Drop(Span),
    /// The same after an append, and then set the size (`tables::appends`).
    Extend(Span, LastByte),
    /// Drop what is older than a reply, unless an earlier order has done so.
    Refresh(Gfid, Heard),
    /// Store the last byte, unless the kernel's size is no longer this one.
    StoreEnd(Gfid, KernelSize, LastByte),
    /// Drop all pages. One such order of each lane serves all who ask before it runs.
    Invalidate,
    /// Expire the names and attributes of these files.
    Expire(Vec<ToldFile>),
    /// Free the old dentry of a moved directory, for this thread's rename. The inode is its parent.
    DropEntry(u32, Arc<[u8]>),
}

/// An order on its way to the kernel. Each ends a request that the kernel waits for, or is the only one of its kind for its
/// inode, which limits their number.
pub struct Notice {
    pub lane: Lane,
    pub ino: u64,
    pub order: Order,
    pub done: Option<Wake>,
}

impl Notice {
    /// Whether attributes have to wait for it.
    fn is_drop(&self) -> bool {
        matches!(self.lane, Lane::Pages(_)) && !matches!(self.order, Order::Wait | Order::StoreEnd(..))
    }
}

/// A write after which the kernel's pages are wrong.
pub struct Bypass {
    ino: u64,
    file: OpenFile,
    span: Span,
    is_append: bool,
}

impl Bypass {
    pub fn of(write: &Writing, file: OpenFile) -> Option<Bypass> {
        let Writing { ino, offset, is_append, .. } = *write;
        let span = (offset, if is_append { 0 } else { write.data.len() as u64 });
        (if file.is_cached() { is_append } else { !write.is_writeback }).then_some(Bypass {
            ino,
            file,
            span,
            is_append,
        })
    }
}

/// A file that has pages on a gateway.
struct Filled {
    ino: u64,
    /// The version at the last drop. No page is older.
    version: Hashes,
    since: Instant,
}

/// See the module.
#[derive(Default)]
pub struct Pages {
    /// The files with descriptors that use the page cache.
    cached: HashMap<Gfid, Cached>,
    /// The number of pending drops of each inode.
    due: HashMap<u64, u32>,
    /// The `Order::Invalidate` that have not begun.
    invalidations: HashSet<(u64, bool)>,
    /// On a gateway, the files that were read within `TIMEOUT`.
    filled: Option<BTreeMap<Gfid, Filled>>,
}

/// What an upgrade keeps. Without it the next lock would drop the pages of a file, beside its writers.
#[derive(Serialize, Deserialize)]
pub struct SavedPages {
    cached: HashMap<Gfid, Cached>,
    /// The inodes that have pages on a gateway.
    filled: Vec<u64>,
}

impl Pages {
    pub fn save(&self) -> SavedPages {
        let filled = self.filled.iter().flatten().map(|(_, file)| file.ino).collect();
        SavedPages { cached: self.cached.clone(), filled }
    }

    pub fn new(is_gateway: bool) -> Pages {
        Pages { filled: is_gateway.then(BTreeMap::new), ..Pages::default() }
    }

    pub fn is_gateway(&self) -> bool {
        self.filled.is_some()
    }

    /// A descriptor that uses the page cache is opened. Returns whether it is the only one.
    pub fn opened(&mut self, gfid: Gfid, heard: Heard) -> bool {
        let file = self.cached.entry(gfid).or_insert_with(|| Cached::new(heard));
        file.confirm(heard);
        file.opens += 1;
        file.opens == 1
    }

    pub fn closed(&mut self, gfid: Gfid) {
        if let Entry::Occupied(mut file) = self.cached.entry(gfid) {
            file.get_mut().opens -= 1;
            if file.get().opens == 0 {
                file.remove();
            }
        }
    }

    /// The state of a file that has such a descriptor.
    pub fn of(&self, gfid: &Gfid) -> Option<&Cached> {
        self.cached.get(gfid)
    }

    /// This mount changes the contents of a file.
    pub fn change(&mut self, gfid: Gfid, is_through_pages: bool) {
        self.cached.entry(gfid).and_modify(|file| file.change(is_through_pages));
    }

    /// Whether pages of an inode are about to be dropped.
    pub fn is_due(&self, ino: u64) -> bool {
        self.due.contains_key(&ino)
    }

    fn is_crowded(&self) -> bool {
        self.due.values().sum::<u32>() >= DROPS_MAX
    }
}

/// Asking for notices.
impl State {
    pub(super) fn notify(&mut self, lane: Lane, ino: u64, order: Order, done: Option<Wake>) {
        self.begin_blocking_notice();
        let notice = Notice { lane, ino, order, done };
        if notice.is_drop() {
            *self.pages.due.entry(ino).or_default() += 1;
        }
        self.notices.push(notice);
    }

    /// Continues after an upgrade, once the descriptors are restored. A gateway's pages have lost their leases.
    pub(super) fn take_over_pages(&mut self, SavedPages { cached, filled }: SavedPages) {
        for (gfid, saved) in cached {
            self.pages.cached.entry(gfid).and_modify(|file| {
                let opens = std::mem::replace(file, saved).opens;
                file.opens = opens;
            });
        }
        filled.into_iter().for_each(|ino| self.notify(Lane::Pages(ino), ino, Order::Drop(ALL_PAGES), None));
    }

    /// Gives the kernel an order, and returns its end.
    pub fn order(&mut self, ino: u64, order: Order) -> Pending<()> {
        let (promise, done) = promise();
        let lane = if matches!(order, Order::Expire(_)) { Lane::Invalidations } else { Lane::Pages(ino) };
        self.notify(lane, ino, order, Some(promise.bind(Ok(()))));
        done
    }

    /// The end of an inode's pending drops, if it has any.
    pub fn after_drops(&mut self, ino: u64) -> Option<Pending<()>> {
        self.pages.is_due(ino).then(|| self.order(ino, Order::Wait))
    }

    /// Drops all pages of an inode in the background, because they are wrong or no longer protected by a lock.
    pub fn invalidate(&mut self, ino: u64) {
        self.invalidate_in(Lane::Invalidations, ino);
    }

    fn invalidate_in(&mut self, lane: Lane, ino: u64) {
        if self.pages.invalidations.insert((ino, lane == Lane::Invalidations)) {
            self.notify(lane, ino, Order::Invalidate, None);
        }
    }

    /// Answers a write when the kernel has no page that hides it. A failed one makes the file no larger, and must not wait:
    /// a page stays locked while its read waits for a server.
    pub(super) fn answer_bypass(&mut self, Bypass { ino, file, span, is_append }: Bypass, is_ok: bool, answer: Wake) {
        let gfid = file.object.gfid;
        let order = if file.is_cached() {
            // The kernel has put this append at its own idea of the end (PROTOCOL 31).
            self.invalidate(ino);
            None
        } else if !is_ok {
            None
        } else if self.pages.filled.is_some() {
            self.drop_gateway_pages(gfid);
            (self.pages.is_due(ino) && !self.pages.is_crowded()).then_some(Order::Wait)
        } else if !self.pages.cached.contains_key(&gfid) {
            None
        } else if file.direct && self.pages.is_crowded() {
            self.invalidate_in(Lane::Pages(ino), ino);
            None
        } else {
            let last_byte = self.appends.take_last_byte(&gfid).filter(|_| is_append);
            Some(last_byte.map_or(Order::Drop(span), |last_byte| Order::Extend(span, last_byte)))
        };
        match order {
            Some(order) => self.notify(Lane::Pages(ino), ino, order, Some(answer)),
            None => self.effects.push(Effect::Wake(answer)),
        }
    }

    /// Whether a write through the pages of a file may be on its way to the mount.
    pub fn is_written(&self, gfid: Gfid) -> bool {
        self.pages.cached.get(&gfid).is_some_and(|file| file.is_written)
    }

    /// What a reply says about the pages of its file.
    pub fn hear(&mut self, answered: &Answered) -> Heard {
        let (reply, version) = (&answered.reply, self.version_of(answered));
        let is_known = |attr: &Attr| match self.tables.kernel_size(&attr.gfid) {
            Some(known) if self.pages.cached.contains_key(&attr.gfid) => known.is(attr.size),
            known => known.is_some_and(|known| known.told == attr.size),
        };
        let heard = Heard { others: reply.others, version, is_size_told: reply.attr.as_ref().is_some_and(is_known) };
        if let Some(file) = reply.attr.as_ref().and_then(|attr| self.pages.cached.get_mut(&attr.gfid)) {
            file.confirm(heard);
        }
        heard
    }

    /// Whether the kernel may have anything of a file that is older than a reply.
    pub fn is_stale(&self, gfid: Gfid, heard: Heard) -> bool {
        self.pages.cached.get(&gfid).is_none_or(|file| file.stale(heard) != Stale::Nothing)
    }

    /// Drops that. Returns the end of this and of earlier drops.
    pub fn refresh(&mut self, (ino, gfid): (u64, Gfid), heard: Heard) -> Option<Pending<()>> {
        if self.is_stale(gfid, heard) {
            Some(self.order(ino, Order::Refresh(gfid, heard)))
        } else {
            self.after_drops(ino)
        }
    }

    /// The kernel's size of a file, if another mount may have extended the file to `size` without its knowledge.
    pub fn outgrown_size(&self, gfid: Gfid, size: u64) -> Option<KernelSize> {
        let is_in_doubt = self.pages.cached.get(&gfid).is_some_and(|file| file.is_in_doubt);
        self.tables.kernel_size(&gfid).filter(|known| is_in_doubt && known.least < size)
    }
}

/// Delivering notices.
impl State {
    /// Returns what `Order::Refresh` has to drop.
    pub fn begin_refresh(&mut self, gfid: Gfid, heard: Heard) -> Stale {
        self.pages.cached.get_mut(&gfid).map_or(Stale::All, |file| file.begin_drop(heard))
    }

    pub fn end_refresh(&mut self, gfid: Gfid, heard: Heard, dropped: Stale) {
        self.pages.cached.entry(gfid).and_modify(|file| file.end_drop(heard, dropped));
    }

    /// Returns whether `Order::StoreEnd` has to store its byte.
    pub fn begin_store(&mut self, gfid: Gfid, size: KernelSize, last: LastByte) -> bool {
        let is_current = self.tables.kernel_size(&gfid) == Some(size);
        if is_current {
            self.tables.readers.note_store(&gfid, last.offset);
        }
        is_current
    }

    pub fn begin_invalidation(&mut self, lane: Lane, ino: u64) {
        self.pages.invalidations.remove(&(ino, lane == Lane::Invalidations));
    }

    /// The kernel has carried out an order.
    pub fn end_notice(&mut self, notice: &Notice) {
        self.end_blocking_notice();
        if let (Order::Invalidate, Some(object)) = (&notice.order, self.tables.object(notice.ino)) {
            self.pages.cached.entry(object.gfid).and_modify(Cached::dropped_unasked);
        }
        if let Some(object) = self.tables.object(notice.ino).filter(|_| notice.is_drop()) {
            self.tables.readers.note_change(&object.gfid);
        }
        if notice.lane == Lane::MovedDirs {
            self.end_moved_dir();
        }
        if let (true, Entry::Occupied(mut due)) = (notice.is_drop(), self.pages.due.entry(notice.ino)) {
            *due.get_mut() -= 1;
            if *due.get() == 0 {
                due.remove();
            }
        }
    }
}

/// On a gateway.
impl State {
    /// The kernel is filling pages of a file.
    pub(super) fn note_fill(&mut self, ino: u64) {
        if let Some(filled) = &mut self.pages.filled
            && let Some(object) = self.tables.object(ino)
        {
            filled.entry(object.gfid).or_insert(Filled { ino, version: Hashes::default(), since: self.host.now() });
        }
    }

    /// The kernel is about to get the attributes in a reply.
    pub(super) fn revalidate_gateway_pages(&mut self, answered: &Answered) {
        let Some(attr) = answered.reply.attr.as_ref().filter(|_| self.pages.filled.is_some()) else { return };
        let version = self.version_of(answered).map(|version| version.hashes).unwrap_or_default();
        let file = self.pages.filled.as_mut().and_then(|filled| filled.get_mut(&attr.gfid));
        if let Some(file) = file.filter(|file| !is_same_version(file.version, version)) {
            file.version = version;
            let ino = file.ino;
            self.notify(Lane::Pages(ino), ino, Order::Drop(ALL_PAGES), None);
        }
    }

    fn drop_gateway_pages(&mut self, gfid: Gfid) {
        if let Some(Filled { ino, .. }) = self.pages.filled.as_mut().and_then(|filled| filled.remove(&gfid)) {
            self.notify(Lane::Pages(ino), ino, Order::Drop(ALL_PAGES), None);
        }
    }

    /// Applies a new term or a recall. The acknowledgement cannot wait for a drop of pages, which may wait for a read that
    /// waits for the recall.
    pub fn handle_lease_event(&mut self, event: &LeaseEvent) {
        if !matches!(event, LeaseEvent::Term(..)) {
            self.revoke_timeouts();
        }
        self.tables.cache().handle(event);
        self.check_recall(event);
        if let LeaseEvent::Recalled { keys, .. } = event {
            keys.iter().for_each(|key| self.drop_gateway_pages(key.gfid()));
        }
    }

    pub(super) fn expire_gateway_pages(&mut self, now: Instant) {
        let is_old = |file: &Filled| file.since + TIMEOUT <= now && !self.pages.is_due(file.ino);
        let filled = self.pages.filled.iter().flatten();
        let old: Vec<Gfid> = filled.filter(|(_, file)| is_old(file)).map(|(gfid, _)| *gfid).collect();
        old.into_iter().for_each(|gfid| self.drop_gateway_pages(gfid));
    }
}
