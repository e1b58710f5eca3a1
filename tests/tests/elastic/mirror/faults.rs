//! Cycles of random changes between two distant clusters, with crashes, full disks, rot, restores, takeovers and returns.
//! `BRICKFS_MIRROR_CYCLES` sets their number.

use super::changes::change;
use super::needs;
use super::sites::{Shape, Site, Sites, VOLUME, WITHIN};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{long_case, say};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::is_soak;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use std::fs;
use std::process::Child;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    MirrorKilled,
    PowerLoss,
    TargetFull,
    SourceServerKilled,
    TargetServerKilled,
    SourceFull,
    SourceRot,
    TargetRot,
    SourceRestored,
    TargetRestored,
    Takeover,
}

const FAULTS: [Fault; 11] = [
    Fault::MirrorKilled,
    Fault::PowerLoss,
    Fault::TargetFull,
    Fault::SourceServerKilled,
    Fault::TargetServerKilled,
    Fault::SourceFull,
    Fault::SourceRot,
    Fault::TargetRot,
    Fault::SourceRestored,
    Fault::TargetRestored,
    Fault::Takeover,
];
/// A larger tree is thinned out, so that late cycles cost no more than early ones.
const OBJECTS_MAX: usize = 120;

fn lose_power(site: &mut Site) -> anyhow::Result<()> {
    site.nodes.numbers().try_for_each(|number| site.nodes.pause(number))?;
    site.disks.iter().try_for_each(LoopFs::lose_power)?;
    site.nodes.numbers().try_for_each(|number| site.nodes.kill(number))?;
    site.disks.iter().try_for_each(LoopFs::mount_again)?;
    site.nodes.numbers().try_for_each(|number| site.nodes.launch(number))?;
    site.nodes.numbers().try_for_each(|number| site.nodes.wait_ready(number))
}

/// Makes so many random changes, and returns the tree.
fn work(site: &Site, count: usize, rng: &mut StdRng) -> anyhow::Result<Tree> {
    let live = site.mount(None)?;
    change(live.path(), count, rng)?;
    let tree = Tree::of(live.path(), Detail::Everything)?;
    live.unmount().map(|()| tree)
}

/// Starts a cycle, and waits until some bytes have crossed the link.
fn begin_cycle(sites: &Sites, rng: &mut StdRng) -> anyhow::Result<Child> {
    let goal = sites.link.bytes() + rng.random_range(20_000..300_000);
    let mut mirror = sites.spawn("run")?;
    eventually("the cycle is under way", WITHIN, || {
        sites.link.bytes() > goal || !matches!(mirror.try_wait(), Ok(None))
    })?;
    Ok(mirror)
}

/// Lets the fault strike during a cycle, and repairs it. Returns whether the cycle has succeeded anyway.
fn disturbed_cycle(sites: &mut Sites, fault: Fault, rng: &mut StdRng) -> anyhow::Result<bool> {
    let fillers = match fault {
        Fault::TargetFull => sites.far.disks.iter().map(LoopFs::fill).collect::<anyhow::Result<Vec<_>>>()?,
        Fault::SourceFull => sites.near.leave_free(32)?,
        _ => Vec::new(),
    };
    let (node, mut mirror) = (rng.random_range(1..=3), begin_cycle(sites, rng)?);
    match fault {
        Fault::MirrorKilled => mirror.kill()?,
        Fault::PowerLoss => lose_power(&mut sites.far)?,
        Fault::SourceServerKilled => sites.near.nodes.kill(node).and_then(|()| sites.near.nodes.start(node))?,
        Fault::TargetServerKilled => sites.far.nodes.kill(node).and_then(|()| sites.far.nodes.start(node))?,
        _ => {}
    }
    // Snapshots that were deleted before can still free enough space.
    let has_succeeded = mirror.wait()?.success();
    if !has_succeeded && !fillers.is_empty() {
        let status = sites.mirror("status --check")?;
        ensure!(status.code == Some(3) && status.stdout.contains("space"), "{}", status.stdout);
    }
    fillers.iter().try_for_each(fs::remove_file)?;
    sites.near.disks.iter().filter(|_| fault == Fault::SourceFull).try_for_each(LoopFs::sync)?;
    sites.near.wait_healthy()?;
    sites.far.wait_healthy().map(|()| has_succeeded)
}

/// Damages a new file on all replicas of one site. At the source its users then delete it.
fn rot(sites: &Sites, is_at_source: bool) -> anyhow::Result<()> {
    let line = r#"for f in "$1"/brick-*/rotten; do [ -s "$f" ] || continue
        touch -r "$f" "$1/times"; printf x | dd of="$f" conv=notrunc,fsync; touch -r "$1/times" "$f"; done"#;
    sites.near.edit("rm -rf rotten; seq 20000 >rotten")?;
    let site = if is_at_source { &sites.near } else { sites.mirror("run")?.ok().map(|_| &sites.far)? };
    site.ctl(&format!("volume stop {VOLUME}"))?;
    site.disks.iter().try_for_each(|disk| shell(line, &[&disk.path()])?.ok().map(drop))?;
    site.ctl(&format!("volume start {VOLUME}"))?;
    site.edit("! cat rotten >/dev/null")?;
    if is_at_source {
        ensure!(sites.mirror("run")?.refused(1)?.contains("'/rotten'"));
        site.edit("rm rotten")?;
    }
    Ok(())
}

/// Takes over during a cycle, works at the second site, and returns. The takeover has to show one of the `states`.
fn take_over_and_return(sites: &Sites, fault: Fault, states: [&Tree; 2], rng: &mut StdRng) -> anyhow::Result<Tree> {
    let (mut mirror, far) = (begin_cycle(sites, rng)?, &sites.far);
    mirror.kill()?;
    mirror.wait()?;
    if fault == Fault::Takeover {
        far.ctl(&format!("mirror take-over {VOLUME}"))?;
    } else {
        far.ctl("client remove near")?;
        far.restore(&far.snapshots()?.pop().context("no copy")?)?;
    }
    let found = work(far, 0, rng)?;
    states[0].must_equal(&found).or_else(|_| states[1].must_equal(&found))?;
    let expected = work(far, 20, rng)?;
    sites.admit()?;
    sites.mirror("return -y")?.ok().map(|_| expected)
}

/// Changes the source, and mirrors it despite a fault. `good` is the last copy. Returns what the new one has to be.
fn survive(sites: &mut Sites, fault: Fault, good: &(String, Tree), rng: &mut StdRng) -> anyhow::Result<Tree> {
    if good.1.0.len() > OBJECTS_MAX {
        sites.near.edit("find . -mindepth 2 -delete")?;
    }
    let mut expected = work(&sites.near, 40, rng)?;
    match fault {
        Fault::Takeover | Fault::TargetRestored => {
            return take_over_and_return(sites, fault, [&good.1, &expected], rng);
        }
        Fault::SourceRot | Fault::TargetRot => {
            rot(sites, fault == Fault::SourceRot)?;
            expected = work(&sites.near, 0, rng)?;
        }
        Fault::SourceRestored => {
            sites.near.ctl(&format!("snapshot create {VOLUME} earlier"))?;
            work(&sites.near, 20, rng)?;
            sites.mirror("run")?.ok()?;
            sites.near.restore("earlier")?;
        }
        _ => {
            if disturbed_cycle(sites, fault, rng)? {
                return Ok(expected);
            }
            let last = sites.far.mount(Some(&good.0))?;
            good.1.must_equal(&Tree::of(last.path(), Detail::Everything)?)?;
            last.unmount()?;
        }
    }
    // A brick measures its free space once a second, and a backup then tells its primary. No other error is retried.
    eventually_ok("the target has room again", WITHIN, || match sites.mirror("run").and_then(|ran| ran.ok()) {
        Err(error) if fault == Fault::TargetFull && format!("{error:#}").contains("No space left") => Err(error),
        result => Ok(result),
    })??;
    Ok(expected)
}

/// Checks the newest copy and returns its name. It deletes all other snapshots, because recently mounted ones do not expire.
fn check(sites: &Sites, expected: &Tree) -> anyhow::Result<String> {
    let own: Vec<String> = sites.near.snapshots()?.into_iter().filter(|name| name.starts_with("mirror-")).collect();
    let [name] = &own[..] else { anyhow::bail!("the source keeps {own:?}") };
    expected.must_equal(&sites.compare(name)?)?;
    for site in [&sites.near, &sites.far] {
        for other in site.snapshots()?.iter().filter(|other| *other != name) {
            site.ctl(&format!("snapshot delete {VOLUME} {other}"))?;
        }
    }
    Ok(name.clone())
}

#[test]
fn every_finished_cycle_equals_the_source_whatever_fails() {
    brickfs_tests::lease::shorten();
    let asked = std::env::var("BRICKFS_MIRROR_CYCLES").ok().and_then(|count| count.parse().ok());
    let cycles: usize = asked.unwrap_or(if is_soak() { 100 } else { 3 });
    long_case(&needs(), None, Duration::from_secs(20 * cycles as u64), |case| {
        let near = Shape { nodes: 3, kind: Kind::Btrfs, sets: 2, replica: 3, stripe: 1 };
        let far = Shape { nodes: 3, kind: Kind::Xfs, sets: 3, replica: 2, stripe: 1 };
        let (mut sites, mut rng) = (Sites::start(case, &near, &far, Duration::from_millis(2))?, case.rng(0));
        let (tree, mut faults) = (work(&sites.near, 40, &mut rng)?, FAULTS);
        sites.mirror("run --keep 2")?.ok()?;
        let mut good = (check(&sites, &tree)?, tree);
        for number in 0..cycles {
            let index = number % faults.len();
            if index == 0 {
                faults.shuffle(&mut rng);
            }
            let context = || format!("cycle {number} with {:?}", faults[index]);
            let tree = survive(&mut sites, faults[index], &good, &mut rng).with_context(context)?;
            good = (check(&sites, &tree).with_context(context)?, tree);
        }
        say(&format!("{}: {cycles} cycles", case.name()));
        sites.mirror("status --check")?.ok().map(drop)
    });
}
