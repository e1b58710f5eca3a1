//! Writes that pass the kernel's pages (O_APPEND, O_DIRECT) beside descriptors that read through them. The last page of a file
//! has zeros behind its end; once the kernel knows of a larger size it gives them to programs, unless that page is gone by then.
//! Before Linux 6.19 such a write does not see to that, and attributes never do: the size is set first, the pages go after.
//!
//! So the pages of such a write are dropped before it is answered, and attributes that may tell of it wait for that. Not those
//! that answer a truncation: until then the kernel writes no page back, which a drop may wait for.
//!
//! What other mounts may have changed is dropped here, too, at a lock and at an open beside a writer (see `tables::cached`).
//!
//! Dropping has a thread of its own, not that of `invalidations`: that one waits for locks of directories, which an unlink holds while
//! it waits for the lock of a file, which a write holds until it is answered.

use super::appends::LastByte;
use super::{Asked, Fs, Opened, Reply, Told, Writing, lock, revalidation};
use crate::tables::cached::{Cached, Heard, Stale};
use crate::tables::handles::OpenFile;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply};
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock, mpsc};

/// Bytes of an inode whose pages are dropped: from where, and how many; 0 for all up to its end.
pub type Span = (u64, u64);
/// No page: the kernel takes a negative offset for that, and drops the attributes alone.
pub const NO_PAGES: Span = (u64::MAX, 0);
/// Every page.
pub const ALL_PAGES: Span = (0, 0);

/// Requests that the kernel may have in the background: readahead, writeback, asynchronous direct I/O.
pub const BACKGROUND_MAX: u16 = 128;
/// Beside so many drops a direct write is answered before its own. Readahead locks its pages before it waits for a place in the
/// background: if writes that wait for a drop of these pages had all places, nothing would ever go on.
const DROPS_MAX: u32 = BACKGROUND_MAX as u32 / 2;

/// What the kernel is told of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// To drop these pages, and its attributes.
    Drop(Span),
    /// That it has this byte at this offset, and so reaches that far.
    Store(u64, u8),
}

/// Tells the kernel of an inode; may sleep.
type Tell<'a> = &'a dyn Fn(u64, Order);

/// A turn of the thread. Each ends with the answer to a request that the kernel waits for, or is the only one of its inode, which
/// bounds them.
pub type Turn = Box<dyn FnOnce(&Pages, Tell<'_>) + Send>;

/// See the file's head.
#[derive(Default)]
pub struct Pages {
    cached: Mutex<HashMap<Gfid, Cached>>,
    /// Drops that are asked for and not done, by inode.
    due: Mutex<HashMap<u64, u32>>,
    /// Inodes of which `drop_all_soon` has a turn waiting.
    soon: Mutex<HashSet<u64>>,
    thread: OnceLock<mpsc::Sender<(u64, Turn)>>,
}

impl Pages {
    /// A descriptor that goes through the kernel's pages was opened. Answers whether it is the only one.
    pub(super) fn opened(&self, gfid: Gfid, heard: Heard) -> bool {
        let mut cached = lock(&self.cached);
        let file = cached.entry(gfid).or_insert_with(|| Cached::new(heard));
        file.confirm(heard);
        file.opens += 1;
        file.opens == 1
    }

    /// It was closed.
    pub(super) fn closed(&self, gfid: Gfid) {
        if let Entry::Occupied(mut file) = lock(&self.cached).entry(gfid) {
            file.get_mut().opens -= 1;
            if file.get().opens == 0 {
                file.remove();
            }
        }
    }

    /// This mount changes the contents of a file.
    pub(super) fn change(&self, gfid: Gfid, is_through_pages: bool) {
        lock(&self.cached).entry(gfid).and_modify(|file| file.change(is_through_pages));
    }

    /// Whether a write through the pages of a file may be on its way here.
    pub(super) fn is_written(&self, gfid: Gfid) -> bool {
        lock(&self.cached).get(&gfid).is_some_and(|file| file.is_written)
    }

    /// What the kernel may have wrong of a file.
    fn stale(&self, gfid: Gfid, heard: Heard) -> Stale {
        lock(&self.cached).get(&gfid).map_or(Stale::All, |file| file.stale(heard))
    }

    /// Runs `then` when the kernel has nothing of a file that is older than what was heard.
    pub(super) fn refresh(&self, (ino, gfid): (u64, Gfid), heard: Heard, then: impl FnOnce() + Send + 'static) {
        if self.stale(gfid, heard) == Stale::Nothing {
            return self.after_drops(ino, then);
        }
        let drop_stale = move |pages: &Pages, tell: Tell<'_>| {
            // A turn before this one may have done it.
            let stale = lock(&pages.cached).get_mut(&gfid).map_or(Stale::All, |file| file.begin_drop(heard));
            match stale {
                Stale::Nothing => {}
                Stale::Attributes => tell(ino, Order::Drop(NO_PAGES)),
                Stale::All => tell(ino, Order::Drop(ALL_PAGES)),
            }
            lock(&pages.cached).entry(gfid).and_modify(|file| file.end_drop(heard, stale));
        };
        self.drop_in_turn(ino, drop_stale, then);
    }

    /// Runs `then` when the kernel shows no page of these bytes that is from before now.
    fn drop_then(&self, (ino, gfid): (u64, Gfid), span: Span, then: impl FnOnce() + Send + 'static) {
        if !lock(&self.cached).contains_key(&gfid) {
            return then();
        }
        self.drop_in_turn(ino, move |_, tell| tell(ino, Order::Drop(span)), then);
    }

    /// Like `drop_then` for an append, and also sets the kernel's size to the append's end (see `appends`).
    fn extend_then(
        &self,
        (ino, gfid): (u64, Gfid),
        span: Span,
        last_byte: Option<LastByte>,
        then: impl FnOnce() + Send + 'static,
    ) {
        if !lock(&self.cached).contains_key(&gfid) {
            return then();
        }
        let extend = move |_: &Pages, tell: Tell<'_>| {
            tell(ino, Order::Drop(span));
            if let Some(LastByte { offset, value }) = last_byte {
                tell(ino, Order::Store(offset, value));
                // The store leaves an unfilled page. A reader would fill it synchronously and hold it meanwhile.
                tell(ino, Order::Drop((offset, 1)));
            }
        };
        self.drop_in_turn(ino, extend, then);
    }

    /// Has all pages of a file dropped, with one turn for all who ask before it comes.
    fn drop_all_soon(&self, (ino, gfid): (u64, Gfid)) {
        if !lock(&self.cached).contains_key(&gfid) || !lock(&self.soon).insert(ino) {
            return;
        }
        let drop_all = move |pages: &Pages, tell: Tell<'_>| {
            lock(&pages.soon).remove(&ino);
            tell(ino, Order::Drop(ALL_PAGES));
            pages.note_dropped(gfid);
        };
        self.drop_in_turn(ino, drop_all, || ());
    }

    pub(super) fn note_dropped(&self, gfid: Gfid) {
        lock(&self.cached).entry(gfid).and_modify(Cached::dropped_unasked);
    }

    pub(super) fn drop_in_turn(
        &self,
        ino: u64,
        drop_pages: impl FnOnce(&Pages, Tell<'_>) + Send + 'static,
        then: impl FnOnce() + Send + 'static,
    ) {
        *lock(&self.due).entry(ino).or_default() += 1;
        self.in_turn(ino, move |pages, tell| {
            drop_pages(pages, tell);
            if let Entry::Occupied(mut due) = lock(&pages.due).entry(ino) {
                *due.get_mut() -= 1;
                if *due.get() == 0 {
                    due.remove();
                }
            }
            then();
        });
    }

    /// Whether pages of an inode are about to be dropped.
    pub(super) fn is_due(&self, ino: u64) -> bool {
        lock(&self.due).contains_key(&ino)
    }

    fn is_crowded(&self) -> bool {
        lock(&self.due).values().sum::<u32>() >= DROPS_MAX
    }

    /// Runs `then` when the drops of an inode are done that were asked for until now.
    fn after_drops(&self, ino: u64, then: impl FnOnce() + Send + 'static) {
        if self.is_due(ino) { self.in_turn(ino, |_, _| then()) } else { then() }
    }

    fn in_turn(&self, ino: u64, turn: impl FnOnce(&Pages, Tell<'_>) + Send + 'static) {
        let turn: Turn = Box::new(turn);
        let unsent = match self.thread.get() {
            Some(thread) => thread.send((ino, turn)).err().map(|unsent| unsent.0.1),
            None => Some(turn),
        };
        // There is no kernel to be told.
        unsent.into_iter().for_each(|turn| turn(self, &|_, _| ()));
    }

    /// From now on other threads run the turns, those of one inode in order. Call it once.
    pub fn connect(&self) -> mpsc::Receiver<(u64, Turn)> {
        let (sender, turns) = mpsc::channel();
        self.thread.get_or_init(|| sender);
        turns
    }
}

/// Answers a write that did not come through the kernel's pages. One that has failed makes the file no larger for the kernel,
/// and must not wait: a page is locked for as long as its read waits for a server that is away.
pub(super) fn passing_pages(fs: &Arc<Fs>, write: &Writing<'_>, open: OpenFile, done: Reply<u32>) -> Reply<u32> {
    let (fs, file) = (fs.clone(), (write.ino, open.object.gfid));
    let span = (write.offset, if write.is_append { 0 } else { write.data.len() as u64 });
    let is_append = write.is_append;
    Box::new(move |written| match written {
        Ok(_) if fs.gateway_pages.is_some() => {
            fs.gateway_pages.iter().for_each(|filled| filled.outdate(&fs.pages, file.1));
            if fs.pages.is_crowded() { done(written) } else { fs.pages.after_drops(file.0, move || done(written)) }
        }
        Ok(_) if open.direct && fs.pages.is_crowded() => {
            fs.pages.drop_all_soon(file);
            done(written);
        }
        Ok(_) if is_append => {
            let last_byte = lock(&fs.appends).take_last_byte(&file.1);
            fs.pages.extend_then(file, span, last_byte, move || done(written));
        }
        Ok(_) => fs.pages.drop_then(file, span, move || done(written)),
        Err(_) => done(written),
    })
}

/// Answers the open of a file that is written here: its pages go only if others have changed it.
pub(super) fn keeping_pages(fs: &Arc<Fs>, caller: Caller, ino: u64, done: Reply<Opened>) -> Reply<Opened> {
    let fs = fs.clone();
    Box::new(move |opened| {
        let Ok(opened) = opened else { return done(opened) };
        let object = opened.file.object;
        fs.submit(caller, Fop::GetAttr { object }, move |fs, reply, asked| {
            let heard = heard(fs, &reply, asked);
            if heard.others == 0 || !fs.pages.is_written(object.gfid) {
                return done(Ok(opened));
            }
            if fs.pages.stale(object.gfid, heard) != Stale::Nothing {
                // What the kernel asks for next must not be answered with what is older.
                lock(&fs.contents).forget(&object.gfid);
                lock(&fs.tables).changed(ino);
            }
            // Not by the kernel, which does not say when it is done: the next open may rely on it.
            fs.pages.refresh((ino, object.gfid), heard, move || done(Ok(Opened { keeps_pages: true, ..opened })));
        });
    })
}

/// Runs `then` when the kernel knows that a file has grown to this size. It asks by itself before a read, but not before a
/// write, a sendfile(2) or the use of a mapping, and has zeros or SIGBUS for what is behind the end that it knows. It can be told
/// a size in one way alone: with the last byte.
pub(super) fn tell_end(
    fs: &Arc<Fs>,
    caller: Caller,
    (ino, handle): (u64, u64),
    (gfid, size): (Gfid, u64),
    then: Box<dyn FnOnce() + Send>,
) {
    let before = lock(&fs.tables).kernel_size(&gfid);
    // Where no other mount has had a hand in it the kernel knows better, and may have a newer byte.
    let is_in_doubt = lock(&fs.pages.cached).get(&gfid).is_some_and(|file| file.is_in_doubt);
    if !is_in_doubt || before.is_none_or(|known| known.least >= size) {
        return then();
    }
    let storing = fs.clone();
    let store = move |last: Result<Bytes, Errno>| {
        let fs = storing;
        let Some(byte) = last.ok().and_then(|last| last.first().copied()) else { return then() };
        fs.clone().pages.in_turn(ino, move |_, tell| {
            if lock(&fs.tables).kernel_size(&gfid) != before {
                // The file may have been changed here, and the byte be old.
                return tell_end(&fs, caller, (ino, handle), (gfid, size), then);
            }
            tell(ino, Order::Store(size - 1, byte));
            lock(&fs.tables).reaches(ino, size);
            then();
        });
    };
    // If it does know the size, that byte may be newer in a mapping: a drop writes it back.
    let reading = fs.clone();
    let read = move || {
        reading.read(caller, ino, handle, (size - 1, 1), Box::new(store));
        // On the thread of the drops, for which nobody else sends it before the next tick.
        reading.backend.drive();
    };
    fs.pages.drop_in_turn(ino, move |_, tell| tell(ino, Order::Drop((size - 1, 1))), read);
}

/// What a reply says of its file.
pub(super) fn heard(fs: &Fs, reply: &FopReply, asked: Asked) -> Heard {
    let is_known = |attr: &Attr| {
        let is_open = lock(&fs.pages.cached).contains_key(&attr.gfid);
        let known = lock(&fs.tables).kernel_size(&attr.gfid);
        known.is_some_and(|known| if is_open { known.is(attr.size) } else { known.told == attr.size })
    };
    let version = revalidation::version_of(fs, reply, asked);
    let heard = Heard { others: reply.others, version, is_size_told: reply.attr.as_ref().is_some_and(is_known) };
    if let Some(attr) = &reply.attr {
        lock(&fs.pages.cached).entry(attr.gfid).and_modify(|file| file.confirm(heard));
    }
    heard
}

/// Tells the kernel attributes once it has no page that they would make wrong.
pub(super) fn behind_drops(fs: &Arc<Fs>, done: Reply<Told>) -> Reply<Told> {
    let fs = fs.clone();
    Box::new(move |told| match &told {
        Ok(Told { ino, .. }) => fs.pages.after_drops(*ino, move || done(told)),
        Err(_) => done(told),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: (u64, Gfid) = (7, Gfid([7; 16]));

    #[test]
    fn a_write_and_the_attributes_behind_it_wait_for_the_drop_only_beside_a_cached_descriptor() {
        let (pages, (sender, events)) = (Pages::default(), mpsc::channel());
        let turns = pages.connect();
        let note = |event: &'static str| {
            let sender = sender.clone();
            move || sender.send(event).unwrap()
        };
        pages.opened(FILE.1, Heard::default());
        pages.drop_then(FILE, (100, 0), note("written"));
        pages.after_drops(FILE.0, note("attributes"));
        pages.after_drops(8, note("of another file"));
        for (_, turn) in turns.try_iter() {
            turn(&pages, &|ino, order| {
                assert_eq!((ino, order), (FILE.0, Order::Drop((100, 0))));
                note("dropped")();
            });
        }
        assert_eq!(events.try_iter().collect::<Vec<_>>(), ["of another file", "dropped", "written", "attributes"]);
        pages.closed(FILE.1);
        pages.drop_then(FILE, (200, 0), note("written"));
        pages.after_drops(FILE.0, note("attributes"));
        assert_eq!(events.try_iter().collect::<Vec<_>>(), ["written", "attributes"]);
    }
}
