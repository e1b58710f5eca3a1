//! Tests the disks of a shard regularly, so that a failure shows even while no program uses the volume.
//!
//! A probe runs without the volume's lock. If it fails, the brick tests its own descriptors, so that an idle brick releases a
//! failed disk too. Each round also checks that the path of each brick still leads to the directory that was opened.

use super::lock;
use crate::brick::history::{History, this_minute};
use brickfs_common::errno::Errno;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::SetId;
use brickfs_host::file_system::{self, Hazard};
use brickfs_host::zfs::Dataset;
use brickfs_lifecycle::displaced;
use brickfs_lifecycle::ways::Ways;
use brickfs_set::replication::disks::{Pool, set_pool};
use brickfs_set::replication::status::report_if_emptied;
use brickfs_store::disk_test::{DiskState, test_disk};
use brickfs_store::format::{DOT_DIR, has_cluster_9};
use brickfs_store::fs::{self, File, anchors};
use brickfs_store::renew::DISPLACED;
use brickfs_volume::Volume;
use rustix::fs::{Mode, OFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// A disk that works is probed in one of this many rounds, and one that has failed in each.
const ROUNDS: u64 = 10;
/// A busy disk can take many seconds for a sync.
const HANGS_AFTER: Duration = Duration::from_secs(30);

/// The results for the bricks of one shard.
#[derive(Default)]
pub struct Probes {
    faults: Mutex<BTreeMap<SetId, Fault>>,
    /// The open bricks whose paths lead elsewhere.
    displaced: Mutex<BTreeSet<SetId>>,
    /// Has an entry for each brick whose settings have been read. A remount can change them.
    hazards: Mutex<BTreeMap<SetId, Option<Hazard>>>,
    running: Mutex<Option<(SetId, Instant)>>,
    /// Held during `run_now`, so that a disk that hangs blocks only one more thread.
    requested: Mutex<()>,
    /// The microseconds and the number of the probes that succeeded. The latency of requests would not tell which replica is slow.
    latencies: Mutex<BTreeMap<SetId, History>>,
}

impl Probes {
    /// Probes the open bricks that are due. Call it every second; it waits for their disks.
    pub(super) fn run(&self, volume: &Volume, ways: &Ways, round: u64) {
        volume.lock().bricks().for_each(report_if_emptied);
        let open = open_bricks(volume);
        lock(&self.faults).retain(|set, _| open.contains_key(set));
        lock(&self.hazards).retain(|set, _| open.contains_key(set));
        lock(&self.displaced).retain(|set| open.contains_key(set));
        for (set, path) in open {
            *lock(&self.running) = Some((set, Instant::now()));
            if round.is_multiple_of(ROUNDS) || !lock(&self.hazards).contains_key(&set) {
                self.read_settings(set, &path);
                read_pool(volume, set, &path);
            }
            if round.is_multiple_of(ROUNDS) || lock(&self.faults).contains_key(&set) {
                let began = Instant::now();
                if let Some(fault) = probe(&path) {
                    lock(&self.faults).insert(set, fault);
                } else {
                    let took_us = began.elapsed().as_micros() as u64;
                    lock(&self.faults).remove(&set);
                    lock(&self.latencies).entry(set).or_default().add(this_minute(), [took_us, 1]);
                }
            }
            if lock(&self.faults).contains_key(&set) {
                confirm(volume, set, &path);
            }
            self.check_path(volume, set, &path, ways);
            *lock(&self.running) = None;
        }
    }

    /// Probes all open bricks out of turn, and waits for their disks. The next round acts on any failure.
    pub(super) fn run_now(&self, volume: &Volume) {
        let Ok(_turn) = self.requested.try_lock() else { return };
        for (set, path) in open_bricks(volume) {
            if let Some(fault) = probe(&path) {
                lock(&self.faults).insert(set, fault);
            }
        }
    }

    /// How long the probes of a set's brick have taken in the last hour.
    pub(super) fn latency(&self, set: SetId) -> History {
        lock(&self.latencies).get(&set).cloned().unwrap_or_default()
    }

    /// Whether a probe is waiting for a disk.
    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    fn check_path(&self, volume: &Volume, set: SetId, brick: &Path, ways: &Ways) {
        if anchors::is_displaced(brick) {
            // This is tried in every round, and a failure is logged in the first.
            let marked = displaced::mark(volume, set, ways);
            if lock(&self.displaced).insert(set) {
                tracing::error!(brick = %brick.display(), "{DISPLACED}");
                if let Err(error) = marked {
                    tracing::warn!(brick = %brick.display(), "cannot mark the displaced brick: {error}");
                }
            }
            displaced::hand_over(volume, set, ways);
        } else if lock(&self.displaced).contains(&set) {
            if let Err(error) = displaced::unmark(volume, set, ways) {
                tracing::warn!(brick = %brick.display(), "the brick keeps its mark: {error:#}");
            }
            lock(&self.displaced).remove(&set);
            tracing::info!(brick = %brick.display(), "the brick is at its path again");
        }
    }

    fn read_settings(&self, set: SetId, brick: &Path) {
        // An older node takes any fault for damage, and would refuse to stop for its upgrade.
        let hazard = File::open(brick).ok().and_then(|dir| file_system::hazard(dir.as_linux().ok()?));
        let hazard = hazard.filter(|_| has_cluster_9(brick));
        let known = lock(&self.hazards).insert(set, hazard.clone()).flatten();
        if let Some(hazard) = hazard.filter(|hazard| Some(hazard) != known.as_ref()) {
            tracing::warn!(brick = %brick.display(), "{hazard}");
        }
    }

    /// The unsafe setting of the file system under a set's brick. The brick is served all the same.
    pub(super) fn hazard(&self, set: SetId) -> Option<Fault> {
        let hazard = lock(&self.hazards).get(&set).cloned()??;
        Some(Fault::new(Cause::UnsafeFileSystem, hazard.to_string()))
    }

    /// What is wrong with the disk of a set's brick.
    pub(super) fn fault(&self, set: SetId) -> Option<Fault> {
        let hangs = lock(&self.running).is_some_and(|(probed, since)| probed == set && since.elapsed() >= HANGS_AFTER);
        let failure = if hangs { Some(not_responding()) } else { lock(&self.faults).get(&set).cloned() };
        failure.or_else(|| {
            let message = format!("{DISPLACED} The brick stays in use, but would be missing after a restart");
            lock(&self.displaced).contains(&set).then(|| Fault::new(Cause::NotServed, message))
        })
    }
}

fn open_bricks(volume: &Volume) -> BTreeMap<SetId, PathBuf> {
    volume.lock().bricks().map(|engine| (engine.id(), engine.disk().path().to_owned())).collect()
}

/// Tells a brick on ZFS which space it shares. After an error, which `read_settings` reports, it keeps the last answer.
fn read_pool(volume: &Volume, set: SetId, brick: &Path) {
    let dataset = File::open(brick).ok().and_then(|dir| Dataset::of(dir.as_linux().ok()?));
    if let Some(Ok(space)) = dataset.map(|dataset| dataset.shared_space())
        && let Some(engine) = volume.lock().brick(set)
    {
        set_pool(engine, space.map(|it| Pool { id: xxh3_64(it.name.as_bytes()), total_bytes: it.total_bytes }));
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
    if let Some(engine) = volume.lock().brick(set) {
        engine.confirm_failed_probe(is_readable);
    }
}

pub(super) fn not_responding() -> Fault {
    Fault::new(Cause::DiskHangs, "it is not responding, possibly because its disk hangs")
}

/// Writes and syncs a file without a name.
fn probe(brick: &Path) -> Option<Fault> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = fs::open(brick.join(DOT_DIR), flags, Mode::RUSR);
    let error = file.and_then(|file| fs::pwrite(&file, &[0], 0).and_then(|_| fs::fsync(&file))).err()?;
    match Errno::from(std::io::Error::from(error)) {
        Errno::ENOENT => Some(Fault::new(Cause::NotServed, "its directory has disappeared: is its disk mounted?")),
        error if error.is_of_disk() => Some(Fault::new(Cause::DiskFailed, format!("a test write failed ({error})"))),
        // A full disk is reported by its free space.
        _ => None,
    }
}
