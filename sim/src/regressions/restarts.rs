//! A process dies, and its disk keeps everything.

use super::*;
use brickfs_common::attr::SetAttr;
use brickfs_common::ids::Gfid;
use brickfs_records::handover::HandoverStep;
use brickfs_replication::key::Key;
use brickfs_set::SetEngine;
use brickfs_set::admission::rules;
use brickfs_set::commit::Change;
use std::sync::Arc;

/// Kills a node at each of its system calls during the call that `prepare` returns. The node is back before it is evicted.
fn kill_at_each_call(scenario: Scenario, node: usize, prepare: impl Fn(&Stage) -> Fop) {
    let crashes = each_in_turn(|calls| {
        play(scenario.clone(), |stage| {
            let fop = prepare(stage);
            stage.crash_after(node, calls);
            let op = stage.start(fop);
            let has_crashed = !stage.is_up(node);
            stage.boot(node);
            stage.cancel_crash(node);
            assert_eq!(stage.errno(&op), None);
            has_crashed
        })
    });
    assert!(crashes > 1);
}

#[test] // PROTOCOL 20
fn a_replica_completes_the_transaction_step_that_a_kill_interrupted() {
    kill_at_each_call(Scenario { nodes: 3, ..volume(2, 2) }, 2, |stage| {
        let [old, new] = stage.names(ROOT, [0, 1]);
        stage.create(old);
        rename(old, new)
    });
}

#[test]
fn a_backup_that_has_restarted_and_rotated_its_log_still_completes_an_interrupted_step() {
    kill_at_each_call(Scenario { nodes: 3, segment_records: Some(30), ..volume(2, 2) }, 2, |stage| {
        let [old, new] = stage.names(ROOT, [0, 1]);
        let filler = stage.create(stage.name(ROOT, 1));
        stage.create(old);
        stage.restart(2);
        (0..70).for_each(|offset| _ = stage.run(write(filler, offset, b"x")));
        rename(old, new)
    });
}

#[test]
fn a_restarted_backup_completes_an_interrupted_step_that_a_later_effect_has_overtaken() {
    let crashes = each_in_turn(|calls| {
        play(Scenario { nodes: 3, segment_records: Some(30), ..volume(2, 2) }, |stage| {
            let [old, new] = stage.names(ROOT, [0, 1]);
            let filler = stage.create(stage.name(ROOT, 1));
            stage.create(old);
            stage.restart(2);
            (0..70).for_each(|offset| _ = stage.run(write(filler, offset, b"x")));
            let names_entry = |key: &Key| matches!(key, Key::Entry { .. });
            let finish = stage.hold(body!(Replica(SetId(1), Message::ToMember(_, ToMember::Apply { effect, .. }))
                if effect.keys.iter().any(names_entry)));
            let renaming = stage.start(rename(old, new));
            stage.until_caught(finish);
            stage.begin(1, write(filler, 0, b"y"));
            stage.until(|| stage.stored_data(2, 1, filler)[0] == b'y');
            stage.crash_after(2, calls);
            stage.release(finish);
            stage.settle();
            let has_crashed = !stage.is_up(2);
            stage.boot(2);
            stage.cancel_crash(2);
            assert_eq!(stage.errno(&renaming), None);
            has_crashed
        })
    });
    assert!(crashes > 1);
}

#[test]
fn a_failed_rotation_of_the_log_is_not_retried_without_end() {
    // Every record fills its segment, and all calls of a dying process fail.
    kill_at_each_call(Scenario { segment_records: Some(1), ..volume(1, 1) }, 0, |_| create((ROOT, "file")));
}

#[test] // PROTOCOL 3
fn a_restarted_backup_does_not_stage_a_file_twice() {
    play(striped(2), |stage| {
        let file = stage.create(stage.name(ROOT, 0));
        let part = first_part(stage, file);
        let creation = stage.hold(peer!(Stripe(call) if matches!(call.action, Action::Resize { .. })));
        stage.start(truncate(file, 2 * BLOCK_BYTES));
        let successors = stage.hold(to_backup!(Apply { effect, .. } if !effect.after.is_empty()));
        // Without a sync, neither log says that the creation of the part was acknowledged.
        let sync = stage.hold(to_backup!(Sync { .. }));
        stage.release(creation);
        let last = log_on(stage, 2, 1).pop().unwrap();
        assert!(matches!(last.steps[0], Step::Handover(HandoverStep::Stage { .. })), "{last:?}");
        stage.restart(2);
        stage.until(|| stage.hits(sync) > 1);
        stage.release(successors);
        stage.run(write(part, 0, b"data"));
        stage.create(stage.name(ROOT, 1));
        stage.kill(1);
        stage.restart(2);
        stage.restart(1);
        stage.discard(sync);
        assert_eq!(stage.map().sets[1].epoch, 1, "the backup has stayed in sync");
        assert!(stage.stored_data(2, 1, part).starts_with(b"data"));
    });
}

#[test] // PROTOCOL 28
fn an_unreported_subdirectory_count_survives_rotations_of_the_log_and_a_restart_or_failover() {
    for (replicas, writes) in [(1, 10), (1, 60), (2, 60)] {
        play(Scenario { nodes: 4, segment_records: Some(10), ..volume(3, replicas) }, |stage| {
            let outer = stage.name(ROOT, 0);
            let (inner, file) = (stage.name(stage.mkdir(outer), 2), stage.create(stage.name(ROOT, 2)));
            let reports = stage.lose(peer!(Touch { .. }));
            let made = stage.run(mkdir(inner)).attr.unwrap().btime;
            (0..writes).for_each(|nth| _ = stage.run(write(file, 0, &[nth])));
            let primary = stage.primary(2);
            stage.kill(primary);
            stage.discard(reports);
            stage.until(|| replicas == 1 || stage.primary(2) != primary);
            stage.boot(primary);
            stage.rest();
            let attr = stage.stat(outer).unwrap();
            assert_eq!(attr.nlink, 3);
            // The time lasts only as long as the record of the mkdir.
            assert!(writes > 10 || attr.mtime >= made);
        });
    }
}

/// Refuses the changes of one directory.
struct RefuseDirectory(Gfid);

impl rules::Rule for RefuseDirectory {
    fn check_change(&self, _: &mut SetEngine, change: &Change) -> rules::Verdict {
        rules::wait_if(change.objects().any(|gfid| gfid == self.0))
    }
}

#[test] // PROTOCOL 28
fn a_subdirectory_count_that_cannot_be_logged_again_does_not_cost_the_others() {
    play_unchecked(Scenario { segment_records: Some(10), ..volume(2, 1) }, |stage| {
        let mut outer = stage.names(ROOT, [0, 0]).map(|entry| (stage.mkdir(entry), entry));
        outer.sort_by_key(|(dir, _)| dir.gfid);
        let file = stage.create(stage.name(ROOT, 1));
        let reports = stage.lose(peer!(Touch { .. }));
        _ = outer.map(|(dir, _)| stage.mkdir(stage.name(dir, 1)));
        let rule = Arc::new(RefuseDirectory(outer[0].0.gfid));
        stage.process(1).server().unwrap().volume.lock().bricks().for_each(|set| set.add_rule(rule.clone()));
        (0..60).for_each(|nth| _ = stage.run(write(file, 0, &[nth])));
        stage.kill(1);
        stage.discard(reports);
        stage.boot(1);
        stage.rest();
        assert_eq!(stage.stat(outer[1].1).unwrap().nlink, 3);
    });
}

#[test] // PROTOCOL 20
fn a_creation_that_is_killed_after_it_has_moved_a_stale_copy_away_leaves_no_handle() {
    for make in [mkdir, create] {
        kill_at_each_call(volume(2, 1), 0, |stage| {
            let [name, first, last] = stage.names(ROOT, [0, 1, 1]);
            let dir = stage.mkdir(first);
            stage.run(rename(first, name));
            stage.create(stage.name(dir, 0));
            let follow = stage.lose(peer!(Follow { .. }));
            stage.run(rename(name, last));
            stage.settle();
            stage.discard(follow);
            make(name)
        });
    }
}

/// Quota rounds and moves take an unchanged life to mean that the set still has what it kept in memory (seed 10501254).
#[test]
fn two_primaries_that_begin_with_the_same_sequence_number_have_different_lives() {
    play(volume(1, 2), |stage| {
        let ask = |node: usize, question: fn(&SetEngine) -> u64| {
            question(stage.process(node).server().unwrap().volume.lock().brick(SetId(0)).unwrap())
        };
        let next_seq = |node| ask(node, |engine| engine.next_stamp(Default::default()).position.seq);
        while next_seq(0) < next_seq(1) {
            stage.run(Fop::SetAttr { object: ROOT, set: SetAttr { perm: Some(0o755), ..SetAttr::default() } });
        }
        let [first, second] = [1, 0].map(|node| {
            stage.promote(0, node);
            stage.rest();
            (ask(node, SetEngine::seq_before_life), ask(node, SetEngine::life))
        });
        assert_eq!(first.0, second.0, "the two primaries began with different sequence numbers");
        assert_ne!(first.1, second.1);
    });
}
