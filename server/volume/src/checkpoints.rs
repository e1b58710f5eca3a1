//! Saves the position of a job that a set's primary runs. The record is an ordinary effect on an attribute of the root, so
//! replication and heals carry it to the next primary. It holds a hash of the run, and then the position in postcard.
//!
//! A position only saves time. Without it, as before cluster version 8 or on a full disk, the job repeats some work.

use super::rebalance::Site;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::Gfid;
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_records::effect::Step;
use brickfs_set::Stop;
use brickfs_store::limit::Limit;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// A checkpoint is due after this time for every four sets, since each set may flush all others for it, or after so many
/// names and objects.
const INTERVAL: Duration = Duration::from_secs(10);
const WORK_MAX: Limit<usize> = Limit { real: 1 << 18, small: 8 };
/// Part of the hash. Raise it when the type of any position changes.
const FORMAT: u8 = 1;

/// Changes whenever `reset-set` takes any set back in time, which voids the work that jobs have done.
pub fn resets(map: &VolumeMap) -> u64 {
    hash(&Vec::from_iter(map.sets.iter().filter_map(|set| Some((set.id, set.last_reset.as_ref()?)))))
}

fn hash(value: &impl Serialize) -> u64 {
    xxh3_64(&postcard::to_vec(value).unwrap_or_default())
}

/// The checkpoints of one job.
pub struct Checkpoints {
    xattr: &'static [u8],
    run: u64,
    work: usize,
    last: Instant,
    interval: Duration,
}

impl Checkpoints {
    /// `run` must differ whenever the work has to start again.
    pub fn new(xattr: &'static [u8], map: &VolumeMap, run: &impl Serialize) -> Checkpoints {
        let interval = INTERVAL * map.live_sets().count().div_ceil(4) as u32;
        Checkpoints { xattr, interval, run: hash(&(FORMAT, resets(map), run)), work: 0, last: Instant::now() }
    }

    /// The position that this or an earlier primary has saved in the same run.
    pub fn load<P: DeserializeOwned>(&self, site: Site<'_>) -> Option<P> {
        let record = site.with(|engine, _| Ok(engine.store().xattr(&Gfid::ROOT, self.xattr)?)).ok()?;
        postcard::from_bytes(record.strip_prefix(&self.run.to_le_bytes())?).ok()
    }

    /// Counts names and objects that the job has looked at.
    pub fn count(&mut self, work: usize) {
        self.work += work;
    }

    /// Makes a checkpoint due now.
    pub fn hasten(&mut self) {
        self.work = WORK_MAX.get();
    }

    /// Whether it is time to `save`.
    pub fn is_due(&self) -> bool {
        self.work >= WORK_MAX.get() || self.work > 0 && self.last.elapsed() >= self.interval
    }

    /// Saves a position, unless the set's `life` is over. No failure that keeps the run may undo the work before it.
    pub fn save(&mut self, site: Site<'_>, life: u64, position: &impl Serialize) {
        (self.work, self.last) = (0, Instant::now());
        let value = postcard::to_vec(&(self.run.to_le_bytes(), position)).ok();
        let step = Step::Xattr { gfid: Gfid::ROOT.0, name: self.xattr.to_vec(), value };
        let is_supported = site.volume.world().cluster_version() >= CLUSTER_VERSION_0_4;
        let saved = site.with(|engine, now| match is_supported && engine.life() == life {
            true => engine.commit(None, now, vec![step], Default::default()).map(drop),
            false => Ok(()),
        });
        if let Err(error) = saved {
            tracing::debug!(set = %site.set, "cannot save the position of a job: {error}");
        }
    }
}

/// Removes a saved position, if there is one.
pub fn remove(site: Site<'_>, xattr: &[u8]) -> Result<(), Stop> {
    site.with(|engine, now| {
        if engine.store().xattr(&Gfid::ROOT, xattr).is_ok() {
            let step = Step::Xattr { gfid: Gfid::ROOT.0, name: xattr.to_vec(), value: None };
            engine.commit(None, now, vec![step], Default::default())?;
        }
        Ok(())
    })
}
