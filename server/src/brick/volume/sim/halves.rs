//! Renames onto a name that is only ever replaced, of which a disk keeps a part: whatever that is, the name leads to something
//! (N2; PROTOCOL 8).

use super::losses::{flush, nodes, seen};
use super::run_seed;
use super::stage::{Stage, link, rename};
use brickfs_common::errno::Errno;
use std::sync::atomic::Ordering;

/// A node loses power and starts again. Its disk keeps so many changes, and all of the log or nothing. False: it has no more.
fn come_back_with(stage: &mut Stage, node: usize, changes: usize, keeps_log: bool) -> bool {
    stage.cluster.kill(node);
    let mut states = None;
    let choose = |count: usize| match states {
        None => changes.min(*states.insert(count) - 1),
        Some(_) => usize::from(keeps_log) * (count - 1),
    };
    stage.cluster.disks.lock().lose_power(node as u64 * 101, choose);
    stage.cluster.nodes[node].lost_power.store(true, Ordering::Relaxed);
    stage.forget_all();
    stage.restart(node);
    Some(changes + 1) < states
}

/// A file of set 1 loses a name to a rename of set 0, and its other name is renamed to that one. The sets have a node each, or
/// one disk together.
fn rename_to_a_lost_link(node: usize, name_set: u16, restarts: bool, changes: usize) -> bool {
    let mut stage = if node == 0 { Stage::new(&[0, 0], true) } else { nodes(2, 7) };
    let root = stage.root();
    let [first, second, name] = [(0, 0), (1, 0), (name_set, 1)].map(|(set, nth)| stage.name_on(set, root, nth));
    let [other, file] = [&first, &second].map(|text| stage.create(root, text));
    stage.run(link(file, root, &name));
    flush(&mut stage);
    stage.run(rename((root, &first), (root, &name)));
    if restarts {
        stage.restart(node);
    }
    stage.run(rename((root, &second), (root, &name)));
    let has_more = come_back_with(&mut stage, node, changes, true);
    let what = format!("node {node}, name on {name_set}, restarts: {restarts}, {changes} changes");
    let found = [&first, &second, &name].map(|text| seen(&mut stage, root, text));
    let (other, file, none) = (Ok(other.gfid), Ok(file.gfid), Err(Errno::ENOENT));
    assert!([[other, file, file], [none, file, other], [none, none, file]].contains(&found), "{what}: {found:?}");
    stage.finish(&what);
    has_more
}

#[test] // N1, N2; PROTOCOL 8: a seed found it
fn a_rename_is_not_redone_before_the_lost_transaction_that_freed_its_name() {
    for node in [1, 0] {
        for (name_set, restarts) in [(0, false), (0, true), (1, false), (1, true)] {
            assert!((0..).take_while(|changes| rename_to_a_lost_link(node, name_set, restarts, *changes)).count() >= 5);
        }
    }
    assert_eq!(run_seed(230_521, true), Ok(()));
}
