//! A disk keeps only the first part of a name operation in a power loss. The tests try every such part (PROTOCOL 8).

use super::support::*;
use brickfs_set::admission::rules;
use brickfs_set::commit::Change;
use brickfs_set::{SetEngine, Stop};
use brickfs_volume::rebalance::calls::Call;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// For each state that the disk of `node` can have after `change`, boots the node with it and runs `check`. `data` says
/// whether the effect log survives. Returns the number of states.
fn each_state<T>(
    scenario: Scenario,
    (node, data): (usize, bool),
    change: impl Fn(&Stage) -> T,
    mut check: impl FnMut(&Stage, T),
) -> usize {
    1 + each_in_turn(|changes| {
        play(scenario.clone(), |stage| {
            let changed = change(stage);
            let has_more = stage.lose_power(node, Kept::Part { changes, data });
            stage.boot(node);
            check(stage, changed);
            has_more
        })
    })
}

/// Looks names up once the sets have settled their transactions. Before that, an undo can come between two lookups.
fn find_all<const N: usize>(stage: &Stage, entries: [Entry; N]) -> [Result<ObjectRef, Errno>; N] {
    stage.settle();
    entries.map(|entry| stage.find(entry))
}

fn lose_power_after_rename(node: usize) {
    for (barriers, data) in (0..3).flat_map(|barriers| [(barriers, false), (barriers, true)]) {
        let change = |stage: &Stage| {
            let entries = stage.names(ROOT, [1, 2]);
            let files = entries.map(|entry| Ok(stage.create(entry)));
            stage.sync_disks();
            stage.run(rename(entries[0], entries[1]));
            (0..barriers).for_each(|_| stage.pass_barrier(0..3));
            (entries, files)
        };
        each_state(volume(3, 1), (node, data), change, |stage, (entries, before)| {
            let found = find_all(stage, entries);
            assert!(found == before || found == [Err(Errno::ENOENT), before[0]], "{barriers} barriers: {found:?}");
        });
    }
}

#[test] // N1, N2; case 2
fn the_home_loses_power_after_a_rename() {
    lose_power_after_rename(1);
}

#[test] // N1, N2; case 3
fn the_set_of_the_new_name_loses_power_after_a_rename() {
    lose_power_after_rename(2);
}

#[test] // N1, N2
fn a_rename_is_not_redone_before_the_lost_transaction_that_freed_its_name() {
    for (scenario, node) in [(volume(2, 1), 1), (one_node(true), 0)] {
        for (name_set, restarts) in [(0, false), (0, true), (1, false), (1, true)] {
            let change = |stage: &Stage| {
                let entries @ [a, b, target] = stage.names(ROOT, [0, 1, name_set]);
                let files = [a, b].map(|entry| stage.create(entry));
                stage.run(link(files[1], target));
                stage.rest();
                stage.run(rename(a, target));
                if restarts {
                    stage.restart(node);
                }
                stage.run(rename(b, target));
                (entries, files.map(Ok))
            };
            let states = each_state(scenario.clone(), (node, true), change, |stage, (entries, [other, file])| {
                let (found, none) = (find_all(stage, entries), Err(Errno::ENOENT));
                let allowed = [[other, file, file], [none, file, other], [none, none, file]];
                assert!(allowed.contains(&found), "set {name_set}, restarts: {restarts}: {found:?}");
            });
            assert!(states > 2);
        }
    }
}

#[test] // PROTOCOL 20
fn an_interrupted_create_in_the_middle_of_the_log_is_no_damage() {
    let change = |stage: &Stage| {
        stage.sync_disks();
        let entries = stage.names(ROOT, [0; 3]);
        (entries, entries.map(|entry| stage.create(entry)))
    };
    let states = each_state(volume(1, 1), (0, true), change, |stage, (entries, files)| {
        for (found, file) in find_all(stage, entries).into_iter().zip(files) {
            assert!(found == Ok(file) || found == Err(Errno::ENOENT), "{found:?}");
        }
        assert_eq!(stage.take_damage(0), Vec::<String>::new());
    });
    assert!(states > 6);
}

#[test] // PROTOCOL 20
fn a_write_to_a_file_whose_creation_was_torn_leaves_no_damage() {
    let change = |stage: &Stage| {
        let file = stage.create(stage.name(ROOT, 0));
        // The recovery scan waits for this node.
        stage.kill(1);
        file
    };
    let states = each_state(volume(2, 1), (0, false), change, |stage, file| {
        let errno = stage.call(write(file, 0, b"data")).err();
        assert!(matches!(errno, None | Some(Errno::ESTALE)), "{errno:?}");
        assert_eq!(stage.take_damage(0), Vec::<String>::new());
    });
    assert!(states > 3);
}

/// What happens to the object that has the new name.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Target {
    ReplacedFile,
    ReplacedDirectory,
    /// Its home coordinates.
    Exchanged,
}

/// An object of set 0, with a name of each set in turn, takes a name of `new_set` from an object of set 1.
fn rename_onto(target: Target, new_set: u16, node: usize) {
    for (old_set, data) in (0..3).flat_map(|set| [(set, false), (set, true)]) {
        let change = |stage: &Stage| {
            let [a, b, old, new] = stage.names(ROOT, [0, 1, old_set, new_set]);
            let is_dir = target == Target::ReplacedDirectory;
            let [other, moved] = if is_dir { [b, a].map(|it| stage.mkdir(it)) } else { create_ordered(stage, [b, a]) };
            _ = [rename(a, old), rename(b, new)].map(|fop| stage.run(fop));
            if is_dir {
                copy_to(stage, other, old_set);
            }
            stage.rest();
            stage.run(if target == Target::Exchanged { exchange(old, new) } else { rename(old, new) });
            ([old, new], [moved, other].map(Some))
        };
        let states = each_state(volume(3, 1), (node, data), change, |stage, (entries, [moved, other])| {
            let found = find_all(stage, entries).map(Result::ok);
            let allowed = [[moved, other], [other.filter(|_| target == Target::Exchanged), moved]];
            assert!(
                allowed.contains(&found),
                "{target:?}, sets {old_set} and {new_set}, node {node}, {data}: {found:?}"
            );
        });
        assert!(states > 2);
    }
}

#[test] // N1, N2
fn a_commit_that_is_rolled_back_restores_the_claim_that_it_dropped() {
    for nth in 0..2 {
        rename_onto(Target::ReplacedFile, 0, nth);
        rename_onto(Target::ReplacedDirectory, 0, nth);
        rename_onto(Target::Exchanged, nth as u16, 1);
    }
}

#[test] // N1, N3
fn a_set_that_kept_a_part_of_its_preparation_completes_an_exchange() {
    (0..2).for_each(|new_set| rename_onto(Target::Exchanged, new_set, 0));
}

#[test] // N2
fn a_restart_syncs_a_rename_before_later_effects_could_hide_its_loss() {
    let change = |stage: &Stage| {
        let [a, b, other] = stage.names(ROOT, [0, 1, 0]);
        let files = [a, b].map(|entry| stage.create(entry));
        stage.sync_disks();
        stage.run(rename(a, b));
        stage.restart(0);
        stage.run(link(files[0], other));
        ([a, b], files.map(Ok))
    };
    each_state(volume(2, 1), (0, true), change, |stage, (entries, [file, _])| {
        assert_eq!(find_all(stage, entries), [Err(Errno::ENOENT), file]);
    });
}

#[test] // N3; PROTOCOL 20, 26
fn a_directory_that_was_moving_is_found_before_the_recovery_scan() {
    for (is_exchange, node) in [(false, 1), (false, 0), (true, 1), (true, 0)] {
        let change = |stage: &Stage| {
            let [a, b, c] = stage.names(ROOT, [0; 3]);
            let dirs = [a, b].map(|entry| stage.mkdir(entry));
            let child = stage.name(dirs[0], 1);
            let file = stage.create(child);
            stage.sync_disks();
            stage.run(if is_exchange { exchange(a, b) } else { rename(a, c) });
            (dirs, child, file)
        };
        let states = each_state(volume(2, 1), (node, false), change, |stage, (dirs, child, file)| {
            // The scan waits for the outboxes.
            let outbox = stage.lose(peer!(Outbox { .. }));
            for dir in &dirs[..2 - node] {
                let attr = stage.ask(node as u16, PeerCall::GetAttr { gfid: dir.gfid });
                assert!(matches!(attr, Ok(PeerReply::Attr(Some(_)))), "exchange: {is_exchange}, node {node}: {attr:?}");
            }
            stage.until_caught(outbox);
            stage.release(outbox);
            assert_eq!(stage.find(child), Ok(file));
        });
        assert!(states > 3);
    }
}

#[test] // N3; PROTOCOL 19
fn the_scan_keeps_the_claims_of_a_directory_whose_handle_dangles() {
    let change = |stage: &Stage| {
        let [old, new, other] = stage.names(stage.mkdir(stage.name(ROOT, 0)), [0, 1, 1]);
        let file = stage.create(old);
        stage.run(rename(old, new));
        stage.rest();
        // This makes a copy of the directory, whose handle is written first.
        stage.create(other);
        (new, file)
    };
    let mut has_dangled = false;
    each_state(volume(2, 1), (1, false), change, |stage, (new, file)| {
        let (brick, dir) = (stage.brick(1), new.0.gfid);
        has_dangled |= brick.dir_handles.get(&dir).is_some_and(|spot| !brick.entries.contains_key(spot));
        stage.rest();
        assert_eq!(stage.find(new), Ok(file));
    });
    assert!(has_dangled);
}

/// Exchanges two synced files so that set 1 may be unable to redo its move after a power loss.
fn fragile_exchange(stage: &Stage, name_set: u16, is_blocked: bool) -> [ObjectRef; 2] {
    let [first, second, obstacle, b] = stage.names(ROOT, [0, 1, 1, name_set]);
    let (files, a) = (create_ordered(stage, [first, second]), stage.name(stage.mkdir(stage.name(ROOT, 0)), 0));
    _ = files.map(|file| stage.run(write(file, 0, b"data")));
    stage.run(rename(second, b));
    // Set 1 can lose the unlink that makes room for the exchange, or else its copy of the directory.
    if is_blocked {
        _ = [create(obstacle), rename(obstacle, a)].map(|fop| stage.run(fop));
    }
    stage.rest();
    assert_eq!(stage.call(unlink(a)).is_ok(), is_blocked);
    _ = [rename(first, a), exchange(a, b)].map(|fop| stage.run(fop));
    stage.sync_brick(0, 0);
    files
}

#[test] // N3
fn an_exchange_that_cannot_be_redone_loses_no_file_and_reports_no_damage() {
    for (name_set, is_blocked) in [(0, true), (1, true), (1, false)] {
        let change = |stage: &Stage| fragile_exchange(stage, name_set, is_blocked);
        each_state(one_node(false), (0, false), change, |stage, files| {
            // The oracle requires a name for each, which may be in `lost+found`.
            stage.rest();
            assert_eq!(files.map(|file| stage.read(file)), [b"data"; 2]);
        });
    }
}

/// Refuses all changes while the set asks for the transactions that it has lost, until it is switched off.
struct RefuseRedo(Stop, AtomicBool);

impl rules::Rule for RefuseRedo {
    fn check_change(&self, set: &mut SetEngine, _: &Change) -> rules::Verdict {
        if set.is_asking() && self.1.load(Relaxed) { Err(self.0.into()) } else { Ok(()) }
    }
}

/// Lets node 1 recover. If it has kept the record of a transaction, its changes are refused for a while.
fn refuse_redo_at_first(stage: &Stage, refusal: Stop) {
    let question = stage.lose(peer!(Outbox { .. }));
    stage.until(|| stage.process(1).server().is_some());
    let rule = Arc::new(RefuseRedo(refusal, true.into()));
    let volume = stage.process(1).server().unwrap().volume;
    volume.lock().bricks().filter(|set| !set.held().is_empty()).for_each(|set| set.add_rule(rule.clone()));
    stage.release(question);
    stage.sleep(10_000);
    rule.1.store(false, Relaxed);
    stage.rest();
}

#[test] // N3
fn a_lost_rename_is_redone_although_the_one_before_it_has_to_wait() {
    let change = |stage: &Stage| {
        let [first, second, third] = stage.names(ROOT, [0, 1, 1]);
        let file = stage.create(first);
        stage.rest();
        _ = [rename(first, second), rename(second, third)].map(|fop| stage.run(fop));
        (file, [first, second, third])
    };
    each_state(volume(2, 1), (1, false), change, |stage, (file, entries)| {
        refuse_redo_at_first(stage, Stop::UNAVAILABLE);
        assert_eq!(stage.take_damage(1), Vec::<String>::new());
        assert_eq!(find_all(stage, entries), [Err(Errno::ENOENT), Err(Errno::ENOENT), Ok(file)]);
    });
}

#[test] // N3
fn half_a_recorded_exchange_loses_no_file_if_its_redo_is_refused_at_first() {
    for refusal in [Stop::UNAVAILABLE, Errno::ENOSPC.into()] {
        each_state(
            volume(2, 1),
            (1, false),
            |stage| fragile_exchange(stage, 1, true),
            |stage, files| {
                refuse_redo_at_first(stage, refusal);
                // A redo that fails with an errno is reported.
                assert!(stage.take_damage(1).iter().all(|line| !refusal.is_retry() && line.contains("cannot replay")));
                assert_eq!(files.map(|file| stage.read(file)), [b"data"; 2]);
            },
        );
    }
}

#[test]
fn the_scan_deletes_the_handle_of_a_torn_directory_whose_name_a_file_has_taken() {
    let change = |stage: &Stage| {
        let entry = stage.name(ROOT, 0);
        stage.sync_disks();
        // The scan waits for the other set before it deletes any handle.
        let scan = stage.hold(peer!(Elastic(call) if matches!(**call, Call::Recount { .. })));
        stage.mkdir(entry);
        (entry, scan)
    };
    each_state(volume(2, 1), (0, false), change, |stage, (entry, scan)| {
        stage.until_caught(scan);
        assert!(matches!(stage.call(create(entry)), Ok(_) | Err(Errno::EEXIST)));
        stage.release(scan);
    });
}
