//! One key at a time.

use super::super::data::{DataState, Extent};
use super::super::entry::EntryState;
use super::super::object::{ObjectContent, ObjectState};
use super::super::{Content, PIECE_MAX_BYTES};
use super::brick::Brick;
use super::read;
use crate::BrickStore as _;
use crate::WritableStore as _;
use crate::condition::BrickCondition as _;
use crate::files::FileStore as _;
use crate::heal::HealStore as _;
use crate::posix::copies::walk;
use crate::posix::tx_records::TxState;
use crate::unreadable::UnreadableStore as _;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_records::effect::{Claim, CopyOf, Effect, Item, NewObject, Old, Outcome, Place, Rest, Stamp, Step};
use brickfs_records::meta::Position;
use brickfs_replication::key::{Key, TO_END};
use bytes::Bytes;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

pub const D: Gfid = Gfid([0xd; 16]);
pub const F: Gfid = Gfid([0xf; 16]);

pub fn place(parent: Gfid, name: &str) -> Place {
    Place { parent: parent.0, name: name.into() }
}

pub fn entry(parent: Gfid, name: &str) -> Key {
    Key::Entry { parent, name: name.into() }
}

pub fn object(gfid: Gfid) -> Key {
    Key::Object { gfid }
}

fn data(start: u64, end: u64) -> Key {
    Key::Data { gfid: F, start, end }
}

fn effect(seq: u64, steps: Vec<Step>) -> Effect {
    let (position, time) = (Position { epoch: 1, seq }, Timestamp { sec: 1_700_000_000, nsec: 0 });
    Effect { position, time, client: [0; 16], request: 0, steps, outcome: Outcome::default() }
}

fn apply(brick: &mut Brick, seq: u64, steps: Vec<Step>) {
    brick.apply(&effect(seq, steps)).unwrap();
}

fn make(place: Place, gfid: Gfid, kind: Kind) -> Step {
    let (perm, uid, gid, project, rdev) = (0o750, 1, 2, 3, 0);
    let object = NewObject {
        gfid: gfid.0,
        kind,
        perm,
        uid,
        gid,
        project,
        rdev,
        target: Vec::new(),
        access_acl: None,
        default_acl: None,
    };
    Step::Make { place, object }
}

/// A brick with the directory /d and the file /d/f.
pub fn brick() -> Brick {
    let mut brick = Brick::new();
    let made = vec![make(place(Gfid::ROOT, "d"), D, Kind::Directory), make(place(D, "f"), F, Kind::File)];
    apply(&mut brick, 1, made);
    brick
}

pub fn file(brick: &mut Brick) -> std::fs::File {
    brick.store.file(&F).unwrap().as_linux().unwrap().try_clone().unwrap().into()
}

fn copy(from: &mut Brick, to: &mut Brick, key: &Key) -> Key {
    let (key, content) = from.store.read_key(key, PIECE_MAX_BYTES).unwrap();
    to.store.take_over(&key, &content).unwrap();
    key
}

#[test] // PROTOCOL 17
fn data_come_in_pieces_and_holes_stay_holes() {
    let (mut a, mut b) = (brick(), brick());
    let (large, at) = (vec![7; PIECE_MAX_BYTES + 10_000], 64 << 20);
    file(&mut a).write_all_at(&large, at).unwrap();
    file(&mut a).set_len(1 << 30).unwrap();
    file(&mut b).write_all_at(&vec![9; 100_000], 8 << 20).unwrap();
    copy(&mut a, &mut b, &object(F));
    let first = copy(&mut a, &mut b, &data(0, TO_END));
    assert_eq!(first, data(0, at + PIECE_MAX_BYTES as u64), "a piece of so many bytes, with the hole before it");
    let second = copy(&mut a, &mut b, &data(at + PIECE_MAX_BYTES as u64, TO_END));
    assert_eq!(second, data(at + PIECE_MAX_BYTES as u64, TO_END), "up to the end");
    assert_eq!(copy(&mut a, &mut b, &data(5, 9)), data(5, 9));
    assert_eq!(copy(&mut a, &mut b, &data(2 << 30, TO_END)), data(2 << 30, TO_END), "behind the end");
    let (a_meta, b_meta) = (file(&mut a).metadata().unwrap(), file(&mut b).metadata().unwrap());
    assert_eq!((b_meta.len(), b_meta.blocks()), (1 << 30, a_meta.blocks()));
    assert_eq!((b_meta.mtime(), b_meta.mtime_nsec()), (a_meta.mtime(), a_meta.mtime_nsec()));
    for key in [data(0, TO_END), data(3, 9 << 20), object(F)] {
        assert_eq!(a.store.digest(&key), b.store.digest(&key));
    }
    file(&mut b).write_all_at(&[0; 5000], 1000).unwrap();
    assert_eq!(a.store.digest(&data(0, TO_END)), b.store.digest(&data(0, TO_END)), "zeros are a hole");
    file(&mut b).write_all_at(&[1], at + 5).unwrap();
    assert_ne!(a.store.digest(&data(0, TO_END)), b.store.digest(&data(0, TO_END)));
    assert_eq!(a.store.read_key(&data(4, 4), 1), Err(Errno::EPROTO));
}

#[test]
fn what_is_gone_goes_with_its_last_name_and_a_lost_handle_does_not_count_as_gone() {
    let (mut a, mut b) = (Brick::new(), brick());
    apply(&mut b, 2, vec![Step::Link { gfid: F.0, place: place(Gfid::ROOT, "g") }]);
    let other = file(&mut b);
    b.store.take_out(&[entry(D, "f"), entry(Gfid::ROOT, "g")]).unwrap();
    assert_eq!(other.metadata().unwrap().nlink(), 1, "by its handle");
    let mut b = brick();
    let held = file(&mut b);
    copy(&mut a, &mut b, &object(F));
    copy(&mut a, &mut b, &object(F));
    assert_eq!(held.metadata().unwrap().nlink(), 1, "its name is next");
    assert_eq!(read(&mut b.store, &object(F)), Content::Object(Box::default()));
    b.store.take_out(&[entry(D, "f"), entry(D, "f"), entry(D, "nothing")]).unwrap();
    assert_eq!(held.metadata().unwrap().nlink(), 0);
    let mut b = brick();
    let held = file(&mut b);
    let handle = format!(".brickfs/handles/0f/0f/{}", F.hex());
    std::fs::remove_file(b.store.path.join(handle)).unwrap();
    b.store.take_out(&[entry(D, "f")]).unwrap();
    assert_eq!(held.metadata().unwrap().nlink(), 1, "it has got its handle back");
    copy(&mut a, &mut b, &object(D));
    copy(&mut a, &mut b, &object(F));
    assert!(!b.store.has_dir(&D).unwrap() && b.problems().is_empty() && b.tree().is_empty());
}

#[test]
fn what_nobody_writes_is_refused_and_damage_is_told() {
    let mut b = brick();
    let encode = |content: &Content| content.encode().unwrap();
    let good = encode(&read(&mut b.store, &object(F)));
    let refused = |b: &mut Brick, key: &Key, bytes: &[u8]| b.store.take_over(key, bytes).unwrap_err();
    assert_eq!(refused(&mut b, &object(F), b""), Errno::EPROTO);
    assert_eq!(refused(&mut b, &object(F), &[2]), Errno::EPROTO, "a later version");
    assert_eq!(refused(&mut b, &object(F), &good[..9]), Errno::EPROTO);
    assert_eq!(refused(&mut b, &object(D), &good), Errno::EPROTO, "another object's");
    assert_eq!(refused(&mut b, &entry(D, "f"), &good), Errno::EPROTO);
    let nothing = encode(&Content::Entry(EntryState::default()));
    assert_eq!(refused(&mut b, &entry(Gfid::ROOT, ".brickfs"), &nothing), Errno::EPERM);
    assert_eq!(refused(&mut b, &entry(D, "../x"), &nothing), Errno::EINVAL);
    let outside = DataState { mtime: Timestamp::default(), extents: vec![Extent { offset: 9, bytes: vec![1; 2] }] };
    assert_eq!(refused(&mut b, &data(0, 10), &encode(&Content::Data(Some(outside)))), Errno::EPROTO);
    let tx = TxState { parts: vec![b"?".to_vec()], ..TxState::default() };
    let tx = encode(&Content::Object(Box::new(ObjectContent { object: None, tx: Some(tx) })));
    assert_eq!(refused(&mut b, &object(Gfid([7; 16])), &tx), Errno::EPROTO);
    assert_eq!(refused(&mut b, &object(Gfid::ROOT), &encode(&Content::Object(Box::default()))), Errno::EPROTO);
    assert!(b.store.damage.is_empty());
    let missing = EntryState { object: Some(([9; 16], Kind::File)), ..EntryState::default() };
    assert_eq!(refused(&mut b, &entry(D, "x"), &encode(&Content::Entry(missing))), Errno::EIO);
    let mut other = Brick::new();
    apply(&mut other, 1, vec![make(place(Gfid::ROOT, "x"), F, Kind::Fifo)]);
    let (_, fifo) = other.store.read_key(&object(F), 1).unwrap();
    assert_eq!(refused(&mut b, &object(F), &fifo), Errno::EIO);
    std::fs::write(b.store.path.join("d/alien"), "").unwrap();
    b.store.take_out(&[entry(D, "alien")]).unwrap();
    assert_eq!(b.store.damage.len(), 2, "{:?}", b.store.damage);
    assert_eq!(std::fs::read_dir(b.store.path.join(".brickfs/aside")).unwrap().count(), 1, "never deleted");
}

#[test] // PROTOCOL 19
fn a_brick_tells_which_appends_and_attributes_outlived_a_loss_of_power() {
    let mut brick = brick();
    let append = |gfid: Gfid, offset| Step::Write { gfid: gfid.0, offset, length: 10, append: true };
    let perm = Some(0o600);
    let set = Step::SetAttr { gfid: F.0, perm, uid: None, gid: None, size: None, atime: None, mtime: None };
    apply(&mut brick, 2, vec![append(F, 0)]);
    apply(&mut brick, 3, vec![set.clone()]);
    let mut outlived = |seq, step| brick.store.outlived(&effect(seq, vec![step]));
    assert!(outlived(2, append(F, 0)) && outlived(3, set.clone()));
    assert!(!outlived(4, append(F, 5)) && !outlived(4, append(F, 10)) && !outlived(4, set));
    assert!(!outlived(4, append(Gfid([7; 16]), 0)), "its file is gone");
    assert_eq!(file(&mut brick).metadata().unwrap().len(), 10, "what is torn stays");
    assert!(brick.store.damage.is_empty());
}

#[test]
fn an_append_without_its_data_is_not_done_although_a_later_write_has_extended_the_file() {
    let mut brick = brick();
    let append = effect(2, vec![Step::Write { gfid: F.0, offset: 0, length: 5_000, append: true }]);
    apply(&mut brick, 3, vec![Step::Write { gfid: F.0, offset: 9_000, length: 10, append: false }]);
    for (written, is_done) in [(0, false), (4_096, false), (5_000, true)] {
        file(&mut brick).write_all_at(&vec![1; written], 0).unwrap();
        assert_eq!(brick.store.redo(&append), Ok(is_done), "{written} bytes");
        assert_eq!(file(&mut brick).metadata().unwrap().len(), 9_010, "the later write stays");
    }
}

#[test]
fn the_number_of_a_loss_of_power_goes_with_the_state_that_counts() {
    let (mut a, mut b, mut whole) = (brick(), brick(), brick());
    let at = |seq| Position { epoch: 1, seq };
    assert_eq!(a.store.loss(), Ok(0));
    a.store.note_loss(at(5));
    let loss = a.store.loss().unwrap();
    a.store.note_loss(at(5));
    assert_eq!((loss != 0, a.store.loss()), (true, Ok(loss)), "the same loss");
    b.store.note_loss(at(6));
    assert_ne!(b.store.loss(), Ok(loss));
    copy(&mut a, &mut b, &object(Gfid::ROOT));
    assert_eq!(b.store.loss(), Ok(loss));
    copy(&mut whole, &mut b, &object(Gfid::ROOT));
    assert_eq!(b.store.loss(), Ok(0), "of a member that lost nothing");
}

#[test] // PROTOCOL 19
fn a_scan_finds_what_changed_since_a_time() {
    let mut brick = brick();
    let scan = |brick: &mut Brick, sec| {
        let mut keys = brick.store.scan_changed_since(Timestamp { sec, nsec: 0 }).unwrap().keys;
        keys.sort_unstable();
        keys
    };
    let all = [entry(Gfid::ROOT, "d"), entry(D, "f"), object(Gfid::ROOT), object(D), object(F), data(0, TO_END)];
    let mut all = all.to_vec();
    all.sort_unstable();
    let mut changed = [all.clone(), vec![walk::all_data(Gfid::ROOT), walk::all_data(D)]].concat();
    changed.sort_unstable();
    assert_eq!(scan(&mut brick, 0), changed);
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime).tv_sec;
    assert_eq!(scan(&mut brick, now + 1000), []);
    let mut listed = Vec::new();
    walk::list_keys(&mut brick.store, &mut |key| listed.push(key)).unwrap();
    listed.sort_unstable();
    assert_eq!(listed, all);
}

#[test] // PROTOCOL 21
fn touches_of_a_directory_may_come_in_any_order() {
    let (mut in_order, mut late) = (brick(), brick());
    let link = |name: &str| Step::Link { gfid: F.0, place: place(D, name) };
    let touch = || Step::TouchDir { gfid: D.0, subdirs: None };
    let step = |brick: &mut Brick, seq, step| {
        let at =
            Stamp { position: Position { epoch: 1, seq }, time: Timestamp { sec: 1_000_000 + seq as i64, nsec: 0 } };
        brick.store.apply(&step, &at).unwrap();
    };
    for (brick, order) in [(&mut in_order, [5, 6]), (&mut late, [6, 5])] {
        for seq in order {
            step(brick, seq, link(&seq.to_string()));
            step(brick, seq, touch());
        }
        assert_eq!(brick.store.attr(&D).unwrap().mtime.sec, 1_000_006);
    }
}

#[test] // PROTOCOL 26
fn removing_a_copy_keeps_the_mtime_of_its_parent() {
    let (mut brick, gfid, home, position) = (brick(), [0xc; 16], SetId(9), Position::default());
    let copy = CopyOf { gfid, home, position, perm: 0o755, uid: 0, gid: 0, project: 0, default_acl: None };
    apply(&mut brick, 5, vec![Step::Copy { place: place(D, "copy"), copy }]);
    apply(&mut brick, 6, vec![Step::TouchDir { gfid: D.0, subdirs: None }]);
    let before = brick.store.attr(&D).unwrap().mtime;
    apply(&mut brick, 7, vec![Step::RemoveDir { gfid }]);
    assert!(!brick.store.has_dir(&Gfid(gfid)).unwrap());
    assert_eq!(brick.store.attr(&D).unwrap().mtime, before);
}

#[test] // PROTOCOL 22
fn space_is_what_everybody_may_use() {
    let brick = brick();
    let (space, free) = (brick.store.space().unwrap(), brick.store.space().unwrap().free(5, true));
    assert_eq!((free.reserve_bytes, free.reserve_inodes), (space.total_bytes / 20, (space.total_inodes / 20).max(64)));
    assert!(free.bytes <= space.free_bytes && free.inodes > 0);
}

#[test]
fn extended_attributes_are_those_of_the_primary() {
    let (mut a, mut b) = (brick(), brick());
    let set = |brick: &Brick, name: &str, value: &[u8]| {
        rustix::fs::lsetxattr(brick.path.join("d/f"), name, value, rustix::fs::XattrFlags::empty()).unwrap();
    };
    let long = vec![7; 5000];
    set(&a, "trusted.a", &long);
    set(&a, "trusted.b", b"");
    set(&b, "trusted.b", b"other");
    set(&b, "trusted.c", b"only here");
    assert_ne!(a.store.digest(&object(F)), b.store.digest(&object(F)));
    copy(&mut a, &mut b, &object(F));
    assert_eq!(a.store.digest(&object(F)), b.store.digest(&object(F)));
    let names = b.store.xattr_names(&F).unwrap();
    let names: std::collections::BTreeSet<&[u8]> = names.split(|byte| *byte == 0).filter(|n| !n.is_empty()).collect();
    assert_eq!(names, [&b"trusted.a"[..], b"trusted.b"].into());
    assert_eq!((b.store.xattr(&F, b"trusted.a"), b.store.xattr(&F, b"trusted.b")), (Ok(long), Ok(Vec::new())));
}

#[test]
fn an_orphan_is_one_on_the_other_member_too() {
    let (mut a, mut b) = (brick(), brick());
    let unlink = Step::Unlink { gfid: F.0, place: place(D, "f"), rest: Rest::Orphan };
    file(&mut a).write_all_at(b"kept", 0).unwrap();
    apply(&mut a, 2, vec![unlink]);
    for key in [object(D), object(F)] {
        copy(&mut a, &mut b, &key);
    }
    b.store.take_out(&[entry(D, "f")]).unwrap();
    for key in [entry(D, "f"), data(0, TO_END)] {
        copy(&mut a, &mut b, &key);
    }
    b.reopen();
    assert_eq!((b.store.orphans().unwrap(), b.store.link_count(&F)), (vec![F], Ok(0)));
    let mut bytes = [0; 4];
    file(&mut b).read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(&bytes, b"kept");
    b.store.delete_orphan(&F).unwrap();
    assert_eq!(b.store.meta(&F), Err(Errno::ESTALE));
}

#[test] // N3: claims need no copy of their directory
fn a_directory_goes_without_the_claims_that_stay_where_it_is_gone() {
    let (mut a, mut b) = (Brick::new(), brick());
    let claim = Claim { gfid: [7; 16], home: SetId(1) };
    let items = vec![Item::Name { place: place(D, "n"), new: Some(claim), old: Old::Absent }];
    let claimed =
        Step::Finish { tx: TxId([0; 16]), is_committed: true, items, rests: vec![None], parts: 0, is_parked: false };
    apply(&mut a, 2, vec![claimed.clone()]);
    apply(&mut b, 2, vec![claimed]);
    copy(&mut a, &mut b, &object(D));
    assert_eq!((b.store.has_dir(&D), b.store.claim(&D, b"n")), (Ok(false), Ok(Some(claim))));
    assert_eq!(a.store.digest(&object(D)), b.store.digest(&object(D)));
    copy(&mut Brick::new(), &mut b, &object(D));
    assert_eq!(b.store.claim(&D, b"n"), Ok(None), "nobody claims anything there");
}

fn hex(content: &Content) -> String {
    content.encode().unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn contents_keep_their_golden_bytes() {
    let time = Timestamp { sec: 1, nsec: 2 };
    let state = ObjectState {
        record: b"r".to_vec(),
        perm: 0o644,
        uid: 1,
        gid: 2,
        size: 300,
        atime: time,
        mtime: time,
        target: b"t".to_vec(),
        xattrs: vec![(b"n".to_vec(), b"v".to_vec())],
        is_orphan: true,
        place: Some(place(D, "p")),
        parked: vec![b"k".to_vec()],
    };
    let whole = Content::Object(Box::new(ObjectContent { object: Some(state), tx: None }));
    let d = D.hex();
    let expected = format!("0100010172a4030102ac0202020202017401016e01760101{d}017001016b00");
    assert_eq!(hex(&whole), expected);
    let tx = TxState { parts: vec![b"1".to_vec()], is_finished: true, commit: Some(b"c".to_vec()), is_flushed: false };
    let tx = Content::Object(Box::new(ObjectContent { object: None, tx: Some(tx) }));
    assert_eq!(hex(&tx), "010000010101310101016300");
    let claim = Some(Claim { gfid: D.0, home: SetId(3) });
    let entry = Content::Entry(EntryState { object: Some((D.0, Kind::Directory)), is_copy: true, claim });
    assert_eq!(hex(&entry), format!("010101{d}0101{d_claim}03", d_claim = format_args!("01{d}")));
    let data = Content::Data(Some(DataState { mtime: time, extents: vec![Extent { offset: 9, bytes: vec![5, 6] }] }));
    assert_eq!(hex(&data), "01020102020109020506");
    assert_eq!(hex(&Content::Data(None)), "010200");
    for content in [whole, tx, entry, data, Content::Data(None)] {
        assert_eq!(Content::decode(&content.encode().unwrap()), Ok(content));
    }
    assert_eq!(Content::decode(&Bytes::from_static(&[1, 9])), Err(Errno::EPROTO));
}

#[test] // PROTOCOL 20
fn a_create_is_not_redone_for_a_file_that_has_become_an_orphan() {
    let mut brick = brick();
    // A power loss stops an unlink before it marks the file, and erases its log record.
    let at = effect(1, Vec::new()).stamp();
    brick.store.apply(&Step::Unlink { gfid: F.0, place: place(D, "f"), rest: Rest::Orphan }, &at).unwrap();
    assert_eq!(brick.store.redo(&effect(1, vec![make(place(D, "f"), F, Kind::File)])), Ok(true));
    assert_eq!(brick.store.entry(&D, b"f"), Ok(None));
    assert!(brick.store.is_orphan(&F));
}

#[test]
fn a_directory_that_was_healed_into_a_parked_one_is_found_after_a_restart() {
    let (mut a, mut b, inner) = (brick(), Brick::new(), Gfid([0xe; 16]));
    apply(&mut a, 2, vec![make(place(D, "inner"), inner, Kind::Directory)]);
    // The member has a removal of /d that the primary has lost in a power loss.
    apply(&mut b, 1, vec![make(place(Gfid::ROOT, "d"), D, Kind::Directory)]);
    std::fs::rename(b.path.join("d"), b.path.join(".brickfs/parked/removed")).unwrap();
    b.reopen();
    copy(&mut a, &mut b, &object(inner));
    b.reopen();
    for key in [object(inner), object(D), entry(D, "inner"), entry(Gfid::ROOT, "d")] {
        copy(&mut a, &mut b, &key);
    }
    assert!(b.path.join("d/inner").is_dir());
    assert_eq!(std::fs::read_dir(b.path.join(".brickfs/limbo")).unwrap().count(), 0, "it exists twice");
}

#[test]
fn a_file_that_was_set_aside_and_returns_by_its_name_has_no_additional_link() {
    let (mut brick, gfid) = (brick(), Gfid([0x77; 16]));
    apply(&mut brick, 9, vec![make(place(Gfid::ROOT, "kept"), gfid, Kind::File)]);
    let space = crate::Space { total_bytes: 1 << 30, available_bytes: 1 << 30, ..Default::default() };
    let room = crate::aside::Room::of(&space, space.free(0, true));
    brick.store.set_aside(&gfid, brickfs_replication::absence::Doubt::Lost, room).unwrap();
    brick.reopen();
    assert!(brick.store.lacks_object(&gfid) && !brick.store.aside().is_empty());
    brick.store.heal_file_handle(&gfid, &Gfid::ROOT, b"kept").unwrap();
    assert_eq!(brick.store.link_count(&gfid), Ok(1));
}

#[test]
fn a_placeholder_for_a_lost_record_requests_a_comparison() {
    let (mut a, mut b) = (brick(), brick());
    rustix::fs::removexattr(b.path.join("d"), brickfs_records::meta::META_XATTR).unwrap();
    b.reopen();
    copy(&mut a, &mut b, &entry(D, "f"));
    assert!(b.store.take_news().may_differ);
}
