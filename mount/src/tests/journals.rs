//! SQLite's rollback journal on another set than its database, so that the mount loses only the database's locks.

use super::*;
use brickfs_common::locks::LockKind;

const DATABASE: ObjectRef = ObjectRef { gfid: Gfid([7; 16]), home: SetId(0) };

/// Locks the database, and returns the inode and a descriptor of its journal.
fn begin_transaction(rig: &Rig) -> (u64, u64) {
    let open = |name: &str, attr: Attr| {
        let found = rig.look_up(ROOT, name);
        rig.answer(with(attr));
        let ino = found.take().unwrap().ino;
        (ino, rig.open_by_brick(ino, libc::O_RDWR))
    };
    let (ino, handle) = open("db", attr(7, Kind::File, 0));
    let locked = rig.lock(ino, handle, OWNER, Some(LockKind::Exclusive));
    rig.answer(done());
    locked.take().unwrap();
    open("db-journal", Attr { home: SetId(1), ..attr(8, Kind::File, 0) })
}

/// Starts the first write to the journal, which then waits for an answer from the database's set.
fn start_first_write(rig: &Rig, (ino, handle): (u64, u64)) -> Answered<u32> {
    let write = rig.write(ino, handle, 0, b"page");
    assert!(matches!(rig.answer(done()), Fop::Lock { .. }));
    assert_eq!(rig.waiting(), ["GetAttr"]);
    write
}

#[test]
fn the_first_write_to_a_journal_finds_out_that_the_locks_of_its_database_are_lost() {
    let rig = Rig::new();
    let write = start_first_write(&rig, begin_transaction(&rig));
    rig.fs.lose_locks(&[DATABASE]);
    assert!(matches!(rig.answer(with(attr(7, Kind::File, 0))), Fop::GetAttr { object: DATABASE }));
    assert_eq!(write.take(), Err(Errno::EIO));
    assert!(rig.waiting().is_empty(), "{:?}", rig.waiting());
}

#[test]
fn a_journal_that_is_in_use_takes_no_write_after_the_locks_of_its_database_are_lost() {
    let rig = Rig::new();
    let (ino, handle) = begin_transaction(&rig);
    let write = start_first_write(&rig, (ino, handle));
    rig.answer(with(attr(7, Kind::File, 0)));
    rig.answer(FopReply { result: Ok(Answer::Written { count: 4, offset: 0 }), ..done() });
    assert_eq!(write.take(), Ok(4));
    rig.fs.lose_locks(&[DATABASE]);
    assert_eq!(rig.write(ino, handle, 4, b"page").take(), Err(Errno::EIO));
    assert!(rig.waiting().is_empty(), "{:?}", rig.waiting());
}
