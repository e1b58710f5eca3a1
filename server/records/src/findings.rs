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

/// Each kind of comparison has at most one saved position on a brick.
const RUNS_MAX: usize = 8;

/// The result of checking one set for one kind of fault.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// What was looked for.
    pub cause: Cause,
    /// What was found.
    pub message: Option<String>,
    /// The pairs of bricks that disagree, with their incarnations. The finding lapses when the set has none of the pairs.
    pub between: BTreeSet<[(BrickId, u64); 2]>,
    /// The bricks that were compared in full. Earlier disagreements remain unless both bricks are among these.
    pub compared: BTreeSet<BrickId>,
    /// It comes from a conflict, and the comparison of the whole set has yet to finish.
    #[serde(default)]
    pub awaits_comparison: bool,
    /// The latest comparisons that have begun since it was stored. Their saved positions cannot lie beyond the difference.
    #[serde(default)]
    pub runs: Vec<u64>,
}

impl Finding {
    /// A result that concerns all bricks of the set alike.
    pub fn new(cause: Cause, message: Option<String>) -> Finding {
        let (between, compared, awaits_comparison, runs) = Default::default();
        Finding { cause, message, between, compared, awaits_comparison, runs }
    }

    /// A change has met an edit, so this replica may differ from any other.
    pub fn conflict(set: &SetMap, brick: BrickId) -> Finding {
        let pairs = set.members.iter().filter(|other| other.brick != brick).map(|other| (brick, other.brick));
        Finding { awaits_comparison: true, ..Finding::differing(set, pairs) }
    }

    fn applies_to(&self, set: &SetMap) -> bool {
        let is_member = |(brick, disk): &(BrickId, u64)| set.member(*brick).is_some_and(|it| it.incarnation == *disk);
        self.between.is_empty() || self.between.iter().any(|pair| pair.iter().all(is_member))
    }

    /// These pairs of replicas differ.
    pub fn differing(set: &SetMap, pairs: impl IntoIterator<Item = (BrickId, BrickId)>) -> Finding {
        let disk = |brick| set.member(brick).map(|member| (brick, member.incarnation));
        let between: BTreeSet<_> =
            pairs.into_iter().filter_map(|(a, b)| Some([disk(a.min(b))?, disk(a.max(b))?])).collect();
        let message = (!between.is_empty()).then(|| "a comparison found that its replicas differ".to_owned());
        Finding { between, ..Finding::new(Cause::ReplicasDiffer, message) }
    }

    fn keep_unchecked(&mut self, earlier: &Finding) {
        self.awaits_comparison |= earlier.awaits_comparison && self.compared.is_empty();
        for pair in earlier.between.iter().filter(|pair| pair.iter().any(|(brick, _)| !self.compared.contains(brick))) {
            self.between.insert(*pair);
            self.message.clone_from(&earlier.message);
        }
    }
}

fn read(path: &Path) -> io::Result<Option<Finding>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => Ok(Some(serde_json::from_slice(&read?)?)),
    }
}

fn directory(notes: &Path, volume: VolumeId, set: SetId) -> PathBuf {
    notes.join(format!("{volume}-{set}.findings"))
}

fn read_difference(notes: &Path, volume: VolumeId, set: SetId) -> io::Result<Option<Finding>> {
    read(&directory(notes, volume, set).join(Cause::ReplicasDiffer.name()))
}

fn write(notes: &Path, dir: &Path, finding: &Finding) -> io::Result<()> {
    let new = dir.with_extension("new");
    fs::create_dir_all(dir)?;
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(finding)?)?;
    file.sync_all()?;
    fs::rename(new, dir.join(finding.cause.name()))?;
    [dir, notes].into_iter().try_for_each(|dir| File::open(dir)?.sync_all())
}

/// Updates the set's finding of the same cause.
pub fn store(notes: &Path, volume: VolumeId, set: SetId, finding: &Finding) -> io::Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = directory(notes, volume, set);
    let (path, mut finding) = (dir.join(finding.cause.name()), finding.clone());
    // A new result replaces an unreadable one, which could otherwise never be cleared.
    if let Ok(Some(earlier)) = read(&path) {
        finding.keep_unchecked(&earlier);
        if finding == earlier {
            return Ok(());
        }
    }
    if finding.message.is_none() {
        return if path.try_exists()? { fs::remove_file(path) } else { Ok(()) };
    }
    write(notes, &dir, &finding)
}

/// The findings that still apply to a set. One that cannot be read counts as a fault.
pub fn load(notes: &Path, volume: VolumeId, set: &SetMap) -> Vec<Fault> {
    let unreadable = |cause, error: io::Error| {
        Fault::new(cause, format!("the result of its last comparison cannot be read ({error}): run 'heal check'"))
    };
    let fault = |entry: io::Result<fs::DirEntry>| {
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) => return Some(unreadable(Cause::ReplicasDiffer, error)),
        };
        let cause: Cause = serde_json::from_value(entry.file_name().to_str()?.into()).ok()?;
        match read(&entry.path()) {
            Ok(finding) => Some(Fault::new(cause, finding.filter(|it| it.applies_to(set))?.message?)),
            // No result would replace a file with an unknown name.
            Err(error) => (cause != Cause::Other).then(|| unreadable(cause, error)),
        }
    };
    match fs::read_dir(directory(notes, volume, set.id)) {
        Ok(entries) => entries.filter_map(fault).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => vec![unreadable(Cause::ReplicasDiffer, error)],
    }
}

/// Whether the comparison after a conflict is due. It also is if the finding cannot be read.
pub fn awaits_comparison(notes: &Path, volume: VolumeId, set: &SetMap) -> bool {
    let is_due = |finding: Finding| finding.awaits_comparison && finding.applies_to(set);
    read_difference(notes, volume, set.id).map_or(true, |finding| finding.is_some_and(is_due))
}

/// Whether the saved position of a comparison may lie beyond a known difference.
pub fn outdates(notes: &Path, volume: VolumeId, set: &SetMap, run: u64) -> bool {
    let is_newer = |finding: Finding| finding.applies_to(set) && !finding.runs.contains(&run);
    read_difference(notes, volume, set.id).map_or(true, |finding| finding.is_some_and(is_newer))
}

/// Records that a comparison starts from the beginning. Call it once its earlier position is deleted.
pub fn note_run(notes: &Path, volume: VolumeId, set: SetId, run: u64) -> io::Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(mut finding) = read_difference(notes, volume, set)? else { return Ok(()) };
    finding.runs.insert(0, run);
    finding.runs.truncate(RUNS_MAX);
    write(notes, &directory(notes, volume, set), &finding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::cluster::map::MemberMap;
    use brickfs_common::ids::NodeId;

    #[test]
    fn a_disagreement_lasts_until_both_bricks_are_compared_or_one_is_renewed() {
        let (dir, volume, [a, b, c]) =
            (tempfile::tempdir().unwrap(), VolumeId([7; 16]), [1, 2, 3].map(|i| BrickId([i; 16])));
        let member = |brick: BrickId| MemberMap {
            brick,
            incarnation: 1,
            node: NodeId(brick.0),
            node_name: "n".into(),
            path: "/b".into(),
        };
        let mut set = SetMap::first(SetId(0), [a, b, c].map(member).into());
        for pair in [(b, c), (a, b)] {
            store(dir.path(), volume, set.id, &Finding::differing(&set, [pair])).unwrap();
        }
        set.members[0].incarnation += 1;
        for (equal, faults) in [([a, c], 1), ([b, c], 0)] {
            store(dir.path(), volume, set.id, &Finding { compared: equal.into(), ..Finding::differing(&set, []) })
                .unwrap();
            assert_eq!(load(dir.path(), volume, &set).len(), faults);
        }
    }
}
