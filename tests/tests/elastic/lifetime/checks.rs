//! Checks the snapshots through mounts, and the verdict "healthy" against what the disks hold.

use super::programs::{ARCHIVE, Contents, Load, Programs, Progress};
use super::volume::{SCHEDULED, Volume};
use anyhow::{Context as _, ensure};
use brickfs_cluster::snapshot::schedule::Period;
use brickfs_cluster::state::VolumeState;
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_tests::at::At as _;
use brickfs_tests::scrub::ledger_id;
use brickfs_tests::site::VOLUME;
use brickfs_tests::tree::{Detail, Tree};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// This snapshot is never deleted, so it goes through every event.
pub const FIRST_SNAPSHOT: &str = "manual.0";
const MANUAL_MAX: usize = 3;
/// A snapshot counts as mounted for a minute after its check, which delays its expiry.
const SCHEDULED_MAX: usize = SCHEDULED + 1;

/// What the snapshots have to hold.
#[derive(Default)]
pub struct Snapshots {
    taken: usize,
    /// The operator's snapshots, each with the progress of the programs before and after its command.
    manual: BTreeMap<String, RangeInclusive<Progress>>,
    /// What each snapshot held at its first check.
    verified: BTreeMap<String, (Contents, Tree)>,
}

impl Snapshots {
    /// Takes a snapshot under load, and deletes another if there are too many.
    pub fn take(&mut self, volume: &Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
        let old = self.manual.keys().filter(|name| *name != FIRST_SNAPSHOT).choose(rng).cloned();
        if let Some(old) = old.filter(|_| self.manual.len() == MANUAL_MAX) {
            volume.run("snapshot delete", &[&old])?;
            self.manual.remove(&old);
        }
        let (name, before) = (format!("manual.{}", self.taken), load.progress());
        volume.run("snapshot create", &[&name])?;
        self.taken += 1;
        self.manual.insert(name, before..=load.progress());
        // A brick that has missed the snapshot has to get its image before the next fault.
        volume.wait_healthy()
    }

    /// Deletes the snapshot of this hour, so that the schedule takes one during every event. Older ones are left to expire.
    pub fn make_schedule_due(&mut self, volume: &Volume) -> anyhow::Result<()> {
        let hour = Period::Hourly.index(UNIX_EPOCH.elapsed()?.as_secs() * 1_000);
        for snapshot in volume.state()?.snapshots.all {
            if snapshot.series.is_some() && Period::Hourly.index(snapshot.created_ms) == hour {
                volume.run("snapshot delete", &[&snapshot.name])?;
                self.verified.remove(&snapshot.name);
            }
        }
        volume.resume_schedule()
    }

    pub fn choose(&self, rng: &mut StdRng) -> anyhow::Result<(&str, &Contents)> {
        self.verified.iter().choose(rng).map(|(name, held)| (name.as_str(), &held.0)).context("no snapshot")
    }

    /// A new snapshot holds a state that the programs have been through, and an old one has not changed.
    pub fn check(&mut self, volume: &Volume, programs: &Programs) -> anyhow::Result<()> {
        let list = volume.json("snapshot list", &[])?;
        let rows = list["snapshots"].as_array().context("no snapshots")?;
        let names: Vec<&str> = rows.iter().filter_map(|row| row["name"].as_str()).collect();
        let (manual, scheduled): (Vec<&str>, Vec<&str>) =
            names.iter().copied().partition(|it| it.starts_with("manual"));
        ensure!(manual.len() == self.manual.len() && (1..=SCHEDULED_MAX).contains(&scheduled.len()), "{list}");
        ensure!(rows.iter().all(|row| row["copies"] == volume.shape.replicas()), "the volume is healthy with {list}");
        self.verified.retain(|name, _| names.contains(&name.as_str()));
        // Mounting these again would keep them for ever. `redundancy` still compares their images.
        let expired = &scheduled[..scheduled.len().saturating_sub(SCHEDULED)];
        for name in names {
            if !expired.contains(&name) || !self.verified.contains_key(name) {
                self.check_one(volume, programs, name).with_context(|| format!("snapshot '{name}'"))?;
            }
        }
        Ok(())
    }

    fn check_one(&mut self, volume: &Volume, programs: &Programs, name: &str) -> anyhow::Result<()> {
        let mount = volume.mount_snapshot(name)?;
        let tree = Tree::of(mount.path(), Detail::Contents)?;
        if let Some((_, expected)) = self.verified.get(name) {
            expected.must_equal(&tree)?;
        } else {
            let period = self.manual.get(name).cloned().unwrap_or_else(|| programs.period());
            self.verified.insert(name.to_owned(), (programs.read(mount.path(), &period)?, tree));
        }
        mount.unmount()
    }
}

/// Makes the next read of the archive on a brick or in an image come from the device.
pub fn drop_cached_archive(root: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(root.join(ARCHIVE)).into_iter().flatten() {
        let path = entry?.path();
        rustix::fs::fadvise(File::open(&path).at(&path)?, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

fn must_be_equal_replicas(volume: &Volume, roots: &[PathBuf]) -> anyhow::Result<()> {
    let read = |root: &Path| drop_cached_archive(root).and_then(|()| Tree::of_brick(root));
    ensure!(roots.len() == volume.shape.replicas(), "the volume is healthy with only {roots:?}");
    let first = read(&roots[0])?;
    let compared = roots[1..].iter().try_for_each(|root| first.must_equal(&read(root)?));
    compared.with_context(|| format!("the volume is healthy with {roots:?}"))
}

/// Every set has all its replicas and all images of its snapshots, and they are equal.
pub fn redundancy(volume: &Volume) -> anyhow::Result<()> {
    for disks in volume.sets()?.values() {
        must_be_equal_replicas(volume, &disks.iter().map(|disk| disk.path()).collect::<Vec<_>>())?;
    }
    let state = volume.state()?;
    let map = state.map_with_drained();
    for snapshot in &state.snapshots.all {
        for set in snapshot.sets() {
            let bricks = map.sets[usize::from(set.0)].members.iter().map(|member| Path::new(&member.path));
            let images: Vec<_> = bricks.map(|it| it.join(IMAGES_DIR).join(snapshot.number.to_string())).collect();
            must_be_equal_replicas(volume, &images)
                .with_context(|| format!("set {set} of snapshot '{}'", snapshot.name))?;
        }
    }
    let report = volume.json("volume heal", &["check"])?;
    ensure!(report["equal"] == true, "{report:#}");
    Ok(())
}

/// A check that is quick enough to catch a verdict "healthy" that comes before the images are healed.
pub fn images_exist(volume: &Volume) -> anyhow::Result<()> {
    let state: VolumeState = serde_json::from_value(volume.site.nodes.cluster_json(1)?["volumes"][VOLUME].take())?;
    for snapshot in state.snapshots.all.iter().filter(|snapshot| snapshot.series.is_none()) {
        for member in snapshot.sets().flat_map(|set| &state.map.sets[usize::from(set.0)].members) {
            let image = Path::new(&member.path).join(IMAGES_DIR).join(snapshot.number.to_string());
            ensure!(image.exists(), "the volume is healthy without {}", image.display());
        }
    }
    Ok(())
}

/// The identity of each brick's ledger, and how often the nodes have found damage.
pub fn checksums(volume: &Volume) -> anyhow::Result<(Vec<Vec<u8>>, usize)> {
    volume.scrub().wait_covered()?;
    let (nodes, sets) = (&volume.site.nodes, volume.sets()?);
    let ledgers = sets.values().flatten().map(|disk| ledger_id(&disk.path())).collect::<anyhow::Result<_>>()?;
    Ok((ledgers, nodes.numbers().map(|node| nodes.log(node).matches("does not match its checksums").count()).sum()))
}
