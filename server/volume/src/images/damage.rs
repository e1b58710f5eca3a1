//! The damage in this node's images that has not been repaired yet. It is saved as JSON in `STATE/bricks/damaged-images`,
//! because a full or failing brick could not store it.

use super::{ImageAt, lock};
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::scrub::damage::Mark;
use brickfs_common::scrub::images::ImageDamage;
use brickfs_store::fs;
use brickfs_store::images::{path_of, stubs};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

const FILE: &str = "damaged-images";
/// A file has one entry for all its damage in a region, so the repair of an entry is a bounded step.
const REGION_BYTES: u64 = 16 << 20;
/// Most entries of one brick.
const ENTRIES_MAX: usize = 4_096;
/// The pause after a failed repair doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));
/// The mark of the one entry that stands for all stubs of an image. A stub has no gfid, and cannot be repaired.
const STUBS: Mark = Mark { gfid: Gfid::ROOT, start: 0, end: 0 };

/// The result of a repair.
pub enum Outcome {
    /// Nothing was damaged.
    Intact,
    /// Nothing is damaged any more.
    Repaired,
    /// The image has lost the whole file, or cannot list the directory.
    Missing,
    /// No image that has answered has all of this range.
    Unreadable(Range<u64>),
}

/// A damaged range of a file in an image.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The snapshot's number.
    pub number: u64,
    /// The range.
    pub mark: Mark,
    is_unreadable: bool,
    is_missing: bool,
    /// The neighbouring image whose damage has led to this entry.
    suspected_by: Option<u64>,
    error: Option<String>,
    path: Option<String>,
    #[serde(skip)]
    was_searched: bool,
    /// The time of the last failed repair, and the pause after it.
    #[serde(skip)]
    retry: Option<(Instant, Duration)>,
}

impl Entry {
    fn new(number: u64, mark: Mark, suspected_by: Option<u64>) -> Entry {
        let (is_unreadable, is_missing, error, path, was_searched, retry) = Default::default();
        Entry { number, mark, is_unreadable, is_missing, suspected_by, error, path, was_searched, retry }
    }

    fn key(&self) -> (u64, Gfid, u64) {
        (self.number, self.mark.gfid, self.mark.start / REGION_BYTES)
    }

    /// Whether it waits for its first repair.
    pub fn is_new(&self) -> bool {
        self.mark != STUBS && self.retry.is_none()
    }

    /// Whether its repair should be tried now.
    pub fn is_due(&self) -> bool {
        self.mark != STUBS && self.retry.is_none_or(|(at, pause)| at.elapsed() >= pause)
    }

    /// Whether it will stay in the reports, and nobody has looked for its path.
    pub fn needs_path(&self) -> bool {
        !self.is_new() && self.path.is_none() && !self.was_searched
    }

    /// As the status shows it.
    pub fn report(self, image: &ImageAt) -> ImageDamage {
        let Mark { gfid, start, end } = if self.mark == STUBS { STUBS } else { self.mark.in_file(&image.volume.map) };
        let (brick, snapshot) = (format!("{}:{}", image.member.node_name, image.member.path), image.name().to_owned());
        ImageDamage {
            brick,
            snapshot,
            path: self.path,
            gfid,
            start,
            end,
            unreadable: self.is_unreadable || (self.is_missing && image.others(image.set).is_empty()),
            missing: self.is_missing,
            error: self.error,
        }
    }
}

/// The entries of each brick, sorted by their keys.
type Table = BTreeMap<BrickId, Vec<Entry>>;

/// See the module.
pub struct KnownDamage {
    dir: PathBuf,
    table: Mutex<Table>,
    /// What the file has. Locked before `table`, and while the file is written.
    saved: Mutex<Table>,
}

impl KnownDamage {
    /// Reads the file. What a damaged one had is found again by the next scrub.
    pub(super) fn load(dir: &Path) -> KnownDamage {
        let table: Table = serde_json::from_slice(&fs::read(dir.join(FILE)).unwrap_or_default()).unwrap_or_default();
        KnownDamage { dir: dir.to_owned(), table: Mutex::new(table.clone()), saved: Mutex::new(table) }
    }

    /// Writes the file durably, if anything has changed.
    pub fn save(&self) -> io::Result<()> {
        let mut saved = lock(&self.saved);
        let table = lock(&self.table).clone();
        if table != *saved {
            fs::create_dir_all(&self.dir)?;
            fs::replace(&self.dir.join(FILE), serde_json::to_vec(&table)?)?;
            *saved = table;
        }
        Ok(())
    }

    /// Has a range of a brick's image verified and repaired. False if the list is full.
    pub fn note(&self, member: &MemberMap, number: u64, gfid: Gfid, range: Range<u64>) -> bool {
        let mut table = lock(&self.table);
        let entries = table.entry(member.brick).or_default();
        for region in range.start / REGION_BYTES..range.end.div_ceil(REGION_BYTES) {
            let (start, end) =
                (range.start.max(region * REGION_BYTES), range.end.min((region + 1).saturating_mul(REGION_BYTES)));
            match entries.binary_search_by_key(&(number, gfid, region), Entry::key) {
                Ok(index) => {
                    let entry = &mut entries[index];
                    let mark = Mark { gfid, start: start.min(entry.mark.start), end: end.max(entry.mark.end) };
                    (entry.retry, entry.mark) = (entry.retry.filter(|_| mark == entry.mark), mark);
                }
                Err(_) if entries.len() >= ENTRIES_MAX => return false,
                Err(index) => entries.insert(index, Entry::new(number, Mark { gfid, start, end }, None)),
            }
        }
        true
    }

    /// Has the listing of a directory in a brick's image verified. If it fails, the image counts as incomplete.
    pub fn note_directory(&self, member: &MemberMap, number: u64, gfid: Gfid) {
        // The range means nothing. The root's first region belongs to `STUBS`.
        self.note(member, number, gfid, REGION_BYTES..REGION_BYTES + 1);
    }

    /// Notes durably whether a brick's image has stubs, even if the list is full. This waits for the disk.
    pub fn note_stubs(&self, member: &MemberMap, number: u64) -> io::Result<()> {
        let path = stubs::first(&path_of(Path::new(&member.path), number))?;
        let entry = Entry { is_missing: true, is_unreadable: true, path, ..Entry::new(number, STUBS, None) };
        let mut table = lock(&self.table);
        let entries = table.entry(member.brick).or_default();
        match (entries.binary_search_by_key(&entry.key(), Entry::key), entry.path.is_some()) {
            (Ok(index), true) => entries[index] = entry,
            (Ok(index), false) => drop(entries.remove(index)),
            (Err(index), true) => entries.insert(index, entry),
            (Err(_), false) => return Ok(()),
        }
        drop(table);
        self.save()
    }

    /// The brick and the number of each image that is known to lack a file.
    pub fn incomplete(&self) -> BTreeSet<(BrickId, u64)> {
        let mut images = BTreeSet::new();
        for (brick, entries) in &*lock(&self.table) {
            images.extend(entries.iter().filter(|it| it.is_missing).map(|it| (*brick, it.number)));
        }
        images
    }

    /// Has the same range verified in the images before and after a `damaged` one, which may share its blocks.
    pub fn suspect_neighbours(&self, damaged: &Entry, held: &[ImageAt]) {
        let neighbours =
            [held.iter().rfind(|it| it.number < damaged.number), held.iter().find(|it| it.number > damaged.number)];
        let mut table = lock(&self.table);
        for image in neighbours.into_iter().flatten().filter(|it| Some(it.number) != damaged.suspected_by) {
            let entry = Entry::new(image.number, damaged.mark, Some(damaged.number));
            let entries = table.entry(image.member.brick).or_default();
            if let Err(index) = entries.binary_search_by_key(&entry.key(), Entry::key)
                && entries.len() < ENTRIES_MAX
            {
                entries.insert(index, entry);
            }
        }
    }

    /// The entries of a brick.
    pub fn of(&self, brick: BrickId) -> Vec<Entry> {
        lock(&self.table).get(&brick).cloned().unwrap_or_default()
    }

    /// Records the result of a repair, unless the entry has grown meanwhile.
    pub fn settle(&self, brick: BrickId, tried: &Entry, result: Result<Outcome, Errno>) {
        let mut table = lock(&self.table);
        let entries = table.entry(brick).or_default();
        let Some(index) = entries.iter().position(|it| (it.number, it.mark) == (tried.number, tried.mark)) else {
            return;
        };
        let entry = &mut entries[index];
        entry.retry = Some((Instant::now(), entry.retry.map_or(PAUSES.0, |(_, pause)| PAUSES.1.min(2 * pause))));
        match result {
            Ok(Outcome::Missing) => (entry.is_missing, entry.error) = (true, None),
            Ok(Outcome::Intact | Outcome::Repaired) => drop(entries.remove(index)),
            Ok(Outcome::Unreadable(Range { start, end })) => {
                (entry.mark.start, entry.mark.end, entry.is_unreadable, entry.error) = (start, end, true, None);
            }
            Err(error) => entry.error = Some(io::Error::from_raw_os_error(error.0).to_string()),
        }
    }

    /// Records the result of a search for the path of a file or stripe part.
    pub fn set_path(&self, brick: BrickId, file: (u64, Gfid), path: Option<&String>) {
        let mut table = lock(&self.table);
        for entry in table.get_mut(&brick).into_iter().flatten().filter(|it| (it.number, it.mark.gfid) == file) {
            (entry.path, entry.was_searched) = (path.cloned(), true);
        }
    }

    /// Makes all repairs and failed searches of a brick due.
    pub fn retry_all(&self, brick: BrickId) {
        lock(&self.table)
            .get_mut(&brick)
            .into_iter()
            .flatten()
            .for_each(|it| (it.retry, it.was_searched) = (None, false));
    }

    /// Keeps only the entries of these bricks and snapshots.
    pub fn retain(&self, is_kept: impl Fn(BrickId, u64) -> bool) {
        lock(&self.table).retain(|brick, entries| {
            entries.retain(|entry| is_kept(*brick, entry.number));
            !entries.is_empty()
        });
    }
}
