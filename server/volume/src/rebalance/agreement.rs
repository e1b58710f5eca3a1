//! Checks the primary's version of an object against the other in-sync replicas, because a move copies only that version
//! and then deletes all of them. It must be the majority's (`brickfs_replication::heal::agreement`).
//!
//! Each piece of data is compared as it is copied, while the file stays in use. The query has a position in the order of
//! effects, so a write in flight is no difference. Attributes and names are compared once the object is sealed.

use super::calls::{Call, Presence, Reply};
use super::mover::Refused;
use super::{Site, ask, live_sets};
use brickfs_common::errno::Errno;
use brickfs_common::fop::PIECE_BYTES;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_common::volume_spec::has_checksums;
use brickfs_records::effect::Place;
use brickfs_records::findings::Finding;
use brickfs_replication::heal::agreement::{exists_anywhere, is_nothing, majority};
use brickfs_replication::heal::verdict::{KeyState, TOO_MUCH_DATA, find_differences};
use brickfs_replication::key::Key;
use brickfs_set::Stop;
use brickfs_set::replication::ordered_query::{self, Answers, LINKS};
use brickfs_set::replication::repair;
use brickfs_store::checksums::DAMAGED;
use futures::future::try_join_all;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long the replicas may fail to answer before the move is left to the next pass.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a range is tried while the file is in use. Queries can keep overtaking the writes to a busy range.
const BUSY_PATIENCE: Duration = Duration::from_millis(100);
/// Most ranges of a file that wait for the seal.
const POSTPONED_MAX: usize = 128;
/// How often a differing range is repaired before it is judged. New damage can follow a repair.
const REPAIRS_MAX: usize = 3;
/// Names in one query.
const NAMES_AT_ONCE: usize = 64;

type States = Vec<(BrickId, KeyState)>;

/// The comparison of one file's data.
#[derive(Default)]
pub struct DataCheck {
    /// Ranges that could not be compared while they were in use. No other lock is taken under this one.
    postponed: Mutex<Vec<(u64, u64)>>,
}

impl DataCheck {
    fn postponed(&self) -> MutexGuard<'_, Vec<(u64, u64)>> {
        self.postponed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Compares a range that has just been read for the copy, including its holes.
    pub async fn compare(&self, site: Site<'_>, gfid: Gfid, range: (u64, u64)) -> Result<(), Refused> {
        match check_range(site, gfid, range, BUSY_PATIENCE).await {
            Err(Refused::Unavailable) if self.postponed().len() < POSTPONED_MAX => {
                self.postponed().push(range);
                Ok(())
            }
            Err(Refused::Unavailable) => check_range(site, gfid, range, PATIENCE).await,
            checked => checked,
        }
    }

    /// Compares the postponed ranges. The file is sealed.
    pub async fn finish(&self, site: Site<'_>, gfid: Gfid) -> Result<(), Refused> {
        let ranges = std::mem::take(&mut *self.postponed());
        try_join_all(ranges.into_iter().map(|range| check_range(site, gfid, range, PATIENCE))).await.map(drop)
    }
}

async fn check_range(site: Site<'_>, gfid: Gfid, range: (u64, u64), patience: Duration) -> Result<(), Refused> {
    let mut ranges = vec![(range, 0)];
    let can_repair = has_checksums(&site.map().options);
    while let Some(((start, end), repairs)) = ranges.pop() {
        for states in query(site, vec![Key::Data { gfid, start, end }], patience).await? {
            // A long hole on the primary may be data on another replica, which reads only so much at once.
            let is_too_much = states.iter().flat_map(|(_, it)| &it.aspects).any(|(_, value)| value == TOO_MUCH_DATA);
            let may_be_damaged = can_repair && repairs < REPAIRS_MAX && !majority(&states).contains(&states[0].0);
            let is_too_much = is_too_much || may_be_damaged && end - start > PIECE_BYTES as u64;
            match start.midpoint(end) {
                middle if is_too_much && middle > start => ranges.extend([((middle, end), 0), ((start, middle), 0)]),
                _ if may_be_damaged => {
                    repair::verify_all(site.volume, site.set, gfid, start..end).await?;
                    ranges.push(((start, end), repairs + 1));
                }
                // Damage that has appeared since the range was read is no difference between the replicas.
                _ if can_repair && states[0].1.is_damaged => {
                    return Err(repair_unreadable(site, gfid, DAMAGED).await);
                }
                _ => judge(site, gfid, &states)?,
            }
        }
    }
    Ok(())
}

/// Repairs a file that could not be read for its move, which the next pass repeats. It waits for the disk.
pub async fn repair_unreadable(site: Site<'_>, gfid: Gfid, error: Errno) -> Refused {
    let repair = async {
        let checksums = site.with(|engine, _| Ok(engine.disk().checksums().clone()))?;
        let marks =
            if error == DAMAGED || error.is_of_disk() { checksums.verify(&gfid, 0..u64::MAX)? } else { Vec::new() };
        if marks.is_empty() && error != DAMAGED {
            return Err(Stop::from(error));
        }
        for range in marks {
            repair::make_readable(site.volume, site.set, gfid, range).await?;
        }
        Ok(())
    };
    let is_whole = || site.map().sets[usize::from(site.set.0)].is_whole();
    match (is_whole(), repair.await) {
        (true, Err(Stop::Failed(DAMAGED))) if is_whole() => Refused::Damaged,
        // A replica that is away may have the data.
        (_, Ok(()) | Err(Stop::Failed(DAMAGED))) => Refused::Unavailable,
        (_, Err(stop)) => stop.into(),
    }
}

/// Compares the attributes, the names and the number of names of a sealed object.
pub async fn check_object(site: Site<'_>, gfid: Gfid, places: &[Place]) -> Result<(), Refused> {
    let names = places.iter().map(|place| Key::Entry { parent: place.parent(), name: place.name.clone() });
    // The first key orders the query after all effects on the object, and the second asks for its link count.
    let keys: Vec<Key> = [Key::Object { gfid }, Key::Touch { gfid }].into_iter().chain(names).collect();
    for keys in keys.chunks(NAMES_AT_ONCE) {
        for (key, mut states) in keys.iter().zip(query(site, keys.to_vec(), PATIENCE).await?) {
            if matches!(key, Key::Touch { .. }) {
                states.retain(|(_, state)| state.aspects.iter().any(|(what, _)| what == LINKS));
            }
            judge(site, gfid, &states)?;
        }
    }
    Ok(())
}

/// Confirms with all in-sync replicas of all sets that a file which no primary has is really gone.
pub async fn check_gone(site: Site<'_>, gfid: Gfid) -> Result<(), Refused> {
    for set in live_sets(site.volume).into_iter().filter(|set| site.volume.lock().can_fail_over(*set)) {
        match ask(site.volume, set, Call::LocateOnReplicas { gfid }).await {
            // A node of release 0.2 can answer only for the primary, and has done so.
            Ok(Reply::Presence(Presence::Absent)) | Err(Stop::Failed(Errno::EOPNOTSUPP)) => {}
            Ok(Reply::Presence(Presence::Copy)) => return Err(Refused::ReplicasDiffer),
            Ok(_) | Err(_) => return Err(Refused::Unavailable),
        }
    }
    Ok(())
}

/// Answers `Call::LocateOnReplicas`.
pub async fn locate_on_replicas(site: Site<'_>, gfid: Gfid) -> Result<Presence, Stop> {
    let states = query(site, vec![Key::Object { gfid }], BUSY_PATIENCE).await?.pop().unwrap_or_default();
    // A replica that cannot read the object may have it.
    Ok(match states.iter().any(|(_, state)| !is_nothing(state)) {
        false => Presence::Absent,
        // The primary has it too: it has just been healed, or is the staged file of an aborted move.
        true if exists_anywhere(&states[..1]) => Presence::InTransit,
        true => Presence::Copy,
    })
}

/// Whether any in-sync replica has a readable entry of this name. False if the volume has no replicas.
pub async fn can_any_replica_read(site: Site<'_>, place: &Place) -> Result<bool, Stop> {
    let key = Key::Entry { parent: place.parent(), name: place.name.clone() };
    Ok(query(site, vec![key], PATIENCE).await?.iter().any(|states| exists_anywhere(states)))
}

/// The replicas' states of each key, the primary's first. Empty if the volume has no replicas.
async fn query(site: Site<'_>, keys: Vec<Key>, patience: Duration) -> Result<Vec<States>, Stop> {
    let count = keys.len();
    let answers: Answers = ordered_query::ask(site.volume, site.set, keys, patience).await?;
    let count = if answers.is_empty() { 0 } else { count };
    Ok((0..count).map(|at| answers.iter().map(|(brick, states)| (*brick, states[at].clone())).collect()).collect())
}

fn judge(site: Site<'_>, gfid: Gfid, states: &States) -> Result<(), Refused> {
    let (right, Some((primary, _))) = (majority(states), states.first()) else { return Ok(()) };
    if right.contains(primary) {
        return Ok(());
    }
    let differences = find_differences(states);
    tracing::error!(set = %site.set, %gfid, ?differences, "an object is not moved, because its replicas differ");
    let (map, world) = (site.volume.lock().map.clone(), site.volume.world());
    if world.cluster_version() >= CLUSTER_VERSION_0_3 {
        let others = states.iter().filter(|(_, state)| state.aspects != states[0].1.aspects);
        let pairs = others.map(|(brick, _)| (*primary, *brick));
        world.note_finding(site.set, &Finding::differing(&map.sets[usize::from(site.set.0)], pairs));
    }
    Err(Refused::ReplicasDiffer)
}
