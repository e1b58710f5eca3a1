//! The sweep, the rebalance and the recovery scan go on where they were, and do not hold up clients. The files are on set 0,
//! which shares no node with set 2.

use super::leases::{is_cached, lease, mount, stat};
use super::support::*;
use crate::manager;
use brickfs_common::jobs::{JobKind, JobStatus};
use brickfs_records::set_xattrs::{RESIZE_XATTR, SCAN_XATTR};
use brickfs_volume::checkpoints::Checkpoints;
use brickfs_volume::rebalance::Site;
use brickfs_volume::rebalance::calls::{Call, Cursor, Reply};
use brickfs_volume::recovery::scan_pass::SetScan;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const SIZES: [usize; 2] = [40, 160];
/// The names between two checkpoints, and one more turn.
const REPEATED_MAX: usize = 16;

/// The number of replicas, and what happens in the middle of a job.
type Fault = (usize, fn(&Stage));

const RESTART: Fault = (1, |stage| stage.restart(0));
const FAILOVER: Fault = (2, |stage| {
    let old = stage.primary(0);
    stage.kill(old);
    stage.until(|| stage.primary(0) != old);
    stage.boot(old);
});
const OWN_POWER_LOSS: Fault = (1, |stage| power_cycle(stage, 0));
const OTHER_POWER_LOSS: Fault = (1, |stage| power_cycle(stage, 2));
const PARTITION: Fault = (1, |stage| {
    stage.partition(&[Host::Node(2)]);
    stage.sleep(25_000);
    stage.reconnect();
});

fn scenario(sets: usize, replicas: usize) -> Scenario {
    Scenario { nodes: 4, ..volume(sets, replicas) }
}

fn create_files(stage: &Stage, count: usize) -> Vec<Entry<'static>> {
    let names = Vec::from_iter((0..count).map(|_| stage.name(ROOT, 0)).inspect(|entry| _ = stage.create(*entry)));
    stage.rest();
    names
}

/// Lets so many matching messages pass, and holds the others.
fn hold_after(stage: &Stage, mut passing: usize, matches: impl Fn(Envelope) -> bool + Send + 'static) -> Rule {
    stage.hold(move |message| matches(message) && passing.checked_sub(1).map(|rest| passing = rest).is_none())
}

/// Counts matching messages from now on.
fn counter(stage: &Stage, matches: fn(Envelope) -> bool) -> impl Fn() -> usize + use<> {
    let count = Arc::new(AtomicUsize::new(0));
    let shared = count.clone();
    stage.hold(move |message| {
        shared.fetch_add(matches(message).into(), Ordering::Relaxed);
        false
    });
    move || count.load(Ordering::Relaxed)
}

fn job(stage: &Stage, kind: JobKind) -> Option<JobStatus> {
    let volume = stage.process(stage.primary(0)).server()?.volume;
    volume.lock().brick(SetId(0))?.jobs().list().into_iter().find(|job| job.kind == kind)
}

fn has_position(stage: &Stage, xattr: &[u8]) -> bool {
    let volume = stage.process(stage.primary(0)).server().unwrap().volume;
    volume.lock().brick(SetId(0)).unwrap().store().xattr(&ROOT.gfid, xattr).is_ok()
}

/// Adds set 2, and returns the names that it is going to own.
fn begin_addition(stage: &Stage, mut names: Vec<Entry<'static>>) -> Vec<Entry<'static>> {
    stage.command(manager::resizing(manager::new_sets(&stage.cluster)));
    names.retain(|(dir, text)| stage.map().coming_layout().dentry_set(&dir.gfid, &name(text)) == SetId(2));
    names
}

#[test]
fn an_interrupted_sweep_repeats_only_its_last_names() {
    let repeated = [RESTART, FAILOVER, OWN_POWER_LOSS, OTHER_POWER_LOSS, PARTITION].map(|(replicas, fault)| {
        SIZES.map(|size| {
            play(scenario(2, replicas), |stage| {
                let moved = begin_addition(stage, create_files(stage, size));
                let last = hold_after(stage, moved.len() - 2, peer!(Reclaim { .. }));
                stage.until_caught(last);
                fault(stage);
                let claims = counter(stage, peer!(Reclaim { .. }));
                stage.discard(last);
                stage.until_resized();
                let repeated = claims();
                moved.iter().for_each(|entry| _ = stage.find(*entry).unwrap());
                assert!(!has_position(stage, RESIZE_XATTR));
                repeated
            })
        })
    });
    eprintln!("claims after each fault: {repeated:?}");
    assert!(repeated.as_flattened().iter().all(|count| *count <= REPEATED_MAX));
}

#[test]
fn a_sweep_makes_the_claims_again_that_their_owner_loses_before_a_checkpoint() {
    play(scenario(2, 1), |stage| {
        let moved = begin_addition(stage, create_files(stage, SIZES[0]));
        let claims = counter(stage, peer!(Reclaim { .. }));
        let flush = stage.hold(move |message| claims() > 4 && peer!(Barrier)(message) && message.to == Host::Node(2));
        stage.until_caught(flush);
        let made = stage.brick(2).claims.len();
        power_cycle(stage, 2);
        assert!(stage.brick(2).claims.len() < made);
        stage.discard(flush);
        stage.until_resized();
        moved.iter().for_each(|entry| _ = stage.find(*entry).unwrap());
    });
}

#[test]
fn a_blocked_sweep_shows_its_cause_and_mounts_keep_caching() {
    play(scenario(2, 1), |stage| {
        let (mount, names) = (mount(stage), create_files(stage, 12));
        let file = stage.find(names[0]).unwrap();
        begin_addition(stage, names);
        let claims = stage.lose(peer!(Reclaim { .. }));
        stage.until(|| job(stage, JobKind::Sweep).is_some_and(|job| job.failing && job.objects > 0));
        let absent = stage.name(ROOT, 2);
        for (cached, change) in [(stat(file), write(file, 0, b"new")), (lookup(absent), create(absent))] {
            lease(stage, &mount, cached.clone());
            stage.run(change);
            assert!(!is_cached(stage, &mount, cached));
        }
        stage.discard(claims);
        stage.until_resized();
    });
}

/// Sweeps while node 0 cannot read the first name that moves. `meanwhile` gets the number of names that move.
fn sweep_with_unreadable_name(replicas: usize, error: Errno, meanwhile: fn(&Stage, usize)) {
    play(scenario(2, replicas), |stage| {
        let names = create_files(stage, 80);
        let files = Vec::from_iter(names.iter().map(|entry| (*entry, stage.find(*entry).unwrap())));
        let moved = begin_addition(stage, names);
        let (entry, file) = files.into_iter().filter(|it| moved.contains(&it.0)).min_by_key(|it| it.0.1).unwrap();
        let disks = &stage.cluster.nodes[0].disks;
        disks.lock().fail_lookups(file.home, file.gfid, Some(error));
        meanwhile(stage, moved.len());
        disks.lock().fail_lookups(file.home, file.gfid, None);
        stage.until_resized();
        assert_eq!(stage.find(entry), Ok(file));
    });
}

#[test]
fn a_sweep_reads_a_name_again_after_a_passing_error() {
    sweep_with_unreadable_name(1, Errno::ENOMEM, |stage, _| {
        stage.until(|| job(stage, JobKind::Sweep).is_some());
        stage.sleep(5_000);
    });
}

#[test]
fn the_next_primary_sweeps_a_name_that_was_damaged_on_the_former_one() {
    sweep_with_unreadable_name(2, Errno::EIO, |stage, moved| {
        let last = hold_after(stage, moved - 3, peer!(Reclaim { .. }));
        stage.until_caught(last);
        FAILOVER.1(stage);
        stage.discard(last);
    });
}

fn is_staging(message: Envelope) -> bool {
    peer!(Elastic(call) if matches!(**call, Call::Stage { .. }))(message)
}

#[test]
fn an_interrupted_rebalance_does_not_look_at_the_earlier_files_again() {
    for (replicas, fault) in [RESTART, FAILOVER] {
        let [small, large] = SIZES.map(|size| {
            play(scenario(2, replicas), |stage| {
                let moved = begin_addition(stage, create_files(stage, size));
                stage.until_resized();
                let last = hold_after(stage, moved.len() - 1, is_staging);
                stage.start_rebalance(&[]);
                stage.until_caught(last);
                let reports = stage.hold(body!(Resize(_)));
                fault(stage);
                stage.discard(last);
                stage.sleep(3_000);
                stage.take_counts(stage.primary(0));
                stage.release(reports);
                stage.until_resized();
                let counts = stage.take_counts(stage.primary(0));
                assert!(moved.iter().all(|entry| stage.find(*entry).unwrap().home == SetId(2)));
                counts
            })
        });
        eprintln!("{replicas} replicas: {small:?} and {large:?}");
        // The simulator sorts nine names at a time, so a whole pass would list the larger directory twelve times.
        assert!(large.entries < small.entries + 3 * SIZES[1] as u64);
        // With replicas, the upkeep's calls would hide those of a pass.
        assert!(replicas > 1 || large.stats < small.stats + 40);
    }
}

#[test]
fn a_rebalance_whose_destination_is_down_shows_that_as_its_cause() {
    play(scenario(2, 1), |stage| {
        begin_addition(stage, create_files(stage, 12));
        stage.until_resized();
        stage.kill(2);
        stage.start_rebalance(&[]);
        stage.until(|| job(stage, JobKind::Rebalance).is_some_and(|job| job.failing));
        stage.boot(2);
        stage.until_resized();
        stage.until(|| job(stage, JobKind::Rebalance).is_none());
    });
}

#[test]
fn a_resumed_run_moves_linked_files_and_a_removal_also_what_was_renamed_behind_it() {
    for leaving in [&[][..], &[0]] {
        play(scenario(2, 2), |stage| {
            let mut names = create_files(stage, SIZES[0]);
            names.sort_by_key(|entry| entry.1);
            let links: Vec<String> = (0..12).map(|nth| format!("z{nth}")).collect();
            for (entry, text) in names.iter().zip(&links) {
                stage.run(link(stage.find(*entry).unwrap(), (ROOT, text)));
            }
            stage.add_set();
            let middle = hold_after(stage, 5, |message| is_staging(message) && message.to == Host::Node(2));
            stage.run_flushes(true);
            stage.start_rebalance(leaving);
            stage.until_caught(middle);
            assert!(has_position(stage, RESIZE_XATTR));
            stage.run(rename(names[SIZES[0] - 1], (ROOT, "a")));
            FAILOVER.1(stage);
            stage.discard(middle);
            stage.until_resized();
            for file in links.iter().map(|text| stage.find((ROOT, text)).unwrap()) {
                assert_eq!(file.home.0, stage.set_of((file, "links")));
            }
            assert!(leaving.is_empty() || stage.brick(0).handles.is_empty());
        });
    }
}

#[test]
fn each_page_of_a_plan_reads_a_bounded_part_of_a_directory_and_a_restart_loses_no_name() {
    for size in SIZES {
        play(scenario(1, 1), |stage| {
            create_files(stage, size);
            let (mut cursor, mut files, mut has_restarted) = (Some(Cursor::START), 0, false);
            let mut long_listings = 0;
            while let Some(from) = cursor {
                if files > 20 && !std::mem::replace(&mut has_restarted, true) {
                    stage.restart(0);
                }
                stage.take_counts(0);
                let call = Call::Survey { from, layout: stage.map().layout.clone(), is_leaving: false };
                let Ok(PeerReply::Elastic(reply)) = stage.ask(0, PeerCall::Elastic(Box::new(call))) else { panic!() };
                let Reply::Survey(page, next) = *reply else { panic!("{reply:?}") };
                let counts = stage.take_counts(0);
                assert!(counts.stats <= 60, "{counts:?}");
                long_listings += usize::from(counts.entries > 36);
                (cursor, files) = (next, files + page.stored.files);
            }
            assert_eq!(files, size as u64);
            // Each process reads the bucket of handles once.
            assert!(long_listings <= 2, "{long_listings}");
        });
    }
}

/// Creates files for each of which a pass of set 0's scan sends one `Look`.
fn create_claimed_files(stage: &Stage, count: usize) {
    for entry in create_files(stage, count) {
        stage.run(rename(entry, stage.name(ROOT, 2)));
    }
    stage.rest();
}

fn is_look(message: Envelope) -> bool {
    matches!(message.body, Body::Peer(SetId(2), PeerCall::Look { .. }))
}

/// Cuts the power of set 0, and holds its scan after so many names.
fn hold_scan(stage: &Stage, names: usize) -> Rule {
    let rule = hold_after(stage, names, is_look);
    for node in stage.in_sync(0) {
        stage.lose_power(node, Kept::Nothing);
        stage.boot(node);
    }
    stage.until_caught(rule);
    rule
}

/// The names that the scan checks after a fault near the end of its second pass.
fn looks_after((replicas, fault): Fault, size: usize) -> usize {
    play(scenario(3, replicas), |stage| {
        create_claimed_files(stage, size);
        let last = hold_scan(stage, 2 * size - 4);
        stage.until(|| stage.in_sync(0).len() == replicas);
        assert!(job(stage, JobKind::RecoveryScan).unwrap().objects > size as u64);
        stage.sync_disks();
        fault(stage);
        let looks = counter(stage, is_look);
        stage.discard(last);
        stage.rest();
        assert!(!has_position(stage, SCAN_XATTR));
        looks()
    })
}

#[test]
fn an_interrupted_scan_repeats_only_its_last_names() {
    let looks = [RESTART, FAILOVER, PARTITION].map(|fault| [20, 80].map(|size| looks_after(fault, size)));
    eprintln!("names checked after each fault: {looks:?}");
    assert!(looks.as_flattened().iter().all(|count| (1..=REPEATED_MAX + 4).contains(count)));
}

#[test]
fn a_scan_that_resumes_right_after_a_repair_knows_that_it_needs_another_pass() {
    play_unchecked(volume(1, 1), |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let (volume, now) = (stage.process(0).server().unwrap().volume, stage.cluster.clock.now());
        let wrong = vec![Step::TouchDir { gfid: dir.gfid.0, subdirs: Some(3) }];
        volume.lock().set(SetId(0)).unwrap().commit(None, now, wrong, Default::default()).unwrap();
        let life = volume.lock().set(SetId(0)).unwrap().life();
        let site = Site { volume: &volume, set: SetId(0) };
        let resume = || SetScan::resume(site, life, Some(Checkpoints::new(SCAN_XATTR, &stage.map(), &0u64)));
        let mut scan = resume();
        scan.begin_next_pass();
        while !scan.has_repaired() {
            assert!(scan.has_work());
            stage.block_on(scan.turn()).unwrap();
        }
        assert!(resume().has_repaired());
    });
}

#[test]
fn another_power_loss_starts_the_scan_again() {
    let on_both: Fault = (2, |stage| {
        (0..2).for_each(|node| _ = stage.lose_power(node, Kept::Nothing));
        (0..2).for_each(|node| stage.boot(node));
    });
    assert!([OWN_POWER_LOSS, on_both].into_iter().all(|fault| looks_after(fault, 20) >= 39));
}

#[test]
fn a_name_in_doubt_does_not_wait_for_the_scan_to_reach_it() {
    play(scenario(3, 1), |stage| {
        create_claimed_files(stage, 30);
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let [old, first, taken] = stage.names(dir, [0, 1, 0]);
        let [stale, file] = [old, first].map(|entry| stage.create(entry));
        stage.run(rename(first, taken));
        stage.rest();
        // As if the power loss had undone the removal of the name's former file.
        stage.plant(0, Step::Move { gfid: stale.gfid.0, from: place(old), to: place(taken), replaced: None });
        stage.sync_disks();
        hold_scan(stage, 0);
        stage.run_flushes(true);
        let finds = stage.begin(0, lookup(taken));
        stage.sleep(3_000);
        assert!(!finds.waits() && stage.needs_scan(0));
        assert_eq!(found(stage, &finds), Ok(file));
    });
}

#[test] // PROTOCOL 28
fn subdirectories_are_counted_exactly_while_they_change() {
    use brickfs_set::directories::subdir_count::SubdirCount;
    for (sets, error) in [(1, 0), (1, 3), (2, 0), (2, 3)] {
        play(volume(sets, 1), |stage| {
            let dir = stage.mkdir(stage.name(ROOT, 0));
            let mut names = stage.names(dir, [0; 8]);
            names.sort_by_key(|entry| entry.1);
            names.iter().for_each(|entry| _ = stage.mkdir(*entry));
            let (volume, now) = (stage.process(0).server().unwrap().volume, stage.cluster.clock.now());
            let wrong = vec![Step::TouchDir { gfid: dir.gfid.0, subdirs: Some(8 + error) }];
            volume.lock().set(SetId(0)).unwrap().commit(None, now, wrong, Default::default()).unwrap();
            let count = SubdirCount::begin(volume.lock().set(SetId(0)).unwrap(), dir.gfid).unwrap();
            let add = |entry: &Entry| count.add(volume.lock().set(SetId(0)).unwrap(), entry.1.into()).unwrap();
            names[..3].iter().for_each(add);
            let [a, b, _, d, e, f, g, _] = names;
            let outside = stage.name(ROOT, 0);
            _ = [rmdir(a), rename(d, a), rename(b, e), rmdir(f), mkdir(f), rename(g, outside)]
                .map(|fop| stage.run(fop));
            names[3..].iter().for_each(add);
            assert_eq!(count.finish(volume.lock().set(SetId(0)).unwrap(), now), Ok(error > 0));
            assert_eq!(stage.run(stat(dir)).attr.unwrap().nlink, 2 + 5);
        });
    }
}

#[test]
fn a_check_of_striped_files_outlasts_a_switchover() {
    play(Scenario { stripe: 2, ..scenario(2, 2) }, |stage| {
        let volume = stage.process(0).server().unwrap().volume;
        // Node 0 asks the former primary until it gets the new map.
        let late = stage.hold(|message| matches!(message.body, Body::Map(_)) && message.to == Host::Node(0));
        stage.promote(1, 2);
        stage.settle();
        let release = async {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            stage.cluster.rules.end(late, true);
        };
        let check = brickfs_volume::stripes::inquiry::check(&volume);
        let (faults, ()) = stage.block_on(futures::future::join(check, release));
        assert!(faults.is_empty(), "{faults:?}");
    });
}
