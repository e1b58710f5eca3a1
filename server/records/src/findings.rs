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
    /// What was found.
    pub message: Option<String>,
    /// The pairs of bricks that disagree, with their incarnations. The finding lapses when the set has none of the pairs.
    pub between: BTreeSet<[(BrickId, u64); 2]>,
    /// The bricks that were compared in full. Earlier disagreements remain unless both bricks are among these.
    pub compared: BTreeSet<BrickId>,
}

impl Finding {
    /// A result that concerns all bricks of the set alike.
    pub fn new(cause: Cause, message: Option<String>) -> Finding {
        Finding { cause, message, between: BTreeSet::new(), compared: BTreeSet::new() }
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
        for pair in earlier.between.iter().filter(|pair| pair.iter().any(|(brick, _)| !self.compared.contains(brick))) {
            self.between.insert(*pair);
            self.message.clone_from(&earlier.message);
        }
    }
}

fn read(path: &Path) -> Option<Finding> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn directory(notes: &Path, volume: VolumeId, set: SetId) -> PathBuf {
    notes.join(format!("{volume}-{set}.findings"))
}

/// Updates the set's finding of the same cause.
pub fn store(notes: &Path, volume: VolumeId, set: SetId, finding: &Finding) -> io::Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = directory(notes, volume, set);
    let (path, new) = (dir.join(finding.cause.name()), dir.with_extension("new"));
    let (earlier, mut finding) = (read(&path), finding.clone());
    if let Some(earlier) = &earlier {
        finding.keep_unchecked(earlier);
        if finding == *earlier {
            return Ok(());
        }
    }
    if finding.message.is_none() {
        return if path.try_exists()? { fs::remove_file(path) } else { Ok(()) };
    }
    fs::create_dir_all(&dir)?;
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(&finding)?)?;
    file.sync_all()?;
    fs::rename(new, path)?;
    [&dir, notes].into_iter().try_for_each(|dir| File::open(dir)?.sync_all())
}

/// The findings that still apply to a set.
pub fn load(notes: &Path, volume: VolumeId, set: &SetMap) -> Vec<Fault> {
    let is_member = |(brick, disk): &(BrickId, u64)| set.member(*brick).is_some_and(|it| it.incarnation == *disk);
    let fault = |entry: io::Result<fs::DirEntry>| {
        let Finding { cause, message, between, .. } = read(&entry.ok()?.path())?;
        let applies = between.is_empty() || between.iter().any(|pair| pair.iter().all(is_member));
        Some(Fault::new(cause, message.filter(|_| applies)?))
    };
    fs::read_dir(directory(notes, volume, set.id)).into_iter().flatten().filter_map(fault).collect()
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
