//! What programs hear where power was lost that had their writes, and not here.

use super::*;
use brickfs_common::attr::SetAttr;

fn written(loss: u64) -> FopReply {
    FopReply { result: Ok(Answer::Written { count: 1, offset: 0 }), loss, ..done() }
}

fn says(loss: u64) -> FopReply {
    FopReply { loss, ..done() }
}

fn fsync(rig: &Rig, ino: u64, handle: u64, loss: u64) -> Result<(), Errno> {
    let fsync = ask!(rig, fsync(ME, (ino, handle), false));
    rig.answer(says(loss));
    fsync.take()
}

fn close(rig: &Rig, ino: u64, handle: u64) -> Answered<()> {
    ask!(rig, flush(ME, (ino, handle), OWNER))
}

fn write(rig: &Rig, ino: u64, handle: u64, loss: u64) {
    rig.write(ino, handle, 0, b"1").take().unwrap();
    rig.answer(written(loss));
}

#[test]
fn an_fsync_fails_once_on_each_descriptor_if_what_was_written_before_is_lost() {
    let rig = Rig::new();
    let (ino, one) = rig.open_file(7);
    let two = rig.open(ino, libc::O_RDWR).take().unwrap().handle;
    write(&rig, ino, one, 0);
    assert_eq!(fsync(&rig, ino, one, 0), Ok(()));
    assert_eq!(fsync(&rig, ino, one, 5), Ok(()), "nothing was left to be lost");
    write(&rig, ino, one, 5);
    for handle in [one, two] {
        assert_eq!(fsync(&rig, ino, handle, 6), Err(Errno::EIO));
        assert_eq!(fsync(&rig, ino, handle, 6), Ok(()));
    }
    assert_eq!(rig.notify(), [Notification::Drop(ino, crate::ALL_PAGES)], "the kernel's pages are wrong");
    let cut = ask!(rig, set_attr(ME, (ino, None), SetAttr { size: Some(0), ..SetAttr::default() }));
    rig.answer(FopReply { loss: 6, ..with(attr(7, Kind::File, 0)) });
    cut.take().unwrap();
    assert_eq!(fsync(&rig, ino, two, 7), Err(Errno::EIO), "a cut is lost as well");
}

#[test]
fn a_write_that_is_answered_after_the_loss_shows_it_and_is_not_lost() {
    let rig = Rig::new();
    let (ino, one) = rig.open_file(7);
    let two = rig.open(ino, libc::O_RDWR).take().unwrap().handle;
    write(&rig, ino, one, 0);
    write(&rig, ino, two, 5);
    assert_eq!(close(&rig, ino, two).take(), Ok(()), "what it wrote is there");
    assert_eq!(close(&rig, ino, one).take(), Err(Errno::EIO));
    assert_eq!(close(&rig, ino, one).take(), Err(Errno::EIO), "the first was that of a copy");
    assert_eq!(fsync(&rig, ino, two, 5), Err(Errno::EIO), "no fsync has said it yet");
    assert_eq!(fsync(&rig, ino, two, 5), Ok(()));
    assert_eq!(rig.count_of("unsynced"), 0);
}

#[test]
fn a_close_asks_the_brick_once_in_each_session() {
    let rig = Rig::new();
    let (ino, writer) = rig.open_file(7);
    let reader = rig.open(ino, libc::O_RDONLY).take().unwrap().handle;
    write(&rig, ino, writer, 0);
    assert_eq!(close(&rig, ino, writer).take(), Ok(()));
    for (loss, result) in [(0, Ok(())), (5, Err(Errno::EIO))] {
        rig.brick.session.fetch_add(1, Ordering::Relaxed);
        let closes = [writer, reader].map(|handle| close(&rig, ino, handle));
        assert_eq!(rig.waiting(), ["GetAttr", "GetAttr"]);
        rig.answer(says(loss));
        rig.answer(says(loss));
        assert_eq!(closes.map(|close| close.take()), [result, Ok(())]);
        assert_eq!(close(&rig, ino, writer).take(), result);
    }
}

#[test]
fn what_was_written_through_to_the_disk_is_not_remembered() {
    let rig = Rig::new();
    let ino = rig.file(7);
    let handle = rig.open_by_brick(ino, libc::O_RDWR | libc::O_SYNC);
    let write = rig.write(ino, handle, 0, b"1");
    rig.answer(written(0));
    assert_eq!((write.take(), rig.count_of("unsynced")), (Ok(1), 0));
}

#[test]
fn an_fsync_of_a_directory_fails_once_if_any_set_has_lost_power_since_its_names_were_changed() {
    let rig = Rig::new();
    let sync = || {
        let synced = ask!(rig, fsync_dir(ME, ROOT, false));
        rig.answer(done());
        synced
    };
    for (losses, result) in [(0, Ok(())), (1, Err(Errno::EIO))] {
        ask!(rig, unlink(ME, (ROOT, b"name")));
        // While it is on its way.
        rig.brick.session.fetch_add(1, Ordering::Relaxed);
        rig.answer(done());
        let synced = sync();
        rig.answer(done());
        // Only the last set tells.
        rig.brick.losses_count.fetch_add(losses, Ordering::Relaxed);
        rig.answer(done());
        assert_eq!((synced.take(), sync().take()), (result, Ok(())));
    }
}

#[test]
fn a_file_whose_loss_a_close_has_reported_may_replace_another_after_one_failed_fsync() {
    let rig = Rig::new();
    let ((ino, writer), _) = (rig.open_file(7), rig.file(8));
    rig.write(ino, writer, 0, b"1").take().unwrap();
    rig.answer(refused(Errno::ENOSPC));
    assert_eq!(close(&rig, ino, writer).take(), Err(Errno::ENOSPC));
    let rename = || ask!(rig, rename(ME, (ROOT, b"file7"), (ROOT, b"file8"), Default::default()));
    assert_eq!(rename().take(), Err(Errno::ENOSPC));
    let opened = rig.open(ino, libc::O_RDWR);
    rig.answer(with(attr(7, Kind::File, 0)));
    let repairer = opened.take().unwrap().handle;
    write(&rig, ino, repairer, 0);
    assert_eq!([fsync(&rig, ino, repairer, 0), fsync(&rig, ino, repairer, 0)], [Err(Errno::ENOSPC), Ok(())]);
    let renamed = rename();
    while !rig.waiting().is_empty() {
        rig.answer(done());
    }
    assert_eq!(renamed.take(), Ok(()));
}
