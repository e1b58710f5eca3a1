//! Cache leases while a rebalance is paused or moves files.

use crate::counted::{Counted, GIT_STATUS, GREP, PROGRAMS, run_in};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::nodes::brick_on;
use serde_json::Value;
use std::fs::{self, File};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(120);

fn rebalance(counted: &Counted, action: &str) -> anyhow::Result<Value> {
    counted.volume.nodes.json(1, &["volume", "rebalance", VOLUME, action])
}

fn wait_for_state(counted: &Counted, state: &str) -> anyhow::Result<()> {
    eventually_ok(state, WITHIN, || {
        let status = rebalance(counted, "status")?;
        ensure!(status["state"] == state && status["layout_change"].is_null(), "{status:#}");
        Ok(())
    })
}

/// Adds a set, and pauses the rebalance before it can end: the new set's backup is down until then.
fn pause_a_rebalance(counted: &mut Counted) -> anyhow::Result<()> {
    let bricks = [2, 3].map(|node| brick_on(node, &counted.volume.dir.join(format!("added-{node}"))));
    counted.volume.nodes.brickctl(1, &["volume", "add-brick", VOLUME, "--force", &bricks[0], &bricks[1]])?.ok()?;
    counted.volume.wait_whole(1)?;
    counted.volume.nodes.stop(3)?;
    rebalance(counted, "start")?;
    rebalance(counted, "pause")?;
    counted.volume.nodes.start(3)?;
    counted.volume.wait_whole(1)?;
    wait_for_state(counted, "paused")
}

/// The requests of a `git status` that has run before, without the updates of access times.
fn repeated_requests(counted: &Counted, mount: &Mount) -> anyhow::Result<u64> {
    run_in(mount.path(), &format!("{GIT_STATUS} && {GIT_STATUS}"))?;
    Ok(counted.count(mount, GIT_STATUS)?.1.other_than(&["read"]))
}

#[test]
fn a_repeated_git_status_needs_no_more_requests_in_a_paused_rebalance_and_open_files_follow_their_moves() {
    case(PROGRAMS, |case| {
        let mut counted = Counted::start(case, 1)?;
        let local = counted.fill()?;
        let [mount, other] = ["mount", "other"].map(|name| counted.volume.mount_with(1, name, &[]));
        let (mount, other) = (mount?, other?);
        let without = repeated_requests(&counted, &mount)?;
        pause_a_rebalance(&mut counted)?;
        // A set that has got its backup back may still change its primary, which ends its leases once.
        eventually_ok("the mount has its leases again", Duration::from_secs(20), || {
            let during = repeated_requests(&counted, &mount)?;
            ensure!(during <= without, "{during} requests instead of {without}");
            Ok(())
        })?;
        ensure!(rebalance(&counted, "status")?["state"] == "paused");

        let opens = counted.totals()?.of(&["open"]);
        let mut files = Vec::new();
        for entry in fs::read_dir(local.join("tree/dir-1"))? {
            let entry = entry?;
            files.push((File::open(mount.path().join("tree/dir-1").join(entry.file_name()))?, entry.path()));
        }
        ensure!(counted.totals()?.of(&["open"]) == opens, "the files are not opened under their leases");
        rebalance(&counted, "resume")?;
        wait_for_state(&counted, "completed")?;
        ensure!(fs::read_dir(counted.volume.dir.join("added-2/tree/dir-1"))?.count() > 0, "no open file has moved");
        fs::remove_dir_all(other.path().join("tree/dir-1"))?;
        for (file, original) in files {
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            ensure!(std::io::read_to_string(file)? == fs::read_to_string(&original)?, "{original:?}");
        }
        fs::remove_dir_all(local.join("tree/dir-1"))?;
        let commands = format!("{GIT_STATUS} && {GREP}");
        ensure!(run_in(mount.path(), &commands)? == run_in(&local, &commands)?);
        Ok(())
    });
}
