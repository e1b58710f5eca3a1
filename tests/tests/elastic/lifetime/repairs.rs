//! Events in which `xfs_repair` takes files from a brick. They have to come back without a command from the operator.

use super::checks::FIRST_SNAPSHOT;
use super::events::{MORTAL_NODES, choose_disk, cut_power, detail, kill_disk, reset_brick};
use super::programs::Load;
use super::volume::{Disk, Volume};
use anyhow::{Context as _, ensure};
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::run::shell;
use brickfs_tests::tree::Tree;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::rc::Rc;

/// An XFS on a node that may stop. If there is none, one takes the place of a btrfs.
fn choose_xfs(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<Rc<Disk>> {
    let suits = |disk: &Disk| MORTAL_NODES.contains(&disk.node) && disk.fs.kind() == Kind::Xfs;
    if !volume.sets()?.values().flatten().any(|disk| suits(disk)) {
        let btrfs = choose_disk(volume, rng, |disk| MORTAL_NODES.contains(&disk.node))?;
        kill_disk(volume, load, &btrfs)?;
        reset_brick(volume, &btrfs, Kind::Xfs)?;
    }
    // The other replica needs all the images.
    volume.settle()?;
    choose_disk(volume, rng, suits)
}

/// Runs a script on the unmounted device, which is `$1`. A failure of the test shows the end of its output.
fn repair(volume: &Volume, disk: &Disk, script: &str) -> anyhow::Result<()> {
    detail(script);
    let script = format!(r#"PATH="$PATH:/usr/sbin:/sbin"; exec 2>&1; {script}"#);
    let output = disk.fs.while_unmounted(|device| shell(&script, &[&device])?.ok())?;
    let findings = output.lines().filter(|line| !line.starts_with("Phase") && !line.trim_start().starts_with('-'));
    fs::write(volume.site.dir.join("xfs_repair.log"), Vec::from_iter(findings).join("\n"))?;
    shell(r#"rm -rf "$1/lost+found""#, &[&disk.fs.path()])?.ok().map(drop)
}

/// Destroys the inode of a file or a directory, on the brick or in the image of the first snapshot.
pub fn damaged_inode(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let (disk, snapshots) = (choose_xfs(volume, load, rng)?, volume.state()?.snapshots.all);
    let first = snapshots.iter().find(|snapshot| snapshot.name == FIRST_SNAPSHOT).context("no first snapshot")?;
    let image = disk.path().join(IMAGES_DIR).join(first.number.to_string());
    let root = if rng.random_ratio(1, 4) && image.exists() { image } else { disk.path() };
    volume.site.nodes.stop(disk.node)?;
    let paths: Vec<_> = Tree::of_brick(&root)?.0.into_keys().map(|path| root.join(path)).collect();
    let is_dir = rng.random::<bool>() || paths.iter().all(|path| path.is_dir());
    let victim = paths.iter().filter(|path| path.is_dir() == is_dir).choose(rng).context("the brick is empty")?;
    detail(&format!("the {} {} is destroyed", if is_dir { "directory" } else { "file" }, victim.display()));
    let inode = fs::metadata(victim)?.ino();
    repair(volume, &disk, &format!("xfs_db -x -c 'inode {inode}' -c 'write -d core.mode 0' $1 && xfs_repair $1"))?;
    ensure!(!victim.exists(), "xfs_repair has kept {}", victim.display());
    load.must_advance(5)?;
    volume.site.nodes.start(disk.node)
}

/// Discards the journal after a power loss, and with it changes that were synced.
pub fn discarded_journal(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let disk = choose_xfs(volume, load, rng)?;
    // A freeze empties the journal, as XFS does every 30 s. A young brick could otherwise vanish as a whole.
    drop(disk.fs.freeze()?);
    for _ in 0..rng.random_range(1..4) {
        load.must_advance(5)?;
        volume.run("volume sync", &[])?;
    }
    volume.site.nodes.pause(disk.node)?;
    cut_power(volume, disk.node)?;
    repair(volume, &disk, "xfs_repair -L $1")?;
    volume.mount_disks_again(disk.node)?;
    load.must_advance(5)?;
    volume.site.nodes.start(disk.node)
}
