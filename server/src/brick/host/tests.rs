//! A host with real bricks and no other nodes.

use super::volume_tests::{CLIENT, HERE, make, open_volume, ways};
use super::{Host, Unsettled, lock};
use crate::workers::EventLoop;
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::{Incoming, MemberMap, SetMap, VolumeMap};
use brickfs_common::fop::{CallHeader, Fop, Making, ObjectRef};
use brickfs_common::ids::{BrickId, Gfid, NodeId, SetId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::membership::recall::begin_recall;
use brickfs_common::name::Name;
use brickfs_lifecycle::ways::Ways;
use brickfs_store::format::{BrickIdentity, initialise};
use brickfs_volume::pipeline;
use brickfs_volume::request::Request;
use brickfs_volume::{Ran, Volume};
use futures::executor::block_on;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

fn start(events: &EventLoop, map: &VolumeMap, ways: Ways) -> Arc<Host> {
    let host = Host::new(map.cluster, HERE, String::new(), ways, events.scheduler());
    host.start_volume(1, map.clone(), false);
    host
}

#[test]
fn a_panic_while_a_volume_is_opened_is_reported() {
    let (dir, events) = (tempfile::tempdir_in("/dev/shm").unwrap(), EventLoop::start(None).unwrap());
    let mut map = make(dir.path());
    // A brick of such a set reports to the manager while it is opened.
    begin_recall(&mut map.sets[0]);
    let ways = Ways { manager: Arc::new(|_| panic!("planted")), ..ways(dir.path(), &Arc::default()) };
    assert_eq!(start(&events, &map, ways).settle(None), Some(Unsettled::Panicked));
}

#[test]
fn a_panic_at_a_new_map_is_reported_and_takes_the_bricks_offline() {
    let (dir, events) = (tempfile::tempdir_in("/dev/shm").unwrap(), EventLoop::start(None).unwrap());
    let (mut map, mut ways) = (make(dir.path()), ways(dir.path(), &Arc::default()));
    static IS_PLANTED: AtomicBool = AtomicBool::new(false);
    ways.tell = Arc::new(|_, _| assert!(!IS_PLANTED.load(Ordering::SeqCst)));
    let host = start(&events, &map, ways);
    assert_eq!(host.settle(None), None);
    IS_PLANTED.store(true, Ordering::SeqCst);
    map.sets[0].epoch += 1;
    host.update_map(2, map.clone());
    assert_eq!(host.settle(None), Some(Unsettled::Panicked));
    IS_PLANTED.store(false, Ordering::SeqCst);
    block_on(host.served(map.id).unwrap().shards()[0].health.unless_stalled(std::future::pending::<()>()));
    assert!(!host.volume_status(map.id)[0].online);
    // The shard now counts as stalled, so 'settle' may give up before the shard has seen a map.
    for applied in 3..20 {
        host.update_map(applied, map.clone());
        assert_eq!(host.settle(None), Some(Unsettled::Panicked), "the next map repairs nothing");
    }
}

#[test]
fn a_stop_waits_for_a_brick_that_is_being_opened() {
    let (dir, events) = (tempfile::tempdir_in("/dev/shm").unwrap(), EventLoop::start(None).unwrap());
    let (mut map, mut ways) = (make(dir.path()), ways(dir.path(), &Arc::default()));
    let ((began, has_begun), opening) = (mpsc::channel(), Arc::new(Mutex::new(())));
    let held = opening.clone();
    ways.manager = Arc::new(move |_| {
        let _held = lock(&held);
        began.send(()).ok();
        // As on a slow disk.
        std::thread::sleep(Duration::from_millis(500));
    });
    let mut elsewhere = map.clone();
    elsewhere.sets[0].members[0].node = NodeId([3; 16]);
    let host = start(&events, &elsewhere, ways);
    assert_eq!(host.settle(None), None);
    begin_recall(&mut map.sets[0]);
    host.update_map(2, map.clone());
    has_begun.recv().unwrap();
    host.stop_volume(map.id);
    assert_eq!(host.settle(None), None);
    assert!(opening.try_lock().is_ok());
}

fn wait_for(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(30), "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn two_bricks_of_a_node_swap_places_and_each_is_opened_once_its_holder_has_let_go() {
    let dirs = [tempfile::tempdir_in("/dev/shm").unwrap(), tempfile::tempdir_in("/var/tmp").unwrap()];
    let (first, events) = (make(dirs[0].path()), EventLoop::start(None).unwrap());
    // The brick that `make` has made will not do: its annex would have the ID of this node.
    let [old, new] = [0, 1].map(|at| {
        let (brick, path) = (BrickId([8 + at as u8; 16]), dirs[at].path().join("swapped"));
        let member = MemberMap { brick, path: path.display().to_string(), ..first.sets[0].members[0].clone() };
        std::fs::create_dir(&path).unwrap();
        initialise(&path, &BrickIdentity::of(&first, &first.sets[0], &member), Timestamp::default()).unwrap();
        member
    });
    let map = |epoch: u64, member: &MemberMap, incoming: &MemberMap| {
        let mut map = first.clone();
        let set = &mut map.sets[0];
        (set.epoch, set.primary, set.members[0]) = (epoch, set.members[1].brick, member.clone());
        set.in_sync = vec![set.primary];
        set.incoming = Some(Incoming { member: incoming.clone(), replaces: member.brick, since_ms: 0 });
        map
    };
    let host = start(&events, &map(2, &old, &new), ways(dirs[0].path(), &Arc::default()));
    let online = || -> Vec<BrickId> {
        host.volume_status(first.id).iter().filter(|brick| brick.online).map(|brick| brick.brick).collect()
    };
    wait_for("both are served", || online() == [old.brick, new.brick]);

    // The old brick's shard hangs, and the map in which the new brick was alone is skipped.
    let served = host.served(first.id).unwrap();
    let hung = served.shards()[0].volume.lock();
    host.update_map(3, map(4, &new, &old));
    wait_for("the new brick is served", || online().contains(&new.brick));
    assert_eq!((host.settle(None), online()), (None, vec![new.brick]));
    drop(hung);
    wait_for("the old brick is in an annex", || online() == [new.brick, old.brick]);

    host.update_map(4, map(6, &old, &new));
    wait_for("they have swapped again", || online() == [old.brick, new.brick]);
    assert_eq!((served.shards().len(), served.index_of(SetId(0))), (2, 0));
}

fn run(volume: &Volume, set: u16, request: u64, fop: Fop) -> Ran {
    volume.lock().clients.client(CLIENT).session = 1;
    let header = CallHeader { set, request, lowest_unanswered: request, generation: 1, epoch: 1, ..Default::default() };
    block_on(pipeline::finish(volume, pipeline::run(&Request::new(volume.clone(), CLIENT, 1, &header, fop))))
}

/// A volume without replicas whose two bricks are on different file systems.
fn two_disks() -> ([tempfile::TempDir; 2], VolumeMap, Ways) {
    let dirs = [tempfile::tempdir_in("/dev/shm").unwrap(), tempfile::tempdir_in("/var/tmp").unwrap()];
    let (mut map, ways) = (make(dirs[0].path()), ways(dirs[0].path(), &Arc::default()));
    let first = map.sets[0].members[0].clone();
    let second = MemberMap { brick: BrickId([9; 16]), path: dirs[1].path().display().to_string(), ..first.clone() };
    map.sets = vec![SetMap::first(SetId(0), vec![first]), SetMap::first(SetId(1), vec![second.clone()])];
    map.layout = Layout::first(&[1, 1]);
    map.options = [("min-free-disk".to_owned(), "0%".to_owned())].into();
    initialise(dirs[1].path(), &BrickIdentity::of(&map, &map.sets[1], &second), Timestamp::default()).unwrap();
    (dirs, map, ways)
}

#[test] // R6
fn a_retry_finds_its_result_after_a_restart_has_divided_the_sets() {
    let (_dirs, map, ways) = two_disks();
    let mut names = (0..).map(|number| Name::new(format!("f{number}")).unwrap());
    let name = names.find(|name| map.layout.dentry_set(&Gfid::ROOT, name) == SetId(1)).unwrap();
    let parent = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
    let making = Making::File { open: true, exclusive: true, truncate: false };
    let create = Fop::Make { parent, name, making, perm: 0o644, umask: 0 };

    // Earlier releases served all sets together.
    let together = open_volume(1, map.clone(), HERE, &ways);
    let file = run(&together, 0, 1, create.clone()).unwrap().attr.unwrap();
    assert_eq!(file.home, SetId(1));
    brickfs_lifecycle::upkeep::stop(&together);

    let events = EventLoop::start(None).unwrap();
    let host = start(&events, &map, ways);
    assert_eq!(host.settle(None), None);
    let served = host.served(map.id).unwrap();
    assert_eq!(served.shards().len(), 2);
    let mut header = CallHeader { set: 0, request: 1, ..Default::default() };
    let shard = &served.shards()[served.route(CLIENT, &mut header, &create)];
    assert_eq!(run(&shard.volume, header.set, 1, create).unwrap().attr.map(|attr| attr.gfid), Some(file.gfid));
    assert_eq!(served.shard_of(file.home).volume.lock().clients.holders_of(&file.gfid), [CLIENT]);
}

#[test]
fn a_brick_that_cannot_be_opened_does_not_fail_an_fsync_on_another_disk() {
    let ((dirs, map, ways), events) = (two_disks(), EventLoop::start(None).unwrap());
    std::fs::remove_dir_all(dirs[1].path().join(".brickfs")).unwrap();
    let host = start(&events, &map, ways);
    assert_eq!(host.settle(None), None);
    assert_eq!(host.volume_status(map.id).iter().map(|brick| brick.online).collect::<Vec<_>>(), [true, false]);
    let fsync = Fop::Fsync { object: ObjectRef { gfid: Gfid::ROOT, home: SetId(0) }, data_only: false };
    assert!(run(&host.served(map.id).unwrap().shards()[0].volume, 0, 1, fsync).unwrap().result.is_ok());
}

#[test] // PROTOCOL 8
fn a_power_loss_on_one_disk_has_the_other_disks_scanned_too() {
    let ((dirs, map, ways), events) = (two_disks(), EventLoop::start(None).unwrap());
    let set_of = |text: &String| map.layout.dentry_set(&Gfid::ROOT, &Name::new(text.clone()).unwrap());
    let names: Vec<_> = (0..).map(|number| format!("f{number}")).filter(|it| set_of(it) == SetId(1)).take(2).collect();
    let (volume, parent) = (open_volume(1, map.clone(), HERE, &ways), ObjectRef { gfid: Gfid::ROOT, home: SetId(0) });
    for (request, text) in (1..).zip(&names) {
        let (name, making) =
            (Name::new(text.clone()).unwrap(), Making::File { open: false, exclusive: true, truncate: false });
        run(&volume, 1, request, Fop::Make { parent, name, making, perm: 0o644, umask: 0 }).unwrap();
    }
    brickfs_lifecycle::upkeep::stop(&volume);
    // Only a scan removes the handle of a file without a name.
    let nameless = std::fs::File::open(dirs[1].path().join(&names[0])).unwrap();
    std::fs::remove_file(dirs[1].path().join(&names[0])).unwrap();
    std::fs::write(dirs[0].path().join("b/.brickfs/mounted"), "another 7\n").unwrap();
    let _host = start(&events, &map, ways);
    wait_for("the second brick was not scanned", || nameless.metadata().unwrap().nlink() == 0);
}
