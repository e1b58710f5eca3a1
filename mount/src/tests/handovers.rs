//! A mount that is handed over to another program.

use super::restarts::Saved;
use super::*;
use crate::{ALL_PAGES, Handover, Obstacle};
use brickfs_common::locks::LockKind;

/// The state as the next program gets it.
fn hand_over(rig: &Rig) -> Vec<u8> {
    rig.fs.hand_over(|handover| postcard::to_vec(&handover).unwrap()).unwrap()
}

fn take_over(saved: &Saved, state: &[u8], rig: Rig) -> Rig {
    rig.fs.take_over(Box::new(saved.clone()), saved.inheritance(9), postcard::from_bytes::<Handover>(state).unwrap());
    rig
}

fn upgrade(saved: &Saved, old: &Rig) -> Rig {
    take_over(saved, &hand_over(old), Rig::with_strict(true))
}

fn written(loss: u64) -> FopReply {
    FopReply { result: Ok(Answer::Written { count: 1, offset: 0 }), loss, ..done() }
}

fn fsync(rig: &Rig, file: (u64, u64), loss: u64) -> Result<(), Errno> {
    let fsync = ask!(rig, fsync(ME, file, false));
    rig.answer(FopReply { loss, ..done() });
    fsync.take()
}

fn syncfs(rig: &Rig) -> (usize, Result<(), Errno>) {
    let (synced, flushes) = (ask!(rig, sync_all(ME)), rig.waiting().len());
    (0..flushes).for_each(|_| drop(rig.answer(done())));
    (flushes, synced.take())
}

fn lock_at_version(rig: &Rig, (ino, handle): (u64, u64), others: u64) -> Vec<Notification> {
    rig.delay_pages();
    let locked = rig.lock(ino, handle, OWNER, Some(LockKind::Shared));
    rig.answer(FopReply { others, ..with(attr(7, Kind::File, 0)) });
    let notifications = rig.notify();
    locked.take().unwrap();
    notifications
}

#[test]
fn a_handover_waits_for_queued_writes_and_for_invalidations() {
    let old = Saved::default().start(0);
    let (ino, handle) = old.open_file(7);
    old.write(ino, handle, 0, b"x").take().unwrap();
    assert_eq!(old.fs.hand_over(drop), Err(Obstacle::Servers));
    old.answer(refused(Errno::ENOSPC));
    assert_eq!(old.fs.hand_over(drop), Err(Obstacle::Kernel));
    old.notify();
    assert_eq!(old.fs.hand_over(drop), Ok(()));
}

#[test]
fn a_writer_goes_on_and_its_changes_are_still_flushed() {
    let saved = Saved::default();
    let old = saved.start(0);
    let file @ (ino, handle) = old.open_file(7);
    old.write(ino, handle, 0, b"x").take().unwrap();
    old.answer(written(0));
    let state = hand_over(&old);
    // The first successor fails its trial.
    take_over(&saved, &state, Rig::with_strict(true));
    let rig = take_over(&saved, &state, Rig::with_strict(true));
    assert_eq!((rig.notify(), rig.file(7), rig.fs.is_inherited(handle)), (Vec::new(), ino, false));
    assert_eq!([syncfs(&rig), syncfs(&rig)], [(2, Ok(())), (0, Ok(()))]);
    rig.write(ino, handle, 0, b"y").take().unwrap();
    rig.answer(written(0));
    assert_eq!(fsync(&rig, file, 0), Ok(()));
    assert!(rig.open_file(8).1 > handle);
}

#[test]
fn a_failed_write_is_reported_after_an_upgrade() {
    let saved = Saved::default();
    let old = saved.start(0);
    let file @ (ino, handle) = old.open_file(7);
    old.write(ino, handle, 0, b"x").take().unwrap();
    old.answer(refused(Errno::ENOSPC));
    old.notify();
    let rig = upgrade(&saved, &old);
    assert_eq!([fsync(&rig, file, 0), fsync(&rig, file, 0)], [Err(Errno::ENOSPC), Ok(())]);
    assert_eq!([syncfs(&rig).1, syncfs(&rig).1], [Err(Errno::ENOSPC), Ok(())]);
}

#[test]
fn a_close_reports_a_power_loss_before_or_after_an_upgrade() {
    for is_known_before in [true, false] {
        let saved = Saved::default();
        let old = saved.start(0);
        let file @ (ino, handle) = old.open_file(7);
        for loss in [0, 5].into_iter().take(1 + usize::from(is_known_before)) {
            old.write(ino, handle, 0, b"x").take().unwrap();
            old.answer(written(loss));
        }
        old.notify();
        let rig = upgrade(&saved, &old);
        let closed = ask!(rig, flush(ME, file, OWNER));
        rig.answer(FopReply { loss: 5, ..done() });
        assert_eq!(closed.take(), Err(Errno::EIO), "known before: {is_known_before}");
    }
}

#[test]
fn a_writer_that_a_crash_has_broken_stays_broken() {
    let saved = Saved::default();
    let (broken, old) = (saved.start(0).open_file(7), saved.start(1));
    let intact = old.open_file(8);
    old.notify();
    let rig = upgrade(&saved, &old);
    assert_eq!([broken, intact].map(|(ino, handle)| rig.write(ino, handle, 0, b"x").take()), [Err(Errno::EIO), Ok(1)]);
    assert_eq!(saved.start(10).write(intact.0, intact.1, 0, b"x").take(), Err(Errno::EIO), "a later crash counts");
}

#[test]
fn a_lock_drops_no_pages_unless_another_mount_has_changed_the_file() {
    let saved = Saved::default();
    let old = saved.start(0);
    let file = old.open_file(7);
    lock_at_version(&old, file, 3);
    let rig = upgrade(&saved, &old);
    assert_eq!(lock_at_version(&rig, file, 3), []);
    assert_eq!(lock_at_version(&rig, file, 4), [Notification::Drop(file.0, ALL_PAGES)]);
}

#[test]
fn a_loose_mount_still_caches_nothing_beside_a_locked_file() {
    let saved = Saved::default();
    let old = saved.attach(Rig::new(), 0);
    let database = old.open_file(7);
    old.file(9);
    let rig = take_over(&saved, &hand_over(&old), Rig::new());
    assert!(lock_at_version(&rig, database, 3).contains(&Notification::Expire(ROOT, b"file9".to_vec())));
    let journal = rig.look_up(ROOT, "journal");
    rig.answer(with(attr(8, Kind::File, 0)));
    assert_eq!(journal.take().unwrap().ttl, Duration::ZERO);
}

#[test]
fn a_backlog_is_delivered_first_and_its_failures_are_kept() {
    let (saved, (old, top)) = (Saved::default(), super::writeback::private());
    let old = saved.attach(old, 0);
    old.private_file(top, "file");
    assert_eq!(old.fs.prepare_handover(), Some(Obstacle::Servers));
    while !old.waiting().is_empty() {
        old.answer(refused(Errno::ENOSPC));
    }
    old.notify();
    let rig = upgrade(&saved, &old);
    assert!(rig.fs.late_failures().count > 0 && rig.fs.late_failures() == old.fs.late_failures());
    let synced = ask!(rig, fsync_dir(ME, top, false));
    rig.answer(done());
    assert_eq!(synced.take(), Err(Errno::ENOSPC));
}
