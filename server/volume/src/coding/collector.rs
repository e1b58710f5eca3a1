//! Deletes the fragments that nothing refers to. Whenever it is in doubt, it keeps them.
//!
//! ```text
//! list on the bricks ─▶ ask every in-sync replica ─▶ ask for other `keepers` ─▶ barrier, in the same epoch ─▶ delete
//! ```
//!
//! The barrier shows that this primary was still the only one after the listing, so no listed fragment belongs to a
//! successor's attempt. This primary's own attempts run in the same task as the collector, so none is under way. The barrier
//! also makes the replicas' answers durable: no power loss can bring a reference back.

use super::calls::{self, Ask, Holder, KEYS_MAX, Reply};
use super::keepers::{self, Kept};
use super::term::Term;
use brickfs_coding::FragmentKey;
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_set::Stop;
use brickfs_set::coding::is_nearly_full;
use brickfs_set::replication::shard::Shard as _;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use brickfs_store::walker::{Area, Found, Walker};
use futures::future::{join_all, try_join_all};
use std::collections::BTreeSet;

/// Deletes the unneeded fragments of files that this primary has changed. Returns false if some bricks were not reached.
pub async fn collect_files(term: &Term, geometry: Geometry, files: &[Gfid], kept: &mut Kept) -> Result<bool, Stop> {
    // The listings would be in vain, perhaps for days.
    keepers::check_answerable(term)?;
    let group = term.group(geometry)?;
    // `reset-set` may continue with a replica that is absent now, and would need the fragments that its maps refer to.
    if !term.with(|engine| Ok(is_nearly_full(engine)))? {
        check_whole(term, &group)?;
    }
    let reachable = Vec::from_iter(group.iter().copied().filter(|holder| holder.is_in_sync));
    let list = |holder: &Holder| holder.list(&term.volume, Ask::ListFiles(term.set, files.to_vec()));
    let listings = join_all(reachable.iter().map(list)).await;
    let listed =
        Vec::from_iter(reachable.into_iter().zip(listings).filter_map(|(holder, it)| Some((holder, it.ok()?.keys))));
    let is_complete = listed.len() == group.len();
    Ok(delete_unneeded(term, &group, listed, kept).await? && is_complete)
}

/// Collects some of the fragments whose keeper has been given up. `None` if there are none, and false if a sweep has to follow.
pub async fn collect_released(term: &Term, geometry: Geometry, kept: &mut Kept) -> Result<Option<bool>, Stop> {
    check_whole(term, &term.group(geometry)?)?;
    let Some(released) = kept.take_released(&keepers::check_answerable(term)?.snapshots) else { return Ok(None) };
    match collect_files(term, geometry, &released.files(), kept).await {
        Ok(is_complete) => Ok(Some(is_complete && !released.needs_sweep)),
        Err(stop) => {
            kept.put_back(released);
            Err(stop)
        }
    }
}

/// Unless this primary has just changed a file, the in-sync replicas may have lost it, and another brick may still have it.
fn check_whole(term: &Term, group: &[Holder]) -> Result<(), Stop> {
    if group.iter().any(|it| it.set == term.set && !it.is_in_sync) { Err(Stop::UNAVAILABLE) } else { Ok(()) }
}

/// A pass over all fragments of a set, on one brick after the other.
#[derive(Clone, Copy)]
pub struct Sweep {
    position: usize,
    from: Gfid,
    /// Something had to be left for a later sweep.
    pub is_incomplete: bool,
}

impl Sweep {
    /// The beginning.
    pub const START: Sweep = Sweep { position: 0, from: Walker::START, is_incomplete: false };

    /// Sweeps one page of a listing. Returns false at the end. After an error the step can be repeated.
    pub async fn step(&mut self, term: &Term, geometry: Geometry, kept: &mut Kept) -> Result<bool, Stop> {
        let group = term.group(geometry)?;
        let Some(holder) = group.get(self.position).copied() else { return Ok(false) };
        #[cfg(feature = "simulated")]
        if Mistake::SkipsSweep.is_planted() {
            return Ok(false);
        }
        check_whole(term, &group)?;
        let next = match holder.list(&term.volume, Ask::List(term.set, self.from)).await {
            Ok(listing) => {
                self.is_incomplete |= !delete_unneeded(term, &group, vec![(holder, listing.keys)], kept).await?;
                listing.next
            }
            Err(_) => {
                self.is_incomplete = true;
                None
            }
        };
        (self.position, self.from) = next.map_or((self.position + 1, Walker::START), |next| (self.position, next));
        Ok(true)
    }
}

/// Returns false if a brick has failed to delete some.
async fn delete_unneeded(
    term: &Term,
    group: &[Holder],
    mut listed: Vec<(Holder, Vec<FragmentKey>)>,
    kept: &mut Kept,
) -> Result<bool, Stop> {
    let keys = Vec::from_iter(BTreeSet::from_iter(listed.iter().flat_map(|(_, keys)| keys).copied()));
    let mut garbage = BTreeSet::new();
    for keys in keys.chunks(KEYS_MAX) {
        garbage.extend(unneeded(term, group, keys.to_vec(), kept).await?);
    }
    if garbage.is_empty() {
        return Ok(true);
    }
    let barrier = term.barrier();
    #[cfg(feature = "simulated")]
    let barrier = async { if Mistake::CollectsBeforeBarrier.is_planted() { Ok(()) } else { barrier.await } };
    barrier.await?;
    listed.iter_mut().for_each(|(_, keys)| keys.retain(|key| garbage.contains(key)));
    let deletions = listed.into_iter().map(|(holder, keys)| delete(term, holder, keys));
    Ok(join_all(deletions).await.iter().all(Result::is_ok))
}

async fn delete(term: &Term, holder: Holder, keys: Vec<FragmentKey>) -> Result<(), Stop> {
    for keys in keys.chunks(KEYS_MAX) {
        holder.order(&term.volume, Ask::Delete(keys.to_vec())).await?;
    }
    Ok(())
}

/// Those of the fragments that no in-sync replica refers to, and nothing else keeps.
async fn unneeded(
    term: &Term,
    group: &[Holder],
    mut keys: Vec<FragmentKey>,
    kept: &mut Kept,
) -> Result<Vec<FragmentKey>, Stop> {
    let walker = term.with(|engine| Ok(Walker::new(engine.disk().path(), &[], Walker::START)))?;
    let mut files = Vec::from_iter(keys.iter().map(|key| Found { gfid: key.gfid, area: Area::Files }));
    files.dedup();
    term.volume.blocking(move || walker.warm(&files)).await.map_err(|_| Stop::UNAVAILABLE)?;
    // Nearly all are needed here, and then the other replicas need not read their inodes.
    term.with(|engine| {
        keys.retain(|key| !calls::is_needed(engine, key));
        Ok(())
    })?;
    if keys.is_empty() {
        return Ok(keys);
    }
    // A backup that has not yet applied the last changes would still name their fragments.
    term.settle().await?;
    let replicas = Vec::from_iter(group.iter().copied().filter(|holder| holder.set == term.set));
    let in_sync = replicas.iter().filter(|holder| holder.is_in_sync);
    let questions = Vec::from_iter(in_sync.map(|holder| holder.ask(&term.volume, Ask::References(keys.clone()))));
    for answer in try_join_all(questions).await? {
        let Reply::References { needed } = answer else { return Err(Errno::EPROTO.into()) };
        keys.retain(|key| !needed.contains(key));
    }
    #[cfg(feature = "simulated")]
    if Mistake::CollectorIgnoresImages.is_planted() {
        return Ok(keys);
    }
    kept.sift(term, &replicas, keys).await
}
