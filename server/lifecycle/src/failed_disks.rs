//! Closes the bricks whose disks have failed, so that those can be unmounted, and reopens them once the disks work.
//!
//! ```text
//! open ─▶ failed ─┬─ its set has continued without it, or its disk is dead ─▶ released ─┐
//!  ▲              └─ otherwise it stays open for reads ─────────────────────────────────┤
//!  └────────────────── the pause is over (`retries`), and the disk stores a test file ◀─┘
//! ```
//!
//! To a brick, a reopening is a crash of `brickd`, or a power loss if any sync has failed (`DiskError`). A brick without
//! replicas recovers together with the volume's other bricks on its node, so the host reopens all of them.
//!
//! These functions wait for disks, but not under the shard's lock.

use crate::ways::Ways;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::{NodeId, SetId};
use brickfs_store::disk_test::{DiskState, test_disk};
use brickfs_store::posix::disk_error::DiskError;
use brickfs_volume::{RELEASED, Slot, State, TO_OPEN, Volume};
use std::path::Path;
use std::time::Duration;

/// An in-sync brick stays open this long after a failure, so that it can tell the cluster why it leaves.
const TIME_TO_LEAVE: Duration = Duration::from_secs(4);

fn state_of(member: &MemberMap) -> DiskState {
    test_disk(Path::new(&member.path), member.brick)
}

/// Takes the next step for each failed brick of a shard. Closed bricks count only with `retries`. Returns whether the volume has
/// to be reopened on this node.
pub(crate) fn tend(volume: &Volume, node: NodeId, ways: &Ways, retries: bool) -> bool {
    let state = volume.lock();
    if state.is_stopped {
        return false;
    }
    let (map, mut failed, mut closed) = (state.map.clone(), Vec::new(), Vec::new());
    for (set, slot) in map.sets.iter().zip(&state.sets) {
        match (slot, set.member_on(node)) {
            (Slot::Open(engine), Some(member)) if engine.needs_reopening() => failed.push((set, member)),
            (Slot::Failed(_), Some(member)) if retries && set.members.len() == 1 => closed.push((set, member)),
            _ => {}
        }
    }
    drop(state);
    let mut reopens_volume = false;
    for (set, member) in failed {
        reopens_volume |= tend_open(volume, set, member, ways);
    }
    for (set, member) in closed {
        if volume.world().serves(set) && ways.retries.has_failed_recently(member) {
            reopens_volume |= begin_reopening(member, ways).is_ok();
        }
    }
    reopens_volume
}

/// Returns whether the volume has to be reopened.
fn tend_open(volume: &Volume, set: &SetMap, member: &MemberMap, ways: &Ways) -> bool {
    let failed_for = ways.retries.note_failure(member);
    let next = match set.in_sync.contains(&member.brick) {
        false => RELEASED,
        true if failed_for < TIME_TO_LEAVE => return false,
        true => match state_of(member) {
            DiskState::Dead | DiskState::Absent => RELEASED,
            DiskState::Working if failed_for >= ways.retries.pause(member) => TO_OPEN,
            DiskState::Working | DiskState::Unwritable => return false,
        },
    };
    if !flush_or_mark(volume, set.id, member, ways) {
        return false;
    }
    if next == TO_OPEN {
        ways.retries.note_reopening(member);
        if set.members.len() == 1 {
            return true;
        }
    }
    close(volume, set.id, next, ways);
    false
}

/// Makes sure that the next opening trusts no cached page that the disk lacks. Only the present descriptors are sure to learn
/// of a failed write-back, so the brick stays open if this returns false.
fn flush_or_mark(volume: &Volume, set: SetId, member: &MemberMap, ways: &Ways) -> bool {
    let flush = volume.lock().brick(set).map(|engine| engine.disk().flusher());
    flush.is_some_and(|flush| flush().is_ok() || DiskError::mark(member, &ways.notes).is_ok())
}

fn close(volume: &Volume, set: SetId, reason: &str, ways: &Ways) {
    let mut state = volume.lock();
    // A new map or a stop may have closed it meanwhile.
    if state.brick(set).is_some_and(|engine| engine.needs_reopening()) {
        let closed = take_out(&mut state, set, reason, ways);
        // Closing may wait for the disk.
        drop(state);
        drop(closed);
    }
}

/// Takes an open brick out of its slot. The caller drops it after releasing the shard's lock.
pub(crate) fn take_out(state: &mut State, set: SetId, reason: &str, ways: &Ways) -> Option<Slot> {
    let map = state.map.clone();
    let engine = state.brick(set)?;
    ways.reports.keep(map.id, engine);
    engine.recall_all_leases();
    tracing::warn!(volume = %map.name, brick = %engine.disk().path().display(), "the brick is closed: {reason}");
    state.clients.forget_results(set, None);
    Some(std::mem::replace(&mut state.sets[usize::from(set.0)], Slot::Failed(reason.to_owned())))
}

/// Saves what the next opening of a shard's bricks has to know.
pub fn before_stop(volume: &Volume, node: NodeId, ways: &Ways) {
    // A failure is logged, and must not keep the bricks open.
    ways.reports.save_all(&ways.notes, volume).ok();
    let mut state = volume.lock();
    let map = state.map.clone();
    let failed: Vec<SetId> = state.bricks().filter(|engine| engine.has_failed()).map(|engine| engine.id()).collect();
    let open: Vec<SetId> = state.bricks().map(|engine| engine.id()).collect();
    drop(state);
    // A path may have changed since the last probe.
    for set in open {
        if let Err(error) = crate::displaced::mark(volume, set, ways) {
            tracing::warn!(volume = %map.name, %set, "cannot mark the displaced brick: {error}");
        }
    }
    // The state directory may have been full when a brick failed.
    for set in failed {
        if let Some(member) = map.sets[usize::from(set.0)].member_on(node) {
            flush_or_mark(volume, set, member, ways);
        }
    }
}

/// Counts an attempt to open a closed brick, if one is due. Otherwise returns the state of its disk.
fn begin_reopening(member: &MemberMap, ways: &Ways) -> Result<(), DiskState> {
    let (failed_for, disk) = (ways.retries.note_failure(member), state_of(member));
    if disk == DiskState::Absent {
        ways.retries.note_unmounted(member);
    }
    if disk != DiskState::Working || failed_for < ways.retries.pause(member) {
        return Err(disk);
    }
    ways.retries.note_reopening(member);
    Ok(())
}

/// Whether to try opening a closed replica now. For an absent one, the attempt only finds the message for the operator.
pub(crate) fn may_open(member: &MemberMap, ways: &Ways) -> bool {
    !ways.retries.has_failed_recently(member)
        || matches!(begin_reopening(member, ways), Ok(()) | Err(DiskState::Absent))
}

/// A brick has not opened. One without replicas is tried again only if its disk is the cause, because each attempt pauses others.
pub(crate) fn note_unopened(set: &SetMap, ways: &Ways) {
    if let [member] = &set.members[..]
        && state_of(member) != DiskState::Working
    {
        ways.retries.note_failure(member);
    }
}
