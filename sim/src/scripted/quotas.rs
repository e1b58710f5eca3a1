//! The limits and boundaries of quotas, and tagging under renames and crashes. The oracle recounts after each script.

use super::support::*;
use crate::manager;
use brickfs_cluster::command::Command;
use brickfs_common::fop::{Making, RenameFlags, WriteFlags};
use brickfs_common::jobs::JobKind;
use brickfs_common::quota::{Limits, QuotaAction};
use brickfs_records::stripe_record::{Intent, Record};
use brickfs_set::quotas::lost;
use brickfs_volume::quotas::calls::{Call, Reply};
use brickfs_volume::stripes::pieces::Action;

const MIB: u64 = 1 << 20;

fn begin_quota(stage: &Stage, project: u32, dir: ObjectRef, bytes: Option<u64>, inodes: Option<u64>) {
    let attr = stage.run(Fop::GetAttr { object: dir }).attr.unwrap();
    stage.command(manager::quota(manager::set_quota(project, &attr, Limits { bytes, inodes })));
}

pub fn set_quota(stage: &Stage, project: u32, dir: ObjectRef, bytes: Option<u64>, inodes: Option<u64>) {
    begin_quota(stage, project, dir, bytes, inodes);
    stage.rest();
}

fn allocate(object: ObjectRef, mode: i32, offset: u64, length: u64) -> Fop {
    Fop::Fallocate { object, mode, offset, length }
}

#[test]
fn a_full_quota_refuses_growth_and_allows_overwrites_and_removals() {
    for scenario in [volume(1, 1), volume(2, 2)] {
        play(scenario, |stage| {
            let outer = stage.mkdir((ROOT, "outer"));
            let inner = stage.mkdir((outer, "inner"));
            let file = stage.create((inner, "file"));
            stage.run(write(file, 0, &[1; 8_192]));
            set_quota(stage, 1, inner, Some(MIB), None);
            set_quota(stage, 2, outer, Some(8_192), Some(3));
            assert_eq!(stage.call(write(file, 8_192, b"x")).err(), Some(Errno::EDQUOT));
            assert_eq!(stage.call(create((inner, "more"))).err(), Some(Errno::EDQUOT));
            let beyond_end = allocate(file, libc::FALLOC_FL_KEEP_SIZE, 8_192, 1);
            assert_eq!(stage.call(beyond_end).err(), Some(Errno::EOPNOTSUPP));
            _ = [write(file, 1, b"x"), truncate(file, 0), write(file, 0, b"x"), truncate(file, MIB)]
                .map(|it| stage.run(it));
            stage.run(write(file, 4_096, b"x"));
            assert_eq!(stage.call(write(file, 8_192, b"x")).err(), Some(Errno::EDQUOT));
            stage.run(unlink((inner, "file")));
            stage.create((inner, "more"));
        });
    }
}

#[test]
fn sets_that_grow_at_once_stay_within_their_slack() {
    play(volume(4, 1), |stage| {
        let dir = stage.mkdir((ROOT, "dir"));
        let files = stage.names(dir, [0, 1, 2, 3]).map(|entry| stage.create(entry));
        set_quota(stage, 1, dir, Some(10 * MIB), None);
        let granted = |step: u64, count: u64| {
            let start = |nth: u64| files.map(|file| stage.begin(nth as usize % 2, allocate(file, 0, nth * step, step)));
            let calls: Vec<Op> = (0..count).flat_map(start).collect();
            let errors: Vec<Errno> = calls.iter().filter_map(|call| stage.errno(call)).collect();
            assert!(errors.iter().all(|errno| *errno == Errno::EDQUOT), "{errors:?}");
            files.iter().for_each(|file| _ = stage.run(truncate(*file, 0)));
            (calls.len() - errors.len()) as u64 * step
        };
        assert!((10 * MIB..=14 * MIB).contains(&granted(MIB / 4, 40)));
        assert!(granted(6 * MIB, 1) <= 6 * MIB);
        stage.run(allocate(files[0], 0, 0, 10 * MIB));
    });
}

#[test]
fn renames_and_links_stay_within_a_quota() {
    play(volume(2, 1), |stage| {
        let dir = stage.mkdir((ROOT, "dir"));
        let (inside, outside) = (stage.names(dir, [0, 1]), stage.names(ROOT, [0, 1]));
        let file = stage.create(inside[0]);
        stage.create(outside[1]);
        set_quota(stage, 1, dir, Some(MIB), None);
        let crossings = [rename(inside[0], outside[0]), rename(outside[1], inside[1]), link(file, outside[0])];
        for fop in crossings.into_iter().chain([exchange(inside[0], outside[1])]) {
            assert_eq!(stage.call(fop).err(), Some(Errno::EXDEV));
        }
        _ = [rename(inside[0], inside[1]), rename((ROOT, "dir"), (ROOT, "moved"))].map(|fop| stage.run(fop));
        stage.command(manager::quota(QuotaAction::Remove { project: 1 }));
        stage.rest();
        stage.run(rename(inside[1], outside[0]));
    });
}

#[test]
fn objects_that_are_renamed_during_tagging_end_in_the_right_quota_despite_a_crash() {
    for crashes in [false, true] {
        play(volume(2, 1), |stage| {
            let top = stage.mkdir((ROOT, "top"));
            let (leaving, outside) = (stage.name(top, 1), stage.name(ROOT, 1));
            let late = stage.mkdir(stage.name(top, 1));
            let hidden = stage.name(late, 1);
            _ = [stage.create(leaving), stage.create(stage.name(stage.mkdir(hidden), 0))];
            let visit =
                stage.hold(peer!(Quota(call) if matches!(**call, Call::TagDirectory { dir, .. } if dir == late.gfid)));
            begin_quota(stage, 1, top, Some(MIB), None);
            stage.until_caught(visit);
            _ = [rename(leaving, outside), rename(hidden, stage.name(top, 1))].map(|fop| stage.run(fop));
            if crashes {
                stage.restart(1);
            }
            stage.release(visit);
            stage.rest();
            assert_eq!(stage.stat(outside).unwrap().project, 0);
        });
    }
}

#[test]
fn a_set_that_is_down_does_not_stop_the_others() {
    play(volume(2, 1), |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let files = stage.names(dir, [0, 1]).map(|entry| stage.create(entry));
        set_quota(stage, 1, dir, Some(8_192), None);
        _ = [write(files[1], 0, b"x"), write(files[0], 0, b"x")].map(|fop| stage.run(fop));
        stage.kill(1);
        assert_eq!(stage.call(write(files[0], 4_096, b"x")).err(), Some(Errno::EDQUOT));
        _ = [truncate(files[0], 0), write(files[0], 0, b"x")].map(|fop| stage.run(fop));
    });
}

#[test]
fn a_file_with_two_names_reaches_the_inner_of_two_quotas_that_are_set_together() {
    play(volume(1, 1), |stage| {
        let dir = stage.mkdir((stage.mkdir((ROOT, "outer")), "inner"));
        stage.run(link(stage.create((dir, "one")), (dir, "other")));
        let attr = stage.run(Fop::GetAttr { object: dir }).attr.unwrap();
        let close =
            stage.lose(|it| matches!(it.body, Body::Command(Command::Quota { action: QuotaAction::Close { .. }, .. })));
        begin_quota(stage, 1, ROOT, Some(MIB), None);
        stage.until_caught(close);
        // The operator has looked at the directory before the round tagged it.
        stage.command(manager::quota(manager::set_quota(2, &attr, Limits { bytes: Some(MIB), inodes: None })));
        stage.settle();
        stage.release(close);
        stage.rest();
        assert_eq!(stage.stat((dir, "one")).unwrap().project, 2);
    });
}

#[test]
fn a_request_that_the_inner_quota_refuses_reserves_nothing_of_the_outer_one() {
    play(volume(2, 1), |stage| {
        let inner = stage.mkdir((ROOT, "inner"));
        let (greedy, other) = (stage.create(stage.name(inner, 0)), stage.create(stage.name(ROOT, 1)));
        set_quota(stage, 1, ROOT, Some(10 * MIB), None);
        set_quota(stage, 2, inner, Some(MIB), None);
        assert_eq!(stage.call(allocate(greedy, 0, 0, 9 * MIB)).err(), Some(Errno::EDQUOT));
        stage.run(allocate(other, 0, 0, 5 * MIB));
    });
}

#[test]
fn a_file_without_a_name_starts_no_round_and_passes_to_the_outer_quota() {
    play(volume(2, 1), |stage| {
        let inner = stage.mkdir((ROOT, "inner"));
        set_quota(stage, 1, ROOT, Some(MIB), None);
        set_quota(stage, 2, inner, Some(MIB), None);
        let step = stage.cluster.manager.volume().quotas.step;
        let file = object_of(stage.run(make(inner, "unnamed", Making::UnnamedFile)).attr.unwrap());
        stage.sleep(1_000);
        assert_eq!(stage.cluster.manager.volume().quotas.step, step);
        stage.command(manager::quota(QuotaAction::Remove { project: 2 }));
        stage.until(|| !stage.cluster.manager.volume().quotas.needs_round());
        assert_eq!(stage.call(allocate(file, 0, 0, 2 * MIB)).err(), Some(Errno::EDQUOT));
        stage.run(link(file, (inner, "named")));
    });
}

#[test]
fn a_file_that_has_only_names_outside_a_removed_quota_passes_to_their_quota() {
    play(volume(1, 1), |stage| {
        let inner = stage.mkdir((ROOT, "inner"));
        stage.run(link(stage.create((inner, "file")), (stage.mkdir((ROOT, "other")), "link")));
        for (project, dir) in [(1, ROOT), (2, inner)] {
            begin_quota(stage, project, dir, Some(MIB), None);
            stage.until(|| !stage.cluster.manager.volume().quotas.needs_round());
        }
        stage.run(unlink((inner, "file")));
        stage.command(manager::quota(QuotaAction::Remove { project: 2 }));
    });
}

#[test]
fn steady_renames_into_a_new_quota_do_not_keep_its_boundary_open() {
    play(volume(2, 1), |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let (outside, inside) = (stage.name(ROOT, 0), stage.name(dir, 0));
        let visit = |mut passing: usize| {
            let is_visit = peer!(Quota(call) if matches!(**call, Call::TagEntries { .. }));
            stage.hold(move |it| is_visit(it) && std::mem::take(&mut passing) == 0)
        };
        let mut held = visit(0);
        begin_quota(stage, 1, dir, Some(MIB), None);
        // Each visit of the directory is followed by another rename.
        let is_closed = |_| {
            stage.until_caught(held);
            stage.create(outside);
            let moving = stage.start(rename(outside, inside));
            stage.settle();
            let waits = moving.waits();
            // The new rule sees the released call first.
            let next = if waits { held } else { visit(1) };
            stage.release(std::mem::replace(&mut held, next));
            waits.then(|| stage.errno(&moving))
        };
        assert_eq!((0..10).find_map(is_closed), Some(Some(Errno::EXDEV)));
    });
}

#[test]
fn a_whiteout_needs_an_inode() {
    play(volume(1, 1), |stage| {
        stage.create((ROOT, "old"));
        set_quota(stage, 1, ROOT, None, Some(1));
        let flags = RenameFlags { whiteout: true, ..RenameFlags::default() };
        assert_eq!(stage.call(rename_with((ROOT, "old"), (ROOT, "new"), flags)).err(), Some(Errno::EDQUOT));
        stage.run(rename((ROOT, "old"), (ROOT, "new")));
    });
}

#[test]
fn a_rename_inside_a_new_quota_waits_for_the_last_directories_to_be_tagged() {
    play(volume(2, 1), |stage| {
        let (top, outside) = (stage.mkdir(stage.name(ROOT, 0)), stage.name(ROOT, 1));
        let (late, file) = (stage.mkdir(outside), stage.name(top, 1));
        stage.create(file);
        let close =
            stage.hold(|it| matches!(it.body, Body::Command(Command::Quota { action: QuotaAction::Close { .. }, .. })));
        begin_quota(stage, 1, top, Some(MIB), None);
        stage.until_caught(close);
        stage.run(rename(outside, stage.name(top, 1)));
        let visit = stage.hold(peer!(Quota(call) if matches!(**call, Call::TagEntries { .. })));
        stage.release(close);
        stage.until_caught(visit);
        let moving = start_waiting(stage, rename(file, stage.name(late, 1)));
        stage.release(visit);
        assert_eq!(stage.errno(&moving), None);
    });
}

#[test]
fn an_append_to_a_part_finds_the_room_that_was_freed_after_a_refusal() {
    play(Scenario { stripe: 2, ..volume(2, 1) }, |stage| {
        let dir = stage.mkdir((ROOT, "dir"));
        let [log, filler] = stage.names(dir, [0, 0]).map(|entry| stage.create(entry));
        _ = [write(filler, 0, &[1; 8_192]), truncate(log, manager::BLOCK_BYTES + 4_096)].map(|fop| stage.run(fop));
        set_quota(stage, 1, dir, Some(8_192), None);
        let flags = WriteFlags { append: true, ..WriteFlags::default() };
        let append = || stage.call(Fop::Write { object: log, offset: 0, data: "x".into(), flags }).err();
        assert_eq!(append(), Some(Errno::EDQUOT));
        stage.run(truncate(filler, 0));
        assert_eq!(append(), None);
    });
}

#[test]
fn a_repeated_round_tags_the_parts_of_a_file_that_is_renamed_out_of_its_way() {
    play(Scenario { stripe: 2, ..volume(2, 1) }, |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 1));
        let (old, new) = (stage.name(dir, 0), stage.name(ROOT, 0));
        let file = stage.create(old);
        stage.run(truncate(file, manager::BLOCK_BYTES + 1));
        stage.run(write(stage.map().stripes.unwrap().piece(file, 1), 0, b"x"));
        let tag = stage.lose(peer!(Stripe(call) if matches!(call.action, Action::Tag { .. })));
        begin_quota(stage, 1, ROOT, Some(MIB), None);
        stage.run_flushes(true);
        stage.until_caught(tag);
        stage.kill(0);
        stage.discard(tag);
        let visit =
            stage.hold(peer!(Quota(call) if matches!(**call, Call::TagDirectory { dir: it, .. } if it == dir.gfid)));
        stage.boot(0);
        stage.until_caught(visit);
        stage.run(rename(old, new));
        stage.release(visit);
    });
}

#[test]
fn a_repeated_round_has_forgotten_resizes_completed() {
    play(Scenario { stripe: 2, ..volume(2, 1) }, |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 1));
        // There are more files than the round visits at once, so their directory comes later.
        let files = stage.names(dir, [0; 20]).map(|entry| stage.create(entry));
        let intent = Some(Intent { size: 0, mtime: Default::default() });
        for file in files {
            stage.plant(0, Record { number: 1, intent, ..Record::default() }.step(file.gfid).unwrap());
        }
        stage.boot(0);
        let visit = stage.lose(peer!(Quota(call) if matches!(**call, Call::TagDirectory { .. })));
        begin_quota(stage, 1, ROOT, Some(MIB), None);
        stage.run_flushes(true);
        stage.until_caught(visit);
        stage.kill(0);
        stage.discard(visit);
        stage.boot(0);
    });
}

#[test]
fn a_replaced_primary_does_not_give_new_parts_their_former_project() {
    play(Scenario { stripe: 2, nodes: 3, ..volume(2, 2) }, |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 1));
        let file = stage.create(stage.name(dir, 0));
        set_quota(stage, 1, ROOT, Some(MIB), None);
        let look = stage.hold(|it| {
            let is_look = peer!(Stripe(call) if matches!(call.action, Action::Look));
            it.from == Host::Node(0) && is_look(it)
        });
        let widening = start_waiting(stage, truncate(file, manager::BLOCK_BYTES + 1));
        stage.until_caught(look);
        stage.process(0).pause();
        stage.until(|| stage.primary(0) != 0);
        begin_quota(stage, 2, dir, Some(MIB), None);
        stage.run_flushes(true);
        stage.until(|| !stage.cluster.manager.volume().quotas.needs_round());
        stage.release(look);
        stage.process(0).resume();
        assert_eq!(stage.errno(&widening), None);
    });
}

#[test]
fn no_call_of_the_tagging_lists_more_of_a_larger_directory() {
    let most_listed = [20, 80].map(|count| {
        play(volume(1, 1), |stage| {
            let dir = stage.mkdir((ROOT, "dir"));
            (0..count).for_each(|number| _ = stage.create((dir, &number.to_string())));
            set_quota(stage, 1, dir, Some(MIB), None);
            let (step, mut next, mut most) = (stage.cluster.manager.volume().quotas.step, Some(Vec::new()), 0);
            while let Some(after) = next {
                stage.take_counts(0);
                let reply = stage.ask(0, PeerCall::Quota(Call::TagEntries { step, dir: dir.gfid, after }.into()));
                let Ok(brickfs_volume::PeerReply::Quota(reply)) = reply else { panic!("{reply:?}") };
                let Reply::Next(after) = *reply else { panic!("{reply:?}") };
                (next, most) = (after, most.max(stage.take_counts(0).entries));
            }
            most
        })
    });
    assert!(most_listed.iter().all(|most| (1..20).contains(most)), "{most_listed:?}");
}

#[test]
fn a_replica_that_has_only_missed_changes_is_not_counted_again() {
    let [small, large] = [10, 100].map(|count| {
        play(volume(1, 3), |stage| {
            let dir = stage.mkdir((ROOT, "dir"));
            (0..count).for_each(|number| _ = stage.create((dir, &number.to_string())));
            set_quota(stage, 1, dir, Some(MIB), None);
            stage.sleep(15_000);
            stage.partition(&[Host::Node(2)]);
            stage.run(write(stage.create((stage.mkdir((dir, "sub")), "new")), 0, b"data"));
            stage.run(unlink((dir, "0")));
            assert_eq!(stage.in_sync(0).len(), 2);
            stage.take_counts(2);
            stage.reconnect();
            stage.until(|| stage.in_sync(0).len() == 3);
            stage.sleep(5_000);
            stage.take_counts(2).entries
        })
    });
    assert!(large < small + 45, "{small} and {large} directory entries");
}

#[test]
fn a_recovery_scan_that_waits_for_the_tagging_is_not_failing() {
    play(volume(2, 1), |stage| {
        let top = stage.mkdir(stage.name(ROOT, 1));
        stage.create(stage.name(top, 1));
        let visit = stage.hold(peer!(Quota(call) if matches!(**call, Call::TagEntries { .. })));
        begin_quota(stage, 1, top, Some(MIB), None);
        stage.until_caught(visit);
        stage.scan(1);
        stage.sleep(90_000);
        let volume = stage.process(1).server().unwrap().volume;
        let jobs = volume.lock().brick(SetId(1)).unwrap().jobs().clone();
        let scan = || jobs.list().into_iter().find(|job| job.kind == JobKind::RecoveryScan);
        assert_eq!(scan().map(|job| job.failing), Some(false));
        stage.release(visit);
        stage.run_flushes(true);
        stage.until(|| scan().is_none());
    });
}

#[test]
fn names_outside_a_quota_can_be_linked_and_the_last_one_releases_the_file() {
    for dentry_set in [0, 1] {
        play(volume(2, 1), |stage| {
            let [data, backup] = ["data", "backup"].map(|name| stage.mkdir((ROOT, name)));
            let (inside, [first, second]) = (stage.name(data, 0), stage.names(backup, [dentry_set; 2]));
            let file = stage.create(inside);
            stage.run(link(file, first));
            set_quota(stage, 1, data, Some(MIB), None);
            stage.restart(0);
            _ = [link(file, second), unlink(second), unlink(inside)].map(|fop| stage.run(fop));
            stage.restart(0);
            stage.stat(first).unwrap();
            _ = [link(file, second), unlink(second)].map(|fop| stage.run(fop));
            stage.rest();
            stage.stat(first).unwrap();
            stage.rest();
            assert_eq!(stage.run(link(file, second)).attr.unwrap().project, 0);
            assert_eq!(stage.call(link(file, inside)).err(), Some(Errno::EXDEV));
        });
    }
}

#[test]
fn a_sparse_file_that_is_tagged_counts_its_data_and_only_its_holes_need_room() {
    play(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "image"));
        (0..10).for_each(|nth| _ = stage.run(write(file, nth * 8_192, b"x")));
        set_quota(stage, 1, ROOT, Some(11 * 4_096), None);
        stage.run(write(file, 0, &[1; 12_288]));
        assert_eq!(stage.call(write(file, 12_288, b"x")).err(), Some(Errno::EDQUOT));
        stage.run(allocate(file, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, 0, 4_096));
        stage.run(write(file, 12_288, b"x"));
    });
}

#[test]
fn a_lost_limit_is_reported_after_a_restart_and_returns_with_its_path() {
    play(volume(2, 1), |stage| {
        let entry = stage.name(ROOT, 1);
        let (dir, limits) = (stage.mkdir(entry), Limits { bytes: Some(4_096), inodes: None });
        // The quota is not in the first turn of the watch.
        for project in [1, 2] {
            set_quota(stage, project, stage.mkdir(stage.name(ROOT, 0)), Some(MIB), None);
        }
        let path = format!("/{}", entry.1);
        stage.command(manager::quota(QuotaAction::Set {
            project: 3,
            root: dir.gfid,
            home: dir.home,
            path,
            parent: 0,
            limits,
        }));
        stage.rest();
        let reported = || {
            stage.process(0).server().and_then(|it| it.volume.lock().brick(SetId(0)).map(|it| lost::faults(it).len()))
        };
        stage.kill(1);
        stage.sleep(5_000);
        assert_eq!(reported(), Some(0));
        stage.boot(1);
        stage.run(rmdir(entry));
        stage.restart(0);
        stage.until(|| reported() == Some(1));
        let file = stage.create((stage.mkdir(entry), "file"));
        stage.until(|| reported() == Some(0));
        stage.rest();
        assert_eq!(stage.call(write(file, 0, &[1; 8_192])).err(), Some(Errno::EDQUOT));
    });
}

#[test]
fn a_file_is_linked_into_a_neighbouring_quota_only_if_it_has_a_name_there() {
    play(volume(1, 1), |stage| {
        let [data, backup, other] = ["data", "backup", "other"].map(|name| stage.mkdir((ROOT, name)));
        let file = stage.create((data, "file"));
        stage.run(link(file, (backup, "1")));
        for (project, dir) in [(1, data), (2, backup), (3, other)] {
            set_quota(stage, project, dir, Some(MIB), None);
        }
        assert_eq!(stage.call(link(file, (other, "1"))).err(), Some(Errno::EXDEV));
        _ = [link(file, (backup, "2")), unlink((backup, "1")), unlink((backup, "2"))].map(|fop| stage.run(fop));
    });
}
