//! Raft on state disks whose syncs take far longer than an election timeout.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::Nodes;
use std::time::Duration;

const NEEDS: &[Need] = &[Need::Root, Need::Program("strace")];
/// Delays each sync of the cluster store by 2 s. With `-D` the traced program keeps the process ID that was started.
const SLOW_SYNCS: &str = "strace -D -f --seccomp-bpf -o /dev/null -e trace=fdatasync -e inject=fdatasync:delay_exit=2s";
const ELECTED_WITHIN: Duration = Duration::from_secs(120);

#[test]
fn a_leader_is_elected_and_commits_with_syncs_of_two_seconds() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        nodes.numbers().try_for_each(|node| nodes.kill(node))?;
        for node in [1, 2] {
            nodes.place_mut(node).words_before = SLOW_SYNCS.split(' ').map(str::to_owned).collect();
            nodes.launch(node)?;
        }
        [1, 2].into_iter().try_for_each(|node| nodes.wait_ready(node))?;
        let term = eventually_ok("a leader has committed its first entry", ELECTED_WITHIN, || {
            let rows = [nodes.raft(1)?, nodes.raft(2)?];
            let is_settled = |row: &&serde_json::Value| row["role"] == "leader" && row["committed"] == row["last_log"];
            rows.iter().find(is_settled).map(|row| row["term"].clone()).ok_or_else(|| anyhow::anyhow!("{rows:?}"))
        })?;
        nodes.token(1)?;
        ensure!(nodes.raft(1)?["term"] == term, "the leader was replaced while it waited for its disk");
        Ok(())
    });
}
