//! Remembers what a comparison has found in a set, so that the volume stays unhealthy until a later one finds nothing.
//! Every node of the set stores the finding as JSON in `STATE/bricks/<volume>-<set>.findings/<cause>`.

use brickfs_common::cluster::map::SetMap;
use brickfs_common::health::{Cause, Fault};
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Held during a change, because two comparisons of a set may end at once.
static CHANGING: Mutex<()> = Mutex::new(());

/// The result of checking one set for one kind of fault.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// What was looked for.
    pub cause: Cause,
    /// What was found. `None` clears the earlier finding.
    pub message: Option<String>,
    /// The pairs of bricks that disagree, with their incarnations. The finding lapses when the set has none of the pairs.
    pub between: BTreeSet<[(BrickId, u64); 2]>,
}

fn directory(notes: &Path, volume: VolumeId, set: SetId) -> PathBuf {
    notes.join(format!("{volume}-{set}.findings"))
}

/// Replaces the set's finding of the same cause.
pub fn store(notes: &Path, volume: VolumeId, set: SetId, finding: &Finding) -> io::Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = directory(notes, volume, set);
    let (path, new) = (dir.join(finding.cause.name()), dir.with_extension("new"));
    if finding.message.is_none() {
        return if path.try_exists()? { fs::remove_file(path) } else { Ok(()) };
    }
    fs::create_dir_all(&dir)?;
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(finding)?)?;
    file.sync_all()?;
    fs::rename(new, path)?;
    [&dir, notes].into_iter().try_for_each(|dir| File::open(dir)?.sync_all())
}

/// The findings that still apply to a set.
pub fn load(notes: &Path, volume: VolumeId, set: &SetMap) -> Vec<Fault> {
    let is_member = |(brick, disk): &(BrickId, u64)| set.member(*brick).is_some_and(|it| it.incarnation == *disk);
    let read = |entry: io::Result<fs::DirEntry>| {
        let Finding { cause, message, between } = serde_json::from_slice(&fs::read(entry.ok()?.path()).ok()?).ok()?;
        let applies = between.is_empty() || between.iter().any(|pair| pair.iter().all(is_member));
        Some(Fault::new(cause, message.filter(|_| applies)?))
    };
    fs::read_dir(directory(notes, volume, set.id)).into_iter().flatten().filter_map(read).collect()
}
