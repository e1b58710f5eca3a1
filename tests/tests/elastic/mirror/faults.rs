//! Cycles of random changes between two distant clusters, while processes die and the target fills up or loses power.

use super::changes::change;
use super::needs;
use super::sites::{Shape, Site, Sites, WITHIN};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{long_case, say};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::is_soak;
use brickfs_tests::tree::{Detail, Tree};
use rand::Rng as _;
use rand::rngs::StdRng;
use std::fs;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    MirrorKilled,
    PowerLoss,
    TargetFull,
    SourceServerKilled,
    TargetServerKilled,
}

const FAULTS: [Fault; 5] =
    [Fault::MirrorKilled, Fault::PowerLoss, Fault::TargetFull, Fault::SourceServerKilled, Fault::TargetServerKilled];

fn lose_power(site: &mut Site) -> anyhow::Result<()> {
    site.nodes.numbers().try_for_each(|number| site.nodes.pause(number))?;
    site.disks.iter().try_for_each(LoopFs::lose_power)?;
    site.nodes.numbers().try_for_each(|number| site.nodes.kill(number))?;
    site.disks.iter().try_for_each(LoopFs::mount_again)?;
    site.nodes.numbers().try_for_each(|number| site.nodes.launch(number))?;
    site.nodes.numbers().try_for_each(|number| site.nodes.wait_ready(number))
}

/// Starts a cycle, lets the fault strike once some bytes have crossed the link, and repairs it. Returns whether the cycle
/// has succeeded anyway.
fn disturbed_cycle(sites: &mut Sites, fault: Fault, rng: &mut StdRng) -> anyhow::Result<bool> {
    let full = sites.far.disks.iter().filter(|_| fault == Fault::TargetFull);
    let fillers = full.map(LoopFs::fill).collect::<anyhow::Result<Vec<_>>>()?;
    let (goal, node) = (sites.link.bytes() + rng.random_range(20_000..300_000), rng.random_range(1..=3));
    let mut mirror = sites.spawn("run --keep 2")?;
    eventually("the cycle is under way", WITHIN, || {
        sites.link.bytes() > goal || !matches!(mirror.try_wait(), Ok(None))
    })?;
    match fault {
        Fault::MirrorKilled => mirror.kill()?,
        Fault::PowerLoss => lose_power(&mut sites.far)?,
        Fault::SourceServerKilled => sites.near.nodes.kill(node).and_then(|()| sites.near.nodes.start(node))?,
        Fault::TargetServerKilled => sites.far.nodes.kill(node).and_then(|()| sites.far.nodes.start(node))?,
        Fault::TargetFull => {}
    }
    let has_succeeded = mirror.wait()?.success();
    if fault == Fault::TargetFull {
        let status = sites.mirror("status --check")?;
        ensure!(!has_succeeded && status.code == Some(3) && status.stdout.contains("space"), "{}", status.stdout);
    }
    fillers.iter().try_for_each(fs::remove_file)?;
    sites.near.wait_healthy()?;
    sites.far.wait_healthy().map(|()| has_succeeded)
}

#[test]
fn every_finished_cycle_equals_the_source_whatever_fails() {
    brickfs_tests::lease::shorten();
    long_case(&needs(), None, Duration::from_secs(if is_soak() { 1_200 } else { 0 }), |case| {
        let near = Shape { nodes: 3, kind: Kind::Btrfs, sets: 2, replica: 3, stripe: 1 };
        let far = Shape { nodes: 3, kind: Kind::Xfs, sets: 3, replica: 2, stripe: 1 };
        let (mut sites, mut rng) = (Sites::start(case, &near, &far, Duration::from_millis(50))?, case.rng(0));
        let (mut good, mut failed) = (None::<(String, Tree)>, 0);
        let cycles = if is_soak() { 30 } else { FAULTS.len() };
        for (number, fault) in FAULTS.into_iter().cycle().take(cycles).enumerate() {
            let live = sites.near.mount(None)?;
            change(live.path(), 60, &mut rng)?;
            let expected = Tree::of(live.path(), Detail::Everything)?;
            live.unmount()?;
            let context = || format!("cycle {number} with {fault:?}");
            if !disturbed_cycle(&mut sites, fault, &mut rng).with_context(context)? {
                failed += 1;
                if let Some((name, tree)) = &good {
                    let last = sites.far.mount(Some(name))?;
                    tree.must_equal(&Tree::of(last.path(), Detail::Everything)?).with_context(context)?;
                    last.unmount()?;
                }
                sites.mirror("run --keep 2")?.ok().with_context(context)?;
            }
            let [name] = &sites.near.snapshots()?[..] else { anyhow::bail!("the source keeps several snapshots") };
            let tree = sites.compare(name).with_context(context)?;
            expected.must_equal(&tree).with_context(context)?;
            good = Some((name.clone(), tree));
        }
        say(&format!("{}: {failed} of {cycles} cycles were interrupted and resumed", case.name()));
        sites.mirror("status --check")?.ok().map(drop)
    });
}
