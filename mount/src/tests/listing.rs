//! Listings: pages of all sets, attributes that may be told, errors.

use super::*;
use crate::{Item, Listing};
use brickfs_common::fop::DirEntry;
use brickfs_common::layout::slots::COOKIE_ORDINAL_BITS;
use brickfs_common::name::Name;
use futures::FutureExt as _;

type Got = Arc<Mutex<Vec<(String, bool)>>>;

/// A reply with room for some entries: names, and whether they came with attributes.
struct Sheet {
    room: usize,
    got: Got,
}

impl Listing for Sheet {
    fn add(&mut self, item: &Item<'_>) -> bool {
        if self.room == 0 {
            return true;
        }
        self.room -= 1;
        lock(&self.got).push((String::from_utf8_lossy(item.name).into_owned(), item.attr.is_some()));
        false
    }

    fn finish(self: Box<Self>, _result: Result<(), Errno>) {}
}

fn page(entries: &[(u64, u8)]) -> FopReply {
    let entry = |(cookie, n): &(u64, u8)| DirEntry {
        name: Name::new(format!("file{n}").into_bytes()).unwrap(),
        cookie: cookie << COOKIE_ORDINAL_BITS,
        gfid: Gfid([*n; 16]),
        kind: Kind::File,
        attr: Some(attr(*n, Kind::File, 0)),
    };
    let entries = entries.iter().map(entry).collect();
    FopReply { result: Ok(Answer::Entries { entries, end: true }), ..done() }
}

impl Rig {
    fn list_from(&self, handle: u64, from: (u64, bool), room: usize) -> (Got, Answered<()>) {
        let mut sheet = Sheet { room, got: Arc::default() };
        (sheet.got.clone(), ask!(self, list(ME, handle, from, &mut sheet)))
    }

    fn list(&self, handle: u64, offset: u64, room: usize) -> (Got, Answered<()>) {
        self.list_from(handle, (offset, true), room)
    }
}

fn names(got: &Got) -> Vec<String> {
    lock(got).iter().map(|(name, _)| name.clone()).collect()
}

#[test]
fn a_listing_merges_the_sets_and_goes_on_where_it_was_full() {
    let rig = Rig::new();
    let handle = rig.fs.open_dir(ROOT).unwrap();
    let (got, outcome) = rig.list(handle, 0, 4);
    assert_eq!(rig.waiting(), ["ReadDir", "ReadDir"]);
    rig.answer(page(&[(5, 10), (9, 12)]));
    assert!(!outcome.is_there());
    rig.answer(page(&[(6, 11)]));
    assert_eq!(names(&got), [".", "..", "file10", "file11"]);
    assert_eq!(outcome.take(), Ok(()));
    assert_eq!(rig.count_of("inodes"), 3, "what did not fit is no lookup");
    let (got, outcome) = rig.list(handle, 6 << COOKIE_ORDINAL_BITS, 9);
    assert_eq!((names(&got), outcome.take()), (vec!["file12".to_owned()], Ok(())));
    rig.fs.release_dir(handle);
    assert_eq!(rig.count_of("dirs"), 0);
}

#[test]
fn attributes_that_an_own_write_has_made_old_are_left_out() {
    let rig = Rig::new();
    let (ino, handle) = rig.open_file(10);
    let dir = rig.fs.open_dir(ROOT).unwrap();
    let (got, _) = rig.list(dir, 0, 9);
    rig.write(ino, handle, 0, b"x").take().unwrap();
    rig.answer(page(&[(5, 10), (6, 11)]));
    rig.answer(page(&[]));
    assert_eq!(lock(&got)[2..], [("file10".to_owned(), false), ("file11".to_owned(), true)]);
    assert_eq!(rig.count_of("inodes"), 3);
    rig.fs.forget(ino, 1); // as the kernel does for an entry without attributes
    assert!(rig.fs.object(ino).is_ok());
}

#[test]
fn attributes_are_fetched_only_after_the_kernel_has_asked_for_them() {
    let rig = Rig::new();
    let handle = rig.fs.open_dir(ROOT).unwrap();
    let mut bare = page(&[(5, 10), (6, 11)]);
    if let Ok(Answer::Entries { entries, .. }) = &mut bare.result {
        entries.iter_mut().for_each(|entry| entry.attr = None);
    }
    rig.list_from(handle, (2, false), 1);
    assert!(matches!(rig.answer(bare), Fop::ReadDir { plus: false, .. }));
    rig.answer(page(&[]));
    let (got, _) = rig.list(handle, 5 << COOKIE_ORDINAL_BITS, 9);
    assert!(matches!(rig.answer(page(&[(5, 10), (6, 11)])), Fop::ReadDir { plus: true, .. }));
    rig.answer(page(&[]));
    assert_eq!(*lock(&got), [("file11".to_owned(), true)]);
}

#[test] // PROTOCOL 34
fn a_set_that_fails_is_an_error_and_never_a_shorter_list() {
    let rig = Rig::new();
    let handle = rig.fs.open_dir(ROOT).unwrap();
    let (got, outcome) = rig.list(handle, 2, 9);
    rig.answer(page(&[(5, 10)]));
    rig.answer(refused(Errno::EIO));
    assert_eq!((names(&got).len(), outcome.take()), (0, Err(Errno::EIO)));
    let (_, outcome) = rig.list(99, 0, 9);
    assert_eq!(outcome.take(), Err(Errno::EBADF));
}

#[test]
fn an_error_that_comes_before_the_woken_listing_runs_is_reported() {
    let rig = Rig::new();
    let (handle, mut sheet) = (rig.fs.open_dir(ROOT).unwrap(), Sheet { room: 9, got: Arc::default() });
    let mut listing = Box::pin(rig.fs.list(ME, handle, (2, true), &mut sheet));
    assert_eq!(listing.as_mut().now_or_never(), None);
    rig.answer(page(&[(5, 10)]));
    rig.answer(refused(Errno::EIO));
    assert_eq!(listing.now_or_never(), Some(Err(Errno::EIO)));
}
