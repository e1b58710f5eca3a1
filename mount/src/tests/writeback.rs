//! The backlog of a mount with `-o writeback`: its order, its limits and its failures.

use super::*;
use crate::Creating;
use brickfs_common::attr::SetAttr;
use brickfs_common::fop::{Making, RenameFlags};
use brickfs_common::quota::Usage;
use brickfs_common::writeback::Tag;

const PROGRAM: Caller = Caller { pid: 5, ..ME };

/// A mount with a private directory.
pub(super) fn private() -> (Rig, u64) {
    let (rig, room) = (Rig::with(Consistency::Coherent), Usage { bytes: 1 << 40, inodes: 1 << 30 });
    *lock(&rig.brick.offer) =
        Some(Offer { is_granted: true, tag: Tag(7), now: Timestamp { sec: 200, nsec: 0 }, room, is_exclusive: true });
    rig.fs.use_writeback();
    let made = rig.start_mkdir(ROOT, "new");
    let gfid = lock(&rig.brick.queued)[0].gfid;
    rig.answer(with(Attr { gfid, ..attr(1, Kind::Directory, 0) }));
    let ino = made.take().unwrap().ino;
    (rig, ino)
}

impl Rig {
    fn start_mkdir(&self, parent: u64, name: &str) -> Answered<Told> {
        let name = name.to_owned();
        ask!(self, make(PROGRAM, (parent, name.as_bytes()), (Making::Directory, 0o755, 0)))
    }

    /// Creates a file in a private directory, and writes two pieces.
    pub(super) fn private_file(&self, parent: u64, name: &'static str) -> (u64, u64) {
        let creating = Creating { parent, perm: 0o644, umask: 0, flags: libc::O_WRONLY | libc::O_CREAT };
        let (told, opened) = ask!(self, create(PROGRAM, name.as_bytes(), creating)).take().unwrap();
        [0, 2]
            .into_iter()
            .for_each(|offset| assert_eq!(self.write(told.ino, opened.handle, offset, b"ab").take(), Ok(2)));
        (told.ino, opened.handle)
    }

    fn start_rename(&self, old: (u64, &'static str), new: (u64, &'static str)) -> Answered<()> {
        let [old, new] = [old, new].map(|(parent, name)| (parent, name.as_bytes()));
        ask!(self, rename(ME, old, new, RenameFlags::default()))
    }

    /// Answers all calls but renames and the create of one name. Returns the names of those that are left.
    fn rounds_without(&self, held: &str) -> String {
        let is_left = |fop: &Fop| match fop {
            Fop::Make { name, .. } => name.as_bytes() == held.as_bytes(),
            _ => matches!(fop, Fop::Rename { .. }),
        };
        let next = || {
            let mut calls = lock(&self.brick.calls);
            calls.iter().position(|(fop, _)| !is_left(fop)).and_then(|index| calls.remove(index))
        };
        std::iter::from_fn(next).for_each(|(_, answer)| answer(done()));
        self.waiting().join(" ")
    }

    /// Answers all calls, round by round, and returns the names of each round's.
    fn rounds(&self) -> Vec<String> {
        let round = || Some(self.waiting()).filter(|calls| !calls.is_empty());
        let answer = |calls: &Vec<String>| calls.iter().for_each(|_| drop(self.answer(done())));
        std::iter::from_fn(round).inspect(answer).map(|calls| calls.join(" ")).collect()
    }
}

#[test]
fn files_go_out_together_and_the_changes_of_each_in_order() {
    let (rig, top) = private();
    let directory = rig.start_mkdir(top, "sub").take().unwrap().ino;
    for name in ["a", "b"] {
        let (ino, handle) = rig.private_file(directory, name);
        for set in [SetAttr { uid: Some(5), ..SetAttr::default() }, SetAttr { perm: Some(0o600), ..SetAttr::default() }]
        {
            ask!(rig, set_attr(ME, (ino, None), set)).take().unwrap();
        }
        assert_eq!(ask!(rig, flush(ME, (ino, handle), OWNER)).take(), Ok(()));
        let Attr { size, uid, perm, .. } = rig.look_up(directory, name).take().unwrap().attr;
        assert_eq!((size, uid, perm), (4, 5, 0o600));
    }
    assert_eq!(ask!(rig, unlink(ME, (directory, b"a"))).take(), Ok(()));
    assert_eq!(rig.look_up(directory, "a").take(), Err(Errno::ENOENT));
    assert_eq!(rig.rounds(), ["Make", "Make Make", "Write Write", "SetAttr SetAttr", "Unlink"]);
}

#[test]
fn a_full_or_old_backlog_makes_programs_wait_until_their_timeout() {
    let (rig, top) = private();
    (0..1024).for_each(|number| assert!(rig.start_mkdir(top, &number.to_string()).take().is_ok()));
    let waiting = rig.start_mkdir(top, "more");
    assert!(!waiting.is_there());
    (0..200).for_each(|_| drop(rig.answer(done())));
    assert!(waiting.take().is_ok());
    *lock(&rig.machine.now) += Duration::from_secs(2);
    let waiting = rig.start_mkdir(top, "late");
    assert!(!waiting.is_there());
    *lock(&rig.machine.now) += 2 * LEASE;
    rig.fs.tick(rig.now());
    assert_eq!((waiting.take(), rig.count_of("backlog")), (Err(Errno::EIO), 825));
    assert!(lock(&rig.brick.status).tag.is_some(), "the permit is kept until the changes have arrived");
    rig.rounds();
    assert_eq!(lock(&rig.brick.status).tag, None);
}

#[test]
fn a_failed_write_is_neither_published_nor_followed_by_a_removal() {
    let (rig, top) = private();
    let (source, copy) = (rig.private_file(top, "source"), rig.private_file(top, "copy"));
    assert_eq!(ask!(rig, unlink(ME, (top, b"source"))).take(), Ok(()));
    let renamed = ask!(rig, rename(ME, (top, b"copy"), (ROOT, b"good"), RenameFlags::default()));
    (0..3).for_each(|_| drop(rig.answer(done())));
    rig.answer(refused(Errno::EDQUOT));
    assert_eq!((rig.rounds(), renamed.take()), (Vec::new(), Err(Errno::EDQUOT)));
    let closed = [source, copy].map(|file| ask!(rig, flush(ME, file, OWNER)).take());
    assert_eq!(closed, [Ok(()), Err(Errno::EDQUOT)]);
    let failures = lock(&rig.brick.status).failures.clone();
    assert_eq!((failures.count, &failures.first[..]), (3, "write \"/new/copy\": EDQUOT"));
    for expected in [Err(Errno::EDQUOT), Ok(())] {
        let synced = ask!(rig, fsync(ME, copy, false));
        rig.rounds();
        assert_eq!(synced.take(), expected);
    }
    let rename = || ask!(rig, rename(ME, (top, b"copy"), (ROOT, b"good"), RenameFlags::default()));
    let repeated = rename();
    assert_eq!((rig.rounds(), repeated.take()), (Vec::new(), Err(Errno::EDQUOT)));
    let _emptied = ask!(rig, set_attr(ME, (copy.0, None), SetAttr { size: Some(0), ..SetAttr::default() }));
    rig.rounds();
    let _renamed = rename();
    assert_eq!(rig.waiting(), ["Rename"]);
}

#[test]
fn a_rename_waits_only_for_what_it_depends_on() {
    // The create that the servers do not answer, the rename, and whether it depends on that create.
    let cases = [
        ("other", "file", "new", false),
        ("deep", "file", "new", false),
        ("other", "tree", "new", false),
        ("file", "file", "new", true),
        ("deep", "tree", "new", true),
        ("sub", "file", "sub/new", true),
        ("deep", "file", "sub/new", false),
        // The replaced file may be the source of that one.
        ("deep", "file", "other", true),
    ];
    for (held, old, new, depends) in cases {
        let (rig, top) = private();
        let tree = rig.start_mkdir(top, "tree").take().unwrap().ino;
        let sub = rig.start_mkdir(tree, "sub").take().unwrap().ino;
        for (parent, name) in [(sub, "deep"), (top, "other"), (top, "file")] {
            rig.private_file(parent, name);
        }
        let _renamed = rig.start_rename((top, old), new.strip_prefix("sub/").map_or((top, new), |name| (sub, name)));
        assert_eq!(rig.rounds_without(held), if depends { "Make" } else { "Make Rename" }, "{held}, {old}, {new}");
        assert_eq!(rig.rounds_without(""), "Rename");
    }
}

#[test]
fn a_rename_waits_for_a_change_that_an_earlier_rename_has_moved_below_it() {
    let (rig, top) = private();
    let [old, new] = ["old", "new"].map(|name| rig.start_mkdir(top, name).take().unwrap().ino);
    let sub = rig.start_mkdir(old, "sub").take().unwrap().ino;
    rig.rounds();
    let first = rig.start_rename((old, "sub"), (new, "sub"));
    rig.private_file(sub, "late");
    assert!(matches!(rig.answer(done()), Fop::Rename { .. }) && first.take().is_ok());
    let _second = rig.start_rename((top, "new"), (top, "final"));
    assert_eq!(rig.rounds_without("late"), "Make");
    assert_eq!(rig.rounds_without(""), "Rename");
}

#[test]
fn a_rename_follows_the_times_of_an_open_file_and_the_removal_of_its_new_name() {
    let (rig, top) = private();
    rig.private_file(top, "open");
    let _renamed = rig.start_rename((top, "open"), (top, "new"));
    assert_eq!(rig.rounds(), ["Make", "Write", "SetAttr", "Rename"]);

    let (rig, top) = private();
    ["old", "new"].into_iter().for_each(|name| drop(rig.start_mkdir(top, name)));
    assert_eq!(ask!(rig, rmdir(ME, (top, b"new"))).take(), Ok(()));
    let _renamed = rig.start_rename((top, "old"), (top, "new"));
    assert_eq!(rig.rounds(), ["Make Make", "Rmdir", "Rename"]);
}

#[test]
fn a_rename_does_not_replace_the_source_of_a_failed_copy_whose_removal_was_queued() {
    let (rig, top) = private();
    for name in ["source", "next"] {
        let file = rig.private_file(top, name);
        assert_eq!(ask!(rig, flush(ME, file, OWNER)).take(), Ok(()));
    }
    rig.rounds();
    rig.private_file(top, "copy");
    assert_eq!(ask!(rig, unlink(ME, (top, b"source"))).take(), Ok(()));
    let renamed = rig.start_rename((top, "next"), (top, "source"));
    rig.answer(refused(Errno::EDQUOT));
    assert_eq!((rig.rounds(), renamed.take()), (Vec::new(), Err(Errno::EIO)));
}

#[test]
fn a_slow_write_is_not_taken_for_another_mounts() {
    let (rig, top) = private();
    let file = rig.private_file(top, "slow");
    *lock(&rig.machine.now) += Duration::from_secs(3);
    rig.rounds();
    assert_eq!(ask!(rig, flush(ME, file, OWNER)).take(), Ok(()));
    let times = lock(&rig.brick.queued).pop().unwrap();
    assert!(times.time.sec == 200 && times.ctime_max.unwrap().sec > 203, "{times:?}");
}

#[test]
fn a_change_that_was_sent_by_an_old_map_is_sent_once_more() {
    let (rig, top) = private();
    rig.start_mkdir(top, "sub").take().unwrap();
    assert_eq!(ask!(rig, rmdir(ME, (top, b"sub"))).take(), Ok(()));
    let answered = [done(), refused(Errno::ESTALE), refused(Errno::ESTALE)].map(|reply| rig.answer(reply));
    assert!(matches!(answered, [Fop::Make { .. }, Fop::Rmdir { .. }, Fop::Rmdir { .. }]));
    assert_eq!((rig.count_of("backlog"), rig.fs.late_failures().count), (0, 0));
}

#[test]
fn a_predicted_time_is_later_than_one_that_a_server_has_given() {
    let ((rig, top), given) = (private(), Timestamp { sec: 201, nsec: 0 });
    let changed = ask!(rig, set_attr(ME, (top, None), SetAttr { perm: Some(0o700), ..SetAttr::default() }));
    let gfid = lock(&rig.brick.queued)[0].gfid;
    rig.answer(with(Attr { gfid, mtime: given, ctime: given, ..attr(1, Kind::Directory, 0) }));
    changed.take().unwrap();
    rig.start_mkdir(top, "sub").take().unwrap();
    let Attr { mtime, ctime, .. } = ask!(rig, get_attr(ME, top)).take().unwrap().attr;
    assert!(mtime > given && ctime > given, "{mtime:?}, {ctime:?}");
}
