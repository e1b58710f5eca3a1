//! Identifies the given bricks, and judges which replicas of each set are the most recent.

use crate::report::Report;
use anyhow::{Context as _, anyhow, ensure};
use brickfs_common::ids::SetId;
use brickfs_set::replication::past::Past;
use brickfs_store::format::{BrickIdentity, DOT_DIR, Features, read_identity};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A brick or a snapshot image.
pub struct Brick {
    pub path: PathBuf,
    pub set: SetId,
    /// No given replica of its set is more recent.
    pub is_current: bool,
    identity: BrickIdentity,
    /// `None` if the brick has no replicas, or cannot say when it was in sync.
    past: Option<Past>,
}

pub fn is_brick(path: &Path) -> bool {
    path.join(DOT_DIR).join("format").exists()
}

impl Brick {
    fn open(given: &Path) -> anyhow::Result<Brick> {
        let path = given.canonicalize().with_context(|| format!("cannot open {}", given.display()))?;
        let identity = read_identity(&path)?.with_context(|| {
            format!("{} is not a brick: give the directory that contains {DOT_DIR}", given.display())
        })?;
        let is_striped = Features::read(&path)?.has_stripes;
        ensure!(!is_striped, "{} belongs to a striped volume, which only a cluster can read", given.display());
        // A brick whose record is unreadable ranks last, and `is_out_of_sync` holds for it.
        let past = Past::read(&path.join(DOT_DIR)).ok().flatten();
        Ok(Brick { path, set: identity.set, is_current: false, identity, past })
    }

    fn has(&self, name: &str) -> bool {
        self.path.join(DOT_DIR).join(name).exists()
    }

    /// A greater value means more recent contents. A brick whose replicas were removed has gone on without them.
    fn recency(&self) -> (bool, u64, bool, bool) {
        let in_sync = self.past.as_ref().map_or(0, |past| past.in_sync);
        (!self.has("older"), in_sync, self.has("log/alone"), !self.has("torn"))
    }

    /// Whether the brick itself knows that it may lack changes.
    fn is_out_of_sync(&self) -> bool {
        let has_left = self.past.as_ref().map_or(self.has("run") || self.has("past"), |past| past.in_sync < past.epoch);
        (has_left && !self.has("log/alone")) || self.has("older") || self.has("torn")
    }

    /// A snapshot image has no such record.
    fn is_closed(&self) -> bool {
        !self.has("mounted")
            || fs::read(self.path.join(DOT_DIR).join("mounted")).is_ok_and(|it| it.starts_with(b"clean"))
    }

    /// The directory whose `.brickfs` has the fragments. An image shares those of the brick that contains it.
    pub fn fragment_holder(&self) -> &Path {
        let holder = self.path.ancestors().find(|path| path.join(DOT_DIR).join("fragments").exists());
        holder.unwrap_or(&self.path)
    }
}

/// The bricks in the order of their sets, with the best replica of each set first.
pub fn open_all(paths: &[PathBuf]) -> anyhow::Result<Vec<Brick>> {
    let mut bricks = paths.iter().map(|path| Brick::open(path)).collect::<anyhow::Result<Vec<_>>>()?;
    for [one, other] in bricks.array_windows() {
        let shown = |brick: &Brick| format!("{} ({})", brick.path.display(), brick.identity.volume_name);
        let is_same = one.identity.volume == other.identity.volume;
        ensure!(
            is_same,
            "{} and {} belong to different volumes or snapshots: give only one's",
            shown(one),
            shown(other)
        );
    }
    bricks.sort_by_cached_key(|brick| (brick.set, Reverse((brick.recency(), brick.is_closed())), brick.path.clone()));
    bricks.dedup_by(|one, other| one.path == other.path);
    for set in bricks.chunk_by_mut(|one, other| one.set == other.set) {
        let best = set[0].recency();
        set.iter_mut().for_each(|brick| brick.is_current = brick.recency() == best);
    }
    Ok(bricks)
}

/// Resolves a path on a brick without following its last name, and finds that brick.
pub fn find_place<'a>(bricks: &'a [Brick], place: &Path) -> anyhow::Result<(PathBuf, &'a Brick)> {
    let shown = place.display();
    place.symlink_metadata().with_context(|| format!("cannot read {shown}"))?;
    let absolute = std::path::absolute(place)?;
    let (parent, name) = absolute.parent().zip(absolute.file_name()).context("give the place by its name")?;
    let parent = parent.canonicalize()?;
    let brick = bricks.iter().find(|brick| parent.starts_with(&brick.path));
    Ok((parent.join(name), brick.ok_or_else(|| anyhow!("{shown} is not inside any of the given bricks"))?))
}

/// Says which replica each set is read from, and what that replica may lack.
pub fn explain_choice(bricks: &[Brick], report: &mut Report<'_>) {
    for replicas in bricks.chunk_by(|one, other| one.set == other.set) {
        let (best, set) = (&replicas[0], replicas[0].set);
        report.note(format_args!("set {set}: reading {}", best.path.display()));
        for brick in &replicas[1..] {
            let state = if brick.is_current { "was in sync with it" } else { "is older" };
            report.note(format_args!("set {set}: {} {state}", brick.path.display()));
        }
        let is_given = |id: &&_| replicas.iter().any(|brick| brick.identity.brick == **id);
        let absent = best.past.iter().flat_map(|past| &past.with).filter(|id| !is_given(id)).count();
        if best.is_out_of_sync() {
            report.doubt(&best.path, "it was not in sync, so files may be missing, stale or only partly healed");
        } else if absent > 0 && !best.has("log/alone") {
            let risk = format!(
                "set {set} may be stale: it lacks any changes that its other replicas ({absent} not given) made later"
            );
            // A brick does not know whether its set went on after it had failed or stopped. An image never changes.
            if best.has("mounted") { report.doubt(&best.path, risk) } else { report.note(risk) }
        }
        if !best.is_closed() {
            report.note(format_args!("set {set} was not shut down cleanly, so unsynced changes may be missing"));
        }
    }
}

/// The sets that must exist as far as the given bricks show, apart from their files. Resizing leaves gaps in the numbers.
pub fn implied_sets(bricks: &[Brick]) -> BTreeSet<SetId> {
    let mut sets = BTreeSet::new();
    for brick in bricks {
        // These are only hints, so an unreadable one is left out.
        let format = fs::read(brick.path.join(DOT_DIR).join("format")).unwrap_or_default();
        // An image does not record whether its volume was resized.
        if brick.has("mounted")
            && serde_json::from_slice(&format).is_ok_and(|it: serde_json::Value| it["layout"].is_null())
        {
            sets.extend((0..brick.set.0).map(SetId));
        }
        let coded = fs::read_dir(brick.fragment_holder().join(DOT_DIR).join("fragments")).into_iter().flatten();
        sets.extend(coded.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).map(SetId));
    }
    sets
}
