//! Tests the disks of a shard regularly, so that a failure shows even while no program uses the volume.
//!
//! A probe runs without the volume's lock. If it fails, the brick tests its own descriptors, so that an idle brick releases a
//! failed disk too.

use super::lock;
use brickfs_common::errno::Errno;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::SetId;
use brickfs_host::file_system::{self, Hazard};
use brickfs_set::replication::status::report_if_emptied;
use brickfs_store::disk_test::{DiskState, test_disk};
use brickfs_store::format::{DOT_DIR, has_cluster_9};
use brickfs_volume::Volume;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A disk that works is probed in one of this many rounds, and one that has failed in each.
const ROUNDS: u64 = 10;
/// A busy disk can take many seconds for a sync.
const HANGS_AFTER: Duration = Duration::from_secs(30);

/// The results for the bricks of one shard.
#[derive(Default)]
pub struct Probes {
    faults: Mutex<BTreeMap<SetId, Fault>>,
    /// Has an entry for each brick whose settings have been read. A remount can change them.
    hazards: Mutex<BTreeMap<SetId, Option<Hazard>>>,
    running: Mutex<Option<(SetId, Instant)>>,
}

impl Probes {
    /// Probes the open bricks that are due. Call it every second; it waits for their disks.
    pub(super) fn run(&self, volume: &Volume, round: u64) {
        volume.lock().bricks().for_each(report_if_emptied);
        let open: BTreeMap<SetId, PathBuf> =
            volume.lock().bricks().map(|engine| (engine.id(), engine.disk().path().to_owned())).collect();
        lock(&self.faults).retain(|set, _| open.contains_key(set));
        lock(&self.hazards).retain(|set, _| open.contains_key(set));
        for (set, path) in open {
            *lock(&self.running) = Some((set, Instant::now()));
            if round.is_multiple_of(ROUNDS) || !lock(&self.hazards).contains_key(&set) {
                self.read_settings(set, &path);
            }
            if round.is_multiple_of(ROUNDS) || lock(&self.faults).contains_key(&set) {
                match probe(&path) {
                    Some(fault) => lock(&self.faults).insert(set, fault),
                    None => lock(&self.faults).remove(&set),
                };
            }
            if lock(&self.faults).contains_key(&set) {
                confirm(volume, set, &path);
            }
            *lock(&self.running) = None;
        }
    }

    /// Whether a probe is waiting for a disk.
    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    fn read_settings(&self, set: SetId, brick: &Path) {
        // An older node takes any fault for damage, and would refuse to stop for its upgrade.
        let hazard = std::fs::File::open(brick).ok().and_then(|dir| file_system::hazard(&dir));
        let hazard = hazard.filter(|_| has_cluster_9(brick));
        let known = lock(&self.hazards).insert(set, hazard).flatten();
        if let Some(hazard) = hazard.filter(|_| hazard != known) {
            tracing::warn!(brick = %brick.display(), "{hazard}");
        }
    }

    /// The unsafe setting of the file system under a set's brick. The brick is served all the same.
    pub(super) fn hazard(&self, set: SetId) -> Option<Fault> {
        let hazard = lock(&self.hazards).get(&set).copied()??;
        Some(Fault::new(Cause::UnsafeFileSystem, hazard.to_string()))
    }

    /// What is wrong with the disk of a set's brick.
    pub(super) fn fault(&self, set: SetId) -> Option<Fault> {
        let hangs = lock(&self.running).is_some_and(|(probed, since)| probed == set && since.elapsed() >= HANGS_AFTER);
        if hangs { Some(not_responding()) } else { lock(&self.faults).get(&set).cloned() }
    }
}

/// Passes a failed probe on to the brick.
fn confirm(volume: &Volume, set: SetId, path: &Path) {
    let mut state = volume.lock();
    let Some(engine) = state.brick(set).filter(|engine| !engine.has_failed()) else { return };
    let replica = engine.replaceable_brick().map(|(brick, _)| brick);
    let Some(brick) = replica.or(state.map.sets.get(usize::from(set.0)).map(|set| set.primary)) else { return };
    drop(state);
    let is_readable = matches!(test_disk(path, brick), DiskState::Working | DiskState::Unwritable);
    let is_hidden = replica.is_some() && matches!(path.try_exists(), Ok(false));
    let mut state = volume.lock();
    let Some(engine) = state.brick(set) else { return };
    engine.confirm_failed_probe(is_readable);
    // Below another mount, or after a lazy unmount, its descriptors work. But comparisons and heals use its path.
    if is_hidden && !engine.has_failed() && !engine.disk().is_wiped() {
        engine.disk_failed("the lookup of its directory", Errno::EIO);
    }
}

pub(super) fn not_responding() -> Fault {
    Fault::new(Cause::DiskHangs, "it is not responding, possibly because its disk hangs")
}

/// Goes by the brick's path, because its open descriptors keep working after a lazy unmount.
fn probe(brick: &Path) -> Option<Fault> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = rustix::fs::open(brick.join(DOT_DIR), flags, Mode::RUSR);
    let error = file.and_then(|file| rustix::io::write(&file, &[0]).and_then(|_| rustix::fs::fsync(&file))).err()?;
    match Errno::from(std::io::Error::from(error)) {
        Errno::ENOENT => Some(Fault::new(Cause::NotServed, "its directory has disappeared: is its disk mounted?")),
        error if error.is_of_disk() => Some(Fault::new(Cause::DiskFailed, format!("a test write failed ({error})"))),
        // A full disk is reported by its free space.
        _ => None,
    }
}
