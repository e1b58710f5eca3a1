//! Shows the changes of other mounts to the programs that keep a file open for reading (`tables::readers`).
//!
//! Cached pages and mappings are read without a request. So the mount compares the file's change counter with that of its
//! pages, and drops them if it differs. It does that before the kernel gets the file's attributes, and in the background.
//! A lease spares both comparisons, also after its term: the server still sends the recall.

use super::{Answered, Order, State};
use crate::promise::Pending;
use crate::tables::Asked;
use crate::tables::cached::Cached;
use crate::tables::readers::Fill;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use std::time::{Duration, Instant};

/// The least time between two checks of a file without a lease, which makes every second tick check it.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// A file that was opened under a lease is checked once after this time. That fetches its change counter, without which
/// its pages would not outlive the lease.
const COUNTER_DELAY: Duration = Duration::from_secs(5);

impl State {
    fn watched_pages(&self, gfid: &Gfid) -> Option<&Cached> {
        self.pages.of(gfid).filter(|_| self.tables.readers.is_watched(gfid))
    }

    /// The files whose attributes have to be fetched for `apply_check`.
    pub fn begin_checks(&mut self, now: Instant) -> Vec<ObjectRef> {
        let (readers, cache) = self.tables.readers_and_cache();
        readers.begin_checks(now, |gfid| match self.pages.of(&gfid)? {
            pages if !pages.is_covered_by(cache.lease_of(gfid, now)) => Some(CHECK_INTERVAL),
            pages => (!pages.has_counter()).then_some(COUNTER_DELAY),
        })
    }

    /// Handles the reply to a check. Returns the end of its drop.
    pub fn apply_check(&mut self, answered: &Answered) -> Option<Pending<()>> {
        let (attr, now) = (answered.attr().ok()?, self.now());
        self.tables.readers.note_check(&attr.gfid, attr.size, now).then(|| self.drop_outdated_pages(answered))?
    }

    /// Drops the pages of a watched file if a server's reply shows that they may be outdated. Returns the end of that.
    fn drop_outdated_pages(&mut self, answered: &Answered) -> Option<Pending<()>> {
        let gfid = answered.attr().ok()?.gfid;
        self.watched_pages(&gfid)?;
        let heard = self.hear(answered);
        self.watched_pages(&gfid).filter(|pages| pages.is_outdated_by(heard))?;
        self.contents.forget(&gfid);
        self.tables.readers.note_drop(&gfid);
        Some(self.order(self.tables.ino(&gfid), Order::Refresh(gfid, heard)))
    }

    /// The same before the kernel gets the attributes in the reply. A drop makes it ignore them, and only a larger size can be
    /// given to it in another way. If the file has shrunk, the kernel drops the pages itself.
    pub fn drop_before_attributes(&mut self, answered: &Answered) {
        let Ok(attr) = answered.attr() else { return };
        if self.tables.kernel_size(&attr.gfid).is_some_and(|known| known.least <= attr.size) {
            drop(self.drop_outdated_pages(answered));
        }
    }

    /// Whether cached attributes may be newer than the pages of a watched file, so that the server has to be asked. Those
    /// that a loose mount has without a lease matter only for the size that follows a drop.
    pub fn needs_counter(&self, gfid: &Gfid, asked: Asked) -> bool {
        let is_used = asked.lease.is_some() || self.tables.readers.has_dropped_pages(gfid);
        is_used && self.watched_pages(gfid).is_some_and(|pages| !pages.is_covered_by(asked.lease))
    }

    /// A read for the page cache begins. Returns what `end_fill` needs.
    pub fn begin_fill(&mut self, ino: u64) -> u64 {
        self.note_fill(ino);
        self.tables.object(ino).map_or(0, |object| self.tables.readers.changes(&object.gfid))
    }

    /// The result of a read that has fetched `length` bytes for the page cache. If the kernel does pass the error on, most
    /// programs repeat their call.
    pub fn end_fill(&mut self, ino: u64, at: (u64, u32), length: usize, began: u64) -> Result<(), Errno> {
        let Some(object) = self.tables.object(ino) else { return Ok(()) };
        let is_crossed = self.pages.is_due(ino) || self.tables.readers.changes(&object.gfid) != began;
        match self.tables.readers.end_fill(&object.gfid, at, length, is_crossed, self.host.now()) {
            Fill::Answer => {}
            Fill::Shorten => self.tables.ends_at(ino, at.0 + length as u64),
            Fill::Refuse => return Err(Errno::EINTR),
        }
        Ok(())
    }
}
