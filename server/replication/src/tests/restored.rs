//! A replica that returns to a snapshot of its whole node never heals a newer one (R7).

use super::set::{A, B, P, Set};
use crate::history::{Bound, History};
use crate::journal::Journal;
use crate::position::Position;
use crate::rollback::Rollback;
use brickfs_common::ids::BrickId;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;

type Disk = (Journal, History);

fn disk(set: &mut Set, brick: BrickId) -> Disk {
    (set.member(brick).journal().clone(), set.member(brick).history().clone())
}

fn without_power((journal, history): Disk) -> Disk {
    (Journal::open(journal.flushed(), journal.flushed(), journal.index, true, Vec::new()), history)
}

fn boot(set: &mut Set, brick: BrickId, (journal, history): Disk) {
    let barrier = journal.flushed();
    set.start(brick, set.now_ms, journal);
    set.member(brick).resume_history(history, Bound::Barrier(barrier));
    set.pass(5_000);
}

fn restart(set: &mut Set, brick: BrickId) {
    let disk = disk(set, brick);
    boot(set, brick, disk);
}

fn running(count: u8) -> Set {
    let mut set = Set::new(count);
    set.rollbacks = Some(Vec::new());
    [P, A, B].into_iter().take(count.into()).for_each(|brick| restart(&mut set, brick));
    write(&mut set, true);
    set
}

fn write(set: &mut Set, passes_barrier: bool) {
    set.write(1, 1);
    set.pass(500);
    assert_eq!(set.take_replies(), [1]);
    set.members.values_mut().filter(|_| passes_barrier).for_each(|member| member.barrier());
    set.pass(3_000);
}

fn lose(set: &mut Set, brick: BrickId) {
    set.silent.insert(brick);
    set.change(SetChange::RemoveMember { brick, reason: LeaveReason::Lost, successor: None });
}

fn catch_up(set: &mut Set, brick: BrickId) {
    set.silent.remove(&brick);
    set.healed.clear();
    set.change(SetChange::StartCatchUp { brick, incarnation: 1 });
    set.pass(1_000);
}

/// The primary starts from a disk while its peer is down, continues alone, and restarts twice before the peer returns.
fn continue_alone(set: &mut Set, disk: Disk) -> Option<(BrickId, Rollback)> {
    set.silent.insert(A);
    boot(set, P, disk);
    lose(set, A);
    for _ in 0..2 {
        write(set, true);
        restart(set, P);
    }
    catch_up(set, A);
    set.rollbacks.take()?.pop()
}

#[test]
fn a_restored_primary_is_detected_after_further_restarts() {
    for (was_running, passes_barrier) in [(false, false), (false, true), (true, true)] {
        let mut set = running(2);
        let snapshot = disk(&mut set, P);
        write(&mut set, passes_barrier);
        let snapshot = if was_running { without_power(snapshot) } else { snapshot };
        assert_eq!(continue_alone(&mut set, snapshot), Some((P, Rollback::Own)));
        assert!(set.healed.is_empty());
    }
}

#[test]
fn a_crash_or_a_power_loss_is_no_restore() {
    for loses_power in [false, true] {
        let mut set = running(2);
        write(&mut set, false);
        let disk = disk(&mut set, P);
        assert_eq!(continue_alone(&mut set, if loses_power { without_power(disk) } else { disk }), None);
        assert!(set.member(P).history().has_met(A));
    }
}

#[test]
fn a_peer_that_got_the_newer_changes_by_healing_exposes_the_restore() {
    let mut set = running(2);
    let snapshot = disk(&mut set, P);
    lose(&mut set, A);
    write(&mut set, true);
    catch_up(&mut set, A);
    set.change(SetChange::JoinInSync { brick: A, incarnation: 1 });
    set.pass(3_000);
    assert_eq!(continue_alone(&mut set, snapshot), Some((P, Rollback::Own)));
}

#[test]
fn a_process_that_resumes_from_a_snapshot_of_its_memory_is_detected() {
    let mut set = running(2);
    // The peer has a future that this process of the primary has never seen.
    let (mut journal, history) = disk(&mut set, A);
    let future = Position { seq: journal.mark().seq + 100, ..journal.mark() };
    journal.note(future, &[], crate::message::Did::Applied);
    journal.set_mark(future);
    lose(&mut set, A);
    boot(&mut set, A, (journal, history));
    write(&mut set, true);
    catch_up(&mut set, A);
    assert_eq!(set.rollbacks.unwrap().pop(), Some((P, Rollback::Own)));
}

#[test]
fn the_newer_replica_refuses_a_heal_from_one_that_was_filled_from_the_restored_one() {
    let mut set = running(3);
    lose(&mut set, B);
    let snapshot = disk(&mut set, P);
    write(&mut set, true);
    set.silent.insert(A);
    boot(&mut set, P, snapshot);
    lose(&mut set, A);
    catch_up(&mut set, B);
    set.change(SetChange::JoinInSync { brick: B, incarnation: 1 });
    write(&mut set, true);
    catch_up(&mut set, A);
    set.change(SetChange::PromotePrimary { brick: B });
    restart(&mut set, A);
    assert!(set.member(A).history().is_diverged() && set.healed.is_empty());
}
