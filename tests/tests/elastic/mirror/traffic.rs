//! What a cycle sends.

use super::changes::write_random;
use super::needs;
use super::sites::{Shape, Sites, VOLUME, WITHIN};
use crate::pool::make_small_tree;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::is_soak;
use brickfs_tests::process::Process;
use brickfs_tests::run::shell;
use rustix::process::Signal;
use std::fs::{self, File};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 64 << 10;
/// More than the handshakes, commands and changes of names of one cycle.
const OVERHEAD: u64 = 128 << 10;

fn must_send(sites: &Sites, what: &str, bytes: u64) -> anyhow::Result<()> {
    let summary = sites.cycle("run").context(what.to_owned())?;
    let crossed = summary["link_bytes"].as_u64().context("no count")?;
    ensure!(summary["sent_bytes"] == bytes && (bytes..bytes + OVERHEAD).contains(&crossed), "{what}: {summary}");
    Ok(())
}

#[test]
fn only_changed_blocks_travel_to_a_striped_target_and_an_interrupted_copy_resumes() {
    case(&needs(), |case| {
        let near = Shape { nodes: 1, kind: Kind::Xfs, sets: 1, replica: 1, stripe: 1 };
        let far = Shape { nodes: 1, kind: Kind::Btrfs, sets: 2, replica: 1, stripe: 2 };
        let (sites, mut rng) = (Sites::start(case, &near, &far, Duration::ZERO)?, case.rng(0));
        let live = sites.near.mount(None)?;
        let edit = |line: &str| shell(&format!(r#"cd "$1" && {line}"#), &[&live.path()])?.ok();
        edit("mkdir tree")?;
        make_small_tree(&live.path().join("tree"))?;
        let image = File::create(live.path().join("image.sparse"))?;
        write_random(&image, 0, 24 * MIB, &mut rng)?;
        write_random(&image, if is_soak() { 48 * MIB } else { 32 * MIB }, MIB, &mut rng)?;
        image.sync_all()?;

        let (started, mut mirror) = (Instant::now(), sites.spawn("run --bwlimit 6MiB")?);
        eventually("half of the data has crossed", WITHIN, || sites.link.bytes() > 16 * MIB)?;
        ensure!(started.elapsed() > Duration::from_millis(2_400), "the limit does not hold");
        Process::open(mirror.id())?.signal(Signal::TERM)?;
        ensure!(mirror.wait()?.code() == Some(1) && sites.far.snapshots()?.is_empty());
        edit("echo late >late")?;
        let resumed = sites.cycle("run")?;
        let copy = sites.far.mount(Some(resumed["snapshot"].as_str().context("no name")?))?;
        ensure!(copy.path().join("late").try_exists()?);
        copy.unmount()?;
        ensure!(resumed["sent_bytes"].as_u64().is_some_and(|bytes| bytes < 16 * MIB), "{resumed}");

        edit("mkdir moved && mv tree moved/elsewhere && mv image.sparse disk.sparse && ln disk.sparse moved/link")?;
        must_send(&sites, "renames", 0)?;
        write_random(&image, 9 * MIB + 4_096, 4_096, &mut rng)?;
        image.sync_all()?;
        must_send(&sites, "one block", BLOCK)?;
        edit("fallocate --punch-hole --offset 2MiB --length 3MiB disk.sparse && chmod -R g+w moved/elsewhere/dir-1")?;
        must_send(&sites, "a hole", 0)?;
        drop(image);
        live.unmount()?;

        sites.near.ctl(&format!("volume add-brick {VOLUME} --force {}", sites.near.brick(1)))?;
        eventually_ok("the rebalance starts", WITHIN, || sites.near.ctl(&format!("volume rebalance {VOLUME} start")))?;
        sites.near.ctl(&format!("volume rebalance {VOLUME} status --watch"))?;
        let moved = fs::read_dir(sites.near.disks[0].path().join("brick-1/moved/elsewhere/dir-1"))?.count();
        ensure!(moved > 0, "the rebalance has moved nothing");
        let live = sites.near.mount(None)?;
        shell(r#"cd "$1/moved/elsewhere" && mv dir-1/* ../.."#, &[&live.path()])?.ok()?;
        live.unmount()?;
        must_send(&sites, "a rebalance, and renames of moved files", 0)
    });
}

#[test]
fn a_heal_of_the_source_sends_nothing() {
    case(&needs(), |case| {
        let near = Shape { nodes: 2, kind: Kind::Btrfs, sets: 1, replica: 2, stripe: 1 };
        let far = Shape { nodes: 1, kind: Kind::Btrfs, sets: 1, replica: 1, stripe: 1 };
        let sites = Sites::start(case, &near, &far, Duration::ZERO)?;
        let live = sites.near.mount(None)?;
        let line = r#"cd "$1" && seq 200000 >file && ln -s file link && mkfifo fifo && : >empty"#;
        shell(line, &[&live.path()])?.ok()?;
        live.unmount()?;
        // Either brick may serve a snapshot, so they have to agree on the times of objects that were never written.
        let times = |node: usize| {
            let brick = sites.near.disks[node].path().join(format!("brick-{node}"));
            shell(r#"cd "$1" && stat -c '%n %y' link fifo empty"#, &[&brick])?.ok()
        };
        let live = sites.near.mount(None)?;
        let born = shell(r#"cd "$1" && stat -c '%n %z' link fifo empty"#, &[&live.path()])?.ok()?;
        live.unmount()?;
        ensure!(times(0)? == born && times(1)? == born, "{born}{}{}", times(0)?, times(1)?);
        sites.cycle("run")?;
        for index in [0, 1] {
            sites.near.ctl(&format!("volume reset-brick {VOLUME} {}", sites.near.brick(index)))?;
            sites.near.wait_healthy()?;
        }
        must_send(&sites, "a heal", 0)
    });
}
