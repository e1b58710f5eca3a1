//! Finds the paths of damaged files. A file does not record its names, so this walks bricks and can take minutes. Each
//! volume has one search at a time, and a report that cannot wait for it uses the paths from the search before.

use super::lock;
use crate::manager::Manager;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{Gfid, VolumeId};
use brickfs_common::scrub::report::Damage;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A search that took longer than this is not repeated for the same files until `REUSE_FACTOR` times its duration has
/// passed. Otherwise a monitor that polls the status would keep the disks busy.
const SLOW: Duration = Duration::from_secs(1);
const REUSE_FACTOR: u32 = 20;

/// The searches of the volumes that have damage.
#[derive(Default)]
pub struct Searches(Mutex<BTreeMap<VolumeId, Arc<Search>>>);

#[derive(Default)]
struct Search {
    state: Mutex<Found>,
    ended: Condvar,
}

#[derive(Default)]
struct Found {
    is_running: bool,
    files: BTreeSet<Gfid>,
    paths: BTreeMap<Gfid, String>,
    reused_until: Option<Instant>,
}

/// Fills in the paths that are found within `patience`.
pub fn fill(manager: &Manager, map: &VolumeMap, damage: &mut [Damage], patience: Duration) {
    let searches = &manager.scrubber.paths.0;
    if damage.is_empty() {
        lock(searches).remove(&map.id);
        return;
    }
    let search = lock(searches).entry(map.id).or_default().clone();
    let files: BTreeSet<Gfid> = damage.iter().map(|damage| damage.gfid).collect();
    let mut found = lock(&search.state);
    let is_recent = files.is_subset(&found.files) && found.reused_until > Some(Instant::now());
    if !found.is_running && !is_recent {
        let (asker, map, search) = (manager.asker(), map.clone(), search.clone());
        let walk = move || {
            let begun = Instant::now();
            let paths = asker.paths_of_files(&map, &files);
            let reused_until = (begun.elapsed() > SLOW).then(|| Instant::now() + begun.elapsed() * REUSE_FACTOR);
            *lock(&search.state) = Found { is_running: false, files, paths, reused_until };
            search.ended.notify_all();
        };
        found.is_running = std::thread::Builder::new().name("find-paths".into()).spawn(walk).is_ok();
    }
    let waited = search.ended.wait_timeout_while(found, patience, |found| found.is_running);
    let (found, _) = waited.unwrap_or_else(PoisonError::into_inner);
    damage.iter_mut().for_each(|damage| damage.path = found.paths.get(&damage.gfid).cloned());
}
