//! Files that were deleted or changed directly on one brick come back from the others, also if that brick is the primary.

use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use std::path::Path;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(60);
/// Edits that two replicas suffice to undo.
const EDITS: &str = "rm d/1 $(find . -samefile d/2); rm -r d/sub; : > d/3; echo more >> d/4; sed -i s/1/x/ d/5
    truncate -s +9000 d/6; printf rot | dd of=d/7 bs=1 seek=300000 conv=notrunc status=none";

fn run_in(dir: &Path, script: &str) -> anyhow::Result<()> {
    shell(&format!(r#"set -e; cd "$1"; {script}"#), &[&dir])?.ok().map(drop)
}

/// Runs a script in a new mount, and returns what the volume holds afterwards.
fn through_mount(copies: &Copies, script: &str) -> anyhow::Result<Tree> {
    let mount = copies.mount(1, "m")?;
    run_in(mount.path(), script)?;
    let tree = Tree::of(mount.path(), Detail::Contents)?;
    mount.unmount().map(|()| tree)
}

fn start(case: &Case, replica: usize) -> anyhow::Result<(Copies, Tree)> {
    let copies = Copies::start(case, 1, replica)?;
    let tree = through_mount(&copies, "mkdir -p d/sub/deep; for f in $(seq 7) sub/deep/f; do seq 70000 > d/$f; done")?;
    copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
    Ok((copies, tree))
}

fn wait_until_restored(copies: &Copies) -> anyhow::Result<()> {
    eventually_ok("the replicas are equal", WITHIN, || copies.members_are_equal())?;
    copies.wait_whole(1)
}

#[test]
fn heal_full_repairs_the_primary() {
    case(MOUNT, |case| {
        let (copies, good) = start(case, 3)?;
        let (_, edited) = copies.primary(0, 1)?;
        let mtime = edited.join("d/7").metadata()?.modified()?;
        run_in(edited, &format!("{EDITS}; chmod 700 d"))?;
        copies.heal(2, "full", 0)?;
        ensure!(edited.join("d/7").metadata()?.modified()? == mtime, "the file keeps the time of the edit");
        copies.members_are_equal()?;
        through_mount(&copies, ":")?.must_equal(&good)
    });
}

#[test]
fn a_scrub_restores_the_primary_from_one_backup_and_leaves_a_tie_to_the_operator() {
    case(MOUNT, |case| {
        let (copies, good) = start(case, 2)?;
        let scrub = || copies.nodes.brickctl(1, &["volume", "scrub", VOLUME, "start"])?.ok();
        run_in(&copies.primary(0, 1)?.1, EDITS)?;
        scrub()?;
        wait_until_restored(&copies)?;
        through_mount(&copies, ":")?.must_equal(&good)?;

        run_in(&copies.primary(0, 1)?.1, "chmod 600 d/1")?;
        eventually_ok("the next scrub reports the tie", WITHIN, || {
            // It is refused while a pass is running.
            scrub().ok();
            let status = copies.status(1)?;
            ensure!(status["problems"][0]["cause"] == "replicas-differ", "{status:#}");
            Ok(())
        })?;
        ensure!(copies.members_are_equal().is_err(), "the scrub has broken the tie");
        Ok(())
    });
}

#[test]
fn writing_files_that_the_primary_has_lost_keeps_the_good_bricks_and_restores_the_rest() {
    case(MOUNT, |case| {
        let (copies, _) = start(case, 3)?;
        let (_, edited) = copies.primary(0, 1)?;
        run_in(edited, "rm -r d/[1-4] d/sub")?;
        through_mount(&copies, "echo 70001 >> d/1; echo new > d/2")?;
        // The volume is unhealthy until everything is back.
        copies.wait_whole(1)?;
        copies.members_are_equal()?;
        run_in(edited, "seq 70001 | cmp - d/1; echo new | cmp - d/2; cmp d/3 d/7; cmp d/sub/deep/f d/7")?;
        ensure!((1..=3).all(|node| !copies.nodes.log(node).contains("reason: Failed")), "a disk was blamed");
        Ok(())
    });
}

#[test]
fn no_read_returns_what_was_changed_on_any_one_brick() {
    case(MOUNT, |case| {
        let (copies, good) = start(case, 3)?;
        for mode in ["off", "full"] {
            copies.nodes.brickctl(1, &["volume", "set", VOLUME, "read-check", mode])?.ok()?;
            for ((_, brick), file) in copies.members(0).iter().zip(1..) {
                run_in(brick, &format!("printf rot | dd of=d/{file} bs=1 seek=100000 conv=notrunc status=none"))?;
            }
            let primary = &copies.primary(0, 1)?.1;
            run_in(primary, ": > d/4; echo more >> d/5")?;
            through_mount(&copies, ":")?.must_equal(&good)?;
            eventually_ok("the primary is repaired", WITHIN, || {
                run_in(primary, "for f in d/[1-5]; do cmp $f d/7; done")
            })?;
        }
        wait_until_restored(&copies)
    });
}

#[test]
fn a_hard_link_that_the_primary_had_lost_survives_the_removal_of_the_other_name() {
    case(MOUNT, |case| {
        let (copies, _) = start(case, 3)?;
        through_mount(&copies, "ln d/1 link")?;
        run_in(&copies.primary(0, 1)?.1, "rm link")?;
        through_mount(&copies, "rm d/1")?;
        copies.heal(2, "full", 0)?;
        through_mount(&copies, "cmp link d/2").map(drop)
    });
}

#[test]
fn heal_full_does_not_vote_on_data_that_fails_its_checksums_everywhere() {
    case(MOUNT, |case| {
        let (copies, _) = start(case, 3)?;
        for ((_, brick), text) in copies.members(0).iter().zip(["two", "two", "one"]) {
            run_in(brick, &format!("printf {text} | dd of=d/1 conv=notrunc status=none"))?;
        }
        let report = copies.heal(2, "full", 1)?;
        ensure!(report.to_string().contains("could not be repaired"), "{report:#}");
        run_in(&copies.members(0)[2].1, "grep -q ^one d/1")
    });
}
