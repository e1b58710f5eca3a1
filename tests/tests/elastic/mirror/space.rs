//! Full sources and targets.

use super::needs;
use super::sites::{ONE_BRICK, Shape, Sites, VOLUME, WITHIN};
use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::run::shell;
use std::time::Duration;

#[test]
fn a_full_source_gets_back_what_its_users_have_deleted() {
    case(&needs(), |case| {
        let sites = Sites::start(case, &ONE_BRICK, &ONE_BRICK, Duration::ZERO)?;
        sites.near.edit("echo 1 >work; dd if=/dev/zero of=old bs=1M count=48 conv=fsync")?;
        sites.mirror("run")?.ok()?;
        sites.near.leave_free(24)?;
        sites.near.edit("rm old")?;
        eventually_ok("a cycle succeeds", WITHIN, || sites.mirror("run")?.ok())?;
        sites.near.edit("dd if=/dev/zero of=new bs=1M count=32 conv=fsync")?;
        ensure!(sites.far.edit("ls")? == "work\n");
        Ok(())
    });
}

#[test]
fn a_small_target_is_refused_and_a_full_one_recovers_and_can_take_over() {
    case(&needs(), |case| {
        let mut sites = Sites::start(case, &ONE_BRICK, &ONE_BRICK, Duration::ZERO)?;
        sites.near.edit("echo 1 >work")?;
        ensure!(sites.mirror("run --keep 200")?.refused(1)?.contains("lower --keep"));
        ensure!(sites.far.edit("ls -A")?.is_empty());
        sites.mirror("run --keep 1")?.ok()?;
        sites.far.leave_free(80)?;
        let overflow = || {
            sites.near.edit("yes | head -c 96M >large; sync large")?;
            ensure!(sites.mirror("run")?.refused(1)?.contains("space"));
            ensure!(sites.near.has_problem("mirror-failing")? && sites.far.has_problem("mirror-failing")?);
            anyhow::Ok(())
        };
        overflow()?;
        sites.near.edit("rm large; echo 2 >work")?;
        eventually_ok("a cycle succeeds", WITHIN, || sites.mirror("run")?.ok())?;
        overflow()?;
        sites.near.nodes.kill(1)?;
        sites.far.ctl(&format!("mirror take-over {VOLUME}"))?;
        ensure!(sites.far.edit("ls; cat work; echo 3 >next; sync next")? == "work\n2\n");
        Ok(())
    });
}

/// The target has a copy of `work` and of 8 MiB in `old`. A cycle has deleted `old` and failed, and other data fills the disk.
fn filled_during_a_cycle(case: &Case, far: &Shape) -> anyhow::Result<Sites> {
    let sites = Sites::start(case, &ONE_BRICK, far, Duration::ZERO)?;
    sites.near.edit("echo 1 >work; yes | head -c 8M >old")?;
    sites.mirror("run --copy")?.ok()?;
    sites.near.edit("rm old")?;
    // That is too little for the target's snapshot.
    sites.far.leave_free(16)?;
    sites.mirror("run")?.refused(1)?;
    shell(
        r#"for _ in 1 2; do sync -f "$1"; cat /dev/zero >>"$1/filler" || true; done"#,
        &[&sites.far.disks[0].path()],
    )?
    .ok()?;
    Ok(sites)
}

#[test]
fn a_target_that_other_data_has_filled_during_a_cycle_takes_over() {
    case(&needs(), |case| {
        let sites = filled_during_a_cycle(case, &ONE_BRICK)?;
        sites.far.ctl(&format!("mirror take-over {VOLUME}"))?;
        ensure!(sites.far.edit("cat work; wc -l <old")? == "1\n4194304\n");
        Ok(())
    });
}

#[test]
fn a_takeover_that_cannot_fit_deletes_nothing_and_leaves_the_volume_running() {
    case(&needs(), |case| {
        // Without reflinks, `old` needs its space again.
        let sites = filled_during_a_cycle(case, &Shape { kind: Kind::Ext4, ..ONE_BRICK })?;
        let take_over = || sites.far.nodes.brickctl(1, &["mirror", "take-over", VOLUME]);
        ensure!(take_over()?.refused(1)?.contains("more free space"));
        sites.far.edit("cat work")?;
        std::fs::remove_file(sites.far.disks[0].path().join("filler"))?;
        eventually_ok("the takeover succeeds", WITHIN, || take_over()?.ok())?;
        sites.far.edit("test -s old; mkdir own").map(drop)
    });
}
