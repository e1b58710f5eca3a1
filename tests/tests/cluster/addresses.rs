//! Nodes that start with other addresses, or before the network is up.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, Nodes, Place, free_port, name_of};

const NEEDS: &[Need] = &[Need::Root];

/// Stops all nodes, and starts them with new addresses for `moved`.
fn move_nodes(nodes: &mut Nodes, moved: &[usize]) -> anyhow::Result<()> {
    nodes.numbers().try_for_each(|node| nodes.stop(node))?;
    for node in moved {
        nodes.place_mut(*node).address = format!("127.0.2.{node}:{}", free_port()?);
    }
    nodes.numbers().try_for_each(|node| nodes.launch(node))?;
    nodes.numbers().try_for_each(|node| nodes.wait_ready(node))
}

fn wait_recorded(nodes: &Nodes) -> anyhow::Result<()> {
    eventually_ok("the cluster has all new addresses", HEALTHY_TIMEOUT, || {
        let list = nodes.brickctl(1, &["peer", "list"])?.ok()?;
        ensure!(nodes.numbers().all(|node| list.contains(nodes.address(node))), "{list}");
        Ok(())
    })?;
    nodes.wait_healthy()
}

#[test]
fn nodes_that_have_moved_meet_through_one_that_has_not() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        move_nodes(&mut nodes, &[1, 2])?;
        wait_recorded(&nodes)
    });
}

#[test]
fn peer_join_reconnects_nodes_that_have_all_moved() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        move_nodes(&mut nodes, &[1, 2, 3])?;
        for node in [2, 3] {
            let said = nodes.brickctl(node, &["peer", "join", nodes.address(1)])?.ok()?;
            ensure!(said.contains(&name_of(1)), "{said}");
        }
        wait_recorded(&nodes)
    });
}

#[test]
fn peer_join_without_a_token_enters_no_other_cluster() {
    case(NEEDS, |case| {
        let nodes = Nodes::apart(&case.in_memory()?, 3)?;
        nodes.join(2, 1)?;
        let line = nodes.brickctl(3, &["peer", "join", nodes.address(1)])?.refused(1)?;
        ensure!(line.contains("--token"), "{line}");
        let line = nodes.brickctl(2, &["peer", "join", nodes.address(3)])?.refused(1)?;
        ensure!(line.contains("cannot reach a member of this node's cluster"), "{line}");
        Ok(())
    });
}

#[test]
fn a_start_without_a_default_route_keeps_the_recorded_address() {
    case(&[Need::Root, Need::NetNamespaces], |case| {
        let words = |words: [&str; 2]| words.map(str::to_owned).to_vec();
        let (address, args) = ("0.0.0.0:24999".to_owned(), words(["--advertise", "127.0.2.1:24999"]));
        let mut nodes = Nodes::none(&case.in_memory()?)?;
        // A new network namespace has no routes.
        nodes.add_at(Place { address, words_before: words(["unshare", "--net"]), args }, None)?;
        nodes.stop(1)?;
        nodes.place_mut(1).args.clear();
        nodes.start(1)?;
        let list = nodes.brickctl(1, &["peer", "list"])?.ok()?;
        ensure!(list.contains("127.0.2.1:24999"), "{list}");
        Ok(())
    });
}
