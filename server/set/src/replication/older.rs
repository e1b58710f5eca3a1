//! That a brick is an older copy, or has lost all its names to a hand, until the set has made it equal or an operator has chosen it
//! (R7): `.brickfs/older`, the epoch in which it was noticed. Kept on the brick itself, since its next process cannot notice it
//! any more.

use anyhow::{Context as _, ensure};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::BrickId;
use brickfs_store::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const FILE: &str = "older";

/// An older copy that somebody has put back.
#[derive(Debug)]
pub struct OlderCopy {
    /// The epoch of the set in which it was noticed.
    pub since_epoch: u64,
    path: PathBuf,
}

impl OlderCopy {
    /// Whether the brick is one: as was noted before, or is noticed now, in an epoch. On the disk when it returns.
    pub fn look(dot_dir: &Path, noticed_in: Option<u64>) -> anyhow::Result<Option<OlderCopy>> {
        let path = dot_dir.join(FILE);
        let known = match fs::read_to_string(&path) {
            Ok(text) => {
                let epoch = text.trim().parse::<u64>();
                ensure!(epoch.is_ok(), "{} is damaged: it does not hold an epoch", path.display());
                epoch.ok()
            }
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        // A copy of a copy: the later word counts, for an operator may have chosen the first.
        let Some(since_epoch) = noticed_in.max(known) else { return Ok(None) };
        if known != Some(since_epoch) {
            fs::replace(&path, format!("{since_epoch}\n"))
                .with_context(|| format!("cannot write {}", path.display()))?;
            tracing::error!(
                brick = %dot_dir.display(),
                "this brick was emptied or restored from an older copy, or has lost its file system's journal: it does \
                 not count as in sync until it is healed"
            );
        }
        Ok(Some(OlderCopy { since_epoch, path }))
    }

    /// It has all that the set has. What stays for a moment longer costs another compare.
    pub fn end(self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::error!(path = %self.path.display(), "the brick will be healed again: {error}");
        }
    }
}

/// The status of an older copy. If the set has no other source, it names the replica that was in sync last.
pub(super) fn advice(set: &SetMap, me: BrickId) -> String {
    let what = "this brick was emptied or restored from an older copy, or has lost its file system's journal: it \
                cannot be the primary until it is healed";
    let has_source = set.in_sync.iter().any(|brick| *brick != me && !set.held.contains_key(brick));
    let others = set.members.iter().filter(|it| it.brick != me && !set.fresh.contains(&it.brick));
    let last =
        others.max_by_key(|it| (set.in_sync.contains(&it.brick), set.left.get(&it.brick).map(|left| left.epoch)));
    match last {
        _ if has_source => what.to_owned(),
        Some(other) => format!(
            "{what}; if the set stays held, run 'brickctl volume reset-set' with '--from {}:{}', unless that replica \
             is lost or has older data than this one",
            other.node_name, other.path
        ),
        None => format!("{what}; if no newer replica exists, 'brickctl volume reset-set' continues with it"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::cluster::map::MemberMap;
    use brickfs_common::ids::{NodeId, SetId};

    #[test]
    fn the_last_brick_in_sync_points_to_the_other_replica_unless_that_is_empty() {
        let member = |i: u8| MemberMap {
            brick: BrickId([i; 16]),
            incarnation: 1,
            node: NodeId([i; 16]),
            node_name: format!("n{i}"),
            path: "/b".to_owned(),
        };
        let (me, mut set) = (member(1).brick, SetMap::first(SetId(0), vec![member(1), member(2)]));
        assert!(!advice(&set, me).contains("reset-set"));
        set.in_sync = vec![me];
        assert!(advice(&set, me).contains("--from n2:/b"));
        set.fresh.insert(member(2).brick);
        assert!(!advice(&set, me).contains("--from"));
    }

    #[test] // R7
    fn an_older_copy_stays_one_until_it_end() {
        let dir = tempfile::tempdir().unwrap();
        let since = |noticed| OlderCopy::look(dir.path(), noticed).unwrap().map(|older| older.since_epoch);
        assert_eq!((since(None), since(Some(3)), since(None)), (None, Some(3), Some(3)));
        assert_eq!(since(Some(5)), Some(5), "once more");
        OlderCopy::look(dir.path(), None).unwrap().unwrap().end();
        assert_eq!(since(None), None);
        std::fs::write(dir.path().join("older"), "x").unwrap();
        assert!(OlderCopy::look(dir.path(), None).is_err());
    }
}
