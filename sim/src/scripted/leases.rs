//! Cache leases of a coherent mount that is stopped or cut off at a chosen moment.

use super::parking::hold_file;
use crate::manager;
use crate::mount::{File, Mount, Options};
use crate::rng::Rng;
use crate::script::*;
use brickfs_common::attr::Attr;
use brickfs_common::fop::{Answer, FopReply, RenameFlags};
use brickfs_common::name::Name;
use std::time::Duration;

/// Turns leases on, and starts a mount.
pub(super) fn mount_with(stage: &Stage, options: Options) -> Mount {
    stage.command(manager::cache_leases("on"));
    let mount = stage.block_on(Mount::new(&stage.cluster, Scenario::CLIENTS, options));
    stage.settle();
    mount
}

pub(super) fn mount(stage: &Stage) -> Mount {
    mount_with(stage, Options::REMOTE)
}

pub(super) fn stat(object: ObjectRef) -> Fop {
    Fop::GetAttr { object }
}

/// Makes the system call that sends this request, if the cache does not answer it.
fn ask(stage: &Stage, mount: &Mount, fop: &Fop) {
    match fop {
        Fop::GetAttr { object } => drop(stage.block_on(mount.stat(*object))),
        Fop::Lookup { parent, name } => drop(stage.block_on(mount.look_up((*parent, &name.to_string())))),
        Fop::ReadDir { directory, plus, .. } => drop(stage.block_on(mount.list(*directory, *plus))),
        other => panic!("{other:?} is not cached"),
    }
}

pub(super) fn is_cached(stage: &Stage, mount: &Mount, fop: Fop) -> bool {
    stage.block_on(mount.fs.cached_reply(None, &fop)).is_some()
}

#[track_caller]
pub(super) fn lease(stage: &Stage, mount: &Mount, fop: Fop) {
    ask(stage, mount, &fop);
    assert!(is_cached(stage, mount, fop), "no lease was granted");
}

/// Opens a file without a request.
#[track_caller]
pub(super) fn open_locally(stage: &Stage, mount: &Mount, entry: Entry, file: ObjectRef) -> File {
    [stat(file), lookup(entry)].iter().for_each(|fop| ask(stage, mount, fop));
    // If another set than the home has answered, the mount gets the lease in the background.
    stage.sleep(50);
    assert!(is_cached(stage, mount, lookup(entry)), "no lease was granted");
    let file = stage.block_on(mount.open(file, libc::O_RDONLY)).unwrap();
    assert!(file.opened.file.is_local);
    file
}

fn millis_of<R>(stage: &Stage, work: impl FnOnce() -> R) -> u128 {
    let start = stage.cluster.clock.elapsed();
    work();
    (stage.cluster.clock.elapsed() - start).as_millis()
}

#[test]
fn a_stopped_mount_delays_a_change_once_and_only_the_replies_that_show_it() {
    play(volume(1, 3), |stage| {
        let (mount, [first, second]) = (mount(stage), ["a", "b"].map(|name| stage.create((ROOT, name))));
        [first, second].into_iter().for_each(|file| lease(stage, &mount, stat(file)));
        mount.pause(Duration::from_secs(5));
        let waited = millis_of(stage, || {
            let calls = [write(first, 0, b"new"), lookup((ROOT, "a")), lookup((ROOT, "b"))].map(|fop| stage.start(fop));
            assert_eq!(calls.each_ref().map(Op::waits), [true, true, false]);
            stage.wait(&calls[0]).unwrap();
        });
        assert!((1_000..1_300).contains(&waited), "{waited} ms");
        assert!(millis_of(stage, || stage.run(write(second, 0, b"new"))) < 100);
        assert_eq!(stage.block_on(mount.stat(second)).unwrap().size, 3);
    });
}

#[test]
fn a_mount_does_not_wait_for_its_own_acknowledgements_on_any_set() {
    for nodes in [1, 3] {
        play(Scenario { nodes, ..volume(3, 1) }, |stage| {
            let (mount, [old, new]) = (mount(stage), stage.names(ROOT, [1, 2]));
            [stat(ROOT), lookup(old), lookup(new)].into_iter().for_each(|fop| lease(stage, &mount, fop));
            let acknowledgements = stage.hold(body!(Call(_, Fop::Renew)));
            for fop in [create(old), rename(old, new), unlink(new)] {
                assert!(millis_of(stage, || stage.block_on(mount.change(fop)).unwrap()) < 100);
            }
            assert!(stage.brick(1).orphans.is_empty());
            // The next tick sends them.
            stage.until_caught(acknowledgements);
            stage.release(acknowledgements);
        });
    }
}

#[test]
fn a_partitioned_mount_s_term_ends_before_a_change_after_a_switchover_or_a_restart() {
    for (replicas, loses_power) in [(3, false), (1, false), (1, true)] {
        play(volume(1, replicas), |stage| {
            let file = stage.create((ROOT, "file"));
            stage.sleep(3_000);
            stage.sync_disks();
            let mount = mount(stage);
            lease(stage, &mount, stat(file));
            stage.partition(&[mount.host()]);
            match (replicas, loses_power) {
                (1, true) => _ = stage.lose_power(0, Kept::Nothing),
                (1, false) => stage.kill(0),
                _ => stage.promote(0, 1),
            }
            stage.boot(0);
            let waited = millis_of(stage, || stage.run(write(file, 0, b"new")));
            assert!((1_000..1_800).contains(&waited), "{waited} ms");
            assert!(!is_cached(stage, &mount, stat(file)));
        });
    }
}

#[test]
fn a_locally_opened_file_outlives_its_name_until_it_is_closed() {
    for (pause_s, fails_over) in [(0, false), (6, false), (0, true), (6, true)] {
        play(volume(1, 3), |stage| {
            let (mount, file) = (mount(stage), stage.create((ROOT, "file")));
            stage.run(write(file, 0, b"data"));
            let open = open_locally(stage, &mount, (ROOT, "file"), file);
            mount.pause(Duration::from_secs(pause_s));
            if fails_over {
                stage.kill(0);
            }
            stage.run(unlink((ROOT, "file")));
            stage.sleep(20_000);
            assert_eq!(stage.block_on(mount.read(open, 4)), Ok("data".into()));
            stage.block_on(mount.close(open)).unwrap();
            stage.settle();
            assert_eq!(stage.call(stat(file)).err(), Some(Errno::ESTALE));
        });
    }
}

#[test]
fn a_parked_unlink_spares_the_file_if_its_mount_has_given_it_up_and_opened_the_file() {
    play_unchecked(volume(1, 1), |stage| {
        let mount = mount_with(
            stage,
            Options { timeout: Some(Duration::from_millis(500)), has_old_call: true, ..Options::REMOTE },
        );
        let file = stage.create((ROOT, "file"));
        stage.run(write(file, 0, b"data"));
        lease(stage, &mount, lookup((ROOT, "file")));
        let release = hold_file(stage, file);
        assert_eq!(stage.block_on(mount.change(unlink((ROOT, "file")))), Err(Errno::EIO));
        let open = open_locally(stage, &mount, (ROOT, "file"), file);
        release();
        stage.settle();
        assert_eq!(stage.call(lookup((ROOT, "file"))).err(), Some(Errno::ENOENT));
        assert_eq!(stage.block_on(mount.read(open, 4)), Ok("data".into()));
    });
}

#[test]
fn a_read_that_moves_the_access_time_recalls_leases_even_if_it_is_never_answered() {
    play_unchecked(volume(1, 3), |stage| {
        let (mount, [file, other]) = (mount(stage), ["a", "b"].map(|name| stage.create((ROOT, name))));
        stage.run(write(file, 0, b"data"));
        lease(stage, &mount, stat(file));
        let primary = stage.process(0).server().unwrap().volume;
        let held = || primary.lock().clients.leases.counts().held;
        // All replies wait until the backups have this write.
        stage.hold(body!(Replica(..)));
        stage.begin(0, write(other, 0, b"data"));
        stage.sleep(50);
        assert_eq!(held(), 1);
        let reads = stage.begin(0, read(file, 0, 4));
        stage.sleep(50);
        assert_eq!((reads.waits(), held()), (true, 0));
    });
}

#[test]
fn a_file_that_is_only_cached_is_deleted_before_its_unlink_returns() {
    play(volume(1, 1), |stage| {
        let (mount, file) = (mount(stage), stage.create((ROOT, "file")));
        lease(stage, &mount, stat(file));
        stage.wait(&stage.begin(0, unlink((ROOT, "file")))).unwrap();
        assert!(!stage.brick(0).has_file(&file.gfid));
    });
}

#[test]
fn leases_end_when_they_are_turned_off_and_when_sets_change() {
    let turn_off = |stage: &Stage| stage.command(manager::cache_leases("off"));
    let rebalance = |stage: &Stage| {
        stage.add_set();
        stage.start_rebalance(&[]);
        stage.until_resized();
    };
    for event in [turn_off as fn(&Stage), rebalance] {
        play(volume(1, 1), |stage| {
            let mount = mount(stage);
            lease(stage, &mount, lookup((ROOT, "absent")));
            event(stage);
            stage.settle();
            assert!(!is_cached(stage, &mount, lookup((ROOT, "absent"))));
        });
    }
}

#[test]
fn the_mount_that_makes_a_file_striped_loses_its_lease() {
    play(Scenario { stripe: 2, ..volume(2, 1) }, |stage| {
        let (mount, file) = (mount(stage), stage.create((ROOT, "file")));
        lease(stage, &mount, stat(file));
        stage.block_on(mount.change(truncate(file, 3 * manager::BLOCK_BYTES))).unwrap();
        ask(stage, &mount, &stat(file));
        let server = stage.process(stage.primary(file.home.0)).server().unwrap();
        assert_eq!(server.volume.lock().clients.leases.counts().held, 0);
    });
}

/// Any change of three names in two directories.
fn any_change(rng: &mut Rng, entries: &[Entry], file: ObjectRef) -> Fop {
    let (old, new) = (rng.pick(entries), rng.pick(entries));
    match rng.below(13) {
        0 => create(new),
        1 | 2 => mkdir(new),
        3 => link(file, new),
        4 | 5 => unlink(old),
        6 | 7 => rmdir(old),
        8 => exchange(old, new),
        9 => rename_with(old, new, RenameFlags { whiteout: true, ..RenameFlags::default() }),
        _ => rename(old, new),
    }
}

type SeenEntry = (Option<Name>, Option<Attr>);

/// What a program sees of a reply, without access times.
fn visible(reply: Result<FopReply, Errno>) -> Result<Vec<SeenEntry>, Errno> {
    let plain = |attr: Option<Attr>| attr.map(|attr| Attr { atime: Default::default(), ..attr });
    let reply = reply?;
    Ok(match reply.result? {
        Answer::Entries { entries, .. } => entries.into_iter().map(|it| (Some(it.name), plain(it.attr))).collect(),
        _ => vec![(None, plain(reply.attr))],
    })
}

#[test]
fn the_cache_agrees_with_the_servers_after_every_kind_of_name_change() {
    for (nodes, shares_device) in [(1, true), (3, false)] {
        play(Scenario { nodes, shares_device, ..volume(3, 1) }, |stage| {
            let (mount, file, mut rng) = (mount(stage), stage.create((ROOT, "file")), Rng::new(nodes as u64));
            let dirs = stage.names(ROOT, [0, 1]).map(|entry| stage.mkdir(entry));
            let entries = dirs.map(|dir| stage.names(dir, [0, 1, 2])).concat();
            let mut reads = Vec::from_iter([dirs[0], dirs[1], file].map(|object| (object.home, stat(object))));
            for entry in &entries {
                let list = |plus| Fop::ReadDir { directory: entry.0, after: 0, limit: 100, plus };
                reads.extend([lookup(*entry), list(true), list(false)].map(|fop| (SetId(stage.set_of(*entry)), fop)));
            }
            stage.run_flushes(true);
            let mut hits = 0;
            for _ in 0..250 {
                reads.iter().for_each(|(_, fop)| ask(stage, &mount, fop));
                let (change, is_own) = (any_change(&mut rng, &entries, file), rng.is_one_in(2));
                let has_run = if is_own {
                    stage.block_on(mount.change(change.clone())).is_ok()
                } else {
                    stage.call(change.clone()).is_ok()
                };
                // Participants finish, and recalled keys can be granted again.
                stage.sleep(if has_run { 2_200 } else { 0 });
                for (set, fop) in reads.iter().filter(|_| has_run) {
                    let Some(hit) = stage.block_on(mount.fs.cached_reply(Some(*set), fop)) else { continue };
                    let truth = stage.block_on(stage.clients[1].call_at(*set, fop.clone())).map(|it| it.reply);
                    assert_eq!(visible(Ok(hit)), visible(truth), "{fop:?} after {change:?}, own: {is_own}");
                    hits += 1;
                }
            }
            assert!(hits > 500, "only {hits} answers came from the cache");
        });
    }
}

#[test] // PROTOCOL 28
fn a_primary_that_loses_its_term_during_a_recall_reports_no_outdated_link_count() {
    play(Scenario { nodes: 4, ..volume(3, 2) }, |stage| {
        let (mount, outer) = (mount(stage), stage.name(ROOT, 0));
        let [inner, other] = stage.names(stage.mkdir(outer), [2, 2]);
        stage.create(other);
        lease(stage, &mount, lookup(inner));
        mount.pause(Duration::from_secs(2));
        let makes = stage.start(mkdir(inner));
        assert!(makes.waits());
        stage.process(2).pause();
        stage.until(|| stage.primary(2) == 3);
        stage.wait(&makes).unwrap();
        stage.run(rmdir(inner));
        stage.process(2).resume();
        stage.rest();
        assert_eq!(stage.stat(outer).unwrap().nlink, 2);
    });
}
