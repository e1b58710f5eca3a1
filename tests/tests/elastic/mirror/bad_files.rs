//! Files that the source cannot read, that the target cannot store, or that rot on the target.

use super::needs;
use super::sites::{Shape, Site, Sites, VOLUME};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::run::shell;
use std::time::Duration;

const ROT: &str = "touch -r big ../times; printf x | dd of=big bs=1 seek=5000 conv=notrunc; touch -r ../times big";

fn start(case: &Case, near: Kind) -> anyhow::Result<Sites> {
    let far = Shape { nodes: 1, kind: Kind::Xfs, sets: 1, replica: 1, stripe: 1 };
    Sites::start(case, &Shape { kind: near, ..far }, &far, Duration::ZERO)
}

fn in_mount(site: &Site, snapshot: Option<&str>, line: &str) -> anyhow::Result<String> {
    let mount = site.mount(snapshot)?;
    let printed = shell(&format!(r#"set -e; cd "$1"; {line}"#), &[&mount.path()])?.ok()?;
    mount.unmount().map(|()| printed)
}

fn on_brick(site: &Site, line: &str) -> anyhow::Result<()> {
    site.ctl(&format!("volume stop {VOLUME} -y"))?;
    shell(&format!(r#"set -e; cd "$1/brick-0"; {line}"#), &[&site.disks[0].path()])?.ok()?;
    site.ctl(&format!("volume start {VOLUME}")).map(drop)
}

/// Runs a cycle that has to name these files, and then a command in the target's newest snapshot.
fn incomplete_cycle(sites: &Sites, named: &[&str], line: &str) -> anyhow::Result<String> {
    let error = sites.mirror("run")?.refused(1)?;
    ensure!(error.contains("incomplete") && named.iter().all(|name| error.contains(name)), "{error}");
    in_mount(&sites.far, Some(&sites.far.snapshots()?.pop().context("no snapshot")?), line)
}

#[test]
fn an_unreadable_block_is_named_and_retried_while_the_rest_is_copied() {
    case(&needs(), |case| {
        let sites = start(case, Kind::Xfs)?;
        let rest = in_mount(&sites.near, None, "seq 400000 >big; echo 1 >work; tail -c +8193 big | cksum")?;
        on_brick(&sites.near, ROT)?;
        ensure!(incomplete_cycle(&sites, &["'/big'"], "tail -c +8193 big | cksum")? == rest);
        in_mount(&sites.near, None, "echo 2 >work; mkdir dir; mv big dir")?;
        ensure!(incomplete_cycle(&sites, &["'/dir/big'"], "cat work")? == "2\n");
        incomplete_cycle(&sites, &["'/dir/big'"], "grep -r /dir/big .brickfs-mirror-incomplete")?;
        in_mount(&sites.near, None, "dd if=/dev/urandom of=dir/big bs=4k seek=1 count=1 conv=notrunc")?;
        let summary = sites.cycle("run")?;
        ensure!(summary["received_bytes"].as_u64().is_some_and(|bytes| bytes <= 512 << 10), "{summary}");
        Ok(())
    });
}

#[test]
fn a_name_that_the_target_cannot_store_stays_a_gap_until_it_is_replaced() {
    case(&needs(), |case| {
        // XFS limits the target of a symbolic link to 1 KiB.
        let sites = start(case, Kind::Btrfs)?;
        in_mount(&sites.near, None, "mkdir a b; ln -s $(seq -s/ 600) a/long; echo 1 >a/work; echo 2 >b/x; ln b/x y")?;
        ensure!(incomplete_cycle(&sites, &["'/a/long'"], "cat a/work")? == "1\n");
        in_mount(&sites.near, None, "mv a/long a/work b; rmdir a; mv b c")?;
        ensure!(incomplete_cycle(&sites, &["'/c/long'"], "cat c/work")? == "1\n");
        in_mount(&sites.near, None, "rm c/long; ln y c/long")?;
        sites.cycle("run").map(drop)
    });
}

#[test]
fn damaged_metadata_makes_a_copy_incomplete_even_before_the_file_was_copied() {
    case(&needs(), |case| {
        let sites = start(case, Kind::Xfs)?;
        in_mount(&sites.near, None, "mkdir a b; echo good >a/old")?;
        sites.mirror("run")?.ok()?;
        in_mount(&sites.near, None, "echo new >b/new; echo 1 >work")?;
        let save = "getfattr -e hex -n trusted.brickfs.meta a/old b/new >../saved";
        on_brick(&sites.near, &format!("{save}; setfattr -n trusted.brickfs.meta -v broken a/old b/new"))?;
        for _ in 0..2 {
            ensure!(incomplete_cycle(&sites, &["'old'", "'/b'"], "cat a/old work")? == "good\n1\n");
        }
        on_brick(&sites.near, "setfattr --restore=../saved")?;
        in_mount(&sites.near, None, "mv a/old moved")?;
        sites.cycle("run").map(drop)
    });
}

#[test]
fn damage_that_a_scrub_finds_on_the_target_is_sent_again() {
    case(&needs(), |case| {
        let sites = start(case, Kind::Xfs)?;
        in_mount(&sites.near, None, "seq 400000 >big; seq 400000 >twin")?;
        sites.mirror("run")?.ok()?;
        on_brick(&sites.far, ROT)?;
        sites.far.wait_healthy()?;
        let scrub = sites.far.nodes.brickctl(1, &["volume", "scrub", VOLUME, "start", "--watch"])?;
        ensure!(scrub.code == Some(3), "{}{}", scrub.stdout, scrub.stderr);
        let summary = sites.cycle("run")?;
        ensure!(summary["sent_bytes"] == 4_096 && summary["changes"] == 1, "{summary}");
        Ok(())
    });
}
