//! The condition of an open brick: for `volume status`, and for the checks that take a brick out of service.

use super::{Replica, disks, set_aside};
use crate::SetEngine;
use crate::admission::space::reserve_percent;
use crate::transactions::{power_loss, scan_record};
use brickfs_common::health::{BrickStatus, Cause, Fault, Readiness};
use brickfs_common::ids::Gfid;
use brickfs_common::membership::set::Standing;
use brickfs_common::replicate::position::Position;

/// Fills in the status of a brick.
pub fn describe(engine: &SetEngine, named: BrickStatus) -> BrickStatus {
    let (space, replica) = (disks::measure(engine).unwrap_or_default(), engine.replica());
    let older = replica.and_then(Replica::describe_older);
    let primary = replica.and_then(|replica| replica.member.primary());
    let pool = disks::pool_of(engine, &space);
    let mut status = BrickStatus {
        left: primary.iter().flat_map(|primary| primary.left()).map(|(brick, count)| (brick, count as u64)).collect(),
        readiness: replica.map(|replica| Readiness {
            serves: replica.leads && replica.admit(&[], false).is_ok(),
            can_take_over: replica.member.lease().is_bound_only_to_primary(replica.now_ms()),
            is_stopping: replica.is_stopping,
        }),
        total_bytes: pool.total_bytes,
        free_bytes: space.available_bytes,
        device: Some(pool.id),
        is_full: space.is_full(reserve_percent(engine), disks::has_least_reserve(engine)),
        reserve_bytes: disks::free_space(engine, &space).reserve_bytes,
        damage: engine.store.damage().to_vec(),
        is_mending: engine.store.lost_power() || needs_scan(engine),
        heal_sent_bytes: replica.map_or(0, |replica| replica.compares.healed_bytes),
        cause: older.is_some().then_some(Cause::OlderCopy),
        error: older,
        ..named
    };
    set_aside::describe(engine, &mut status);
    let rescued = power_loss::nameless(engine).rescued;
    if rescued > 0 {
        status.notices.push(format!("objects that lost their names and were moved to /lost+found: {rescued}"));
    }
    let failures = &engine.replication.failures;
    // Another replica serves the files of one that has left its set.
    let read_error = failures.read.first().filter(|_| !(engine.has_failed() && engine.has_successor()));
    status.faults.extend(read_error.map(|error| Fault::new(Cause::ReadErrors, format!("a read failed ({error})"))));
    status.faults.extend(super::unreadable::faults(engine));
    let log_error = failures.log.map(|error| format!("its effect log failed ({error})"));
    if let Some(message) = failures.fatal.clone().or(log_error) {
        status.take_offline(Fault::new(Cause::DiskFailed, message));
    }
    status
}

/// Whether a replica has everything that was acknowledged, as far as this node can know (R4, R7, R8, PROTOCOL 19).
pub fn is_good_copy(engine: &SetEngine) -> bool {
    is_equal_replica(engine) && !engine.is_in_doubt()
}

/// Whether a replica is in sync and healed. It may still be in doubt because of a recovery scan that it began as the primary.
pub fn is_equal_replica(engine: &SetEngine) -> bool {
    let Some(replica) = engine.replica() else { return false };
    let is_in_sync = replica.is_in_sync() && !replica.member.map().held.contains_key(&replica.me);
    is_in_sync && !engine.has_failed() && !replica.is_to_be_made_good()
}

/// Whether any brick has all the data of its set. A single one has everything unless it has failed.
pub fn has_all_data(engine: &SetEngine) -> bool {
    match engine.replica() {
        Some(replica) if replica.is_primary() => is_good_copy(engine),
        // A former primary stays in doubt, although its successor finishes the recovery scan.
        Some(_) => is_equal_replica(engine),
        None => !engine.has_failed(),
    }
}

/// Whether a replica can give up the primary role or take it, without losing a pending scan or returning the role at once.
pub fn can_change_role(engine: &SetEngine) -> bool {
    let is_suitable = |replica: &Replica| match replica.is_primary() {
        true => !engine.store.is_unseen(),
        false => !replica.is_stopping && super::unreadable::faults(engine).is_empty(),
    };
    is_equal_replica(engine) && engine.replica().is_some_and(is_suitable)
}

/// Whether a replica needs no heal of its live data. An incoming brick gets there before it joins its set.
pub fn is_caught_up(engine: &SetEngine) -> bool {
    is_equal_replica(engine) || !engine.has_failed() && engine.replica().is_some_and(|it| it.member.is_caught_up())
}

/// The mark that a primary sends with cache leases. `None` for a single brick.
pub fn mark_for_reads(engine: &SetEngine) -> Option<Position> {
    engine.replica().map(|replica| replica.member.mark_for_reads())
}

/// Whether this brick is a working backup that has a file exactly as it was at such a mark.
pub fn has_version(engine: &SetEngine, file: Gfid, mark: Position) -> bool {
    is_equal_replica(engine) && engine.replica().is_some_and(|replica| replica.member.has_version(file, mark))
}

/// Whether this brick has to run a recovery scan. Of several replicas only the primary does.
pub fn needs_scan(engine: &SetEngine) -> bool {
    // A primary that has no lease yet counts too, so that `volume status` shows it.
    engine
        .replica()
        .map_or(engine.store.lost_power(), |replica| replica.is_primary() && scan_record::is_pending(engine))
}

/// Whether a replica was emptied outside BrickFS, and has to be closed and healed (R7).
pub fn is_wiped(engine: &mut SetEngine) -> bool {
    let Some(replica) = engine.replica() else { return false };
    let is_in_sync = replica.member.map().standing(replica.me) == Some(Standing::InSync);
    let is_complete = is_in_sync && !replica.is_to_be_made_good() && !scan_record::is_pending(engine);
    engine.store.is_wiped() || is_complete && engine.store.was_emptied()
}

/// Reports damage if that has happened to a single brick, which nothing can heal.
pub fn report_if_emptied(engine: &mut SetEngine) {
    if engine.replica().is_none() && !engine.is_in_doubt() && !engine.store.lost_power() && engine.store.was_emptied() {
        engine.store.report_damage("the brick directory was emptied from outside BrickFS".to_owned());
    }
}
