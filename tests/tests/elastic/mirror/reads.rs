//! What a cycle reads at the source.

use super::needs;
use super::sites::{Shape, Sites};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::run::shell;
use std::fs;
use std::time::Duration;

/// Half of the image. Comparing its two versions would read four times as much.
const READ_MAX: u64 = 12 << 20;

/// Runs a cycle and checks it. Returns the bytes that the source's server has read for it.
fn read_by_cycle(sites: &Sites) -> anyhow::Result<u64> {
    let counter = || {
        let text = fs::read_to_string(format!("/proc/{}/io", sites.near.nodes.process(1)?.pid()))?;
        anyhow::Ok(text.lines().find_map(|line| line.strip_prefix("rchar: ")).context("no counter")?.parse::<u64>()?)
    };
    let before = counter()?;
    sites.mirror("run")?.ok()?;
    let read = counter()? - before;
    sites.compare(&sites.far.snapshots()?.pop().context("no snapshot")?)?;
    Ok(read)
}

fn reads_only_changes(case: &Case, kind: Kind, stripe: usize) -> anyhow::Result<()> {
    let near = Shape { nodes: 1, kind, sets: stripe, replica: 1, stripe };
    let sites = Sites::start(case, &near, &Shape { sets: 1, stripe: 1, ..near }, Duration::ZERO)?;
    let live = sites.near.mount(None)?;
    let edit = |line: &str| shell(&format!(r#"set -e; cd "$1"; {line}"#), &[&live.path()])?.ok();
    edit("head -c 24M /dev/urandom >image; touch -d @1000 image; sync image")?;
    sites.mirror("run")?.ok()?;
    // Cloning a file for a snapshot counts as reading it.
    let idle = read_by_cycle(&sites)?;
    for line in [
        "chmod 600 image; mv image disk",
        "for at in 9 255 512 3001; do dd if=/dev/urandom of=disk bs=4k seek=$at count=1 conv=notrunc; done; touch -d @1000 disk",
        "truncate -s -70001 disk; truncate -s +70001 disk; echo tail >>disk",
    ] {
        edit(&format!("{line}; sync disk"))?;
        let read = read_by_cycle(&sites).context(line)?;
        ensure!(read < idle + READ_MAX, "{line}: {read} bytes were read, and {idle} without a change");
    }
    live.unmount()
}

#[test]
fn a_cycle_reads_only_the_changed_blocks_on_xfs() {
    case(&needs(), |case| reads_only_changes(case, Kind::Xfs, 1));
}

#[test]
fn a_cycle_reads_only_the_changed_blocks_of_a_striped_file_on_btrfs() {
    case(&needs(), |case| reads_only_changes(case, Kind::Btrfs, 2));
}
