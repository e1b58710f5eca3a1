//! A mount that continues after the death of its process.

use super::*;
use crate::{Inheritance, InodeRecord, Ledger};
use brickfs_client::records::{HeapStore, Records};
use brickfs_common::fop::RenameFlags;
use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub(super) struct Saved(Arc<Mutex<(BTreeMap<u64, InodeRecord>, bool)>>, Arc<HeapStore>);

impl Ledger for Saved {
    fn put(&mut self, record: InodeRecord) {
        lock(&self.0).0.insert(record.ino, record);
    }

    fn remove(&mut self, ino: u64) {
        lock(&self.0).0.remove(&ino);
    }

    fn set_backlog(&mut self, has_backlog: bool) {
        lock(&self.0).1 = has_backlog;
    }
}

impl Saved {
    pub(super) fn inheritance(&self, generation: u64) -> Inheritance {
        let (inodes, had_backlog) = lock(&self.0).clone();
        let inodes = inodes.into_values().collect();
        Inheritance { generation, inodes, had_backlog, records: Records::new(self.1.clone()) }
    }

    pub(super) fn attach(&self, rig: Rig, generation: u64) -> Rig {
        rig.fs.inherit(Box::new(self.clone()), self.inheritance(generation));
        rig
    }

    pub(super) fn start(&self, generation: u64) -> Rig {
        self.attach(Rig::with_strict(true), generation)
    }
}

fn fsync(rig: &Rig, file: (u64, u64)) -> Result<(), Errno> {
    let fsync = ask!(rig, fsync(ME, file, false));
    rig.answer(done());
    fsync.take()
}

#[test]
fn inodes_stay_until_the_kernel_has_forgotten_all_their_lookups() {
    let saved = Saved::default();
    let first = saved.start(0);
    let (ino, forgotten) = (first.file(7), first.file(8));
    first.file(7);
    first.fs.forget(forgotten, 1);
    let second = saved.start(1);
    assert_eq!(second.fs.object(forgotten), Err(Errno::ESTALE));
    second.file(7);
    second.fs.forget(ino, 2);
    assert_eq!(saved.start(2).fs.object(ino).unwrap().gfid, Gfid([7; 16]));
    second.fs.forget(ino, 1);
    assert_eq!(saved.start(2).fs.object(ino), Err(Errno::ESTALE));
}

#[test]
fn an_old_descriptor_fails_and_loses_its_pages_after_each_restart() {
    let saved = Saved::default();
    let (ino, old) = saved.start(0).open_file(7);
    for generation in [1, 2] {
        let rig = saved.start(generation);
        assert_eq!(rig.notify(), [Notification::Drop(ino, crate::ALL_PAGES)]);
        let (other, new) = rig.open_file(8);
        assert_eq!(rig.write(ino, old, 0, b"x").take(), Err(Errno::EIO));
        assert_eq!(ask!(rig, read_pages(ME, (ino, old), (0, 1))).take(), Err(Errno::EIO));
        assert_eq!(ask!(rig, fsync(ME, (ino, old), false)).take(), Err(Errno::EIO));
        assert_eq!(ask!(rig, flush(ME, (ino, old), OWNER)).take(), Err(Errno::EIO));
        assert!(rig.waiting().is_empty());
        rig.release(other, new);
    }
    saved.start(3).release(ino, old);
    assert_eq!(saved.start(4).notify(), []);
}

#[test]
fn a_reader_keeps_its_inode_and_its_pages() {
    let saved = Saved::default();
    let first = saved.start(0);
    let ino = first.file(7);
    let reader = first.open_by_brick(ino, libc::O_RDONLY);
    let rig = saved.start(1);
    assert_eq!((rig.notify(), rig.file(7)), (Vec::new(), ino));
    let (read, data) = (ask!(rig, read_pages(ME, (ino, reader), (1, 1))), Bytes::from_static(b"x"));
    rig.answer(FopReply { result: Ok(Answer::Data(data.clone())), ..done() });
    assert_eq!((read.take(), ask!(rig, flush(ME, (ino, reader), OWNER)).take()), (Ok(data), Ok(())));
}

#[test]
fn a_file_has_another_inode_while_an_old_writer_has_the_first() {
    let saved = Saved::default();
    let (old, writer) = saved.start(0).open_file(7);
    let new = saved.start(1).file(7);
    let rig = saved.start(2);
    assert!(new != old && rig.file(7) == new);
    assert_eq!(rig.open(old, libc::O_RDONLY).take(), Err(Errno::ESTALE));
    rig.release(old, writer);
    rig.answer(done());
    assert_eq!(rig.open(old, libc::O_RDONLY).take(), Err(Errno::ESTALE), "a file has one page cache");
    rig.fs.forget(new, 2);
    rig.open_by_brick(old, libc::O_RDONLY);
    assert_eq!(rig.file(7), old);
}

#[test]
fn a_new_descriptor_s_fsync_reports_the_writes_that_were_queued() {
    let saved = Saved::default();
    let first = saved.start(0);
    let [synced, lost, evicted] = [7, 8, 9].map(|n| first.open_file(n));
    first.write(synced.0, synced.1, 0, b"x").take().unwrap();
    first.answer(FopReply { result: Ok(Answer::Written { count: 1, offset: 0 }), ..done() });
    assert_eq!(fsync(&first, synced), Ok(()));
    for (ino, handle) in [lost, evicted] {
        first.write(ino, handle, 0, b"x").take().unwrap();
    }
    saved.start(1);
    let rig = saved.start(2);
    rig.fs.forget(evicted.0, 1);
    assert!(matches!(rig.answer(done()), Fop::Release { .. }), "a forgotten inode has no descriptors");
    for (n, expected) in [(7, Ok(())), (8, Err(Errno::EIO)), (9, Err(Errno::EIO))] {
        let file = rig.open_file(n);
        assert_eq!([fsync(&rig, file), fsync(&rig, file)], [expected, Ok(())], "file {n}");
    }
}

/// Buffers a write to file 7 in a first process.
fn buffer_write(saved: &Saved) -> Rig {
    let first = saved.start(0);
    let (ino, handle) = first.open_file(7);
    first.write(ino, handle, 0, b"x").take().unwrap();
    first
}

fn replace_8_by_7(rig: &Rig) -> Answered<()> {
    let flags = RenameFlags::from_bits(0).unwrap();
    ask!(rig, rename(ME, (ROOT, b"file7"), (ROOT, b"file8"), flags))
}

#[test]
fn a_file_that_has_lost_a_write_replaces_no_other_until_an_fsync_has_failed() {
    for errno in [Errno::EIO, Errno::ENOSPC] {
        let saved = Saved::default();
        let first = buffer_write(&saved);
        if errno == Errno::ENOSPC {
            first.answer(refused(errno));
        }
        saved.start(1);
        let rig = saved.start(2);
        rig.file(7);
        rig.file(8);
        assert_eq!([replace_8_by_7(&rig).take(), replace_8_by_7(&rig).take()], [Err(errno); 2]);
        assert_eq!(fsync(&rig, rig.open_file(7)), Err(errno));
        let rig = saved.start(3);
        rig.file(7);
        rig.file(8);
        replace_8_by_7(&rig);
        assert_eq!(rig.waiting(), ["Rename"]);
    }
}

#[test]
fn a_rename_checks_names_that_only_the_kernel_remembers() {
    let saved = Saved::default();
    let _first = buffer_write(&saved);
    let rig = saved.start(1);
    let renamed = replace_8_by_7(&rig);
    for n in [7, 8] {
        assert!(matches!(rig.answer(with(attr(n, Kind::File, 0))), Fop::Lookup { .. }));
    }
    assert_eq!(renamed.take(), Err(Errno::EIO));
}

#[test]
fn an_answered_direct_write_is_not_reported_as_lost() {
    let saved = Saved::default();
    let first = saved.start(0);
    let ino = first.file(7);
    let written = first.write(ino, first.open_by_brick(ino, libc::O_RDWR | libc::O_DIRECT), 0, b"x");
    first.answer(FopReply { result: Ok(Answer::Written { count: 1, offset: 0 }), ..done() });
    written.take().unwrap();
    let rig = saved.start(1);
    assert_eq!(fsync(&rig, rig.open_file(7)), Ok(()));
}

#[test]
fn the_first_syncfs_flushes_the_volume_and_fails() {
    let rig = Saved::default().start(1);
    let first = ask!(rig, sync_all(ME));
    for _set in 0..2 {
        assert!(matches!(rig.answer(done()), Fop::SyncFs));
    }
    assert_eq!((first.take(), ask!(rig, sync_all(ME)).take()), (Err(Errno::EIO), Ok(())));
}

#[test]
fn a_lost_backlog_fails_fsync_rename_and_unmounting() {
    let (saved, (first, top)) = (Saved::default(), super::writeback::private());
    let first = saved.attach(first, 0);
    let (file, _) = first.private_file(top, "file");
    let rig = saved.start(1);
    assert_eq!(rig.fs.late_failures().count, 1);
    let synced = ask!(rig, fsync_dir(ME, top, false));
    rig.answer(done());
    assert_eq!(synced.take(), Err(Errno::EIO));
    let found = rig.look_up(top, "file");
    rig.answer(with(Attr { gfid: rig.fs.object(file).unwrap().gfid, ..attr(2, Kind::File, 0) }));
    found.take().unwrap();
    let flags = RenameFlags::from_bits(0).unwrap();
    assert_eq!(ask!(rig, rename(ME, (top, b"file"), (ROOT, b"good"), flags)).take(), Err(Errno::EIO));
}
