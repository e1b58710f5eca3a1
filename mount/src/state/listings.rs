//! Open directories: gives the kernel the entries that `DirStream` has, and says which pages to request.
//!
//! The kernel asks for attributes at the start of a directory, and later only if the program has looked up entries since
//! its last request. So the first pages always have attributes, and later ones only after such a request.

use super::{Answered, Effect, State};
use crate::consistency::TIMEOUT;
use crate::kernel::{Item, Listing};
use crate::promise::{Pending, Wake, promise};
use crate::tables::Tables;
use crate::tables::dir_stream::{DOT, DOT_DOT, DirStream, Listed, Next, PageRequest};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, ObjectRef};
use std::time::Instant;

/// An open directory.
pub struct OpenDir {
    pub ino: u64,
    object: ObjectRef,
    stream: DirStream,
    /// The kernel has asked for attributes beyond the start of the directory.
    uses_attrs: bool,
    /// The requests that wait for a page. The kernel sends one at a time.
    waiting: Vec<Wake>,
    /// A reply is incomplete, also if it has been woken and has not run yet. It gets the errors of pages.
    is_filling: bool,
}

/// A reply that is being filled.
pub struct Filling {
    handle: u64,
    /// With attributes: an entry that is added counts as a lookup.
    plus: bool,
    /// The offset of the last entry in the reply, or that of the request.
    offset: u64,
    has_entries: bool,
    /// The reply continues a listing. A program that only checks whether a directory is empty causes no read-ahead.
    reads_ahead: bool,
    /// Pages without usable attributes may be fetched again, once for each reply.
    may_refetch: bool,
}

/// The outcome of `State::fill`.
pub struct Fill {
    /// The pages that are missing or will be needed next.
    pub requests: Vec<(PageRequest, Fop)>,
    /// The arrival of the next page, if the reply has to wait for one.
    pub page: Option<Pending<()>>,
}

impl State {
    pub(super) fn new_dir(&self, ino: u64) -> Result<OpenDir, Errno> {
        let (object, stream) = (self.object(ino)?, DirStream::new(self.backend.set_count()));
        Ok(OpenDir { ino, object, stream, uses_attrs: false, waiting: Vec::new(), is_filling: false })
    }

    pub fn open_dir(&mut self, ino: u64) -> Result<u64, Errno> {
        let dir = self.new_dir(ino)?;
        Ok(self.dirs.open(dir))
    }

    /// See `Fs::restore_dir`.
    pub fn restore_dir(&mut self, ino: u64, handle: u64) {
        if self.dirs.is_inherited(handle)
            && self.dirs.get(handle).is_none()
            && let Ok(dir) = self.new_dir(ino)
        {
            self.dirs.restore(handle, dir);
        }
    }

    pub fn close_dir(&mut self, handle: u64) {
        self.effects.extend(self.dirs.close(handle).into_iter().flat_map(|dir| dir.waiting).map(Effect::Wake));
    }

    /// Begins a reply that continues after `offset`.
    pub fn begin_listing(&mut self, handle: u64, (offset, plus): (u64, bool)) -> Result<Filling, Errno> {
        self.dirs.find(handle)?;
        let (dir, reads_ahead) = (self.dirs.get_mut(handle).ok_or(Errno::EBADF)?, offset != 0);
        dir.stream.seek(offset);
        dir.uses_attrs = reads_ahead && (dir.uses_attrs || plus);
        let may_refetch = plus && reads_ahead && self.tables.may_fetch_ahead(dir.ino);
        Ok(Filling { handle, plus, offset, has_entries: false, reads_ahead, may_refetch })
    }

    /// Adds the entries that have arrived.
    pub fn fill(&mut self, filling: &mut Filling, reply: &mut dyn Listing) -> Result<Fill, Errno> {
        let (dir, now) = (self.dirs.get_mut(filling.handle).ok_or(Errno::EBADF)?, self.host.now());
        dir.is_filling = false;
        dir.stream.follow(self.backend.sources());
        let is_busy = |ino, entry: &DirEntry| {
            entry.kind == Kind::File && (self.changes.is_busy(ino) || self.pages.is_due(ino))
                || self.changes.is_queued(entry.gfid)
        };
        let is_complete =
            filling.add_dots(dir.ino, reply) || filling.add_all(dir, (&mut self.tables, now), &is_busy, reply)?;
        dir.is_filling = !is_complete;
        let requests =
            if is_complete && !filling.reads_ahead { Vec::new() } else { dir.stream.requests(filling.reads_ahead) };
        let (directory, plus) = (dir.object, filling.plus || dir.uses_attrs);
        let with_fop = |it: PageRequest| (it, Fop::ReadDir { directory, after: it.after, limit: it.limit, plus });
        let page = (!is_complete).then(|| {
            let (promise, page) = promise();
            dir.waiting.push(promise.bind(Ok(())));
            page
        });
        Ok(Fill { requests: requests.into_iter().map(with_fop).collect(), page })
    }

    /// Takes a page of a directory.
    pub fn add_page(&mut self, handle: u64, request: PageRequest, Answered { reply, asked }: Answered) {
        let Some(dir) = self.dirs.get_mut(handle) else { return };
        let page = reply.result.and_then(|answer| match answer {
            Answer::Entries { entries, end } => Ok((entries, end)),
            _ => Err(Errno::EIO),
        });
        dir.stream.page((request, asked), page, dir.is_filling);
        self.effects.extend(dir.waiting.drain(..).map(Effect::Wake));
    }
}

impl Filling {
    /// Adds `.` and `..` at the start. Returns true if the reply is full.
    fn add_dots(&mut self, ino: u64, reply: &mut dyn Listing) -> bool {
        let dots = [(DOT, &b"."[..]), (DOT_DOT, b"..")].into_iter();
        dots.map(|(offset, name)| Item { ino, offset, name, kind: Kind::Directory, attr: None })
            .any(|item| self.offset < item.offset && self.add(&item, reply))
    }

    /// Returns true if the entry did not fit.
    fn add(&mut self, item: &Item<'_>, reply: &mut dyn Listing) -> bool {
        let is_full = reply.add(item);
        if !is_full {
            (self.offset, self.has_entries) = (item.offset, true);
        }
        is_full
    }

    /// Returns false if the reply has to wait for a page.
    fn add_all(
        &mut self,
        dir: &mut OpenDir,
        (tables, now): (&mut Tables, Instant),
        is_busy: &dyn Fn(u64, &DirEntry) -> bool,
        reply: &mut dyn Listing,
    ) -> Result<bool, Errno> {
        loop {
            match dir.stream.next() {
                // One request for fresh attributes saves a lookup for each entry.
                Next::Entry(listed)
                    if self.may_refetch
                        && (listed.entry.attr.is_none() || !tables.is_page_current(dir.ino, listed.asked, now)) =>
                {
                    (self.may_refetch, self.reads_ahead) = (false, false);
                    dir.stream.refetch();
                }
                Next::Entry(listed) => {
                    if self.add_entry((dir.ino, &listed), (tables, now), is_busy, reply) {
                        return Ok(true);
                    }
                    let home = listed.home;
                    dir.stream.advance(home);
                }
                Next::Wait => return Ok(false),
                Next::End => return Ok(true),
                // The entries so far are given first, and the kernel's next request gets the error.
                Next::Failed(_) if self.has_entries => return Ok(true),
                Next::Failed(errno) => {
                    // A program may repeat the call, as after EINTR.
                    dir.stream.restart();
                    return Err(errno);
                }
            }
        }
    }

    /// Returns true if the entry did not fit. Only one that fits counts as a lookup.
    fn add_entry(
        &mut self,
        (parent, listed): (u64, &Listed<'_>),
        (tables, now): (&mut Tables, Instant),
        is_busy: &dyn Fn(u64, &DirEntry) -> bool,
        reply: &mut dyn Listing,
    ) -> bool {
        let (entry, name, ino) = (listed.entry, listed.entry.name.as_bytes(), tables.ino(&listed.entry.gfid));
        // Attributes that are old, or older than what the kernel has, are left out. It asks when it needs them.
        let is_usable = |attr: &&Attr| {
            !is_busy(ino, entry)
                && tables.is_entry_current(parent, attr, listed.asked)
                && now.saturating_duration_since(listed.asked.at) < TIMEOUT
        };
        let attr = entry.attr.as_ref().filter(is_usable);
        let (ino, ttl) = match (self.plus, attr) {
            (false, _) => (ino, Default::default()),
            (true, None) => (tables.enter_bare(ObjectRef { gfid: entry.gfid, home: listed.home }), Default::default()),
            (true, Some(attr)) => {
                let ino = tables.enter(tables.key(parent, name), attr, listed.asked);
                (ino, tables.tell(ino, attr, Some((parent, name)), listed.asked, now))
            }
        };
        let item = Item { ino, offset: listed.offset, name, kind: entry.kind, attr: attr.map(|attr| (attr, ttl)) };
        let is_full = self.add(&item, reply);
        if is_full && self.plus {
            tables.forget(ino, 1);
        }
        is_full
    }
}
