//! A whole node, state directory and brick together, returns to an earlier snapshot. The replicas find that out by comparing
//! their positions, and heal it (R7).

use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, brick_on};
use brickfs_tests::run::shell;

/// Writes synced files. A replica stores with each sync which of the earlier effects are acked.
const WRITE: &str =
    r#"for name in "$2-1" "$2-2" "$2-3" version; do echo "$2" | dd of="$1/$name" conv=fsync || exit 1; done"#;
const READ: &str = r#"cd "$1" && cat old-1 new-1 new-3 version"#;

/// Runs a shell line with a new mount as `$1` and a word as `$2`.
fn on_mount(safe: &Copies, line: &str, word: &str) -> anyhow::Result<String> {
    let mount = safe.mount(3, word)?;
    let output = shell(line, &[&mount.path(), &word])?.ok()?;
    mount.unmount()?;
    Ok(output)
}

/// Kills all nodes, and runs a shell line on the state directory and the brick of one member.
fn kill_all_and(safe: &mut Copies, member: usize, line: &str) -> anyhow::Result<()> {
    safe.nodes.numbers().try_for_each(|node| safe.nodes.kill(node))?;
    let (node, brick) = &safe.members(0)[member];
    [safe.nodes.state_dir(*node), brick].iter().try_for_each(|part| shell(line, &[part])?.ok().map(drop))
}

fn start(safe: &mut Copies, nodes: &[usize]) -> anyhow::Result<()> {
    nodes.iter().try_for_each(|node| safe.nodes.launch(*node))?;
    nodes.iter().try_for_each(|node| safe.nodes.wait_ready(*node))
}

/// A stopped cluster in which one member's node lacks the files `new-*`, and believes that it is in sync.
fn roll_back(case: &Case, replica: usize, member: usize) -> anyhow::Result<Copies> {
    let mut safe = Copies::start(case, 1, replica)?;
    on_mount(&safe, WRITE, "old")?;
    kill_all_and(&mut safe, member, r#"cp -a "$1" "$1.snapshot""#)?;
    start(&mut safe, &[1, 2, 3])?;
    // The set is whole only once it serves: until then a slow starter may still be dropped.
    on_mount(&safe, WRITE, "between")?;
    safe.wait_whole(3)?;
    on_mount(&safe, WRITE, "new")?;
    safe.wait_whole(3)?;
    kill_all_and(&mut safe, member, r#"rm -rf "$1" && mv "$1.snapshot" "$1""#)?;
    Ok(safe)
}

fn nothing_is_lost(safe: &Copies) -> anyhow::Result<()> {
    let read = on_mount(safe, READ, "read")?;
    ensure!(read == "old\nnew\nnew\nnew\n", "{read:?}");
    on_mount(safe, WRITE, "after")?;
    safe.wait_whole(3)?;
    safe.members_are_equal()
}

#[test]
fn a_primary_restored_with_its_node_is_healed_and_hides_nothing() {
    case(MOUNT, |case| {
        let mut safe = roll_back(case, 3, 0)?;
        start(&mut safe, &[1, 2, 3])?;
        nothing_is_lost(&safe)
    });
}

#[test]
fn a_backup_restored_with_its_node_is_healed() {
    case(MOUNT, |case| {
        let mut safe = roll_back(case, 3, 1)?;
        start(&mut safe, &[1, 2, 3])?;
        nothing_is_lost(&safe)
    });
}

#[test]
fn a_restored_replica_that_went_on_alone_does_not_overwrite_the_newer_one() {
    case(MOUNT, |case| {
        let mut safe = roll_back(case, 2, 0)?;
        start(&mut safe, &[1, 3])?;
        // Nobody who is running can know what is missing.
        on_mount(&safe, WRITE, "alone")?;
        // A restart must not make it forget where its log ended.
        safe.nodes.kill(1)?;
        start(&mut safe, &[1])?;
        on_mount(&safe, WRITE, "restarted")?;
        start(&mut safe, &[2])?;
        eventually_ok("the restored brick is reported", HEALTHY_TIMEOUT, || {
            let status = safe.status(3)?;
            ensure!(status["healthy"] == false && status.to_string().contains("older copy"), "{status:#}");
            Ok(())
        })?;
        let from = brick_on(2, &safe.members(0)[1].1);
        let reset = ["volume", "reset-set", VOLUME, "0", "--from", &from, "--accept-loss"];
        eventually_ok("the set is held", HEALTHY_TIMEOUT, || safe.nodes.brickctl(3, &reset)?.ok())?;
        nothing_is_lost(&safe)
    });
}

#[test]
fn a_file_that_the_primary_has_lost_is_set_aside_and_can_be_copied_back() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 2)?;
        on_mount(&safe, WRITE, "old")?;
        safe.nodes.kill(2)?;
        on_mount(&safe, r#"cd "$1" && mv old-1 renamed && rm old-2"#, "alone")?;
        safe.nodes.kill(1)?;
        shell(r#"find "$1" -samefile "$1/renamed" -delete"#, &[&safe.members(0)[0].1])?.ok()?;
        start(&mut safe, &[1, 2])?;
        let lost = safe.members(0)[1].1.join(".brickfs/aside/lost");
        eventually_ok("the file is reported", HEALTHY_TIMEOUT, || {
            let status = safe.status(3)?;
            ensure!(status.to_string().contains("files-set-aside") && lost.join("by-path").exists(), "{status:#}");
            Ok(())
        })?;
        let mount = safe.mount(3, "recovery")?;
        let recover = r#"cp -a "$1" "$2/recovered" && rm -r "$1" && cd "$2/recovered" && grep -r ."#;
        let recovered = shell(recover, &[&lost, &mount.path()])?.ok()?;
        ensure!(recovered == "by-path/old-1:old\n", "{recovered:?}");
        eventually_ok("the alarm ends", HEALTHY_TIMEOUT, || {
            safe.nodes.brickctl(3, &["volume", "status", VOLUME, "--check"])?.ok().map(drop)
        })
    });
}
