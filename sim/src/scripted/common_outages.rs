//! Interrupted renames and heals, and restored nodes, after all replicas of a set have been down (R7; PROTOCOL 8, 19).

use crate::manager;
use crate::script::*;
use brickfs_cluster::command::{ChangeSet, Command, SetAt};
use brickfs_common::membership::transition::SetChange;
use brickfs_replication::message::{Message, ToMember};

/// Renames an object of set 0 onto one of set 1. The coordinator's replicas then lose power. False if they lost nothing.
fn interrupt_rename(fop: fn(Entry, Entry) -> Fop, name_set: u16, kept: Kept) -> bool {
    play(Scenario { nodes: 3, ..volume(2, 2) }, |stage| {
        let [old, first, new] = stage.names(ROOT, [0, 1, name_set]);
        let [moved, other] = [old, first].map(|name| stage.create(name));
        stage.run(rename(first, new));
        stage.rest();
        stage.run(fop(old, new));
        let is_exchange = fop(old, new) == exchange(old, new);
        let coordinator = if is_exchange && other.gfid < moved.gfid { [1, 2] } else { [0, 1] };
        let has_lost = coordinator.map(|node| stage.lose_power(node, kept)).contains(&true);
        (0..3).for_each(|node| stage.boot(node));
        stage.rest();
        let found = [old, new].map(|name| stage.find(name).ok());
        let done = [is_exchange.then_some(other), Some(moved)];
        assert!(found == done || found == [Some(moved), Some(other)], "{kept:?}: {found:?}");
        has_lost
    })
}

#[test] // N1, N2
fn a_rename_is_done_or_undone_whatever_the_replicas_keep_of_it() {
    for (name_set, data) in [(0, false), (1, true)] {
        assert!(each_in_turn(|changes| interrupt_rename(rename, name_set, Kept::Part { changes, data })) >= 2);
    }
}

#[test] // N1, N2
fn an_exchange_is_done_or_undone_whatever_the_replicas_keep_of_it() {
    assert!(each_in_turn(|changes| interrupt_rename(exchange, 0, Kept::Part { changes, data: true })) >= 2);
}

#[test] // R6
fn a_rename_of_which_only_the_log_record_survived_runs_again() {
    play(volume(1, 2), |stage| {
        let [old, new] = stage.names(ROOT, [0, 0]);
        let file = stage.create(old);
        stage.rest();
        let reply = stage.hold(body!(Reply(Fop::Rename { .. }, _)));
        let renames = stage.start(rename(old, new));
        for node in 0..2 {
            stage.lose_power(node, Kept::Part { changes: 0, data: true });
            stage.boot(node);
        }
        stage.discard(reply);
        assert_eq!((stage.errno(&renames), stage.find(new)), (None, Ok(file)));
    });
}

#[test] // N2
fn a_name_that_waits_for_a_rollback_is_not_missing_after_a_restart() {
    play(volume(3, 1), |stage| {
        let [first, old, new, later] = stage.names(ROOT, [0, 1, 1, 2]);
        let [.., target] = [first, later, new].map(|name| stage.create(name));
        stage.run(rename(first, old));
        stage.rest();
        stage.run(rename(old, new));
        // The rollback of the first rename has to wait until this one is durable.
        stage.run(rename(later, old));
        stage.lose_power(0, Kept::Nothing);
        stage.restart(0);
        let asks = stage.lose(peer!(Ask { .. }));
        stage.restart(1);
        let looks = stage.start(lookup(new));
        stage.sleep(25_000);
        assert!(looks.waits(), "{:?}", stage.errno(&looks));
        stage.discard(asks);
        stage.rest();
        assert_eq!(stage.find(new), Ok(target));
    });
}

#[test] // R4
fn a_partly_healed_replica_does_not_serve_when_min_in_sync_is_lowered() {
    play_unchecked(volume(1, 2), |stage| {
        set_minimum(stage, "2");
        let file = stage.create((ROOT, "file"));
        stage.run(write_sync(file, 0, b"synced"));
        // The heal stops between the objects and their names.
        let adds_name = stage.hold(body!(Replica(_, Message::ToMember(_, ToMember::Offer { .. }))));
        stage.lose_power(1, Kept::Nothing);
        stage.boot(1);
        stage.until_caught(adds_name);
        stage.kill(0);
        stage.discard(adds_name);
        stage.until(|| stage.primary(0) == 1);
        set_minimum(stage, "1");
        let looks = stage.start(lookup((ROOT, "file")));
        stage.sleep(10_000);
        stage.boot(0);
        stage.sleep(10_000);
        assert!(looks.waits(), "{:?}", stage.errno(&looks));
        stage.kill(1);
        reset_set(stage, 0);
        assert_eq!(stage.errno(&looks), None);
        assert_eq!(stage.read(file), b"synced");
    });
}

#[test] // R4
fn a_replica_that_has_served_after_its_heal_is_not_partly_healed() {
    play(volume(1, 2), |stage| {
        set_minimum(stage, "2");
        let file = stage.create((ROOT, "file"));
        stage.lose_power(1, Kept::Nothing);
        stage.boot(1);
        stage.run(write(file, 0, b"old"));
        stage.sleep(1_000);
        stage.kill(0);
        stage.until(|| stage.primary(0) == 1);
        set_minimum(stage, "1");
        stage.run(write_sync(file, 0, b"new"));
        stage.lose_power(1, Kept::Nothing);
        stage.boot(1);
        assert_eq!(stage.read(file), b"new");
    });
}

#[test] // R4
fn a_backup_makes_its_heal_durable_without_waiting_for_a_barrier() {
    play(volume(1, 2), |stage| {
        set_minimum(stage, "2");
        let file = stage.create((ROOT, "file"));
        stage.run(write_sync(file, 0, b"synced"));
        stage.lose_power(1, Kept::Nothing);
        stage.boot(1);
        stage.run(write(file, 6, b"!"));
        stage.sleep(500);
        let marker = crate::disk::brick_path(1, 0).join(".brickfs/torn");
        assert!(!stage.cluster.nodes[1].disks.as_operator(|| brickfs_store::fs::exists(&marker)).unwrap());
    });
}

fn set_minimum(stage: &Stage, value: &str) {
    let (name, key) = (stage.map().name.clone(), "min-in-sync".to_owned());
    stage.command(Command::SetOption { name, key, value: value.to_owned() });
}

fn reset_set(stage: &Stage, from: usize) {
    let map = &stage.map().sets[0];
    let set = SetAt { volume: manager::VOLUME, set: map.id, epoch: map.epoch };
    let change = SetChange::ResetSet { from: map.members[from].brick, accept_loss: true, last_acked_ms: None };
    stage.command(Command::ChangeSet(ChangeSet { set, change, now_ms: 0 }));
}

#[test] // R7
fn a_restored_node_that_restarts_does_not_overwrite_the_newer_replica() {
    for (looks_like_power_loss, age_ms) in [(false, 13_000), (true, 13_000), (true, 300)] {
        play_unchecked(volume(1, 2), |stage| {
            stage.run_flushes(true);
            let (file, disks) = (stage.create((ROOT, "file")), &stage.cluster.nodes[0].disks);
            stage.run(write_sync(file, 0, b"old"));
            let restore = disks.lock().snapshot();
            stage.run(write_sync(file, 0, b"new"));
            stage.run(fsync(file));
            stage.sleep(age_ms);
            stage.kill(1);
            stage.until(|| stage.in_sync(0) == [0]);
            stage.kill(0);
            restore(&mut disks.lock());
            if looks_like_power_loss {
                stage.lose_power(0, Kept::Nothing);
            }
            for _ in 0..2 {
                stage.restart(0);
                stage.run(write_sync(file, 0, b"own"));
            }
            stage.boot(1);
            stage.sleep(10_000);
            assert!(stage.in_sync(0) == [0] && stage.map().sets[0].is_read_only());
            stage.kill(0);
            reset_set(stage, 1);
            assert_eq!(stage.read(file), b"new");
        });
    }
}

#[test] // R7
fn a_crash_and_a_power_loss_do_not_pass_for_a_restore() {
    play(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "file"));
        assert!(stage.block_on(stage.clients[0].call_at(SetId(0), Fop::SyncFs)).is_ok());
        stage.restart(0);
        stage.sleep(6_000);
        stage.kill(1);
        stage.until(|| stage.in_sync(0) == [0]);
        stage.settle();
        stage.lose_power(0, Kept::Nothing);
        stage.boot(0);
        stage.run(write_sync(file, 0, b"alone"));
        stage.boot(1);
        stage.until(|| stage.in_sync(0) == [0, 1]);
    });
}
