//! The cache against replies and recalls in chosen orders.

use super::*;
use brickfs_common::attr::SetAttr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Making, RenameFlags};
use brickfs_common::layout::slots::readdir_cookie;
use brickfs_common::leases::Lease;
use brickfs_common::name::Name;
use bytes::Bytes;

const SET: SetId = SetId(0);
const ROOT: ObjectRef = ObjectRef { gfid: Gfid::ROOT, home: SET };
const NAMES: Lease = (SET, LeaseKey::Names(Gfid::ROOT));

fn object(number: u32) -> ObjectRef {
    ObjectRef { gfid: Gfid((u128::from(number) + 100).to_be_bytes()), home: SET }
}

fn file(number: u32) -> Attr {
    Attr::empty(object(number).gfid, SET, Kind::File)
}

fn lease(number: u32) -> Lease {
    (SET, LeaseKey::Object(object(number).gfid))
}

fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

fn lookup(text: &str) -> Fop {
    Fop::Lookup { parent: ROOT, name: name(text) }
}

fn unlink(text: &str) -> Fop {
    Fop::Unlink { parent: ROOT, name: name(text) }
}

fn create(text: &str) -> Fop {
    Fop::Make { parent: ROOT, name: name(text), making: Making::Record(Kind::Fifo, 0), perm: 0, umask: 0 }
}

fn stat(number: u32) -> Fop {
    Fop::GetAttr { object: object(number) }
}

fn chmod(number: u32) -> Fop {
    Fop::SetAttr { object: object(number), set: SetAttr::default() }
}

fn list(after: u64) -> Fop {
    Fop::ReadDir { directory: ROOT, after, limit: 100, plus: false }
}

fn with(attr: Attr) -> FopReply {
    FopReply { attr: Some(attr), ..FopReply::done(0) }
}

fn data(bytes: impl Into<Bytes>) -> FopReply {
    FopReply { result: Ok(Answer::Data(bytes.into())), ..FopReply::done(0) }
}

/// A page whose entry, if it has one, is file 1.
fn page(text: Option<&str>, end: bool) -> FopReply {
    let entry = |text: &str| {
        let (cookie, gfid) = (readdir_cookie(text.as_bytes()), object(1).gfid);
        DirEntry { name: name(text), cookie, gfid, kind: Kind::File, attr: Some(file(1)) }
    };
    FopReply { result: Ok(Answer::Entries { entries: Vec::from_iter(text.map(entry)), end }), ..FopReply::done(0) }
}

struct Mount {
    cache: Cache,
    now: Instant,
}

impl Mount {
    /// A mount of one set that has listed the root, which contains file 1 as "a".
    fn new(timeout: Duration) -> Mount {
        let mut mount = Mount { cache: Cache::new(Gfid::ROOT, timeout), now: Instant::now() };
        mount.cache.follow(1, 1);
        mount.renew();
        mount.call(&list(0), page(Some("a"), true), &[NAMES, lease(1)]);
        mount
    }

    fn strict() -> Mount {
        Mount::new(Duration::ZERO)
    }

    fn renew(&mut self) {
        self.cache.handle(&LeaseEvent::Term(SET, self.now + TERM));
    }

    fn recall(&mut self, (set, key): Lease) {
        self.cache.handle(&LeaseEvent::Recalled { set, keys: vec![key], cause: Cause::Change });
    }

    fn begin(&mut self, fop: &Fop) -> Ticket {
        self.cache.begin(Some(SET), fop, self.now)
    }

    fn call(&mut self, fop: &Fop, reply: FopReply, leases: &[Lease]) {
        let ticket = self.begin(fop);
        self.cache.finish(ticket, &reply, leases);
    }

    fn hit(&mut self, fop: &Fop) -> Option<Hit> {
        if let Cached::Hit(hit) = self.cache.answer(Some(SET), fop, self.now) { Some(hit) } else { None }
    }

    fn reply(&mut self, fop: &Fop) -> Option<FopReply> {
        self.hit(fop).map(|hit| hit.reply)
    }

    /// Whether each name exists, if the cache can tell.
    fn exist<const N: usize>(&mut self, names: [&str; N]) -> [Option<bool>; N] {
        names.map(|text| self.reply(&lookup(text)).map(|reply| reply.result.is_ok()))
    }
}

#[test]
fn a_lease_is_usable_during_a_term_and_until_its_recall() {
    let mut mount = Mount::strict();
    assert_eq!(mount.exist(["a", "b"]), [Some(true), Some(false)]);
    mount.now += TERM * 3 / 4;
    assert_eq!([(); 2].map(|()| mount.hit(&stat(1)).unwrap().renew), [vec![SET], vec![]]);
    mount.now += TERM / 4;
    assert!(matches!(mount.cache.answer(None, &stat(1), mount.now), Cached::Lapsed(_)));
    assert!(!mount.cache.open_locally(object(1), mount.now));
    mount.renew();
    mount.recall(lease(1));
    assert_eq!(mount.exist(["a", "b"]), [None, Some(false)]);
    mount.recall(NAMES);
    assert_eq!(mount.exist(["b"]), [None]);
}

#[test]
fn a_new_term_revives_neither_voided_nor_old_leases() {
    let (mut voided, mut old) = (Mount::strict(), Mount::strict());
    voided.cache.handle(&LeaseEvent::Voided(SET));
    old.now += AGE_MAX;
    for mut mount in [voided, old] {
        mount.renew();
        assert_eq!(mount.exist(["a", "b"]), [None, None]);
    }
}

#[test]
fn a_name_is_absent_if_its_own_set_or_all_listings_say_so() {
    let mut mount = Mount::strict();
    mount.cache.follow(1, 2);
    mount.call(&lookup("b"), FopReply::failed(0, Errno::ENOENT), &[NAMES]);
    assert_eq!(mount.exist(["b", "c"]), [Some(false), None]);
    mount.call(&create("b"), with(file(2)), &[]);
    assert_eq!(mount.exist(["b"]), [None]);
}

#[test]
fn own_changes_of_names_update_the_listing() {
    let mut mount = Mount::strict();
    let creating = mount.begin(&create("b"));
    assert_eq!(mount.exist(["a", "b", "c"]), [Some(true), None, Some(false)]);
    assert_eq!(mount.reply(&list(0)), None);
    mount.cache.finish(creating, &with(file(2)), &[lease(2)]);
    assert_eq!(mount.exist(["b"]), [Some(true)]);
    let flags = RenameFlags::default();
    let rename = Fop::Rename { parent: ROOT, name: name("b"), new_parent: ROOT, new_name: name("a"), flags };
    mount.call(&rename, with(file(2)), &[]);
    assert_eq!((mount.exist(["a", "b"]), mount.reply(&stat(1))), ([None, Some(false)], None));
    mount.call(&unlink("a"), FopReply::done(0), &[]);
    assert_eq!(mount.reply(&list(0)), Some(page(None, true)));
    mount.call(&create("c"), FopReply::failed(0, Errno::EINTR), &[]);
    assert_eq!(mount.exist(["c"]), [None]);
}

#[test]
fn a_name_that_its_set_has_denied_is_absent_again_after_its_removal() {
    let mut mount = Mount::strict();
    mount.cache.follow(1, 2);
    mount.call(&lookup("b"), FopReply::failed(0, Errno::ENOENT), &[NAMES]);
    mount.call(&create("b"), with(file(2)), &[]);
    ["a", "b"].into_iter().for_each(|text| mount.call(&unlink(text), FopReply::done(0), &[]));
    assert_eq!(mount.exist(["a", "b"]), [None, Some(false)]);
    mount.recall(NAMES);
    assert_eq!(mount.exist(["b"]), [None]);
}

#[test]
fn a_renamed_file_is_known_by_its_new_name_if_the_reply_grants_a_lease() {
    let mut mount = Mount::strict();
    let flags = RenameFlags::default();
    let rename = Fop::Rename { parent: ROOT, name: name("a"), new_parent: ROOT, new_name: name("b"), flags };
    mount.call(&rename, with(file(1)), &[lease(1)]);
    assert_eq!(mount.exist(["a", "b"]), [Some(false), Some(true)]);
    mount.recall(lease(1));
    assert_eq!(mount.exist(["b"]), [None]);
}

#[test]
fn a_linked_file_keeps_its_names_unless_another_change_overlaps_the_link() {
    let link = Fop::Link { object: object(1), new_parent: ROOT, new_name: name("b") };
    for overlapping in [None, Some(chmod(1)), Some(unlink("b"))] {
        let mut mount = Mount::strict();
        let linking = mount.begin(&link);
        assert_eq!(mount.exist(["a", "b"]), [None, None]);
        overlapping.iter().for_each(|fop| mount.call(fop, FopReply::done(0), &[]));
        mount.cache.finish(linking, &with(Attr { nlink: 2, ..file(1) }), &[lease(1)]);
        assert_eq!(mount.exist(["a", "b"]), [overlapping.is_none().then_some(true); 2]);
        assert_eq!(mount.cache.lease_of(object(1).gfid, mount.now).is_some(), overlapping.is_none());
        mount.call(&unlink("b"), FopReply::done(0), &[]);
        assert_eq!(mount.reply(&stat(1)), None);
    }
}

#[test]
fn a_reply_that_overlaps_an_own_change_is_not_stored() {
    let cases = [
        (stat(1), with(file(1)), chmod(1)),
        (stat(2), with(file(2)), unlink("b")),
        (lookup("b"), with(file(2)), unlink("b")),
        (lookup("b"), FopReply::failed(0, Errno::ENOENT), create("b")),
        (list(0), page(Some("a"), true), create("b")),
    ];
    for (read, old, change) in cases {
        let mut mount = Mount::strict();
        mount.recall(NAMES);
        let (changing, reading) = (mount.begin(&change), mount.begin(&read));
        mount.cache.finish(changing, &FopReply::done(0), &[]);
        mount.cache.finish(reading, &old, &[NAMES, lease(1), lease(2)]);
        assert_eq!(mount.reply(&read), None, "{read:?}");
    }
}

#[test]
fn a_listing_that_arrives_during_an_own_change_is_updated_by_it() {
    let (created, failed) = (with(file(2)), FopReply::failed(0, Errno::EIO));
    for (change, reply, expected) in [
        (create("b"), created, [Some(true), Some(true), Some(false)]),
        (unlink("a"), FopReply::done(0), [Some(false); 3]),
        (create("b"), failed, [Some(true), None, None]),
    ] {
        let mut mount = Mount::strict();
        mount.recall(NAMES);
        let (listing, changing) = (mount.begin(&list(0)), mount.begin(&change));
        mount.cache.finish(listing, &page(Some("a"), true), &[NAMES]);
        let changed = Fop::Lookup { parent: ROOT, name: changed_names(&change)[0].1.clone() };
        assert_eq!([mount.reply(&changed), mount.reply(&list(0))], [None, None]);
        mount.cache.finish(changing, &reply, &[lease(2)]);
        assert_eq!(mount.exist(["a", "b", "c"]), expected, "{change:?}");
    }
}

#[test]
fn the_reply_to_a_change_is_stored_unless_another_change_overlaps_it() {
    let mut mount = Mount::strict();
    for ticket in [mount.begin(&chmod(1)), mount.begin(&chmod(1))] {
        mount.cache.finish(ticket, &with(file(1)), &[]);
        assert_eq!(mount.reply(&stat(1)), None);
    }
    mount.call(&chmod(1), with(file(1)), &[]);
    assert_eq!(mount.exist(["a"]), [Some(true)]);
}

#[test]
fn the_absence_of_a_capability_outlasts_all_own_changes_that_cannot_add_one() {
    let name = Bytes::from("security.capability");
    let get = Fop::GetXattr { object: object(1), name: name.clone() };
    let set = Fop::SetXattr { object: object(1), name, value: "capability".into(), flags: 0 };
    for (second, is_known) in [(chmod(1), true), (set, false)] {
        let mut mount = Mount::strict();
        for ticket in [mount.begin(&chmod(1)), mount.begin(&second)] {
            mount.cache.finish(ticket, &with(file(1)), &[]);
        }
        assert_eq!(mount.reply(&get).map(|reply| reply.result), is_known.then_some(Err(Errno::ENODATA)));
        mount.recall(lease(1));
        assert_eq!(mount.reply(&get), None);
    }
}

#[test]
fn a_removal_affects_every_file_that_may_have_its_name() {
    let mut mount = Mount::strict();
    mount.call(&lookup("b"), with(Attr { nlink: 2, ..file(2) }), &[lease(2)]);
    mount.call(&lookup("c"), with(file(3)), &[lease(3)]);
    let open = |mount: &mut Mount| [1, 2, 3].map(|number| mount.cache.open_locally(object(number), mount.now));
    assert_eq!(open(&mut mount), [true, false, true]);
    let removing = mount.begin(&unlink("c"));
    assert_eq!(mount.cache.opens_needed(&unlink("c")), [object(3)]);
    assert_eq!(open(&mut mount), [true, false, false]);
    mount.cache.finish(removing, &FopReply::done(0), &[]);
    assert_eq!(mount.exist(["a", "b"]), [Some(true), None]);
}

#[test]
fn a_removal_does_not_wait_for_the_set_of_an_open_file_with_another_name() {
    let mut mount = Mount::strict();
    assert!(mount.cache.open_locally(object(1), mount.now));
    mount.cache.handle(&LeaseEvent::Voided(SET));
    let link = Fop::Link { object: object(1), new_parent: ROOT, new_name: name("b") };
    assert_eq!([unlink("b"), unlink("a"), link].map(|fop| mount.cache.opens_needed(&fop).len()), [0, 1, 1]);
}

#[test]
fn a_listing_is_not_continued_across_an_own_change() {
    for is_changed in [false, true] {
        let (mut mount, rest) = (Mount::strict(), list(readdir_cookie(b"a")));
        mount.call(&list(0), page(Some("a"), false), &[NAMES]);
        assert_eq!(mount.reply(&rest), None);
        if is_changed {
            mount.call(&create("b"), with(file(2)), &[]);
        }
        mount.call(&rest, page(None, true), &[]);
        assert_eq!(mount.reply(&rest).is_none(), is_changed);
    }
}

#[test]
fn contents_need_a_lease_that_is_older_than_their_request() {
    let read = Fop::Read { object: object(1), offset: 0, size: 9, wants_descriptor: false };
    for fop in [read, Fop::ReadLink { object: object(1) }, Fop::GetXattr { object: object(1), name: "user.a".into() }] {
        let mut mount = Mount::strict();
        let early = mount.begin(&fop);
        mount.recall(lease(1));
        mount.call(&stat(1), with(Attr { size: 3, ..file(1) }), &[lease(1)]);
        mount.cache.finish(early, &data("old"), &[]);
        assert_eq!(mount.reply(&fop), None);
        mount.call(&fop, data("new"), &[]);
        assert_eq!(mount.reply(&fop).unwrap().result, data("new").result);
        mount.cache.outdate(object(1).gfid);
        assert_eq!(mount.reply(&fop), None);
    }
}

#[test]
fn attributes_without_a_lease_last_for_the_timeout_in_the_mount_and_the_kernel_together() {
    let mut mount = Mount::new(TERM);
    mount.call(&stat(2), with(file(2)), &[]);
    mount.now += TERM * 3 / 4;
    let times = [1, 2].map(|number| mount.hit(&stat(number)).unwrap().as_of);
    assert_eq!(times.map(|as_of| mount.cache.kernel_timeout(as_of, mount.now)), [TERM, TERM / 4]);
    mount.now += TERM / 4;
    mount.renew();
    assert_eq!(mount.reply(&stat(2)), None);
}

#[test]
fn memory_is_bounded_and_given_back() {
    const FILES: u32 = 2000;
    let (mut mount, value) = (Mount::strict(), data(vec![0; 64 << 10]));
    let read = |number| Fop::Read { object: object(number), offset: 0, size: 64 << 10, wants_descriptor: false };
    for number in 0..FILES {
        mount.call(&lookup(&number.to_string()), with(Attr { size: 64 << 10, ..file(number) }), &[lease(number)]);
        mount.call(&Fop::ListXattr { object: object(number) }, value.clone(), &[]);
        mount.call(&read(number), value.clone(), &[]);
    }
    assert!((objects::BYTES_MAX / 2..=objects::BYTES_MAX).contains(&mount.cache.objects.bytes()));
    let with_data = (0..FILES).filter(|number| mount.reply(&read(*number)).is_some()).count();
    assert!((1..=objects::DATA_BYTES_MAX >> 16).contains(&with_data), "{with_data}");
    mount.cache.forget(Gfid::ROOT);
    assert_eq!(mount.cache.bytes(), 0);
    for parent in (0..60_000).map(object) {
        let leases = [(SET, LeaseKey::Names(parent.gfid))];
        mount.call(&Fop::Lookup { parent, name: name("a") }, FopReply::failed(0, Errno::ENOENT), &leases);
    }
    assert!((directories::BYTES_MAX / 2..=directories::BYTES_MAX).contains(&mount.cache.bytes()));
}

#[test]
fn a_new_directory_counts_as_empty_unless_it_has_changed_before_the_reply() {
    for sec in [0, 1] {
        let (mut mount, mut directory) = (Mount::new(TERM), Attr { kind: Kind::Directory, ..file(2) });
        directory.ctime.sec = sec;
        let mkdir = Fop::Make { parent: ROOT, name: name("d"), making: Making::Directory, perm: 0, umask: 0 };
        mount.call(&mkdir, with(directory), &[]);
        assert_eq!(mount.reply(&Fop::Lookup { parent: object(2), name: name("x") }).is_some(), sec == 0);
    }
}

#[test]
fn the_removal_of_an_absent_acl_is_left_to_the_server() {
    let remove = Fop::RemoveXattr { object: object(1), name: "system.posix_acl_default".into() };
    assert_eq!(Mount::strict().reply(&remove), None);
}

#[test]
fn a_removed_set_is_empty_without_a_lease() {
    let mut mount = Mount::strict();
    mount.cache.follow(1, 2);
    mount.cache.set_retired(vec![SetId(1)]);
    assert_eq!(mount.exist(["b"]), [Some(false)]);
    let listed = mount.cache.peek(Some(SetId(1)), &list(0), mount.now);
    assert!(matches!(listed, Cached::Hit(hit) if hit.reply == page(None, true)));
}

#[test]
fn a_suspend_ends_the_terms_of_all_earlier_requests() {
    let mut mount = Mount::strict();
    mount.cache.note_sleep(TERM, mount.now);
    assert_eq!(mount.exist(["a"]), [Some(true)]);
    mount.cache.note_sleep(TERM * 60, mount.now);
    mount.renew();
    assert_eq!(mount.exist(["a"]), [None]);
    mount.now += TERM / 10;
    mount.renew();
    assert_eq!(mount.exist(["a"]), [Some(true)]);
}

#[test]
fn extended_attributes_count_only_under_their_grant_and_until_a_change() {
    let xattrs = || vec![(lease(2), brickfs_common::leases::Xattrs::default())];
    let query = Fop::GetXattr { object: object(2), name: "user.a".into() };
    let set = Fop::SetXattr { object: object(2), name: "user.a".into(), value: Bytes::new(), flags: 0 };
    let fetch = |mount: &mut Mount, leases: &[Lease], meanwhile: Option<&Fop>| {
        let ticket = mount.begin(&lookup("c"));
        meanwhile.into_iter().for_each(|change| mount.call(change, with(file(2)), &[lease(2)]));
        mount.cache.finish_with_xattrs(ticket, &with(file(2)), leases, xattrs());
        mount.reply(&query).map(|reply| reply.result)
    };
    let mut mount = Mount::strict();
    assert_eq!(fetch(&mut mount, &[], None), None);
    assert_eq!(fetch(&mut mount, &[lease(2)], Some(&set)), None);
    assert_eq!(fetch(&mut mount, &[lease(2)], None), Some(Err(Errno::ENODATA)));
    mount.call(&set, with(file(2)), &[lease(2)]);
    assert_eq!(mount.reply(&query), None);
    assert_eq!(fetch(&mut mount, &[], None), None, "a recall has overtaken the grant");
    fetch(&mut mount, &[lease(2)], None);
    mount.recall(lease(2));
    assert_eq!(mount.reply(&query), None);
}
