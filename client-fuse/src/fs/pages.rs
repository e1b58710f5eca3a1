//! Writes that pass the kernel's pages (O_APPEND, O_DIRECT) beside descriptors that read through them. The last page of a file
//! has zeros behind its end; once the kernel knows of a larger size it gives them to programs, unless that page is gone by then.
//! Before Linux 6.19 such a write does not see to that, and attributes never do: the size is set first, the pages go after.
//!
//! So the pages of such a write are dropped before it is answered, and attributes that may tell of it wait for that. Not those
//! that answer a truncation: until then the kernel writes no page back, which a drop may wait for.
//!
//! The kernel drops a file's pages at each open, and is told to at each lock, for other mounts may have written it. That must not
//! happen beside a write through those pages: the kernel lets go of a page before it sends what was written to it, so a read may
//! overtake the write and bring the old page back, to be read again, and written back if it is mapped. So the pages of a file that
//! is written here are kept for as long as its home says that nobody else has changed it (`FopReply::others`).
//!
//! Dropping has a thread of its own, not that of `invalidations`: that one waits for locks of directories, which an unlink holds while
//! it waits for the lock of a file, which a write holds until it is answered.

use super::{Fs, Opened, Reply, Told, Writing, lock};
use brickfs_client::volume::Caller;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, OnceLock, mpsc};

/// Bytes of an inode whose pages are dropped: from where, and how many; 0 for all up to its end.
pub type Span = (u64, u64);
/// No page: the kernel takes a negative offset for that, and drops the attributes alone.
const NO_PAGES: Span = (u64::MAX, 0);

/// A file with descriptors that go through the kernel's pages.
struct Cached {
    opens: u32,
    /// Through one of them, since the first was opened.
    is_written: bool,
    /// `FopReply::others` from before its pages were dropped last; 0 if it is not known.
    others: u64,
}

/// What waits for the thread. Each is the answer to a request that the kernel waits for, which bounds them.
pub struct Dropping {
    ino: u64,
    span: Option<Span>,
    then: Box<dyn FnOnce() + Send>,
}

/// See the file's head.
#[derive(Default)]
pub struct Pages {
    cached: Mutex<HashMap<Gfid, Cached>>,
    /// Drops that are asked for and not done, by inode.
    due: Mutex<HashMap<u64, u32>>,
    thread: OnceLock<mpsc::Sender<Dropping>>,
}

impl Pages {
    /// A descriptor that goes through the kernel's pages was opened, with a reply that said this of others.
    pub(super) fn opened(&self, gfid: Gfid, others: u64) {
        lock(&self.cached).entry(gfid).or_insert(Cached { opens: 0, is_written: false, others }).opens += 1;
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

    /// It is written through.
    pub(super) fn wrote(&self, gfid: Gfid) {
        lock(&self.cached).entry(gfid).and_modify(|file| file.is_written = true);
    }

    /// Whether a write through the pages of a file may be on its way here.
    pub(super) fn is_written(&self, gfid: Gfid) -> bool {
        lock(&self.cached).get(&gfid).is_some_and(|file| file.is_written)
    }

    /// Whether a reply that says this of others says that the pages of a file lack nothing.
    pub(super) fn are_current(&self, gfid: Gfid, others: u64) -> bool {
        others != 0 && lock(&self.cached).get(&gfid).is_some_and(|file| file.others == others)
    }

    /// All pages of a file were dropped after a reply that said this of others.
    pub(super) fn dropped_after(&self, gfid: Gfid, others: u64) {
        lock(&self.cached).entry(gfid).and_modify(|file| file.others = others);
    }

    /// Runs `then` when the kernel has dropped the attributes of an inode.
    pub(super) fn drop_attributes(&self, ino: u64, then: impl FnOnce() + Send + 'static) {
        *lock(&self.due).entry(ino).or_default() += 1;
        self.send(Dropping { ino, span: Some(NO_PAGES), then: Box::new(then) });
    }

    /// Runs `then` when the kernel shows no page of these bytes that is from before now.
    fn drop_then(&self, (ino, gfid): (u64, Gfid), span: Span, then: impl FnOnce() + Send + 'static) {
        if !lock(&self.cached).contains_key(&gfid) {
            return then();
        }
        *lock(&self.due).entry(ino).or_default() += 1;
        self.send(Dropping { ino, span: Some(span), then: Box::new(then) });
    }

    /// Whether pages of an inode are about to be dropped.
    pub(super) fn is_due(&self, ino: u64) -> bool {
        lock(&self.due).contains_key(&ino)
    }

    /// Runs `then` when the drops of an inode are done that were asked for until now.
    fn after_drops(&self, ino: u64, then: impl FnOnce() + Send + 'static) {
        if self.is_due(ino) { self.send(Dropping { ino, span: None, then: Box::new(then) }) } else { then() }
    }

    fn send(&self, dropping: Dropping) {
        let unsent = match self.thread.get() {
            Some(thread) => thread.send(dropping).err().map(|unsent| unsent.0),
            None => Some(dropping),
        };
        // There is no kernel to be told.
        unsent.into_iter().for_each(|dropping| self.perform(dropping, |_, _| ()));
    }

    /// From now on a thread takes what is to be dropped from here, and gives each to `perform`. For one call.
    pub fn connect(&self) -> mpsc::Receiver<Dropping> {
        let (sender, droppings) = mpsc::channel();
        self.thread.get_or_init(|| sender);
        droppings
    }

    /// Drops pages by `drop_pages`, which may sleep, and goes on with who waited for it.
    pub fn perform(&self, Dropping { ino, span, then }: Dropping, drop_pages: impl FnOnce(u64, Span)) {
        if let Some(span) = span {
            drop_pages(ino, span);
            if let Entry::Occupied(mut due) = lock(&self.due).entry(ino) {
                *due.get_mut() -= 1;
                if *due.get() == 0 {
                    due.remove();
                }
            }
        }
        then();
    }
}

impl Fs {
    /// Answers a write that did not come through the kernel's pages. One that has failed makes the file no larger for the kernel,
    /// and must not wait: a page is locked for as long as its read waits for a server that is away.
    pub(super) fn passing_pages(
        self: &Arc<Self>,
        write: &Writing<'_>,
        object: ObjectRef,
        done: Reply<u32>,
    ) -> Reply<u32> {
        let (fs, file) = (self.clone(), (write.ino, object.gfid));
        let span = (write.offset, if write.is_append { 0 } else { write.data.len() as u64 });
        Box::new(move |written| match written {
            Ok(_) => fs.pages.drop_then(file, span, move || done(written)),
            Err(_) => done(written),
        })
    }

    /// Answers the open of a file that is written here: its pages go only if others have changed it.
    pub(super) fn keeping_pages(self: &Arc<Self>, caller: Caller, ino: u64, done: Reply<Opened>) -> Reply<Opened> {
        let fs = self.clone();
        Box::new(move |opened| {
            let Ok(opened) = opened else { return done(opened) };
            let object = opened.file.object;
            fs.submit(caller, Fop::GetAttr { object }, move |fs, reply, _| {
                let kept = Opened { keeps_pages: true, ..opened };
                if fs.pages.are_current(object.gfid, reply.others) {
                    return done(Ok(kept));
                }
                if reply.others == 0 || !fs.pages.is_written(object.gfid) {
                    return done(Ok(opened));
                }
                // Not by the kernel, which does not say when it is done: the next open may rely on it.
                let theirs = fs.clone();
                fs.pages.drop_then((ino, object.gfid), (0, 0), move || {
                    theirs.pages.dropped_after(object.gfid, reply.others);
                    done(Ok(kept));
                });
            });
        })
    }

    /// Tells the kernel attributes once it has no page that they would make wrong.
    pub(super) fn behind_drops(self: &Arc<Self>, done: Reply<Told>) -> Reply<Told> {
        let fs = self.clone();
        Box::new(move |told| match &told {
            Ok(Told { ino, .. }) => fs.pages.after_drops(*ino, move || done(told)),
            Err(_) => done(told),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: (u64, Gfid) = (7, Gfid([7; 16]));

    #[test]
    fn a_write_and_the_attributes_behind_it_wait_for_the_drop_only_beside_a_cached_descriptor() {
        let (pages, (sender, events)) = (Pages::default(), mpsc::channel());
        let droppings = pages.connect();
        let note = |event: &'static str| {
            let sender = sender.clone();
            move || sender.send(event).unwrap()
        };
        pages.opened(FILE.1, 0);
        pages.drop_then(FILE, (100, 0), note("written"));
        pages.after_drops(FILE.0, note("attributes"));
        pages.after_drops(8, note("of another file"));
        for dropping in droppings.try_iter() {
            pages.perform(dropping, |ino, span| {
                assert_eq!((ino, span), (FILE.0, (100, 0)));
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
