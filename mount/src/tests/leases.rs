//! What a mount does without requests while it has leases.

use super::*;
use crate::Creating;
use crate::prefetch::CacheView as _;
use brickfs_common::leases::{Cause, LeaseEvent, LeaseKey};
use brickfs_common::locks::LockKind;

const SET: SetId = SetId(0);
const FILE: LeaseKey = LeaseKey::Object(Gfid([7; 16]));
const LONG: Duration = Duration::from_secs(600);

/// Starts a term, and lets the next reply grant a lease on the file.
fn grant(rig: &Rig, term: Duration) {
    rig.fs.handle_lease_event(&LeaseEvent::Term(SET, rig.now() + term));
    lock(&rig.brick.grants).push((SET, FILE));
}

fn leased_file(is_strict: bool, term: Duration) -> (Rig, u64) {
    let rig = Rig::with_strict(is_strict);
    grant(&rig, term);
    let ino = rig.file(7);
    (rig, ino)
}

#[test]
fn a_leased_file_is_opened_without_requests_and_keeps_its_pages_until_a_recall() {
    for is_strict in [false, true] {
        let (rig, ino) = leased_file(is_strict, LONG);
        let keeps_pages = |()| {
            let opened = rig.open(ino, libc::O_RDONLY).take().unwrap();
            assert_eq!(rig.brick.local_opens.load(Ordering::Relaxed), 1);
            rig.release(ino, opened.handle);
            opened.keeps_pages
        };
        assert!(rig.look_up(ROOT, "file7").is_there() && rig.get_attr(ino).is_there());
        assert!(!keeps_pages(()));
        rig.fs.handle_lease_event(&LeaseEvent::Recalled { set: SET, keys: vec![FILE], cause: Cause::Change });
        grant(&rig, LONG);
        rig.file(7);
        assert_eq!([(); 2].map(keeps_pages), [false, true]);
        assert_eq!((rig.waiting().len(), rig.count_of("open")), (0, 0));
    }
}

#[test]
fn a_lapsed_term_is_renewed_once_before_requests_are_sent() {
    for is_renewed in [true, false] {
        let (rig, ino) = leased_file(true, Duration::ZERO);
        let stat = rig.get_attr(ino);
        assert!(!stat.is_there() && rig.waiting().is_empty());
        if is_renewed {
            grant(&rig, LONG);
        }
        let renewed = lock(&rig.brick.renewals).remove(0);
        renewed();
        assert_eq!([stat.is_there(), rig.get_attr(ino).is_there()], [is_renewed; 2]);
        assert_eq!(rig.waiting().len(), if is_renewed { 0 } else { 2 });
    }
}

#[test]
fn a_local_open_reaches_the_server_before_a_removal_or_a_lock() {
    for request in ["Unlink", "Lock"] {
        let (rig, ino) = leased_file(true, LONG);
        let handle = rig.open(ino, libc::O_RDONLY).take().unwrap().handle;
        match request {
            "Unlink" => ask!(rig, unlink(ME, (ROOT, b"file7"))),
            _ => rig.lock(ino, handle, OWNER, Some(LockKind::Shared)),
        };
        assert_eq!(rig.waiting(), ["Open"]);
        rig.answer(done());
        assert_eq!(rig.waiting(), [request]);
        rig.answer(done());
        rig.release(ino, handle);
        assert_eq!(rig.waiting().last().unwrap(), "Release");
    }
}

#[test]
fn a_local_open_does_not_stand_in_for_an_open_for_writing() {
    let (rig, ino) = leased_file(false, LONG);
    rig.open(ino, libc::O_RDONLY).take().unwrap();
    rig.open(ino, libc::O_WRONLY);
    assert_eq!(rig.waiting(), ["Open"]);
}

#[test]
fn fstat_and_the_acl_of_a_new_file_add_no_round_trip_to_its_write() {
    let rig = Rig::new();
    grant(&rig, LONG);
    let creating = Creating { parent: ROOT, perm: 0o644, umask: 0, flags: libc::O_WRONLY };
    let created = ask!(rig, create(ME, b"new", creating));
    rig.answer(with(attr(7, Kind::File, 0)));
    let (Told { ino, .. }, Opened { handle, .. }) = created.take().unwrap();
    rig.write(ino, handle, 0, b"x");
    let stat = rig.get_attr(ino);
    rig.answer(FopReply { result: Ok(Answer::Written { count: 1, offset: 0 }), ..with(attr(7, Kind::File, 1)) });
    assert_eq!(stat.take().unwrap().attr.size, 1);
    rig.write(ino, handle, 1, b"x");
    let acl = ask!(rig, set_xattr(ME, ino, "system.posix_acl_access".into(), Some(("acl".into(), 0))));
    assert!(rig.waiting() == ["Write", "SetXattr"] && !acl.is_there());
}

#[test]
fn read_ahead_takes_a_directory_for_listed_only_when_the_parts_of_all_sets_are_cached() {
    let (rig, root) = (Rig::new(), ObjectRef { gfid: Gfid::ROOT, home: SET });
    let list = Fop::ReadDir { directory: root, after: 0, limit: 100, plus: false };
    for (set, is_listed) in [(SET, false), (SetId(1), true)] {
        rig.fs.handle_lease_event(&LeaseEvent::Term(set, rig.now() + LONG));
        lock(&rig.brick.grants).push((set, LeaseKey::Names(root.gfid)));
        drop(rig.fs.call_at(Some(set), ME, list.clone()));
        rig.answer(FopReply { result: Ok(Answer::Entries { entries: Vec::new(), end: true }), ..done() });
        assert_eq!(
            rig.fs.with(|state| rig.fs.view(&state.tables).is_listed(root)),
            is_listed,
            "after the page of set {set}"
        );
    }
}

#[test]
fn a_coherent_mount_knows_that_its_new_file_has_no_capability_only_during_a_term() {
    for (term, is_known) in [(LONG, true), (Duration::ZERO, false)] {
        let rig = Rig::with(Consistency::Coherent);
        grant(&rig, term);
        let creating = Creating { parent: ROOT, perm: 0o644, umask: 0, flags: libc::O_WRONLY };
        let created = ask!(rig, create(ME, b"new", creating));
        rig.answer(with(attr(7, Kind::File, 0)));
        let (Told { ino, .. }, Opened { handle, .. }) = created.take().unwrap();
        rig.write(ino, handle, 0, b"x");
        assert_eq!(ask!(rig, get_xattr(ME, ino, "security.capability".into())).is_there(), is_known);
    }
}
