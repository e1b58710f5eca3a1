//! Writes that pass the kernel's pages (O_APPEND, O_DIRECT) beside descriptors that read through them. The last page of a file
//! has zeros behind its end; once the kernel knows of a larger size it gives them to programs, unless that page is gone by then.
//! Before Linux 6.19 such a write does not see to that, and attributes never do: the size is set first, the pages go after.
//!
//! So the pages of such a write are dropped before it is answered, and attributes that may tell of it wait for that. Not those
//! that answer a truncation: until then the kernel writes no page back, which a drop may wait for.
//!
//! It has a thread of its own, not that of `invalidations`: that one waits for locks of directories, which an unlink holds while
//! it waits for the lock of a file, which a write holds until it is answered.

use super::{Fs, Reply, Told, Writing, lock};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::{Arc, Mutex, OnceLock, mpsc};

/// Bytes of an inode whose pages are dropped: from where, and how many; 0 for all up to its end.
pub type Span = (u64, u64);

/// What waits for the thread. Each is the answer to a request that the kernel waits for, which bounds them.
pub struct Dropping {
    ino: u64,
    span: Option<Span>,
    then: Box<dyn FnOnce() + Send>,
}

/// See the file's head.
#[derive(Default)]
pub struct Pages {
    /// Descriptors that go through the kernel's pages, by file.
    cached_opens: Mutex<HashMap<Gfid, u32>>,
    /// Drops that are asked for and not done, by inode.
    due: Mutex<HashMap<u64, u32>>,
    thread: OnceLock<mpsc::Sender<Dropping>>,
}

fn count_down<K: Eq + Hash>(counts: &mut HashMap<K, u32>, key: K) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

impl Pages {
    /// A descriptor that goes through the kernel's pages was opened.
    pub(super) fn opened(&self, gfid: Gfid) {
        *lock(&self.cached_opens).entry(gfid).or_default() += 1;
    }

    /// It was closed.
    pub(super) fn closed(&self, gfid: Gfid) {
        count_down(&mut lock(&self.cached_opens), gfid);
    }

    /// Runs `then` when the kernel shows no page of these bytes that is from before now.
    fn drop_then(&self, (ino, gfid): (u64, Gfid), span: Span, then: impl FnOnce() + Send + 'static) {
        if !lock(&self.cached_opens).contains_key(&gfid) {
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
            count_down(&mut lock(&self.due), ino);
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
        pages.opened(FILE.1);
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
