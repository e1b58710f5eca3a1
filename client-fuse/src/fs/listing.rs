//! Open directories: requests the pages that `dir_stream` asks for, and gives their entries to the kernel.
//!
//! The kernel asks for attributes at the start of a directory, and later only if the program has looked up entries since
//! its last request. So the first pages always have attributes, and later ones only after such a request.

use super::dir_stream::{DOT, DOT_DOT, DirStream, Listed, Next, PageRequest};
use super::{Fs, TIMEOUT, caching, lock, prefetch};
use crate::prefetch::Action;
use crate::tables::Asked;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// One entry for the kernel.
pub struct Item<'a> {
    /// The inode number that this mount shows.
    pub ino: u64,
    /// Where the listing goes on after it.
    pub offset: u64,
    /// The name.
    pub name: &'a [u8],
    /// What it is.
    pub kind: Kind,
    /// Attributes and how long they hold; `None` if the kernel must look it up to know them.
    pub attr: Option<(&'a Attr, Duration)>,
}

/// Where a listing goes: a reply of the size that the kernel asked for.
pub trait Listing: Send {
    /// Adds an entry; true if it did not fit.
    fn add(&mut self, item: &Item<'_>) -> bool;
    /// Sends the reply.
    fn finish(self: Box<Self>, result: Result<(), Errno>);
}

/// An open directory.
pub struct OpenDir {
    ino: u64,
    object: ObjectRef,
    stream: DirStream,
    /// The kernel has asked for attributes beyond the start of the directory.
    uses_attrs: bool,
    /// The reply that waits for a page.
    filling: Option<Filling>,
}

/// A reply being filled.
struct Filling {
    reply: Box<dyn Listing>,
    /// With attributes: an entry that is added counts as a lookup.
    plus: bool,
    caller: Caller,
    /// Offset of the last entry in the reply, or of where the kernel asked to go on.
    offset: u64,
    has_entries: bool,
    /// The reply continues a listing. A program that only checks whether a directory is empty causes no read-ahead.
    reads_ahead: bool,
    /// Pages without usable attributes may be fetched again, once for each reply.
    may_refetch: bool,
}

impl Fs {
    /// Opens a directory.
    pub fn open_dir(&self, ino: u64) -> Result<u64, Errno> {
        let object = self.object(ino)?;
        let stream = DirStream::new(self.backend.set_count());
        let dir = OpenDir { ino, object, stream, uses_attrs: false, filling: None };
        Ok(lock(&self.dirs).open(Arc::new(Mutex::new(dir))))
    }

    /// Closes a directory.
    pub fn release_dir(&self, handle: u64) {
        lock(&self.dirs).close(handle);
    }

    /// Lists a directory from `offset` on, with attributes if `plus`.
    pub fn list(self: &Arc<Self>, caller: Caller, handle: u64, (offset, plus): (u64, bool), reply: Box<dyn Listing>) {
        let dir = lock(&self.dirs).get(handle);
        let Some(dir) = dir else { return reply.finish(Err(Errno::EBADF)) };
        {
            let mut dir = lock(&dir);
            dir.stream.seek(offset);
            let reads_ahead = offset != 0;
            dir.uses_attrs = reads_ahead && (dir.uses_attrs || plus);
            let may_refetch = plus && reads_ahead && lock(&self.tables).may_fetch_ahead(dir.ino);
            dir.filling = Some(Filling { reply, plus, caller, offset, has_entries: false, reads_ahead, may_refetch });
        }
        self.fill(&dir);
    }

    /// Fills the waiting reply from the stream, and requests the pages that are missing or will be needed next.
    fn fill(self: &Arc<Self>, dir: &Arc<Mutex<OpenDir>>) {
        let mut guard = lock(dir);
        let Some(mut filling) = guard.filling.take() else { return };
        guard.stream.follow(self.backend.sources());
        let outcome = self.fill_from(&mut guard, &mut filling);
        let needs_pages = outcome.is_none_or(|result| result.is_ok() && filling.reads_ahead);
        let requests = if needs_pages { guard.stream.requests(filling.reads_ahead) } else { Vec::new() };
        let (object, plus, caller) = (guard.object, filling.plus || guard.uses_attrs, filling.caller);
        let finished = match outcome {
            Some(result) => Some((filling.reply, result)),
            None => {
                guard.filling = Some(filling);
                None
            }
        };
        drop(guard);
        if !requests.is_empty() {
            // A write that has not been sent yet would be missing in the attributes.
            let actions = lock(&self.writes).send_held();
            self.perform(actions);
        }
        for request in requests {
            self.ask_page(dir.clone(), object, request, plus, caller);
        }
        if let Some((reply, result)) = finished {
            reply.finish(result);
        }
    }

    /// Adds the entries that are there. Returns the result of the reply, or `None` if it has to wait for a page.
    fn fill_from(&self, dir: &mut OpenDir, filling: &mut Filling) -> Option<Result<(), Errno>> {
        if filling.add_dots(dir.ino) {
            return Some(Ok(()));
        }
        loop {
            match dir.stream.next() {
                // One request for fresh attributes saves a lookup for each entry.
                Next::Entry(listed) if filling.may_refetch && !self.has_usable_attrs(dir.ino, &listed) => {
                    (filling.may_refetch, filling.reads_ahead) = (false, false);
                    dir.stream.refetch();
                }
                Next::Entry(listed) => {
                    if self.add(dir.ino, &listed, filling) {
                        return Some(Ok(()));
                    }
                    let home = listed.home;
                    dir.stream.advance(home);
                }
                Next::Wait => return None,
                Next::End => return Some(Ok(())),
                // The entries so far are given first, and the kernel's next request gets the error.
                Next::Failed(_) if filling.has_entries => return Some(Ok(())),
                Next::Failed(errno) => {
                    // A program may repeat the call, as after EINTR.
                    dir.stream.restart();
                    return Some(Err(errno));
                }
            }
        }
    }

    fn has_usable_attrs(&self, parent: u64, listed: &Listed<'_>) -> bool {
        listed.entry.attr.is_some() && lock(&self.tables).is_page_current(parent, listed.asked, Instant::now())
    }

    fn ask_page(
        self: &Arc<Self>,
        dir: Arc<Mutex<OpenDir>>,
        directory: ObjectRef,
        request: PageRequest,
        plus: bool,
        caller: Caller,
    ) {
        let fop = Fop::ReadDir { directory, after: request.after, limit: request.limit, plus };
        let done = move |fs: &Arc<Fs>, reply: FopReply, asked: Asked| {
            let page = match reply.result {
                Ok(Answer::Entries { entries, end }) => Ok((entries, end)),
                Ok(_) => Err(Errno::EIO),
                Err(errno) => Err(errno),
            };
            {
                let mut dir = lock(&dir);
                let is_waiting = dir.filling.is_some();
                dir.stream.page((request, asked), page, is_waiting);
            }
            fs.fill(&dir);
        };
        caching::consult(self, Some(request.set), &fop.clone(), move |fs, found| {
            let is_miss = found.is_none();
            match found {
                Some((reply, asked)) => done(fs, reply, asked),
                None => fs.submit_at(Some(request.set), caller, fop, done),
            }
            if request.after == 0 && request.set == directory.home {
                prefetch::observe(fs, caller, (Action::List, directory), is_miss);
            }
        });
    }

    /// Adds an entry; true if it did not fit. Only an entry that fits counts as a lookup.
    fn add(&self, parent: u64, listed: &Listed<'_>, filling: &mut Filling) -> bool {
        let (entry, now) = (listed.entry, Instant::now());
        let ino = lock(&self.tables).ino(&entry.gfid);
        let is_busy = entry.kind == Kind::File && (self.is_busy(ino) || self.pages.is_due(ino));
        let mut tables = lock(&self.tables);
        // Attributes that are old, or older than what the kernel knows, are left out: it asks when it needs them.
        let is_told = |attr: &&Attr| {
            !is_busy && tables.is_entry_current(parent, attr, listed.asked) && !is_past(listed.asked, now)
        };
        let attr = entry.attr.as_ref().filter(is_told);
        let ino = match (filling.plus, attr) {
            (false, _) => ino,
            (true, None) => tables.enter_bare(ObjectRef { gfid: entry.gfid, home: listed.home }),
            (true, Some(attr)) => {
                let key = tables.key(parent, entry.name.as_bytes());
                tables.enter(key, attr, listed.asked)
            }
        };
        let told = attr.filter(|_| filling.plus);
        let name = (parent, entry.name.as_bytes());
        let ttl = told.map(|attr| tables.tell(ino, attr, Some(name), listed.asked, now)).unwrap_or_default();
        let item = Item {
            ino,
            offset: listed.offset,
            name: entry.name.as_bytes(),
            kind: entry.kind,
            attr: attr.map(|attr| (attr, ttl)),
        };
        let is_full = filling.reply.add(&item);
        if is_full && filling.plus {
            tables.forget(ino, 1);
        }
        if !is_full {
            (filling.offset, filling.has_entries) = (listed.offset, true);
        }
        is_full
    }
}

/// Whether a page has waited so long for the kernel that its attributes are left out.
fn is_past(asked: Asked, now: Instant) -> bool {
    now.saturating_duration_since(asked.at) >= TIMEOUT
}

impl Filling {
    /// Adds `.` and `..` where the kernel starts; true if the reply is full.
    fn add_dots(&mut self, ino: u64) -> bool {
        for (offset, name) in [(DOT, &b"."[..]), (DOT_DOT, b"..")] {
            if self.offset >= offset {
                continue;
            }
            if self.reply.add(&Item { ino, offset, name, kind: Kind::Directory, attr: None }) {
                return true;
            }
            (self.offset, self.has_entries) = (offset, true);
        }
        false
    }
}
