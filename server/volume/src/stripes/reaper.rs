//! Frees the parts of deleted files. A striped file that loses its last name stays as an orphan until all its parts are
//! gone, so a crash or a node that is down only delays this.
//!
//! ```text
//! find the parts ─▶ flush the home ─▶ delete the parts ─▶ flush their sets ─▶ delete the file
//! ```
//!
//! Without the first flush, a power loss could bring back a name whose parts are gone. Without the second, it could bring
//! back parts that nobody owns.

use super::Home;
use super::filing::{self, Brick};
use super::pieces::{self, Action};
use crate::namespace::unnamed;
use crate::{PeerCall, PeerReply, State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::stripes::Stripes;
use brickfs_jobs::{Job, JobKind};
use brickfs_records::stripe_record::IS_STRIPED;
use brickfs_set::Stop;
use brickfs_set::admission::rules::stripes::is_resizing;
use futures::future::{join_all, try_join_all};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// Files that share their flushes.
const BATCH_FILES: usize = 128;
/// Announced files that are checked for an intent in the handshake, which has a timeout. Each check may read the disk.
const HANDSHAKE_CHECKS_MAX: usize = 24_000;
/// Further ones that each run checks.
const RUN_CHECKS_MAX: usize = 16_384;
/// Those that it checks without releasing the lock.
const TURN_CHECKS: usize = 16;
/// Most files that wait for a check. The intents of others are completed at the next call to their home.
const UNCHECKED_MAX: usize = 1 << 20;

/// Whether an orphan that nobody has open has to stay: a part belongs to its file, and a striped file is the reaper's.
pub(crate) fn keeps(state: &mut State, orphan: ObjectRef) -> bool {
    if state.map.stripes.is_none() || state.map.is_part(orphan.gfid) {
        return state.map.stripes.is_some();
    }
    let Ok(engine) = state.set(orphan.home) else { return true };
    if !engine.disk().is_orphan(&orphan.gfid) {
        return false;
    }
    let is_plain = engine.store().meta(&orphan.gfid).is_ok_and(|meta| meta.flags & IS_STRIPED == 0);
    if !is_plain {
        engine.store().note_striped_orphan(orphan.gfid);
    }
    !is_plain
}

/// Frees what can be freed now on the sets that are led here, and restarts their interrupted truncations. It waits for
/// disks and for other nodes.
pub async fn run(volume: &Volume) {
    let Some(stripes) = volume.stripes() else { return };
    filing::start(volume);
    check_announced(volume);
    let led: Vec<SetId> = volume.lock().open_sets().map(|engine| engine.id()).collect();
    for set in led {
        let resizing = volume.lock().set(set).map(|engine| engine.store().resizing()).unwrap_or_default();
        for gfid in resizing {
            Home { volume: volume.clone(), stripes, file: ObjectRef { gfid, home: set } }.complete_later();
        }
        reap_all(volume, stripes, set).await;
    }
}

/// Tries each deleted file of a set once, within the brick's budget. The orphans themselves are the saved position.
async fn reap_all(volume: &Volume, stripes: Stripes, set: SetId) {
    let found = volume.lock().set(set).map(|engine| (engine.store().striped_orphans(), engine.jobs().clone()));
    let Ok((files, jobs)) = found else { return };
    let (brick, mut running, mut failure) = (Brick(volume.clone(), set), None::<Job>, None);
    for (number, batch) in files.chunks(BATCH_FILES).enumerate() {
        if let Some(job) = &running
            && !job.pace(&brick).await
        {
            return;
        }
        let batch = unused(&mut volume.lock(), set, batch.to_vec());
        if batch.is_empty() {
            continue;
        }
        let job = running.get_or_insert_with(|| jobs.start_for(JobKind::StripeParts, "deleted files"));
        job.set_progress((number * BATCH_FILES) as f64 / files.len() as f64);
        // The time since the last run was no work.
        job.rest(&brick, Duration::ZERO).await;
        match reap(volume, stripes, set, &batch).await {
            Ok(()) => job.count(batch.len() as u64, 0),
            // A set that is down is reported elsewhere.
            Err(error) if error.is_retry() => {
                tracing::debug!(%set, "the parts of deleted files cannot be freed yet: {error}")
            }
            Err(error) => failure = Some(error),
        }
    }
    let Some(job) = running else { return };
    if let Some(error) = failure {
        job.failed(&format!("cannot free the parts of deleted files: {error}"));
    } else {
        job.succeeded();
        job.finish();
    }
}

/// A client with an open file writes to its parts without asking the home. So an intent that a restart has interrupted
/// is completed as soon as somebody announces the file, and not only at the next call here.
pub fn note_announced(state: &mut State, open: &[(ObjectRef, u32)]) {
    if state.map.stripes.is_some() {
        let (now, later) = open.split_at(open.len().min(HANDSHAKE_CHECKS_MAX));
        now.iter().for_each(|(file, _)| check_intent(state, file.home, file.gfid));
        let room = UNCHECKED_MAX.saturating_sub(state.unchecked_opens.len());
        state.unchecked_opens.extend(later.iter().take(room).map(|(file, _)| (file.home, file.gfid)));
    }
}

fn check_intent(state: &mut State, home: SetId, gfid: Gfid) {
    if let Some(engine) = state.brick(home) {
        engine.store().note_if_resizing(gfid);
    }
}

/// Checks some of the files that handshakes have left.
fn check_announced(volume: &Volume) {
    for _ in 0..RUN_CHECKS_MAX / TURN_CHECKS {
        let (mut state, begun) = (volume.lock(), Instant::now());
        for _ in 0..TURN_CHECKS {
            let Some((home, gfid)) = state.unchecked_opens.pop_first() else { return };
            check_intent(&mut state, home, gfid);
        }
        drop(state);
        // Requests get the lock for at least as long.
        std::thread::sleep(begun.elapsed());
    }
}

/// Those of these orphans that have no opener.
fn unused(state: &mut State, set: SetId, mut files: Vec<Gfid>) -> Vec<Gfid> {
    let opens = state.clients.opens();
    let Some(engine) = state.set(set).ok().filter(|engine| engine.is_settled() && !engine.is_in_doubt()) else {
        return Vec::new();
    };
    files.retain(|gfid| engine.disk().is_orphan(gfid));
    // The staged copy of a file that is moving here is an orphan too, and its parts are in use.
    files.retain(|gfid| !opens.is_open(gfid) && engine.store().meta(gfid).is_ok_and(|meta| meta.home == set));
    // One that has just arrived has openers that have not announced themselves here yet.
    files.retain(|gfid| !engine.transit().is_sealed(gfid) && !engine.held().hands_over(gfid));
    files
}

/// Frees the files whose parts can be found, and then returns a disk error that has hidden those of another one.
async fn reap(volume: &Volume, stripes: Stripes, set: SetId, batch: &[Gfid]) -> Result<(), Stop> {
    let life = volume.lock().set(set)?.life();
    let find = |gfid: &Gfid| find(Home { volume: volume.clone(), stripes, file: ObjectRef { gfid: *gfid, home: set } });
    let results = join_all(batch.iter().map(find)).await;
    // Other errors pass by themselves: a set is down, or the file has moved or has got a name.
    let is_of_disk = |error: &Stop| matches!(error, Stop::Failed(errno) if errno.is_of_disk());
    let failure = results.iter().filter_map(|it| it.as_ref().err().copied()).find(is_of_disk);
    let found = Vec::from_iter(results.into_iter().flatten().flatten());
    free(volume, stripes, (set, life), &found).await?;
    failure.map_or(Ok(()), Err)
}

/// A deleted file, its turn, and its parts.
type Doomed = (Home, OwnedMutexGuard<()>, Vec<ObjectRef>);

/// `None` if the file is busy.
async fn find(home: Home) -> Result<Option<Doomed>, Stop> {
    let Home { volume, stripes, file } = &home;
    let Ok(turn) = volume.shared.stripe_turns.of(file.gfid).try_lock_owned() else { return Ok(None) };
    if is_resizing(volume.lock().set(file.home)?, &file.gfid) {
        // As long as the intent is stored, a late call can create a part (`creation`).
        drop(turn);
        home.complete_later();
        return Ok(None);
    }
    unnamed::forbid_link(&mut volume.lock(), *file)?;
    let parts = pieces::find_parts(volume, *stripes, *file).await?;
    Ok(Some((home, turn, parts.iter().flatten().map(pieces::Found::object).collect())))
}

async fn free(volume: &Volume, stripes: Stripes, (set, life): (SetId, u64), found: &[Doomed]) -> Result<(), Stop> {
    if found.is_empty() {
        return Ok(());
    }
    if flush(volume, set).await? != life {
        return Err(Stop::UNAVAILABLE);
    }
    let parts = || found.iter().flat_map(|(_, _, parts)| parts).copied();
    let deleted = join_all(parts().map(|part| pieces::ask(volume, part, Action::Delete))).await;
    deleted.into_iter().try_for_each(|answer| answer.map(drop))?;
    // The whole group, because an attempt that was interrupted may have deleted parts without flushing.
    let sets: BTreeSet<SetId> = parts().map(|part| part.home).chain(stripes.group_with(set)).collect();
    try_join_all(sets.into_iter().map(|set| flush(volume, set))).await?;
    found.iter().try_for_each(|(home, _, _)| {
        home.with(|state| {
            let now = state.now();
            state.set(set)?.delete_orphan(now, &home.file.gfid)
        })
    })
}

/// Returns the set's life.
async fn flush(volume: &Volume, set: SetId) -> Result<u64, Stop> {
    match volume.peer(set, PeerCall::Barrier).await? {
        PeerReply::DoneIn { life } => Ok(life),
        _ => Err(Errno::EPROTO.into()),
    }
}
