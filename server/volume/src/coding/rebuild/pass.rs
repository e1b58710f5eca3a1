//! A pass over all fragments that a brick should have. It merges the listings of the group's bricks, so it needs no row map, and
//! also finds the fragments that only snapshots refer to.

use super::Site;
use crate::coding::calls::{Ask, Holder};
use brickfs_coding::FragmentKey;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_set::Stop;
use brickfs_set::coding::Position;
use brickfs_set::scrub::is_transient;
use brickfs_store::fragments::{Listing, repair};
use brickfs_store::walker::{Area, Walker};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// In place of a set, the last part of a scrub: a walk over the row maps, for fragments that no brick has any more.
const MAPS: SetId = SetId(u16::MAX);
/// The files in one step of that walk.
const WALK_FILES: usize = 128;

/// Why a pass runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The cluster state lists the brick as rebuilding, with this number.
    Rebuild(u64),
    /// The brick has been opened, or has missed a fragment. This pass also adds up the fragments' sizes.
    Count,
    /// The scrub that has started at this time.
    Scrub(u64),
}

/// The part of a pass that survives a restart.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Progress {
    /// Where the next listing begins. `None` at the end.
    next: Option<Position>,
    /// Whether it reads the fragments that the brick has, instead of only looking for them.
    verifies: bool,
    /// A fragment could not be restored, because a brick did not answer.
    pub has_deferred: bool,
    /// The cells that it has verified or restored.
    pub bytes: u64,
}

/// See the module.
pub struct Pass {
    pub purpose: Purpose,
    pub progress: Progress,
    /// The fragments of the last listing that are left to check.
    pub queue: VecDeque<FragmentKey>,
    fenced: Option<SetId>,
    /// The walk over the row maps. A step can end without a new position, so a new walker might repeat it for ever.
    walker: Option<Walker>,
}

fn first_set(site: &Site) -> u16 {
    site.set.0 - site.set.0 % site.geometry.sets_per_group()
}

impl Pass {
    /// Begins a pass, or continues a saved one.
    pub fn new(site: &Site, purpose: Purpose, verifies: bool, saved: Option<Progress>) -> Pass {
        let start = (SetId(first_set(site)), Walker::START);
        if purpose == Purpose::Count {
            site.holdings.with(|holdings| holdings.begin_count(start));
        }
        let progress = saved.unwrap_or(Progress { next: Some(start), verifies, has_deferred: false, bytes: 0 });
        Pass { purpose, progress, queue: VecDeque::new(), fenced: None, walker: None }
    }

    /// The point from which it can continue after a restart.
    pub fn saved(&self) -> Progress {
        let checking = self
            .queue
            .front()
            .filter(|_| self.progress.next.is_none_or(|(set, from)| set != MAPS || from == Walker::START));
        Progress { next: checking.map(|key| (key.set, key.gfid)).or(self.progress.next), ..self.progress }
    }

    /// The share that is done, from 0 to 1. Gfids are random. It is unknown once a rebuild has had to leave fragments for later.
    pub fn share(&self, site: &Site) -> Option<f64> {
        if matches!(self.purpose, Purpose::Rebuild(_)) && (self.progress.has_deferred || site.has_deferred()) {
            return None;
        }
        let Some((set, gfid)) = self.saved().next.filter(|(set, _)| *set != MAPS) else { return Some(1.0) };
        let in_set = f64::from(u16::from_be_bytes([gfid.0[0], gfid.0[1]])) / 65_536.0;
        Some((f64::from(set.0.saturating_sub(first_set(site))) + in_set) / f64::from(site.geometry.sets_per_group()))
    }

    /// Fills the queue from the next listing, which may leave it empty. Returns false at the end.
    pub async fn list(&mut self, site: &Site) -> Result<bool, Stop> {
        let Some((set, from)) = self.progress.next else { return Ok(false) };
        let (keys, next) =
            if set == MAPS { self.list_maps(site, from).await? } else { self.list_bricks(site, set, from).await? };
        let next = next.map(|gfid| (set, gfid)).or_else(|| {
            let is_last = set == MAPS || (set.0 + 1).is_multiple_of(site.geometry.sets_per_group());
            let after = if is_last { MAPS } else { SetId(set.0 + 1) };
            (!is_last || set != MAPS && matches!(self.purpose, Purpose::Scrub(_))).then_some((after, Walker::START))
        });
        self.queue = match self.progress.verifies && set != MAPS {
            true => keys.into(),
            false => {
                let (missing, bytes) = find_missing(site, keys).await?;
                if self.purpose == Purpose::Count {
                    site.holdings.with(|holdings| holdings.count(bytes, next));
                }
                missing
            }
        };
        self.progress.next = next;
        Ok(true)
    }

    /// The fragments that the maps of the next files on the brick refer to.
    async fn list_maps(&mut self, site: &Site, from: Gfid) -> Result<(Vec<FragmentKey>, Option<Gfid>), Stop> {
        let kept = self.walker.take();
        let walk = move |brick: &std::path::Path| -> Result<_, Errno> {
            let mut walker = kept.unwrap_or_else(|| Walker::new(brick, &[Area::Files, Area::Orphans], from));
            let found = walker.step(WALK_FILES)?;
            walker.warm(&found);
            Ok((found, walker))
        };
        let (found, walker) = site.on_disk(walk).await?;
        let mut state = site.volume.lock();
        let (store, mut keys) = (state.brick(site.set).ok_or(Stop::UNAVAILABLE)?.store(), Vec::new());
        for gfid in found.iter().map(|file| file.gfid) {
            let map = match store.row_map(&gfid) {
                Ok(Some(map)) => map,
                // The next step starts from the same position, with a new walker.
                Err(error) if is_transient(error) => return Err(error.into()),
                // The file is plain or gone, or the store has registered it as unreadable.
                Ok(None) | Err(_) => continue,
            };
            keys.extend(map.within(0..u64::MAX).map(|(segment, it)| FragmentKey {
                set: site.set,
                gfid,
                segment,
                id: it.id,
            }));
        }
        Ok((keys, self.walker.insert(walker).position()))
    }

    async fn list_bricks(
        &mut self,
        site: &Site,
        set: SetId,
        from: Gfid,
    ) -> Result<(Vec<FragmentKey>, Option<Gfid>), Stop> {
        let is_fenced = self.fenced == Some(set) || !matches!(self.purpose, Purpose::Rebuild(_));
        #[cfg(feature = "simulated")]
        let is_fenced = is_fenced || brickfs_store::sim::mistakes::Mistake::RebuildsWithoutFence.is_planted();
        if !is_fenced {
            // Every fragment that is mapped from now on is either stored here by the coder, or is already in the listings.
            let primary = site.primary_of(set)?.ok_or(Stop::UNAVAILABLE)?;
            primary.order(&site.volume, Ask::Fence(site.brick.0, site.brick.1)).await?;
            self.fenced = Some(set);
        }
        let (own, others) = site.roster()?;
        // A fragment that can be restored is missing on no more bricks than the code has parity, so a count needs few listings.
        let needed = if self.purpose == Purpose::Count { site.geometry.parity() + 1 } else { site.geometry.data() };
        // A brick that has left its set may hang, so it is asked only if the others are not enough.
        let (mut present, absent): (Vec<Holder>, Vec<Holder>) = others.iter().partition(|holder| holder.is_in_sync);
        let width = usize::from(site.geometry.width());
        present.sort_by_key(|holder| (!holder.is_complete, (holder.position + width - own.position) % width));
        let count = if self.purpose == Purpose::Count { site.geometry.parity().into() } else { width };
        let further = present.split_off(count.min(present.len()));
        let mut listings = vec![(own, own.list(&site.volume, Ask::List(set, from)).await?)];
        for holders in [present, further, absent] {
            let answers = join_all(holders.iter().map(|holder| holder.list(&site.volume, Ask::List(set, from)))).await;
            listings.extend(holders.into_iter().zip(answers).filter_map(|(holder, it)| Some((holder, it.ok()?))));
            if is_enough(needed, own, &others, &listings) {
                let next = listings.iter().filter_map(|(_, listing)| listing.next).min();
                let keys = listings.into_iter().flat_map(|(_, listing)| listing.keys);
                let keys = BTreeSet::from_iter(keys.filter(|key| next.is_none_or(|next| key.gfid < next)));
                return Ok((keys.into_iter().collect(), next));
            }
        }
        Err(Stop::UNAVAILABLE)
    }
}

/// Whether so many complete bricks have answered, or all that could have a fragment.
fn is_enough(needed: u8, own: Holder, others: &[Holder], listings: &[(Holder, Listing)]) -> bool {
    let complete = BTreeSet::from_iter(listings.iter().filter(|(it, _)| it.is_complete).map(|(it, _)| it.position));
    let has_answered = |holder: &Holder| listings.iter().any(|(it, _)| it == holder);
    complete.len() >= needed.into() || others.iter().filter(|it| it.position != own.position).all(has_answered)
}

/// The fragments that the brick lacks or cannot look up, and the size of the others.
async fn find_missing(site: &Site, keys: Vec<FragmentKey>) -> Result<(VecDeque<FragmentKey>, u64), Stop> {
    let geometry = site.geometry;
    let look = move |brick: &std::path::Path| {
        let (mut missing, mut bytes) = (VecDeque::new(), 0);
        for key in keys {
            match repair::cell_bytes(brick, &key, geometry) {
                Ok(Some(size)) => bytes += size,
                Ok(None) | Err(_) => missing.push_back(key),
            }
        }
        Ok((missing, bytes))
    };
    site.on_disk(look).await
}
