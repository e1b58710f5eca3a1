//! Cache leases of a strict mount that is stopped or cut off at a chosen moment.

use super::parking::hold_file;
use crate::brick::sim::manager;
use crate::brick::sim::mount::Mount;
use crate::brick::sim::rng::Rng;
use crate::brick::sim::script::*;
use brickfs_common::attr::Attr;
use brickfs_common::fop::{Answer, FopReply, RenameFlags};
use brickfs_common::leases::Report;
use brickfs_common::name::Name;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Turns leases on, and starts a mount.
pub(super) fn mount(stage: &Stage) -> Rc<Mount> {
    stage.command(manager::cache_leases("on"));
    let mount = Rc::new(Mount::new(&stage.cluster, Scenario::CLIENTS, Duration::ZERO));
    let served = mount.clone();
    stage.spawn(async move { served.serve().await });
    stage.settle();
    mount
}

pub(super) fn stat(object: ObjectRef) -> Fop {
    Fop::GetAttr { object }
}

fn call(stage: &Stage, mount: &Mount, fop: Fop) -> FopReply {
    stage.block_on(mount.call(None, fop))
}

pub(super) fn is_cached(stage: &Stage, mount: &Mount, fop: Fop) -> bool {
    stage.block_on(mount.consult(None, &fop)).is_some()
}

#[track_caller]
pub(super) fn lease(stage: &Stage, mount: &Mount, fop: Fop) {
    call(stage, mount, fop.clone());
    assert!(is_cached(stage, mount, fop), "no lease was granted");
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
        mount.client.pause(Duration::from_secs(5));
        let waited = millis_of(stage, || {
            let calls = [write(first, 0, b"new"), lookup((ROOT, "a")), lookup((ROOT, "b"))].map(|fop| stage.start(fop));
            assert_eq!(calls.each_ref().map(Op::waits), [true, true, false]);
            stage.wait(&calls[0]).unwrap();
        });
        assert!((1_000..1_300).contains(&waited), "{waited} ms");
        assert!(millis_of(stage, || stage.run(write(second, 0, b"new"))) < 100);
        assert_eq!(call(stage, &mount, stat(second)).attr.unwrap().size, 3);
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
                assert!(millis_of(stage, || call(stage, &mount, fop).result.unwrap()) < 100);
            }
            assert!(stage.brick(1).orphans.is_empty());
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
            stage.partition(&[mount.client.host()]);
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
            lease(stage, &mount, lookup((ROOT, "file")));
            assert!(mount.open_locally(file));
            mount.client.pause(Duration::from_secs(pause_s));
            if fails_over {
                stage.kill(0);
            }
            stage.run(unlink((ROOT, "file")));
            stage.sleep(20_000);
            assert_eq!(call(stage, &mount, read(file, 0, 4)).result, Ok(Answer::Data("data".into())));
            stage.block_on(mount.close_locally(file)).unwrap();
            assert_eq!(stage.call(stat(file)).err(), Some(Errno::ESTALE));
        });
    }
}

#[test]
fn a_parked_unlink_spares_the_file_if_its_mount_has_given_it_up_and_opened_the_file() {
    play_unchecked(volume(1, 1), |stage| {
        let (mount, file) = (mount(stage), stage.create((ROOT, "file")));
        stage.run(write(file, 0, b"data"));
        lease(stage, &mount, lookup((ROOT, "file")));
        let release = hold_file(stage, file);
        // The call bypasses the cache, which thus is as if it had given the call up and looked the name up again.
        let mut unlinks = pin!(mount.client.call(unlink((ROOT, "file"))));
        assert!(stage.block_on(timeout(Duration::from_millis(100), unlinks.as_mut())).is_err());
        mount.client.abandon_calls();
        stage.block_on(mount.client.report(0, file.home, Report::default()));
        assert!(mount.open_locally(file));
        release();
        assert!(stage.block_on(unlinks).is_ok());
        assert_eq!(call(stage, &mount, read(file, 0, 4)).result, Ok(Answer::Data("data".into())));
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
        call(stage, &mount, truncate(file, 3 * manager::BLOCK_BYTES)).result.unwrap();
        call(stage, &mount, stat(file));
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
                reads.iter().for_each(|(set, fop)| drop(stage.block_on(mount.call(Some(*set), fop.clone()))));
                let (change, is_own) = (any_change(&mut rng, &entries, file), rng.is_one_in(2));
                let has_run = if is_own {
                    call(stage, &mount, change.clone()).result.is_ok()
                } else {
                    stage.call(change.clone()).is_ok()
                };
                // Participants finish, and recalled keys can be granted again.
                stage.sleep(if has_run { 2_200 } else { 0 });
                for (set, fop) in reads.iter().filter(|_| has_run) {
                    let Some(hit) = stage.block_on(mount.consult(Some(*set), fop)) else { continue };
                    let truth = stage.block_on(stage.clients[1].call_at(*set, fop.clone())).map(|it| it.reply);
                    assert_eq!(visible(Ok(hit.reply)), visible(truth), "{fop:?} after {change:?}, own: {is_own}");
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
        mount.client.pause(Duration::from_secs(2));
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
