//! The event in which a disk dies, and the cluster replaces it with a spare.

use super::PATIENCE;
use super::events::{choose_disk, detail, kill_disk};
use super::programs::Load;
use super::volume::{KINDS, Volume};
use anyhow::{Context as _, ensure};
use brickfs_tests::eventually::eventually_ok;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

/// The spare is on the dead disk's node or on the third one.
pub fn replace_dead_disk(volume: &mut Volume, load: &Load<'_>, rng: &mut StdRng) -> anyhow::Result<()> {
    let (dead, kind) = (choose_disk(volume, rng, |_| true)?, KINDS[rng.random_range(0..2)]);
    let partner = volume.partner_of(&dead)?.node;
    let node = (1..=3).filter(|node| *node != partner).choose(rng).context("no node")?;
    let spare = volume.new_disk(node, kind, None)?;
    detail(&format!("spare {spare} on {kind:?}"));
    let nodes = &volume.site.nodes;
    nodes.brickctl(1, &["spare", "add", &spare])?.ok()?;
    kill_disk(volume, load, &dead)?;
    volume.run("volume set", &["spare-after", "2s"])?;
    eventually_ok("the spare has replaced the dead disk", PATIENCE, || {
        load.must_advance(1)?;
        let status = volume.run("volume status", &[])?;
        ensure!(status.contains(&format!("this spare has replaced {}", dead.brick())), "{status}");
        Ok(())
    })?;
    volume.run("volume reset", &["spare-after"])?;
    nodes.brickctl(1, &["spare", "remove", &spare])?.ok().map(drop)
}
