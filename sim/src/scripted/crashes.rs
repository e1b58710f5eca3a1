//! Kills each node at every store call of a name operation (N1 to N3; PROTOCOL 5, 6, 9, 13, 20). If the client retries,
//! the operation succeeds. If it does not, the volume looks as it did before the operation or as it would after it.

use super::support::*;
use crate::oracle::tree;
use brickfs_common::attr::Kind;
use brickfs_common::fop::RenameFlags;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// Each path with its kind, its link count and its gfid.
type View = BTreeMap<String, (Kind, u32, Option<Gfid>)>;

/// Omits the gfids that are new since `before`, because a retry may choose others.
fn view(stage: &Stage, before: Option<&View>) -> View {
    let tree = stage.block_on(tree::walk(&stage.cluster, &stage.clients[0]));
    let is_old = |gfid: &Gfid| before.is_none_or(|before| before.values().any(|it| it.2 == Some(*gfid)));
    let paths = tree.attrs.values().flat_map(|attr| tree.names[&attr.gfid].iter().map(move |path| (path, attr)));
    paths.map(|(path, attr)| (path.clone(), (attr.kind, attr.nlink, Some(attr.gfid).filter(is_old)))).collect()
}

/// `prepare` returns the operation.
fn crash_in(prepare: impl Fn(&Stage) -> Fop) {
    for scenario in [one_node(true), one_node(false), volume(2, 1), volume(3, 1), volume(2, 2)] {
        let (before, after) = play(scenario.clone(), |stage| {
            let (fop, before) = (prepare(stage), view(stage, None));
            stage.run(fop);
            (before.clone(), view(stage, Some(&before)))
        });
        let crash = |node, calls, retries: bool| {
            play(scenario.clone(), |stage| {
                let fop = prepare(stage);
                stage.crash_after(node, calls);
                let op = stage.start(fop);
                if stage.is_up(node) {
                    return false;
                }
                if !retries {
                    op.abandon();
                }
                stage.restart(node);
                assert!(!retries || stage.errno(&op).is_none(), "node {node}: {:?}", stage.wait(&op));
                // This repeats the updates of parent directories that were lost. With replicas,
                // a first walk waits until every primary has its lease again.
                if scenario.replicas == 1 {
                    stage.pass_barrier(0..scenario.nodes)
                } else {
                    view(stage, None);
                    stage.rest()
                }
                let view = view(stage, Some(&before));
                assert!(view == after || view == before && !retries, "node {node}: {view:?}\n{before:?}\n{after:?}");
                true
            })
        };
        let stride = if scenario.replicas > 1 { 7 } else { 1 };
        let on_node = |node| sample_calls(stride, |calls| crash(node, calls, true) && crash(node, calls, false));
        assert!((0..scenario.nodes).map(on_node).sum::<usize>() > 1);
    }
}

/// Creates a file of one set whose only name belongs to another set, or to the same.
fn file(stage: &Stage, home: u16, name_set: u16) -> Entry<'static> {
    let [first, second] = stage.names(ROOT, [home, name_set]);
    stage.create(first);
    if home == name_set {
        return first;
    }
    stage.run(rename(first, second));
    second
}

fn dir(stage: &Stage, parent: ObjectRef, set: u16) -> (Entry<'static>, ObjectRef) {
    let entry = stage.name(parent, set);
    (entry, stage.mkdir(entry))
}

#[test]
fn a_create_survives_a_crash() {
    for make in [create, mkdir] {
        crash_in(|stage| make(stage.name(dir(stage, ROOT, 0).1, 1)));
    }
}

#[test]
fn a_link_survives_a_crash() {
    for set in 0..2 {
        crash_in(|stage| link(stage.create(stage.name(ROOT, 0)), stage.name(ROOT, set)));
    }
}

#[test]
fn an_unlink_survives_a_crash() {
    (0..2).for_each(|set| crash_in(|stage| unlink(file(stage, 0, set))));
    crash_in(|stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        stage.run(link(stage.create(a), b));
        unlink(b)
    });
}

#[test]
fn a_rename_survives_a_crash() {
    for (old, new, whiteout) in [(0, 0, false), (0, 1, false), (1, 1, false), (0, 1, true)] {
        let flags = RenameFlags { whiteout, ..RenameFlags::default() };
        crash_in(|stage| rename_with(file(stage, 0, old), stage.name(ROOT, new), flags));
    }
    crash_in(|stage| {
        let [one, two] = ["one", "two"].map(|text| stage.mkdir((ROOT, text)));
        let (old, moved) = dir(stage, one, 0);
        _ = stage.names(moved, [0, 1]).map(|child| stage.create(child));
        rename(old, stage.name(two, 1))
    });
}

#[test]
fn a_replacing_rename_survives_a_crash() {
    for (home, name_set) in [(0, 0), (1, 1), (1, 0)] {
        crash_in(|stage| rename(file(stage, 0, 0), file(stage, home, name_set)));
    }
    crash_in(|stage| {
        let [(old, _), (new, target)] = [0, 1].map(|set| dir(stage, ROOT, set));
        copy_to(stage, target, 0);
        rename(old, new)
    });
}

#[test]
fn an_exchange_survives_a_crash() {
    crash_in(|stage| exchange(file(stage, 0, 0), dir(stage, ROOT, 0).0));
    crash_in(|stage| exchange(file(stage, 0, 0), file(stage, 1, 1)));
    crash_in(|stage| {
        let [one, two] = ["one", "two"].map(|text| stage.mkdir((ROOT, text)));
        exchange(dir(stage, one, 0).0, dir(stage, two, 1).0)
    });
}

#[test]
fn an_rmdir_with_copies_survives_a_crash() {
    crash_in(|stage| {
        let dir = stage.mkdir((ROOT, "dir"));
        (0..2).for_each(|set| copy_to(stage, dir, set));
        rmdir((ROOT, "dir"))
    });
}

#[test] // R6
fn a_link_that_a_restart_cannot_finish_is_not_answered_as_done() {
    each_in_turn(|calls| {
        play(volume(2, 1), |stage| {
            let [a, b, new] = stage.names(ROOT, [0, 0, 1]);
            let [file, obstacle] = [a, b].map(|entry| stage.create(entry));
            stage.crash_after(0, calls);
            let links = start_waiting(stage, link(file, new));
            if stage.brick(0).commits.is_empty() {
                return true;
            }
            // The process has died between the record of the commit and the link.
            stage.plant(0, Step::Link { gfid: obstacle.gfid.0, place: place(new) });
            stage.restart(0);
            stage.run_flushes(true);
            assert!(stage.errno(&links).is_some());
            stage.rest();
            assert_eq!(stage.call(link(file, new)).err(), Some(Errno::EEXIST));
            false
        })
    });
}
