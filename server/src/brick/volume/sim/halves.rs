//! Renames onto a name that is only ever replaced, of which a disk keeps a part: whatever that is, the name leads to something
//! (N2; PROTOCOL 8).

use super::losses::{flush, nodes, seen};
use super::run_seed;
use super::stage::{Stage, exchange, link, rename, unlink};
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

/// What becomes of the object that has the new name.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Former {
    ReplacedFile,
    ReplacedDirectory,
    Exchanged,
}

/// An object of set 0 with a name of the first of the sets gets a name of the second, which leads to an object of set 1.
fn rename_onto_another(former: Former, sets: (u16, u16), (node, keeps_log): (usize, bool), changes: usize) -> bool {
    let mut stage = nodes(3, 7);
    let root = stage.root();
    let (old, new) = (stage.name_on(sets.0, root, 1), stage.name_on(sets.1, root, 2));
    let objects = [(0, &old), (1, &new)].map(|(home, name)| {
        let first = stage.name_on(home, root, 0);
        let make = if former == Former::ReplacedDirectory { Stage::mkdir } else { Stage::create };
        let object = make(&mut stage, root, &first);
        stage.run(rename((root, &first), (root, name)));
        object
    });
    if former == Former::ReplacedDirectory {
        // A copy of it on the set of the old name.
        let child = stage.name_on(sets.0, objects[1], 0);
        stage.create(objects[1], &child);
        stage.run(unlink(objects[1], &child));
    }
    flush(&mut stage);
    let fop = if former == Former::Exchanged { exchange } else { rename };
    stage.run(fop((root, &old), (root, &new)));
    let has_more = come_back_with(&mut stage, node, changes, keeps_log);
    let what = format!("{former:?}, names on {sets:?}, node {node} keeps {changes} changes, its log: {keeps_log}");
    let found = [&old, &new].map(|name| stage.look_up(root, name).map(|attr| (attr.gfid, attr.home)).ok());
    let [moved, other] = objects.map(|object| Some((object.gfid, object.home)));
    let after = [other.filter(|_| former == Former::Exchanged), moved];
    assert!(found == [moved, other] || found == after, "{what}: {found:?}");
    stage.finish(&what);
    has_more
}

/// With the old name on each set, and all that the disk of a node can keep.
fn try_all(former: Former, new_set: u16, node: usize) {
    for (old_set, keeps_log) in (0..3).flat_map(|set| [(set, false), (set, true)]) {
        let play = |changes: &usize| rename_onto_another(former, (old_set, new_set), (node, keeps_log), *changes);
        assert!((0..).take_while(play).count() >= 2);
    }
}

#[test] // N1, N2; PROTOCOL 8: a seed found it
fn a_commit_that_is_taken_back_gives_back_the_claim_that_it_dropped() {
    for node in [0, 1] {
        try_all(Former::ReplacedFile, 0, node);
        try_all(Former::ReplacedDirectory, 0, node);
    }
    // The second object has the lower gfid: its home decides.
    try_all(Former::Exchanged, 0, 1);
    try_all(Former::Exchanged, 1, 1);
    assert_eq!(run_seed(247_600, true), Ok(()));
}

#[test] // N1, N3; PROTOCOL 8
fn an_exchange_is_done_whole_by_a_set_that_kept_a_part_of_its_preparation() {
    try_all(Former::Exchanged, 0, 0);
    try_all(Former::Exchanged, 1, 0);
}
