//! The trail: the keys of a replica's recent changes, stored so that no change survives a power loss without its keys
//! (PROTOCOL 19). After a power loss the trail says what is in doubt, and the brick need not be scanned.
//!
//! The effect log cannot do this, because it is file data, which the kernel writes back in any order. The trail is metadata
//! (`files`). The file system's journal keeps it in order with names, attributes, sizes and new blocks, so it costs one
//! system call before a change, and no flush. Only an overwrite can overtake the journal, and has to wait (`regions`).
//!
//! ```text
//! generation n:  recorded ── barrier n begins ──▶ sealed ── barrier n + 1 has made n's log record durable ──▶ deleted
//! ```
//!
//! The trail has a gap if the disk refuses a record, or if an older release has served the brick. It is complete again once
//! that generation is deleted. Until then, and without an ordered journal, a power loss leads to the ctime scan.

mod files;
mod ranges;
mod regions;
#[cfg(test)]
mod tests;

use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use brickfs_replication::key::{Key, KeySet, SHAPE_OF_TREE, TO_END};
use brickfs_store::files::Flush;
use brickfs_store::limit::Limit;
use files::TrailFiles;
use ranges::Ranges;
use regions::{Regions, widen};
use std::collections::HashSet;
use std::ops::Range;
use std::path::Path;

/// Keys that are remembered, so that they are not recorded twice.
const REMEMBERED_MAX: Limit<usize> = Limit { real: 1 << 16, small: 16 };
/// Barriers for which a generation waits for the mark. A replica that is catching up keeps its mark for hours.
const AGE_MAX: u32 = 3;

/// The changes between the starts of two barriers.
#[derive(Default)]
struct Generation {
    files: Vec<String>,
    /// The highest position among them.
    last: Position,
    /// Some of them are not recorded.
    has_gap: bool,
    /// They are from earlier processes, so a power loss may have left them in doubt.
    is_inherited: bool,
    /// The barriers that have flushed them.
    age: u32,
}

impl Generation {
    fn is_empty(&self) -> bool {
        self.files.is_empty() && !self.has_gap
    }
}

/// The trail of one replica.
pub struct Trail {
    files: TrailFiles,
    current: Generation,
    sealed: Vec<Generation>,
    /// Keys that the current generation has.
    names_and_objects: HashSet<Key>,
    data: Ranges,
    /// The data that the generation before it has.
    previous_data: Ranges,
    regions: Regions,
}

impl Trail {
    /// Takes over the trail of the process `previous`, which is 0 for a new replica. `last` is the end of the effect log.
    pub fn open(dot_dir: &Path, (previous, run): (u64, u64), last: Position) -> Result<Trail, Errno> {
        let (files, found) = TrailFiles::open(dot_dir, previous, run)?;
        let inherited = Generation { files: found, last, has_gap: !files.is_complete(), is_inherited: true, age: 0 };
        let sealed = Vec::from_iter((!inherited.is_empty()).then_some(inherited));
        let (current, names_and_objects, data, previous_data, regions) = Default::default();
        Ok(Trail { files, current, sealed, names_and_objects, data, previous_data, regions })
    }

    /// What earlier processes may have changed since their last durable barrier. `None` if the trail cannot tell.
    pub fn inherited_keys(&self) -> Option<Vec<Key>> {
        if !self.files.is_complete() {
            return None;
        }
        let mut keys = KeySet::default();
        for name in self.sealed.iter().flat_map(|generation| &generation.files) {
            let read = self.files.read(name);
            keys.extend(&read.inspect_err(|error| tracing::warn!("cannot read .brickfs/trail/{name}: {error}")).ok()?);
        }
        Some(keys.iter().collect())
    }

    /// Records the keys of a change, before it is made. After an error it must not be made.
    pub fn record(&mut self, position: Position, keys: impl IntoIterator<Item = Key>) -> Result<(), Errno> {
        self.current.last = self.current.last.max(position);
        self.add(keys);
        if self.current.has_gap { self.files.mark_incomplete() } else { Ok(()) }
    }

    fn add(&mut self, keys: impl IntoIterator<Item = Key>) {
        if self.current.has_gap {
            return;
        }
        if self.names_and_objects.len() + self.data.len() >= REMEMBERED_MAX.get() {
            (self.names_and_objects, self.data) = Default::default();
        }
        let new: Vec<Key> = keys.into_iter().filter_map(|key| self.remember(key)).collect();
        if let Err(error) = self.files.append(&new) {
            tracing::debug!("cannot extend the trail, so a power loss now would cause a scan of the brick: {error}");
            self.current.has_gap = true;
        }
    }

    /// The form in which a key is recorded, unless this generation has it already.
    fn remember(&mut self, key: Key) -> Option<Key> {
        match key {
            _ if key == SHAPE_OF_TREE => None,
            Key::Touch { gfid } => self.remember(Key::Object { gfid }),
            Key::Data { gfid, start, end } => self.data.around(gfid, &(start..end)).is_none().then(|| {
                let Range { start, end } = widen(&(start..end), 0);
                self.data.insert(gfid, start..end);
                Key::Data { gfid, start, end }
            }),
            key => self.names_and_objects.insert(key.clone()).then_some(key),
        }
    }

    fn add_region(&mut self, gfid: Gfid, region: Option<Range<u64>>) {
        self.add(region.map(|Range { start, end }| Key::Data { gfid, start, end }));
    }

    /// Whether a power loss would leave this range in doubt, so that it may be overwritten at once.
    pub fn covers(&mut self, gfid: Gfid, range: &Range<u64>) -> bool {
        let renewed = self.regions.renew(gfid, range);
        self.add_region(gfid, renewed);
        self.current.has_gap || self.regions.is_open(gfid, range)
    }

    /// Covers a range of a file that was created after the last barrier began. That needs no flush: if the file survives,
    /// so does the record of its creation, which covers all its data. False without that record, as after a step of the clock.
    pub fn cover_young(&mut self, gfid: Gfid, range: &Range<u64>) -> bool {
        let is_recorded =
            [&self.data, &self.previous_data].iter().any(|data| data.around(gfid, &(0..TO_END)).is_some());
        let region = is_recorded.then(|| self.regions.open_at_once(gfid, range));
        self.add_region(gfid, region);
        is_recorded
    }

    /// Records a region around a range, which is covered after the next commit of the file system's journal.
    pub fn ask(&mut self, gfid: Gfid, range: &Range<u64>) {
        let region = self.regions.ask(gfid, range);
        self.add_region(gfid, region);
    }

    /// Returns whether regions wait for a commit. If so, the caller makes one and calls `end_commit`.
    pub fn begin_commit(&mut self, now_ms: u64) -> bool {
        self.regions.begin_commit(now_ms)
    }

    /// The commit has ended.
    pub fn end_commit(&mut self, now_ms: u64) {
        self.regions.end_commit(now_ms);
    }

    /// Whether further barriers would shorten the trail.
    pub fn needs_barrier(&self) -> bool {
        !self.sealed.is_empty()
    }

    /// Seals the current generation, and returns the work that deletes old ones after this barrier's flush has succeeded.
    ///
    /// That flush makes the record of the barrier at `sure` durable. `is_healed` is false while a power loss is not yet made
    /// good. `commit` commits the file system's journal.
    pub fn begin_barrier(&mut self, sure: Position, is_healed: bool, commit: Flush) -> Flush {
        let is_obsolete = |old: &mut Generation| old.age >= AGE_MAX || (old.age > 0 && old.last <= sure);
        let obsolete: Vec<String> = self.sealed.extract_if(.., is_obsolete).flat_map(|old| old.files).collect();
        let ended = Generation { files: self.files.take_written(), ..std::mem::take(&mut self.current) };
        // On an idle brick nothing else would commit the deletion soon.
        let needs_commit = ended.is_empty() && !obsolete.is_empty();
        self.sealed.extend((!ended.is_empty()).then_some(ended));
        self.sealed.iter_mut().filter(|old| is_healed || !old.is_inherited).for_each(|old| old.age += 1);
        (self.names_and_objects, self.previous_data) = (HashSet::new(), std::mem::take(&mut self.data));
        self.regions.begin_generation();
        let delete = self.files.deleter(obsolete);
        Box::new(move || {
            delete();
            if needs_commit { commit() } else { Ok(()) }
        })
    }

    /// The barrier has succeeded.
    pub fn end_barrier(&mut self) {
        if !self.sealed.iter().chain([&self.current]).any(|generation| generation.has_gap) {
            self.files.mark_complete();
        }
    }
}
