//! What a mirror refuses, `--verify`, and `mirror status`.

use super::needs;
use super::sites::{Shape, Site, Sites, VOLUME, WITHIN, must_equal};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::mount::Mount;
use brickfs_tests::process::Process;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use rustix::process::Signal;
use serde_json::Value;
use std::fs;
use std::time::Duration;

fn start(case: &Case) -> anyhow::Result<Sites> {
    let shape = Shape { nodes: 1, kind: Kind::Btrfs, sets: 2, replica: 1, stripe: 1 };
    Sites::start(case, &shape, &shape, Duration::ZERO)
}

fn edit(mount: &Mount, line: &str) -> anyhow::Result<String> {
    shell(&format!(r#"set -e; cd "$1"; {line}"#), &[&mount.path()])?.ok()
}

#[test]
fn other_data_on_the_target_is_refused_until_verify_replaces_it() {
    case(&needs(), |case| {
        let sites = start(case)?;
        let (source, target) = (sites.near.mount(None)?, sites.far.mount(None)?);
        let common = "mkdir -p dir/sub; seq 100000 >same; ln same dir/also; echo 1 >a; echo 2 >b; echo 3 >c";
        edit(&source, &format!("{common}; ln a dir/a; echo file >kind; ln -s new link; mknod null c 1 3"))?;
        edit(
            &target,
            &format!(
                "{common}; ln b dir/b; ln -f a c; ln -f a dir/a; mkdir -p kind/x/y extra/deep; : >extra/deep/file"
            ),
        )?;
        edit(&target, "ln -s old link; mknod null c 1 5; setfattr -n user.stale -v 1 same .; setfacl -d -m u:1:r dir")?;
        let before = Tree::of(target.path(), Detail::Everything)?;
        ensure!(sites.mirror("run")?.refused(1)?.contains("not empty"));
        ensure!(sites.mirror("run --verify")?.refused(2)?.contains("confirm with -y"));
        before.must_equal(&Tree::of(target.path(), Detail::Everything)?)?;
        ensure!(sites.near.snapshots()?.is_empty() && sites.far.snapshots()?.is_empty());
        let summary = sites.cycle("run --verify -y")?;
        ensure!(summary["sent_bytes"].as_u64().is_some_and(|bytes| bytes < 100), "a seeded file was sent: {summary}");

        let saved = sites.far.mount(Some(&sites.far.saved()?))?;
        before.must_equal(&Tree::of(saved.path(), Detail::Everything)?)?;
        saved.unmount()?;

        for line in ["echo theirs >>same", "echo theirs >dir/sub/theirs", "rm dir/a"] {
            ensure!(edit(&target, line).is_err(), "the target has allowed: {line}");
        }
        ensure!(sites.far.ctl(&format!("volume quota {VOLUME} set /dir --bytes 1GiB")).is_err());
        sites.near.ctl(&format!("snapshot delete {VOLUME} --all"))?;
        ensure!(sites.cycle("run")?["sent_bytes"] == 0);
        source.unmount()?;
        target.unmount()
    });
}

#[test]
fn a_target_that_its_cluster_cannot_protect_is_checked_for_other_writers() {
    case(&needs(), |case| {
        let shape = Shape { nodes: 1, kind: Kind::Btrfs, sets: 2, replica: 1, stripe: 1 };
        let sites = Sites::start_with(case, (&shape, &shape), Duration::ZERO, &|place| {
            place.args.push("--max-protocol=4".to_owned())
        })?;
        let (source, target) = (sites.near.mount(None)?, sites.far.mount(None)?);
        edit(&source, "mkdir -p dir/sub; seq 100000 >same")?;
        sites.mirror("run")?.ok()?;

        // A change in the root is noticed at once, and one below it when it is in the way.
        edit(&target, "echo theirs >dir/sub/theirs")?;
        edit(&source, "rmdir dir/sub")?;
        for _ in 0..2 {
            ensure!(sites.mirror("run --keep 3")?.refused(1)?.contains("--verify"));
            ensure!(edit(&target, "cat dir/sub/theirs")? == "theirs\n");
        }
        sites.cycle("run --verify -y")?;
        edit(&target, "echo theirs >theirs")?;
        ensure!(sites.mirror("run")?.refused(1)?.contains("root of the target"));
        edit(&target, "rm theirs; printf x | dd of=same conv=notrunc; touch -r ../../near/live/same same")?;
        ensure!(sites.cycle("run --verify -y")?["sent_bytes"] == 64 << 10);
        // The recovery from a power loss can add this after a cycle has ended.
        edit(&target, "mkdir lost+found; echo leftover >lost+found/file")?;
        sites.cycle("run")?;

        sites.near.ctl(&format!("snapshot delete {VOLUME} --all"))?;
        ensure!(sites.mirror("run")?.refused(1)?.contains("not empty"));
        sites.far.ctl(&format!("volume quota {VOLUME} set /dir --bytes 1GiB"))?;
        ensure!(sites.mirror("run --verify")?.refused(1)?.contains("quotas"));
        source.unmount()?;
        target.unmount()
    });
}

#[test]
fn a_repeating_mirror_keeps_so_many_snapshots_and_its_status_shows_when_it_has_stopped() {
    case(&needs(), |case| {
        let mut sites = start(case)?;
        let status = |sites: &Sites, flags: &str, code| {
            let ran = sites.mirror(&format!("status --check{flags}"))?;
            ensure!(ran.code == Some(code), "{}{}", ran.stdout, ran.stderr);
            anyhow::Ok(serde_json::from_str::<Value>(&ran.stdout)?)
        };
        ensure!(status(&sites, "", 3)?["snapshot"].is_null());
        sites.far.ctl(&format!("snapshot create {VOLUME} by-hand"))?;
        let mut mirror = sites.spawn("run --every 1s --keep 2")?;
        let mut seen = std::collections::BTreeSet::new();
        eventually_ok("four cycles have finished", WITHIN, || {
            seen.extend(sites.far.snapshots()?);
            ensure!(seen.len() > 4, "{seen:?}");
            Ok(())
        })?;
        Process::open(mirror.id())?.signal(Signal::TERM)?;
        mirror.wait()?;
        let overdue = eventually_ok("the copy is overdue", WITHIN, || status(&sites, "", 3))?;
        ensure!(sites.near.has_problem("mirror-overdue")? && sites.far.has_problem("mirror-overdue")?);
        ensure!(overdue["interval_s"] == 1 && overdue["problems"][0].to_string().contains("overdue"), "{overdue}");
        let last = sites.cycle("run")?;
        ensure!(status(&sites, " --max-age 1h", 0)?["interval_s"] == 1, "a single cycle has ended the alert");
        let kept = sites.far.snapshots()?;
        ensure!(kept.len() == 3 && kept[0] == "by-hand" && last["snapshot"] == kept[2], "{kept:?}");
        ensure!(status(&sites, " --max-age 1h", 0)?["snapshot"] == last["snapshot"]);

        sites.far.nodes.kill(1)?;
        sites.mirror("run")?.refused(1)?;
        let down = status(&sites, " --max-age 1h", 3)?;
        ensure!(
            down["snapshot"] == last["snapshot"] && down["last_error"]["text"].to_string().contains("target"),
            "{down}"
        );
        Ok(())
    });
}

#[test]
fn damage_on_the_target_is_repaired_and_damage_on_the_source_spares_the_copy() {
    case(&needs(), |case| {
        let shape = Shape { nodes: 1, kind: Kind::Xfs, sets: 1, replica: 1, stripe: 1 };
        let sites = Sites::start(case, &shape, &shape, Duration::ZERO)?;
        let source = sites.near.mount(None)?;
        edit(&source, "seq 100000 >rotten; echo good >lost")?;
        source.unmount()?;
        sites.cycle("run")?;
        let behind_its_back = |site: &Site, line: &str| {
            site.ctl(&format!("volume stop {VOLUME} -y"))?;
            shell(&format!(r#"cd "$1/brick-0" && {line}"#), &[&site.disks[0].path()])?.ok()?;
            site.ctl(&format!("volume start {VOLUME}"))
        };
        behind_its_back(
            &sites.far,
            "cp -p rotten ../times && printf x | dd of=rotten conv=notrunc && touch -r ../times rotten",
        )?;
        sites.cycle("run --verify -y")?;
        behind_its_back(&sites.near, "setfattr -n trusted.brickfs.meta -v broken lost")?;
        let line = sites.mirror("run")?.refused(1)?;
        ensure!(line.contains("'lost'") && line.contains("Input/output error"), "{line}");
        ensure!(fs::read_to_string(sites.far.disks[0].path().join("brick-0/lost"))? == "good\n");
        Ok(())
    });
}

#[test]
fn a_full_target_gets_room_from_a_lower_keep_and_one_without_reflinks_needs_copy_once() {
    case(&needs(), |case| {
        let shape = Shape { nodes: 1, kind: Kind::Xfs, sets: 1, replica: 1, stripe: 1 };
        let sites = Sites::start(case, &shape, &shape, Duration::ZERO)?;
        let source = sites.near.mount(None)?;
        for _ in 0..3 {
            edit(&source, "date +%N >file")?;
            sites.mirror("run")?.ok()?;
        }
        edit(&source, "date +%N >file")?;
        let filler = sites.far.disks[0].fill()?;
        sites.mirror("run --keep 1")?;
        ensure!(sites.far.snapshots()?.len() == 1, "a full target keeps its snapshots");
        fs::remove_file(filler)?;
        sites.far.wait_healthy()?;
        // A brick measures its free space once a second.
        let has_room = |run: &anyhow::Result<Value>| !format!("{run:?}").contains("No space left");
        eventually_ok("there is room", WITHIN, || Some(sites.cycle("run")).filter(has_room).context("it is full"))??;
        source.unmount()?;

        let sites = Sites::start(case, &shape, &Shape { kind: Kind::Ext4, ..shape }, Duration::ZERO)?;
        let source = sites.near.mount(None)?;
        edit(&source, "mkdir dir")?;
        ensure!(sites.mirror("run")?.refused(1)?.contains("--copy") && sites.near.snapshots()?.is_empty());
        sites.mirror("run --copy")?.ok()?;
        sites.cycle("run")?;
        source.unmount()
    });
}

#[test]
fn the_target_may_be_in_the_same_cluster() {
    case(&needs(), |case| {
        let near = start(case)?.near;
        near.ctl(&format!("volume create copy --force {}", near.brick(2)))?;
        near.ctl("volume start copy")?;
        let (source, state) = (near.mount(None)?, near.dir.join("state").display().to_string());
        edit(&source, "mkdir -p a/b; seq 1000 >a/b/file")?;
        let mirror = |target: &str| near.nodes.brickctl(1, &["mirror", "run", VOLUME, target, "--state-dir", &state]);
        ensure!(mirror("localhost:/data")?.refused(1)?.contains("the source itself"));
        ensure!(mirror("copy")?.refused(2)?.contains("HOST:/VOLUME"));
        let printed = mirror("localhost:/copy")?.ok()?;
        let snapshot = printed.split(' ').next().context("no name")?;
        let copy = Mount::start(&near.nodes.socket(1), snapshot, &near.dir.join("copy"), &[])?;
        must_equal(source.path(), copy.path())?;
        copy.unmount()?;
        source.unmount()
    });
}
