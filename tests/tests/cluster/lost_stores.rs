//! Nodes whose cluster store is damaged, restored from a snapshot, or on a full disk.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, Nodes, Place, free_port};
use brickfs_tests::run::shell;
use std::fs;

const NEEDS: &[Need] = &[Need::Root];
const GARBLE: &str =
    r#"for file in "$1"/raft.sled/db "$1"/raft.sled/conf; do head -c 9000 /dev/urandom >"$file"; done"#;
const TRUNCATE: &str = r#"truncate -s 0 "$1"/raft.sled/db && rm -f "$1"/raft.sled/snap.*"#;
const REMOVE: &str = r#"rm -r "$1"/raft.sled"#;
const SNAPSHOT: &str = r#"cp -a "$1" "$1.snapshot""#;
const RESTORE: &str = r#"rm -r "$1" && mv "$1.snapshot" "$1""#;

/// Kills some nodes, runs a shell line on the state directory of each, and starts them again.
fn restart_after(nodes: &mut Nodes, chosen: &[usize], line: &str) -> anyhow::Result<()> {
    chosen.iter().try_for_each(|node| nodes.kill(*node))?;
    for node in chosen {
        shell(line, &[&nodes.state_dir(*node)])?.ok()?;
    }
    chosen.iter().try_for_each(|node| nodes.launch(*node))?;
    chosen.iter().try_for_each(|node| nodes.wait_ready(*node))
}

/// All nodes agree on a state with this volume, have ended their recovery, and commit a further change.
fn wait_recovered(nodes: &Nodes, volume: &str) -> anyhow::Result<()> {
    // A rebuild restarts a node, so any call may fail until it is over.
    eventually_ok("a change is committed", HEALTHY_TIMEOUT, || nodes.token(1))?;
    let has_ended = |node| !nodes.state_dir(node).join("recovery.json").exists();
    eventually("the recovery has ended", HEALTHY_TIMEOUT, || nodes.numbers().all(has_ended))?;
    nodes.wait_voters()?;
    nodes.wait_healthy()?;
    let state = nodes.wait_equal()?;
    ensure!(state["volumes"][volume].is_object(), "volume '{volume}' is lost: {state:#}");
    Ok(())
}

fn lose_stores(case: &Case, count: usize, chosen: &[usize], lines: &[&str]) -> anyhow::Result<()> {
    let mut nodes = Nodes::cluster(&case.in_memory()?, count)?;
    nodes.make_volume(1, "kept")?;
    nodes.wait_equal()?;
    for line in lines {
        restart_after(&mut nodes, chosen, line)?;
        wait_recovered(&nodes, "kept")?;
    }
    Ok(())
}

#[test]
fn a_single_node_rebuilds_its_store_from_the_readable_copy() {
    case(NEEDS, |case| lose_stores(case, 1, &[1], &[GARBLE, TRUNCATE, REMOVE]));
}

#[test] // The first node was once the only voter, which it reads again in the log.
fn a_voter_recovers_its_store_from_the_others() {
    case(NEEDS, |case| lose_stores(case, 3, &[1], &[GARBLE]));
}

#[test]
fn the_only_voter_of_two_nodes_rebuilds_its_store() {
    case(NEEDS, |case| lose_stores(case, 2, &[1], &[TRUNCATE]));
}

#[test]
fn a_cluster_survives_the_loss_of_all_stores() {
    case(NEEDS, |case| lose_stores(case, 3, &[1, 2, 3], &[GARBLE]));
}

#[test]
fn a_voter_that_lost_its_store_elects_nobody_who_lacks_a_change() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        nodes.kill(3)?;
        nodes.leader()?;
        eventually_ok("a volume is made", HEALTHY_TIMEOUT, || nodes.make_volume(1, "kept"))?;
        nodes.wait_equal()?;
        nodes.kill(1)?;
        restart_after(&mut nodes, &[2], REMOVE)?;
        nodes.start(3)?;
        let term = nodes.raft(3)?["term"].as_u64().unwrap_or_default();
        eventually_ok("node-3 has lost some elections", HEALTHY_TIMEOUT, || {
            let raft = nodes.raft(3)?;
            ensure!(raft["term"].as_u64() > Some(term + 2) && raft["role"] != "leader", "{raft}");
            Ok(())
        })?;
        nodes.start(1)?;
        wait_recovered(&nodes, "kept")
    });
}

fn restore_leader(case: &Case, count: usize) -> anyhow::Result<()> {
    let mut nodes = Nodes::cluster(&case.in_memory()?, count)?;
    let leader = nodes.leader()?;
    // As a snapshot of a running machine: in it the node is the leader.
    nodes.pause(leader)?;
    shell(SNAPSHOT, &[&nodes.state_dir(leader)])?.ok()?;
    nodes.resume(leader)?;
    nodes.make_volume(leader, "later")?;
    nodes.wait_equal()?;
    restart_after(&mut nodes, &[leader], RESTORE)?;
    wait_recovered(&nodes, "later")
}

#[test]
fn a_leader_restored_from_a_snapshot_undoes_no_change() {
    case(NEEDS, |case| restore_leader(case, 3));
}

#[test]
fn the_only_voter_restored_from_a_snapshot_takes_the_newer_state_of_the_other_node() {
    case(NEEDS, |case| restore_leader(case, 2));
}

#[test]
fn a_node_whose_committed_entries_the_leader_has_lost_adopts_the_leaders_state() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 2)?;
        nodes.pause(1)?;
        shell(SNAPSHOT, &[&nodes.state_dir(1)])?.ok()?;
        nodes.resume(1)?;
        nodes.make_volume(1, "forgotten")?;
        nodes.wait_equal()?;
        nodes.kill(2)?;
        restart_after(&mut nodes, &[1], RESTORE)?;
        nodes.make_volume(1, "instead")?;
        nodes.start(2)?;
        wait_recovered(&nodes, "instead")
    });
}

#[test]
fn a_node_starts_and_commits_on_a_full_state_disk() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "var", Kind::Ext4, 64)?;
        let mut nodes = Nodes::none(&dir)?;
        let place =
            Place { address: format!("127.0.0.1:{}", free_port()?), words_before: Vec::new(), args: Vec::new() };
        nodes.add_at(place, Some(disk.path().join("state")))?;
        let filler = disk.path().join("filler");
        let fill = r#"for size in 1M 1k 1k; do dd if=/dev/zero of="$1" bs=$size oflag=append conv=notrunc; sync "$1"; done; :"#;

        // Raft stops, and resumes by itself. Only a new store has no free segments to reuse.
        eventually("Raft has stopped", HEALTHY_TIMEOUT, || {
            let has_stopped = |error: anyhow::Error| format!("{error:#}").contains("Raft has stopped");
            shell(fill, &[&filler]).is_ok() && nodes.token(1).is_err_and(has_stopped)
        })?;
        fs::remove_file(&filler).at(&filler)?;
        eventually("Raft runs again", HEALTHY_TIMEOUT, || nodes.token(1).is_ok())?;

        nodes.stop(1)?;
        shell(fill, &[&filler])?.ok()?;
        nodes.start(1)?;
        nodes.make_volume(1, "kept")?;

        // The reserve is used up too.
        nodes.stop(1)?;
        shell(fill, &[&filler])?.ok()?;
        nodes.launch(1)?;
        nodes.wait_ended(1)?;
        ensure!(nodes.last_lines(1).contains("is full: free at least"), "{}", nodes.last_lines(1));
        fs::remove_file(&filler).at(&filler)?;
        rustix::fs::syncfs(fs::File::open(disk.path())?)?;
        nodes.start(1)?;
        ensure!(!nodes.state_dir(1).join("raft.sled.damaged").exists(), "the full disk damaged the store");
        wait_recovered(&nodes, "kept")
    });
}
