//! Directories with copies on other sets: their removal, their renames, and the updates that their homes receive.

use super::support::*;
use brickfs_common::ids::TxId;
use brickfs_volume::rebalance::calls::Call as ElasticCall;

#[test] // N3; PROTOCOL 9
fn a_set_that_restarts_during_an_rmdir_accepts_no_child() {
    play_both(2, |stage| {
        let entry = stage.name(ROOT, 0);
        let dir = stage.mkdir(entry);
        copy_to(stage, dir, 1);
        let finish = hold_finish(stage);
        stage.run(rmdir(entry));
        stage.restart(1);
        let creates = stage.start(create(stage.name(dir, 1)));
        stage.release(finish);
        assert_eq!(stage.errno(&creates), Some(Errno::ESTALE));
    });
}

#[test] // N3; PROTOCOL 9, 26
fn the_parked_copy_of_a_removed_directory_accepts_no_child() {
    play(one_node(false), |stage| {
        let entry = stage.name(ROOT, 0);
        let dir = stage.mkdir(entry);
        copy_to(stage, dir, 1);
        stage.run(rmdir(entry));
        assert_eq!(stage.call(create(stage.name(dir, 1))).err(), Some(Errno::ESTALE));
    });
}

#[test] // PROTOCOL 7
fn an_rmdir_waits_for_a_name_that_is_held_in_its_directory() {
    play_both(2, |stage| {
        let entry = stage.name(ROOT, 0);
        let [a, b] = stage.names(stage.mkdir(entry), [1, 0]);
        stage.create(a);
        let finish = hold_finish(stage);
        stage.run(rename(a, b));
        let removes = stage.start(rmdir(entry));
        stage.release(finish);
        assert_eq!(stage.errno(&removes), Some(Errno::ENOTEMPTY));
    });
}

#[test] // PROTOCOL 9
fn a_directory_whose_former_parent_is_removed_is_not_stale() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 0]);
        let old = stage.name(stage.mkdir(a), 0);
        let dir = stage.mkdir(old);
        let describe = stage.hold(peer!(Describe { dir, .. } if *dir == old.0.gfid));
        let creates = stage.start(create(stage.name(dir, 1)));
        stage.run(rename(old, b));
        stage.run(rmdir(a));
        assert!(creates.waits());
        stage.release(describe);
        assert_eq!(stage.errno(&creates), None);
    });
}

/// Renames a new directory of set 0, and keeps its copy on set 1 from following. Returns a child on that set.
fn rename_without_follow(stage: &Stage, old: Entry, new: Entry) -> (Entry<'static>, Rule) {
    let child = stage.name(stage.mkdir(old), 1);
    stage.create(child);
    let follow = stage.hold(peer!(Follow { .. }));
    stage.start(rename(old, new));
    (child, follow)
}

#[test] // PROTOCOL 26 (a), (b)
fn a_new_directory_at_the_path_of_an_old_copy_gets_its_own_children() {
    play_both(2, |stage| {
        let old = stage.name(ROOT, 0);
        let (child, follow) = rename_without_follow(stage, old, (ROOT, "moved"));
        let other = stage.name(stage.mkdir(old), 1);
        stage.create(other);
        assert_eq!([child, (other.0, child.1)].map(|entry| stage.find(entry).err()), [None, Some(Errno::ENOENT)]);
        stage.release(follow);
        assert!(stage.find(child).is_ok() && stage.find(other).is_ok());
    });
}

#[test] // PROTOCOL 26 (c)
fn a_late_follow_changes_nothing() {
    play_both(2, |stage| {
        let late = stage.hold(peer!(Follow { to, .. } if to.name == b"moved"));
        let (child, follow) = rename_without_follow(stage, stage.name(ROOT, 0), (ROOT, "moved"));
        stage.start(rename((ROOT, "moved"), (ROOT, "again")));
        let other = stage.name(child.0, 1);
        stage.create(other);
        stage.release(follow);
        stage.release(late);
        assert_eq!(stage.brick(1).dir_handles[&child.0.gfid], (ROOT.gfid, b"again".to_vec()));
        assert!(stage.find(child).is_ok() && stage.find(other).is_ok());
    });
}

#[test] // N4; PROTOCOL 26
fn a_directory_is_moved_into_one_whose_old_copy_lies_below_it() {
    for is_exchange in [false, true] {
        play_both(2, |stage| {
            let [moved, old] = stage.names(ROOT, [0, 1]);
            let outer = stage.mkdir(old);
            let (child, follow) = rename_without_follow(stage, stage.name(outer, 0), moved);
            let new = if is_exchange { child } else { stage.name(child.0, 1) };
            let moves = stage.start(if is_exchange { exchange(old, new) } else { rename(old, new) });
            assert_eq!(stage.find(new), Ok(outer));
            stage.release(follow);
            assert_eq!((stage.errno(&moves), stage.find(moved)), (None, Ok(child.0)));
        });
    }
}

#[test] // PROTOCOL 28
fn a_lost_touch_is_repeated_also_after_a_restart() {
    for restarts in [false, true] {
        play_both(2, |stage| {
            let [a, b] = stage.names(stage.mkdir(stage.name(ROOT, 0)), [1, 1]);
            let touch = stage.lose(peer!(Touch { .. }));
            // After the create, the mkdir is no longer the last effect in the log.
            for fop in [mkdir(a), create(b)] {
                stage.start(fop).abandon();
                if restarts {
                    stage.restart(1);
                }
            }
            // The oracle checks the parent's link count.
            stage.release(touch);
        });
    }
}

#[test] // PROTOCOL 28
fn a_call_does_not_wait_for_the_touches_of_later_calls() {
    play_both(2, |stage| {
        let touches = [1, 2].map(|count| stage.hold(peer!(Touch { subdirs, .. } if *subdirs == Some(count))));
        let [first, _] = stage.names(ROOT, [1, 1]).map(|entry| stage.start(mkdir(entry)));
        stage.release(touches[0]);
        assert!(!first.waits() && stage.errno(&first).is_none());
        stage.release(touches[1]);
    });
}

#[test] // PROTOCOL 28
fn after_a_restart_a_home_learns_of_a_change_that_was_not_the_last_one() {
    play(volume(2, 1), |stage| {
        let entries = stage.names(ROOT, [0, 1]);
        let dirs = entries.map(|entry| stage.mkdir(entry));
        stage.create(stage.name(dirs[0], 1));
        stage.rest();
        let before = stage.stat(entries[0]).unwrap().mtime;
        stage.kill(0);
        _ = dirs.map(|dir| stage.create(stage.name(dir, 1)));
        stage.restart(1);
        stage.restart(0);
        stage.pass_barrier(0..2);
        assert!(stage.stat(entries[0]).unwrap().mtime > before);
    });
}

/// Two renames move two directories into each other. The first has the volume's rename lock and is about to commit when
/// the node that keeps the lock restarts. The second starts after that.
pub fn opposite_renames(stage: &Stage) -> ([Op; 2], Rule) {
    let [a, b] = stage.names(ROOT, [1, 2]);
    let [in_a, in_b] = [a, b].map(|entry| stage.name(stage.mkdir(entry), 2));
    stage.mkdir(in_b);
    // The directory that is replaced is closed last, and at its home first.
    let close = stage.hold(peer!(Prepare { items, .. } if items.iter().any(|it| matches!(it, Item::Close { .. }))));
    let first = start_waiting(stage, rename(a, in_b));
    stage.restart(0);
    ([first, stage.start(rename(b, in_a))], close)
}

#[test] // N4; PROTOCOL 25
fn the_rename_lock_survives_a_restart_of_the_node_that_keeps_it() {
    play(volume(3, 1), |stage| {
        let (ops, close) = opposite_renames(stage);
        assert!(ops[1].waits(), "both renames have the lock");
        stage.release(close);
        assert_eq!(ops.map(|op| stage.errno(&op)), [None, Some(Errno::EINVAL)]);
    });
}

#[test] // PROTOCOL 7, 25
fn the_rename_lock_of_a_dead_coordinator_is_released() {
    play_both(3, |stage| {
        let (ops, close) = opposite_renames(stage);
        stage.kill(1);
        stage.release(close);
        stage.restart(1);
        assert_eq!(ops.iter().filter_map(|op| stage.errno(op)).collect::<Vec<_>>(), [Errno::EINVAL]);
    });
}

#[test] // N4; PROTOCOL 25
fn the_check_for_cycles_waits_for_the_second_half_of_an_exchange() {
    play_both(3, |stage| {
        let parents = stage.names(ROOT, [0, 0]);
        let entries = [0, 1].map(|nth| stage.name(stage.mkdir(parents[nth]), 1 + nth as u16));
        let dirs = entries.map(|entry| stage.mkdir(entry));
        // The finish moves the directory with the higher gfid.
        let last = usize::from(dirs[0].gfid < dirs[1].gfid);
        stop_settling(stage);
        let finish = stage.hold(body!(Peer(to, PeerCall::Finish { .. }) if to == dirs[last].home));
        stage.run(exchange(entries[0], entries[1]));
        let moves = stage.start(rename(parents[1 - last], (dirs[last], "below")));
        stage.release(finish);
        assert_eq!(stage.errno(&moves), Some(Errno::EINVAL));
        assert_eq!(stage.find(parents[1 - last]), Ok(entries[1 - last].0));
    });
}

#[test] // N4; PROTOCOL 20, 25
fn a_cycle_is_refused_also_after_a_restart() {
    play_both(2, |stage| {
        let inner = (stage.mkdir((ROOT, "dir")), "inner");
        assert_eq!(stage.call(rename((ROOT, "dir"), (stage.mkdir(inner), "dir"))).err(), Some(Errno::EINVAL));
        (0..2).for_each(|node| stage.restart(node));
        assert_eq!(stage.call(exchange((ROOT, "dir"), inner)).err(), Some(Errno::EINVAL));
    });
}

#[test] // PROTOCOL 7
fn a_former_primary_cannot_take_locks_on_its_own_set() {
    play_both(2, |stage| {
        let (coordinator, tx, items) = (SetId(0), TxId([7; 16]), vec![Item::Close { gfid: [9; 16] }]);
        let prepare = PeerCall::Prepare { tx, coordinator, items, is_patient: false };
        for call in [prepare, PeerCall::LockRenames { tx, coordinator }] {
            assert!(stage.ask(0, call).is_err_and(|stop| stop.is_retry()));
        }
        assert!(stage.ask(0, PeerCall::LockRenames { tx, coordinator: SetId(1) }).is_ok());
    });
}

#[test]
fn a_slow_reader_has_a_directory_read_only_once() {
    play(volume(1, 1), |stage| {
        let (directory, mut after, mut listed) = (stage.mkdir((ROOT, "dir")), 0, 0);
        (0..40).for_each(|number| _ = stage.create((directory, &number.to_string())));
        for _ in 0..4 {
            stage.sleep(6_000);
            stage.take_counts(0);
            let page = stage.run(Fop::ReadDir { directory, after, limit: 5, plus: false }).result;
            let Ok(brickfs_common::fop::Answer::Entries { entries, .. }) = page else { panic!("{page:?}") };
            (after, listed) = (entries.last().unwrap().cookie, listed + stage.take_counts(0).entries);
        }
        assert!((40..80).contains(&listed), "{listed}");
    });
}

#[test] // PROTOCOL 28
fn the_link_count_is_right_as_soon_as_the_subdirectories_have_moved() {
    // The parent stays, or moves with its subdirectories.
    for parent_set in [0, 1] {
        play(volume(3, 1), |stage| {
            let entry = stage.name(ROOT, parent_set);
            let children = stage.names(stage.mkdir(entry), [1; 8]);
            children.iter().for_each(|child| _ = stage.mkdir(*child));
            stage.rest();
            let prepares = stage.hold(peer!(Elastic(call) if matches!(**call, ElasticCall::Hold { .. })));
            stage.run_flushes(true);
            stage.start_rebalance(&[1]);
            stage.until_caught(prepares);
            // A barrier would report the counts too.
            stage.run_flushes(false);
            stage.release(prepares);
            stage.sleep(3_000);
            assert!(children.iter().all(|child| stage.find(*child).unwrap().home != SetId(1)));
            assert_eq!(stage.stat(entry).unwrap().nlink, 10);
            stage.commit_removal(&[1]);
        });
    }
}
