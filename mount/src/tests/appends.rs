//! What the kernel is told when a file is appended to while other descriptors read it.

use super::*;
use crate::NO_PAGES;

#[test]
fn the_kernel_has_the_new_size_before_an_append_or_a_stat_is_answered() {
    let rig = Rig::new();
    let ino = rig.file(7);
    rig.open_by_brick(ino, libc::O_RDONLY);
    let appender = rig.open(ino, libc::O_WRONLY | libc::O_APPEND).take().unwrap().handle;
    rig.delay_pages();
    let append = rig.write(ino, appender, 0, b"hello");
    // Another mount has appended 100 bytes that the kernel does not know of.
    let result = Ok(Answer::Written { count: 5, offset: 100 });
    rig.answer(FopReply { result, ..with(attr(7, Kind::File, 105)) });
    let stat = rig.get_attr(ino);
    assert!(!append.is_there() && !stat.is_there());
    let drop = |span| Notification::Drop(ino, span);
    assert_eq!(rig.notify(), [drop((0, 0)), Notification::Store(ino, 104, b'o'), drop((104, 1))]);
    assert_eq!((append.take(), stat.take().unwrap().attr.size), (Ok(5), 105));
}

#[test]
fn only_a_reader_that_opens_beside_an_appender_bypasses_the_page_cache() {
    let rig = Rig::new();
    let ino = rig.file(7);
    let appender = rig.open_by_brick(ino, libc::O_WRONLY | libc::O_APPEND);
    let follows = |flags| rig.open(ino, flags).take().unwrap().follows_appends;
    assert!(follows(libc::O_RDONLY) && !follows(libc::O_RDWR));
    rig.release(ino, appender);
    assert!(!follows(libc::O_RDONLY));
}

#[test]
fn a_stat_after_an_uncached_read_asks_the_brick() {
    let rig = Rig::new();
    let ino = rig.file(7);
    let reader = rig.open_by_brick(ino, libc::O_RDONLY);
    rig.delay_pages();
    let read = ask!(rig, read_uncached(ME, (ino, reader), (0, 4096)));
    rig.answer(FopReply { result: Ok(Answer::Data("hello".into())), ..done() });
    assert!(!read.is_there());
    assert_eq!(rig.notify(), [Notification::Drop(ino, NO_PAGES)]);
    assert_eq!(read.take().unwrap(), "hello");
    assert!(!rig.get_attr(ino).is_there());
    assert_eq!(rig.waiting(), ["GetAttr"]);
}
