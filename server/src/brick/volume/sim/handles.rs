//! A directory that moves on a brick changes its name and its handle, one after the other: whatever a loss of power leaves
//! of that, the directory is found from the start on, before anybody has looked through the brick (PROTOCOL 20, 26).

use super::losses::{flush, nodes, seen};
use super::stage::{exchange, rename};
use crate::brick::volume::{PeerCall, PeerReply};
use brickfs_common::ids::SetId;
use futures::executor::block_on;
use std::sync::atomic::Ordering;

/// A directory of set 0 with a copy on set 1 is renamed, or exchanged with another. The disk of a node keeps so many changes
/// of it, and nothing of the log. False: there are not so many.
fn is_found_after(is_exchange: bool, node: usize, changes: usize) -> bool {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let [a, b, c] = [0, 1, 2].map(|nth| stage.name_on(0, root, nth));
    let dirs = [&a, &b].map(|text| stage.mkdir(root, text));
    let child = stage.name_on(1, dirs[0], 0);
    let file = stage.create(dirs[0], &child);
    flush(&mut stage);
    stage.run(if is_exchange { exchange((root, &a), (root, &b)) } else { rename((root, &a), (root, &c)) });
    stage.cluster.kill(node);
    let mut states = None;
    let choose = |count: usize| if states.is_none() { changes.min(*states.insert(count) - 1) } else { 0 };
    stage.cluster.disks.lock().lose_power(node as u64 * 101, choose);
    stage.cluster.nodes[node].lost_power.store(true, Ordering::Relaxed);
    stage.forget_all();
    stage.cluster.start_node(node);
    let what = format!("exchange: {is_exchange}, node {node} keeps {changes} changes");
    let volume = stage.cluster.nodes[node].volume.clone().unwrap();
    for dir in &dirs[..2 - node] {
        let attr = block_on(volume.serve_peer(SetId(node as u16), PeerCall::GetAttr { gfid: dir.gfid }));
        assert!(matches!(attr, Ok(PeerReply::Attr(Some(_)))), "{what}: {attr:?}");
    }
    drop(volume);
    stage.settle();
    assert_eq!(seen(&mut stage, dirs[0], &child), Ok(file.gfid), "{what}");
    stage.finish(&what);
    Some(changes + 1) < states
}

#[test] // N3; PROTOCOL 20, 26: a seed found a copy that was made a second time
fn a_directory_that_was_moving_when_power_was_lost_is_found_at_once() {
    for (is_exchange, node) in [(false, 1), (false, 0), (true, 1), (true, 0)] {
        let tried = (0..).take_while(|changes| is_found_after(is_exchange, node, *changes)).count();
        assert!(tried >= 3, "exchange: {is_exchange}, node {node}: {tried} changes");
    }
}
