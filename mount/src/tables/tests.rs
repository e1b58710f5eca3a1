//! What may be told to the kernel, by name and by number.

use super::*;
use crate::cache::Cached;
use brickfs_common::attr::Timestamp;
use brickfs_common::fop::{FopReply, Making};
use brickfs_common::ids::SetId;
use brickfs_common::name::Name;

const TTL: Duration = Duration::from_secs(1);

pub fn attr(n: u8, kind: Kind) -> Attr {
    let mtime = Timestamp { sec: 100, nsec: 0 };
    Attr { perm: 0o644, mtime, ctime: mtime, btime: mtime, ..Attr::empty(Gfid([n; 16]), SetId(0), kind) }
}

fn tables() -> Tables {
    Tables::new(ObjectRef { gfid: Gfid::ROOT, home: SetId(0) }, Consistency::Loose)
}

/// Passes the reply to a request that was sent at `at` through the cache.
fn reply(t: &mut Tables, fop: &Fop, attr: &Attr, at: Instant) {
    let ticket = t.cache.begin(None, fop, at);
    t.cache.finish(ticket, &FopReply { attr: Some(attr.clone()), ..FopReply::done(0) }, &[]);
}

fn object(n: u8) -> ObjectRef {
    ObjectRef { gfid: Gfid([n; 16]), home: SetId(0) }
}

fn stat(n: u8) -> Fop {
    Fop::GetAttr { object: object(n) }
}

fn xattr(name: &'static str) -> Fop {
    Fop::GetXattr { object: object(9), name: name.into() }
}

fn is_cached(t: &Tables, fop: &Fop, now: Instant) -> bool {
    matches!(t.cache.peek(None, fop, now), Cached::Hit(_)) && t.accepts_recent(fop)
}

#[test]
fn the_table_has_what_the_kernel_has_not_forgotten() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let key = t.key(1, b"a");
    let ino = t.enter(key, &attr(9, Kind::File), asked);
    assert_eq!(t.enter(key, &attr(9, Kind::File), asked), ino);
    t.learn(&attr(9, Kind::File), asked);
    assert_eq!((t.find(key), t.counts()), (Some(ino), [2, 1, 0]));
    t.forget(ino, 1);
    assert!(t.object(ino).is_some());
    t.forget(ino, 1);
    assert_eq!((t.object(ino), t.counts()), (None, [1, 0, 0]));
    t.forget(1, 100);
    assert!(t.object(1).is_some());
}

#[test]
fn two_objects_of_one_number_are_told_apart() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let (one, mut two) = (attr(9, Kind::File), attr(9, Kind::File));
    two.gfid.0[0] = 1;
    assert_eq!(one.gfid.ino(), two.gfid.ino());
    let (a, b) = (t.enter(t.key(1, b"a"), &one, asked), t.enter(t.key(1, b"b"), &two, asked));
    assert_ne!(a, b);
    assert_eq!((t.ino(&one.gfid), t.ino(&two.gfid)), (a, b));
    t.forget(b, 1);
    assert_eq!(t.ino(&two.gfid), a, "no alias is left");
}

#[test]
fn objects_whose_32_bit_numbers_collide_never_share_one() {
    let mut t = tables();
    t.use_32_bit_inodes();
    let asked = t.asked(Instant::now());
    let (one, mut two) = (attr(0xff, Kind::File), attr(0xff, Kind::File));
    two.gfid.0[8] = 1;
    let a = t.enter(t.key(1, b"a"), &one, asked);
    assert_eq!((a, t.ino(&two.gfid)), (u64::from(u32::MAX), 2));
    assert_eq!(t.enter(t.key(1, b"b"), &two, asked), 2);
    t.forget(a, 1);
    assert_eq!(t.ino(&two.gfid), 2, "the kernel still knows it by this number");
}

#[test] // two mounts differ by at most the timeout
fn what_is_told_holds_for_what_is_left_of_the_timeout() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    t.enter(t.key(1, b"d"), &attr(9, Kind::Directory), asked);
    reply(&mut t, &stat(9), &attr(9, Kind::Directory), asked.at);
    let (later, over) = (asked.at + TTL * 3 / 4, asked.at + TTL);
    let cached = |now| [stat(9), xattr("security.capability"), xattr("user.x")].map(|fop| is_cached(&t, &fop, now));
    assert_eq!((cached(later), cached(over)), ([true, true, false], [false; 3]));
    assert_eq!(t.remaining(asked, later), TTL / 4);
    assert_eq!(t.remaining(asked, over), Duration::ZERO);
}

#[test] // PROTOCOL 32: an own write is never hidden by what was asked before it
fn attributes_asked_for_before_an_own_change_are_not_told() {
    let mut t = tables();
    let now = Instant::now();
    let before = t.asked(now);
    let ino = t.enter(t.key(1, b"f"), &attr(9, Kind::File), before);
    reply(&mut t, &stat(9), &attr(9, Kind::File), now);
    let early = t.cache.begin(None, &stat(9), now);
    t.changed(ino);
    assert!(!is_cached(&t, &stat(9), now));
    assert!(!is_cached(&t, &xattr("security.capability"), now));
    assert!(!t.is_current(&attr(9, Kind::File), before));
    t.cache.finish(early, &FopReply { attr: Some(attr(9, Kind::File)), ..FopReply::done(0) }, &[]);
    assert!(!is_cached(&t, &stat(9), now));
    let after = t.asked(now);
    assert!(t.is_current(&attr(9, Kind::File), after));
    reply(&mut t, &stat(9), &attr(9, Kind::File), now);
    assert!(is_cached(&t, &stat(9), now));
}

#[test]
fn what_is_told_never_goes_back_in_time() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let mut newer = attr(9, Kind::File);
    newer.ctime.nsec = 7;
    t.enter(t.key(1, b"f"), &newer, asked);
    assert!(t.is_current(&newer, asked));
    assert!(!t.is_current(&attr(9, Kind::File), asked));
    let dir = |change| Attr { change, ..attr(8, Kind::Directory) };
    reply(&mut t, &stat(8), &dir(5), asked.at);
    reply(&mut t, &stat(8), &dir(4), asked.at);
    assert!(matches!(t.cache.peek(None, &stat(8), asked.at), Cached::Hit(hit) if hit.reply.attr == Some(dir(5))));
}

#[test]
fn of_a_file_with_other_names_nothing_is_kept() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let (a, b) = (t.key(1, b"a"), t.key(1, b"b"));
    let mut linked = attr(9, Kind::File);
    linked.nlink = 2;
    let ino = t.enter(a, &linked, asked);
    t.enter(b, &linked, asked);
    assert_eq!((t.find(a), t.find(b)), (None, Some(ino)), "the newest name alone");
    reply(&mut t, &stat(9), &linked, asked.at);
    assert!(!is_cached(&t, &stat(9), asked.at) && t.is_linked(ino));
    t.unname(b);
    reply(&mut t, &stat(9), &attr(9, Kind::File), asked.at);
    assert!(!is_cached(&t, &stat(9), asked.at), "its last name is not known: who removes it is not noticed");
}

#[test] // PROTOCOL 33
fn where_files_are_locked_no_name_is_known_to_be_absent() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let dir = t.enter(t.key(1, b"dir"), &attr(9, Kind::Directory), asked);
    let mkdir =
        Fop::Make { parent: object(1), name: Name::new("dir").unwrap(), making: Making::Directory, perm: 0, umask: 0 };
    reply(&mut t, &mkdir, &attr(9, Kind::Directory), asked.at);
    let journal = Fop::Lookup { parent: object(9), name: Name::new("journal").unwrap() };
    let (database, other) = (t.key(dir, b"database"), t.key(dir, b"other"));
    let ino = t.enter(database, &attr(8, Kind::File), asked);
    let other_ino = t.enter(other, &attr(7, Kind::File), asked);
    assert!(!t.tell(other_ino, &attr(7, Kind::File), Some((dir, b"other")), asked, asked.at).is_zero());
    assert!(is_cached(&t, &journal, asked.at));
    let taken_back = ToldFile { parent: dir, ino: other_ino, name: Some((*b"other").into()) };
    assert_eq!(t.locked(ino, asked.at), [taken_back]);
    assert!(!is_cached(&t, &journal, asked.at));
    assert!(t.tell(other_ino, &attr(7, Kind::File), None, asked, asked.at).is_zero());
    assert_eq!(t.locked(ino, asked.at), [], "the kernel was told of nothing since");
}

#[test]
fn names_follow_renames() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let (a, b) = (t.key(1, b"a"), t.key(2, b"b"));
    let one = t.enter(a, &attr(9, Kind::File), asked);
    let two = t.enter(b, &attr(8, Kind::File), asked);
    t.renamed(a, b, true);
    assert_eq!((t.find(a), t.find(b)), (Some(two), Some(one)));
    t.renamed(a, b, false);
    assert_eq!((t.find(a), t.find(b)), (None, Some(two)));
    t.forget(one, 1);
    t.forget(two, 1);
    assert_eq!(t.counts(), [1, 0, 0]);
}

#[test]
fn a_million_objects_leave_no_room_behind() {
    let mut t = tables();
    let asked = t.asked(Instant::now());
    let mut inos = Vec::new();
    for n in 0..200_000u64 {
        let mut a = attr(0, Kind::File);
        a.gfid.0[8..].copy_from_slice(&(n + 10).to_be_bytes());
        inos.push(t.enter(t.key(1, &n.to_le_bytes()), &a, asked));
    }
    inos.iter().for_each(|ino| t.forget(*ino, 1));
    assert_eq!(t.counts(), [1, 0, 0]);
    assert!(t.inodes.capacity() < 16384 && t.dentries.capacity() < 16384);
}
