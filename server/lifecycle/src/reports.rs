//! Keeps a brick's reports of damage across a reopening and a restart, in `STATE/bricks/reports/<brick>`.
//!
//! An open brick has its reports in memory. `keep` copies them here under the shard's lock, and `save` then writes what has
//! changed. Both run every second and before a brick is closed. A brick without reports has no file.
//!
//! | Report | Ends early when |
//! |---|---|
//! | damage | a heal replaces the object, or an operator's comparison finds the replicas equal (`clear`) |
//! | an unreadable name or inode | a heal replaces it, or it can be read again |
//! | a read error | such a comparison has read everything |
//! | damaged directories | such a comparison has listed them, or the file system is mounted anew, which makes a check of its names due |
//! | losses | never, because equal replicas say nothing about what all of them lack |
//!
//! All of them end when the brick is reset or replaced, and when an operator stops the volume (`acknowledge`).
//! The counts of a recovery go into the record of the pending check of names, and end with it.

use brickfs_common::cluster::map::{MemberMap, VolumeMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_common::snapshot::split_name;
use brickfs_set::SetEngine;
use brickfs_set::transactions::power_loss;
use brickfs_store::name_check::{NameCheck, Record, Traces};
use brickfs_store::state_file::StateFile;
use brickfs_store::unreadable::KnownUnreadable;
use brickfs_volume::Volume;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

const LOSSES_MAX: usize = 100;
/// The test of a dying disk can hold the shard's lock for a device timeout, so one that has failed is repeated rarely.
const RETEST_AFTER: Duration = Duration::from_secs(600);

/// A node has two replicas of a set while one replaces the other. A brick without replicas does not know its ID.
type Key = (VolumeId, SetId, Option<BrickId>);

/// The reports of the bricks that this process has opened, until their volumes are stopped.
#[derive(Default)]
pub struct Reports {
    /// Locked last, and never while a disk is used.
    entries: Mutex<BTreeMap<Key, Entry>>,
    /// Held while files are written, so that an older report never replaces a newer one.
    saving: Mutex<()>,
}

/// The stored format.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Report {
    incarnation: u64,
    damage: Vec<String>,
    losses: Vec<String>,
    read_error: Option<Errno>,
    /// The mount in which the file system was found to have damaged directories.
    needs_fsck_in: Option<String>,
    unreadable: KnownUnreadable,
}

struct Entry {
    brick: BrickId,
    /// See `Record::opened_as`.
    mount: String,
    report: Report,
    /// What the file holds, if that is known.
    saved: Option<Report>,
    /// `None` if no check of names was pending when the brick was opened.
    traces: Option<Traces>,
    saved_traces: Option<Traces>,
    /// The brick's `damage_count`, and when it was seen to change.
    last_damage: (u64, Instant),
    /// When the disk last failed the test after a read error.
    failed_test_at: Option<Instant>,
    is_acknowledged: bool,
    has_warned: bool,
}

impl Report {
    fn empty(incarnation: u64) -> Report {
        Report { incarnation, ..Report::default() }
    }

    /// Returns a brick's report, and what its file holds.
    fn load(notes: &Path, member: &MemberMap) -> (Report, Option<Report>) {
        let empty = Report::empty(member.incarnation);
        match file_of(notes, member.brick).read::<Report>() {
            Ok(None) => (empty.clone(), Some(empty)),
            Ok(Some(saved)) if saved.incarnation == member.incarnation => (saved.clone(), Some(saved)),
            Ok(Some(saved)) => (empty, Some(saved)),
            Err(error) => {
                let line = format!("the record of its earlier damage cannot be read ({error}): verify the brick");
                (Report { damage: vec![line], ..empty }, None)
            }
        }
    }

    fn store(&self, file: &StateFile) -> io::Result<()> {
        if *self == Report::empty(self.incarnation) { file.remove() } else { file.write(self) }
    }
}

impl Entry {
    fn is_saved(&self) -> bool {
        self.saved.as_ref() == Some(&self.report) && self.saved_traces == self.traces
    }
}

fn file_of(notes: &Path, brick: BrickId) -> StateFile {
    StateFile::new(notes, "reports", brick)
}

fn key_of(volume: VolumeId, engine: &SetEngine) -> Key {
    (volume, engine.id(), engine.replaceable_brick().map(|(brick, _)| brick))
}

fn keys_of(volume: VolumeId) -> std::ops::RangeInclusive<Key> {
    (volume, SetId(0), None)..=(volume, SetId(u16::MAX), Some(BrickId([u8::MAX; 16])))
}

impl Reports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a brick that has just been opened its earlier reports. The damage of images has a record of its own.
    pub(crate) fn restore(&self, notes: &Path, map: &VolumeMap, member: &MemberMap, engine: &mut SetEngine) {
        if split_name(&map.name).1.is_some() {
            return;
        }
        // If this record cannot be read, the status says so.
        let names: Option<Record> = NameCheck::of(notes, member.brick).read().ok();
        let traces = names.as_ref().and_then(|it| Some(it.due.as_ref()?.traces));
        let saving = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let (loaded, saved) = Report::load(notes, member);
        let mut entries = self.lock();
        let earlier = entries.range(keys_of(map.id)).find(|(_, it)| it.brick == member.brick).map(|(key, _)| *key);
        // The state directory may have refused the latest report.
        let earlier = earlier.and_then(|key| entries.remove(&key)).map(|it| it.report);
        let report = earlier.filter(|it| it.incarnation == member.incarnation).unwrap_or(loaded);
        let mount = names.map(|it| it.opened_as).or_else(|| report.needs_fsck_in.clone()).unwrap_or_default();
        engine.store().restore_damage(&report.damage);
        report.read_error.into_iter().for_each(|error| engine.read_error().note(error));
        if report.needs_fsck_in.as_ref() == Some(&mount) {
            engine.store().note_needs_fsck();
        }
        power_loss::add_earlier_traces(engine, traces.unwrap_or_default());
        let entry = Entry {
            brick: member.brick,
            mount,
            report,
            saved,
            traces,
            saved_traces: traces,
            last_damage: (engine.disk().damage_count(), Instant::now()),
            failed_test_at: None,
            is_acknowledged: false,
            has_warned: false,
        };
        let unreadable = entry.report.unreadable.clone();
        entries.insert(key_of(map.id, engine), entry);
        drop((entries, saving));
        if unreadable != KnownUnreadable::default() {
            engine.store().recheck_unreadable(&unreadable);
        }
    }

    /// Copies the reports of an open brick. After a new read error, this tests the disk.
    pub(crate) fn keep(&self, volume: VolumeId, engine: &SetEngine) {
        let key = key_of(volume, engine);
        let known = self.lock().get(&key).map(|it| (it.report.read_error, it.traces.is_some(), it.failed_test_at));
        let Some((known_error, is_check_due, mut failed_test_at)) = known else { return };
        // A file system that has shut down fails all reads, which says nothing about its files.
        let mut is_working = || {
            if engine.has_failed() || failed_test_at.is_some_and(|at| at.elapsed() < RETEST_AFTER) {
                return false;
            }
            failed_test_at = engine.disk().check_disk().err().map(|_| Instant::now());
            failed_test_at.is_none()
        };
        let read_error = engine.read_error().first().filter(|_| known_error.is_some() || is_working());
        let traces = is_check_due.then(|| power_loss::traces(engine));
        let mut entries = self.lock();
        let Some(entry) = entries.get_mut(&key) else { return };
        (entry.traces, entry.failed_test_at) = (traces, failed_test_at);
        if entry.is_acknowledged {
            return;
        }
        if entry.last_damage.0 != engine.disk().damage_count() {
            entry.last_damage = (engine.disk().damage_count(), Instant::now());
        }
        engine.disk().damage().clone_into(&mut entry.report.damage);
        entry.report.read_error = read_error;
        entry.report.unreadable = engine.disk().known_unreadable();
        entry.report.needs_fsck_in = engine.disk().needs_fsck().then(|| entry.mount.clone());
    }

    /// Writes the changed reports of a volume's bricks. It goes on after an error, and returns the first.
    fn save(&self, notes: &Path, volume: VolumeId) -> io::Result<()> {
        let unsaved = || {
            let entries = self.lock();
            let unsaved = entries.range(keys_of(volume)).filter(|(_, it)| it.is_acknowledged || !it.is_saved());
            Vec::from_iter(unsaved.map(|(key, it)| (*key, it.brick, it.report.clone(), it.traces)))
        };
        if unsaved().is_empty() {
            return Ok(());
        }
        let (_saving, mut result) = (self.saving.lock().unwrap_or_else(PoisonError::into_inner), Ok(()));
        for (key, brick, report, traces) in unsaved() {
            let stored = report.store(&file_of(notes, brick));
            let stored = stored.and(traces.map_or(Ok(()), |it| NameCheck::of(notes, brick).note_traces(it)));
            let mut entries = self.lock();
            let Some(entry) = entries.get_mut(&key) else { continue };
            (entry.saved, entry.saved_traces) = (stored.is_ok().then_some(report), traces);
            if let (Err(error), false) = (&stored, std::mem::replace(&mut entry.has_warned, stored.is_err())) {
                tracing::warn!(%brick, "cannot save the brick's reports of damage, so a restart would lose them: {error}");
            }
            if entry.is_acknowledged && entry.is_saved() {
                entries.remove(&key);
            }
            result = result.and(stored);
        }
        result
    }

    /// Makes the reports of a shard's bricks durable. It waits for the state directory, and logs a failure.
    pub fn save_all(&self, notes: &Path, volume: &Volume) -> io::Result<()> {
        let mut state = volume.lock();
        let id = state.map.id;
        state.bricks().for_each(|engine| self.keep(id, engine));
        drop(state);
        self.save(notes, id)
    }

    /// Ends all reports of a volume that an operator is stopping. The files go when its bricks are closed.
    pub fn acknowledge(&self, volume: VolumeId) {
        for (_, entry) in self.lock().range_mut(keys_of(volume)) {
            (entry.report, entry.is_acknowledged) = (Report::empty(entry.report.incarnation), true);
        }
    }

    /// Ends the reports that a comparison of all data has disproved. It began `age` ago, and may have missed later damage.
    pub fn clear(&self, volume: VolumeId, engine: &mut SetEngine, age: Duration) {
        self.keep(volume, engine);
        if self.lock().get(&key_of(volume, engine)).is_some_and(|it| it.last_damage.1.elapsed() > age) {
            engine.store().forget_disproved_damage();
        }
        engine.read_error().forget_if_older(age);
        let known = engine.disk().known_unreadable();
        engine.store().recheck_unreadable(&known);
    }

    /// Reports objects that no replica can restore. False if the volume is being stopped.
    #[must_use]
    pub fn add_losses(&self, volume: VolumeId, engine: &SetEngine, lines: Vec<String>) -> bool {
        let mut entries = self.lock();
        let Some(entry) = entries.get_mut(&key_of(volume, engine)).filter(|it| !it.is_acknowledged) else {
            return false;
        };
        for line in lines {
            tracing::error!(brick = %engine.disk().path().display(), "{line}");
            if entry.report.losses.len() < LOSSES_MAX && !entry.report.losses.contains(&line) {
                entry.report.losses.push(line);
            }
        }
        true
    }

    /// What `add_losses` has reported of a brick.
    pub fn losses(&self, volume: VolumeId, brick: BrickId) -> Vec<String> {
        let entries = self.lock();
        let own = entries.range(keys_of(volume)).filter(|(_, it)| it.brick == brick);
        own.flat_map(|(_, it)| it.report.losses.clone()).collect()
    }
}
