//! Nodes lose their power under a stream of commands, one of them or all at one moment: what was acknowledged is there
//! afterwards, and every store opens by itself.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::command_stream::CommandStream;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::powered_nodes::PoweredNodes;
use rand::RngExt as _;

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Loop,
    Need::Program("mkfs.ext4"),
    Need::Program("mkfs.xfs"),
    Need::Program("xfs_io"),
    Need::Program("losetup"),
];
const CLIENTS: usize = 3;

/// Which nodes lose their power in a round.
type Choice = fn(u64, &Nodes) -> anyhow::Result<Vec<usize>>;

fn all(_: u64, _: &Nodes) -> anyhow::Result<Vec<usize>> {
    Ok(vec![1, 2, 3])
}

fn one_after_the_other(round: u64, _: &Nodes) -> anyhow::Result<Vec<usize>> {
    Ok(vec![usize::try_from(round % 3)? + 1])
}

fn the_leader(_: u64, nodes: &Nodes) -> anyhow::Result<Vec<usize>> {
    Ok(vec![nodes.leader()?])
}

fn two_of_three(_: u64, nodes: &Nodes) -> anyhow::Result<Vec<usize>> {
    let leader = nodes.leader()?;
    Ok(vec![leader, leader % 3 + 1])
}

/// Rounds of commands and power loss, as many of each choice.
fn rounds(case: &Case, kind: Kind, choices: &[Choice]) -> anyhow::Result<()> {
    let each = if is_soak() { 30 } else { 1 };
    let (mut powered, mut rng) = (PoweredNodes::cluster(case, kind)?, case.rng(1));
    let stream = CommandStream::start(&powered.nodes, CLIENTS, &[1, 2, 3])?;
    for choose in choices {
        for round in 0..each {
            stream.wait_for_more(rng.random_range(30..150))?;
            let numbers = choose(round, &powered.nodes)?;
            powered.stop(&numbers).with_context(|| format!("round {round}, nodes {numbers:?}"))?;
            if numbers.len() == 1 {
                stream.wait_for_more(30)?;
            }
            powered.start(&numbers).with_context(|| format!("round {round}, nodes {numbers:?}"))?;
        }
    }
    let commands = stream.finish(&powered.nodes)?;
    say(&format!("{}: {} power losses, {commands} commands", case.name(), choices.len() as u64 * each));
    for number in powered.nodes.numbers() {
        let log = powered.nodes.log(number);
        let torn = log.lines().find(|line| line.contains("panicked"));
        ensure!(torn.is_none(), "node-{number}: {torn:?}");
    }
    Ok(())
}

#[test]
fn nodes_on_ext4_lose_power_all_at_once_two_of_them_and_one_after_the_other() {
    case(NEEDS, |case| rounds(case, Kind::Ext4, &[all, two_of_three, one_after_the_other]));
}

#[test]
fn nodes_on_xfs_lose_power_all_at_once_and_the_leader_alone() {
    case(NEEDS, |case| rounds(case, Kind::Xfs, &[all, the_leader]));
}
