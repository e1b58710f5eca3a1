//! What a replica does about inodes, directories and records that it cannot read although its disk works.
//!
//! | Who meets the damage | Reaction |
//! |---|---|
//! | the source of a heal | It hands its role to another in-sync replica, once. Otherwise it sends stand-ins (`brickfs_store::unreadable`). |
//! | a primary | It hands its role to a replica that may be able to serve or delete the object. Reads wait for that. |
//! | a replica that must resend a write, or load its transactions to lead | It leaves, and is then healed like any other. |
//! | a backup, in an effect | It leaves as a replica that differs, and its heal replaces the object. |
//!
//! A comparison follows once the set is whole. It replaces stand-ins and unreadable objects by any good copy.

use super::heal::{self, HEAL_BYTES_MAX, Heal};
use super::{Replica, conflicts};
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Step;
use brickfs_replication::key::Key;
use brickfs_store::unreadable::{Gap, UnreadableStore, is_damage};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;

/// The step has not failed, but has to be asked for again.
pub(super) const LATER: Errno = Errno(libc::EAGAIN);
/// The paths that the status shows for one brick.
const SHOWN_MAX: usize = 20;
/// A plan offers names only while this many of its first objects are in flight or busy.
const UNSENT_MAX: usize = 256;
const REFRESH_MS: u64 = 1_000;
/// The next primary may have the same damage, and then hands the role back.
const HAND_OVER_PAUSE_MS: u64 = 30_000;
/// For so long after it has asked for a successor, a primary has failed reads retried.
const HAND_OVER_WAIT_MS: u64 = 5_000;
/// A comparison takes replicas out of sync itself, so their return must not cause the next one at once.
const COMPARE_PAUSE_MS: u64 = 600_000;

/// A replica's state for this purpose.
#[derive(Default)]
pub(super) struct State {
    paths: Vec<String>,
    gaps: Vec<Gap>,
    refresh_at_ms: u64,
    /// Takes its place on a single brick, which has no replica's clock.
    refreshed_at: Option<Instant>,
    /// The epoch in which it has asked another replica to be the source of a heal.
    yielded_in: Option<u64>,
    wants_successor: bool,
    /// See `step_out`.
    is_stepping_out: bool,
    hand_over_at_ms: u64,
    /// The epoch and the time at which it has last asked for a successor.
    handed_over: Option<(u64, u64)>,
    wants_comparison: bool,
    /// A replica that was absent may bring a good copy back.
    awaits_replica: bool,
    compare_at_ms: u64,
}

/// Whether an error is due to damage on a working disk. The result of an earlier test could hide that the disk has just died.
pub(super) fn is_local_damage(engine: &SetEngine, error: Errno) -> bool {
    let store = &engine.store;
    is_damage(error) && store.has_cluster_9() && !engine.has_failed() && !store.is_wiped() && store.check_disk().is_ok()
}

fn hand_over(replica: &mut Replica) -> bool {
    let in_sync = replica.member.map().in_sync.clone();
    !replica.is_to_be_made_good() && replica.member.hand_over(&in_sync)
}

/// Leaves the in-sync list like a failed replica, but returns once it is out. False if no other replica can lead.
pub(super) fn step_out(engine: &mut SetEngine) -> bool {
    let Some(replica) = engine.replication.replica.as_mut().filter(|it| it.has_successor()) else { return false };
    if !std::mem::replace(&mut engine.replication.unreadable.is_stepping_out, true) {
        replica.member.fail();
    }
    true
}

/// Succeeds if the primary is to continue a heal without what gave this error.
pub(super) fn may_skip(engine: &mut SetEngine, heal: Heal, error: Errno) -> Result<(), Errno> {
    if !is_local_damage(engine, error) {
        return Err(error);
    }
    let (epoch, state) = (engine.epoch(), &mut engine.replication.unreadable);
    let Some(replica) = &mut engine.replication.replica else { return Err(error) };
    let is_in_place = replica.member.map().in_sync.contains(&heal.peer);
    if !is_in_place && state.yielded_in.is_none_or(|asked_in| asked_in == epoch) && hand_over(replica) {
        (state.yielded_in, state.wants_comparison) = (Some(epoch), true);
        return Err(LATER);
    }
    Ok(())
}

/// The state that the primary sends for a key.
pub(super) fn read_key(engine: &mut SetEngine, heal: Heal, key: &Key) -> Result<(Key, Bytes), Errno> {
    // The damage may also be where the store looks for orphans, claims and transaction records.
    let is_unreadable = |engine: &mut SetEngine| {
        engine.store.is_unreadable(key)
            || matches!(key, Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } if engine.store.lacks_object(gfid))
    };
    let error = match engine.store.read_for_heal(key, HEAL_BYTES_MAX) {
        Err(error) if engine.store.has_cluster_9() && is_unreadable(engine) => error,
        read => return read,
    };
    if !engine.store.is_foreign(key) {
        may_skip(engine, heal, error)?;
    }
    let dirty = heal::stream_of(engine, heal).into_iter().flat_map(|stream| stream.plan.dirty().objects());
    let gfid_of = |key| if let Key::Object { gfid } = key { Some(gfid) } else { None };
    let unsent: Vec<Gfid> = dirty.take(UNSENT_MAX).filter_map(gfid_of).collect();
    engine.store.read_around_damage(key, HEAL_BYTES_MAX, &unsent)
}

/// Lets a heal continue without the names that the primary cannot list. The replica gets the directory as a stand-in.
pub(super) fn skip_names(engine: &mut SetEngine, heal: Heal, dir: Gfid, error: Errno) -> Result<(), Errno> {
    may_skip(engine, heal, error)?;
    if engine.store.claimed_names(&dir).is_err_and(is_damage) {
        engine.store.note_gap(Gap::Claims)?;
        pass_on_gaps(engine, heal);
    }
    let key = Key::Object { gfid: dir };
    // This restores a damaged record, which may be all that hides the names.
    read_key(engine, heal, &key)?;
    let needs_flag = engine.store.has_dir(&dir) == Ok(true) && engine.store.refuse_stand_in(&dir).is_ok();
    let stream = heal::stream_of(engine, heal).ok_or(LATER)?;
    // A step in flight would count as the heal of the new state.
    if needs_flag && stream.heals.values().any(|healing| healing.step.keys().contains(&key)) {
        return Err(LATER);
    }
    stream.plan.add([&key]);
    if needs_flag {
        engine.store.mark_incomplete(&dir)?;
    }
    Ok(())
}

/// Makes a heal tell the replica what its source may lack.
pub(super) fn pass_on_gaps(engine: &mut SetEngine, heal: Heal) {
    let keys = Vec::from_iter(engine.store.gaps().into_iter().map(Gap::key));
    heal::stream_of(engine, heal).into_iter().for_each(|stream| stream.plan.add(&keys));
}

/// The error that a backup answers. If it cannot read what the effect changes, it lacks an object but has not failed.
pub(crate) fn refusal(engine: &mut SetEngine, keys: &[Key], error: Errno) -> Errno {
    let is_unreadable = is_damage(error) && keys.iter().any(|key| engine.store.is_unreadable(key));
    if is_unreadable && is_local_damage(engine, error) { Errno::ESTALE } else { error }
}

/// Refuses changes of a stand-in's data, which nobody could read and a good copy would overwrite.
pub(crate) fn check_steps(engine: &mut SetEngine, steps: &[Step]) -> Result<(), Errno> {
    steps.iter().try_for_each(|step| match step {
        Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } | Step::SetAttr { gfid, size: Some(_), .. } => {
            engine.store.refuse_stand_in(&Gfid(*gfid))
        }
        _ => Ok(()),
    })
}

impl State {
    fn refresh_status(&mut self, store: &mut (impl UnreadableStore + ?Sized)) {
        self.gaps = store.gaps();
        match store.unreadable_paths(SHOWN_MAX + 1) {
            Ok(paths) => self.paths = paths,
            Err(error) if is_damage(error) && self.paths.is_empty() => self.paths.push(".brickfs/stand-ins".to_owned()),
            Err(_) => {}
        }
    }
}

/// `tick` for a brick without replicas, which can only report its damage.
pub(super) fn tick_single(engine: &mut SetEngine) {
    let is_single = engine.replica().is_none() && !engine.has_failed();
    let state = &mut engine.replication.unreadable;
    if is_single && state.refreshed_at.is_none_or(|at| at.elapsed() >= Duration::from_millis(REFRESH_MS)) {
        state.refreshed_at = Some(Instant::now());
        state.refresh_status(&mut *engine.store);
    }
}

impl SetEngine {
    /// Whether this primary has met unreadable metadata, and has just asked another replica to take over. A read that has
    /// failed here should then be retried.
    pub fn awaits_intact_successor(&mut self) -> bool {
        tick(self);
        let asked = self.replication.unreadable.handed_over.zip(self.replica());
        asked.is_some_and(|((epoch, at_ms), it)| epoch == self.epoch() && it.now_ms() < at_ms + HAND_OVER_WAIT_MS)
    }

    /// `judge_error` for a call that changes nothing.
    pub fn judge_read_error(&mut self, error: Errno) -> Stop {
        match self.judge_error(error) {
            Stop::Failed(error) if error.is_of_disk() && self.awaits_intact_successor() => Stop::UNAVAILABLE,
            stop => stop,
        }
    }
}

/// Refreshes the status, and asks for a successor or a comparison when one is due.
pub(super) fn tick(engine: &mut SetEngine) {
    let (has_failed, store, state) = (engine.has_failed(), &mut engine.store, &mut engine.replication.unreadable);
    let Some(replica) = engine.replication.replica.as_mut().filter(|_| !has_failed) else { return };
    let (news, now_ms, map) = (store.take_news(), replica.now_ms(), replica.member.map().clone());
    if state.is_stepping_out && replica.member.return_once_out() {
        (state.is_stepping_out, state.wants_comparison) = (false, true);
    }
    if now_ms >= state.refresh_at_ms || (news.may_differ && state.paths.is_empty()) {
        state.refresh_at_ms = now_ms + REFRESH_MS;
        state.refresh_status(&mut **store);
    }
    state.wants_successor = replica.is_primary() && (state.wants_successor || news.has_met_damage);
    if state.wants_successor && map.catching_up.is_empty() && now_ms >= state.hand_over_at_ms && hand_over(replica) {
        (state.hand_over_at_ms, state.handed_over) = (now_ms + HAND_OVER_PAUSE_MS, Some((map.epoch, now_ms)));
    }
    state.wants_comparison |= news.may_differ;
    state.awaits_replica = !state.paths.is_empty() && (state.awaits_replica || !map.is_whole());
    let is_due = state.wants_comparison || (state.awaits_replica && now_ms >= state.compare_at_ms);
    // A comparison would take a brick that needs fsck out of sync without being able to heal it.
    if is_due && map.is_whole() && !store.needs_fsck() {
        (state.wants_comparison, state.awaits_replica, state.compare_at_ms) = (false, false, now_ms + COMPARE_PAUSE_MS);
        // Everything is unreadable on a dead disk. Its conflict would stay in the status until the brick is replaced.
        match store.check_disk() {
            Ok(()) => conflicts::note(engine),
            Err(error) => engine.leave("the disk", error),
        }
    }
}

/// The faults for `volume status`.
pub fn faults(engine: &SetEngine) -> Vec<Fault> {
    let (paths, mut faults) = (&engine.replication.unreadable.paths, Vec::new());
    if !paths.is_empty() {
        let shown = paths[..paths.len().min(SHOWN_MAX)].join(", ");
        let more = if paths.len() > SHOWN_MAX { " and more" } else { "" };
        faults.push(Fault::new(Cause::UnreadableFiles, format!("it has no readable copy of {shown}{more}")));
    }
    let gaps = Vec::from_iter(engine.replication.unreadable.gaps.iter().map(|gap| gap.name())).join(", ");
    if !gaps.is_empty() {
        let message = format!(
            "it may lack some {gaps}, which a heal could not list: check the volume, then delete .brickfs/incomplete on this brick"
        );
        faults.push(Fault::new(Cause::UnreadableFiles, message));
    }
    if engine.store.needs_fsck() {
        let message =
            "its file system has damaged directories: repair it with xfs_repair or fsck, or replace the brick";
        faults.push(Fault::new(Cause::ReadErrors, message));
    }
    if engine.has_failed() { Vec::new() } else { faults }
}
