//! Small files that come with their open: when they are read from here, and when no more.

use super::*;
use brickfs_common::locks::LockKind;

const FILE: ObjectRef = ObjectRef { gfid: Gfid([7; 16]), home: SetId(0) };

fn read_content(rig: &Rig, at: (u64, u32)) -> Option<Bytes> {
    rig.fs.with(|state| state.read_from_memory(ME, FILE, at))
}

fn with_content() -> FopReply {
    FopReply { result: Ok(Answer::Data("hello".into())), ..with(attr(7, Kind::File, 5)) }
}

/// A mount with a file that came with its open; inode and descriptor.
fn opened() -> (Rig, u64, u64) {
    let rig = Rig::new();
    let ino = rig.file(7);
    let opened = rig.open(ino, libc::O_RDONLY);
    assert!(matches!(rig.answer(with_content()), Fop::Open { wants_content: true, .. }));
    let handle = opened.take().unwrap().handle;
    (rig, ino, handle)
}

#[test]
fn it_is_read_once_and_the_brick_hears_of_that_with_the_next_call() {
    let (rig, _, _) = opened();
    let read = |at| read_content(&rig, at);
    assert_eq!([(0, 2), (2, 9), (0, 9)].map(read), [Some(Bytes::from("he")), Some("llo".into()), None]);
    assert!(rig.waiting().is_empty());
    rig.look_up(ROOT, "other");
    assert_eq!(rig.waiting(), ["Read", "LookupOpen"]);
}

#[test]
fn it_ends_with_whatever_promises_something_newer() {
    let ends = |then: fn(&Rig, u64, u64)| {
        let (rig, ino, handle) = opened();
        then(&rig, ino, handle);
        read_content(&rig, (0, 9)).is_none()
    };
    assert!(!ends(|_, _, _| ()));
    assert!(ends(|rig, _, _| *lock(&rig.machine.now) += Duration::from_secs(1)));
    assert!(ends(|rig, ino, _| drop(rig.open(ino, libc::O_RDONLY))));
    assert!(ends(|rig, ino, handle| rig.release(ino, handle)));
    assert!(ends(|rig, _, _| rig.brick.session.store(9, Ordering::Relaxed)));
    assert!(ends(|rig, ino, handle| {
        rig.lock(ino, handle, OWNER, Some(LockKind::Shared));
        rig.answer(done());
    }));
    assert!(ends(|rig, _, _| {
        rig.look_up(ROOT, "file7");
        rig.answer(with(Attr { ctime: Timestamp { sec: 101, nsec: 0 }, ..attr(7, Kind::File, 9) }));
    }));
}

#[test]
fn one_that_was_read_before_an_own_cut_ran_is_not_kept() {
    let rig = Rig::new();
    let (ino, cut) = (rig.file(7), brickfs_common::attr::SetAttr { size: Some(0), ..Default::default() });
    ask!(rig, set_attr(ME, (ino, None), cut));
    rig.open(ino, libc::O_RDONLY);
    rig.answer(with(attr(7, Kind::File, 0)));
    rig.answer(with_content());
    assert_eq!(read_content(&rig, (0, 9)), None);
}

#[test]
fn none_is_asked_for_where_each_read_is_to_reach_the_brick() {
    for (is_strict, flags) in [(true, libc::O_RDONLY), (false, libc::O_DIRECT), (false, libc::O_RDWR)] {
        let rig = Rig::with_strict(is_strict);
        rig.open(rig.file(7), flags);
        assert!(matches!(rig.answer(done()), Fop::Open { wants_content: false, .. }));
    }
}

#[test]
fn a_coherent_mount_does_not_use_it_without_a_lease() {
    let rig = Rig::with(Consistency::Coherent);
    rig.open(rig.file(7), libc::O_RDONLY);
    rig.answer(with_content());
    assert_eq!(read_content(&rig, (0, 9)), None);
}
