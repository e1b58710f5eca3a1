//! Voters that answer while the syncs of their state directories hang.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::{Nodes, name_of};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const NEEDS: &[Need] = &[Need::Root, Need::Program("strace")];
const REPORTED_WITHIN: Duration = Duration::from_secs(90);

/// Holds up the syncs of a node's cluster store until it is dropped. Writes still reach the page cache, as they do when a
/// disk hangs. A frozen file system would block them too, which makes the node unreachable.
struct HungSyncs(Child);

impl HungSyncs {
    fn on(nodes: &Nodes, number: usize) -> anyhow::Result<HungSyncs> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", "--trace=fdatasync", "--inject=fdatasync:delay_enter=600s", "-p"]);
        let mut hung = HungSyncs(strace.arg(nodes.process(number)?.pid().to_string()).stderr(Stdio::piped()).spawn()?);
        let mut said = String::new();
        BufReader::with_capacity(1, hung.0.stderr.as_mut().context("strace has no standard error")?)
            .read_line(&mut said)?;
        ensure!(said.contains("attached"), "strace says: {said}");
        Ok(hung)
    }
}

impl Drop for HungSyncs {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("cannot end strace: {error}");
        }
    }
}

fn wait_reported(nodes: &Nodes, by: usize, hung: usize) -> anyhow::Result<()> {
    let message = format!("{} has stopped following the Raft log", name_of(hung));
    eventually_ok("the node is reported", REPORTED_WITHIN, || {
        let status = nodes.status(by)?;
        let stuck = status["problems"].as_array().into_iter().flatten().filter(|it| it["cause"] == "raft-stuck");
        let messages: Vec<&str> = stuck.filter_map(|problem| problem["message"].as_str()).collect();
        ensure!(status["healthy"] == false && messages == [message.as_str()], "{status:#}");
        Ok(())
    })
}

/// `choose` gets the leader's number, and returns the node whose disk hangs.
fn hang_one_of_three(case: &Case, choose: fn(usize) -> usize) -> anyhow::Result<()> {
    let nodes = Nodes::cluster(&case.in_memory()?, 3)?;
    let hung = choose(nodes.leader()?);
    let syncs = HungSyncs::on(&nodes, hung)?;
    eventually_ok("the other voters commit a change", REPORTED_WITHIN, || nodes.token(hung % 3 + 1))?;
    nodes.numbers().filter(|by| *by != hung).try_for_each(|by| wait_reported(&nodes, by, hung))?;
    drop(syncs);
    nodes.wait_healthy()?;
    nodes.wait_equal().map(drop)
}

#[test]
fn a_follower_whose_state_disk_hangs_is_reported_until_it_catches_up() {
    case(NEEDS, |case| hang_one_of_three(case, |leader| leader % 3 + 1));
}

#[test]
fn a_leader_whose_state_disk_hangs_is_replaced_and_reported() {
    case(NEEDS, |case| hang_one_of_three(case, |leader| leader));
}

#[test]
fn the_only_voter_reports_that_its_state_disk_hangs() {
    case(NEEDS, |case| {
        let nodes = Nodes::cluster(&case.in_memory()?, 1)?;
        let syncs = HungSyncs::on(&nodes, 1)?;
        ensure!(nodes.token(1).is_err(), "a change was acknowledged without a disk");
        wait_reported(&nodes, 1, 1)?;
        drop(syncs);
        nodes.wait_healthy()
    });
}
