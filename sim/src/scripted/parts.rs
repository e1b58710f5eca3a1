//! Where the parts of striped files are stored, and what their number costs.

use crate::disk::brick_path;
use crate::manager::BLOCK_BYTES;
use crate::script::*;
use brickfs_store::fs;
use brickfs_store::posix::parts::part_path;

/// Creates striped files on set 0, and returns their parts on set 1.
fn make_parts(stage: &Stage, count: usize) -> Vec<ObjectRef> {
    let make = |_| {
        let file = stage.create(stage.name(ROOT, 0));
        stage.run(truncate(file, BLOCK_BYTES + 1));
        let part = stage.map().stripes.unwrap().piece(file, 1);
        stage.run(write_sync(part, 0, &part.gfid.0));
        part
    };
    (0..count).map(make).collect()
}

fn count_orphans(stage: &Stage, node: usize) -> usize {
    let dir = brick_path(node, 1).join(".brickfs/orphans");
    stage.cluster.nodes[node].disks.as_operator(|| fs::read_dir(dir).unwrap().count())
}

#[test]
fn parts_are_neither_listed_as_orphans_nor_reported_after_a_power_loss() {
    let costs = [2, 20].map(|count| {
        play(Scenario { stripe: 2, ..volume(2, 2) }, |stage| {
            make_parts(stage, count);
            stage.rest();
            let node = stage.primary(1);
            let volume = stage.process(node).server().unwrap().volume;
            stage.take_counts(node);
            let mut state = volume.lock();
            let store = state.brick(SetId(1)).unwrap().store();
            (store.orphans().unwrap().len(), store.nameless_keys().unwrap().len(), stage.take_counts(node).entries)
        })
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn the_parts_of_an_earlier_release_are_filed_despite_a_power_loss() {
    for changes in [0, 3, 6, 9, 12, 20] {
        play(Scenario { stripe: 2, ..volume(2, 1) }, |stage| {
            let (parts, node) = (make_parts(stage, 9), stage.primary(1));
            stage.rest();
            stage.kill(node);
            let dot = brick_path(node, 1).join(".brickfs");
            for ObjectRef { gfid, .. } in &parts {
                let (filed, flat) = (dot.join("handles").join(part_path(gfid)), dot.join("orphans").join(gfid.hex()));
                stage.cluster.nodes[node].disks.as_operator(|| fs::rename(filed, flat)).unwrap();
            }
            stage.sync_node(node);
            stage.boot(node);
            stage.until(|| count_orphans(stage, node) < parts.len());
            stage.lose_power(node, Kept::Part { changes, data: true });
            stage.boot(node);
            stage.until(|| count_orphans(stage, node) == 0);
            parts.iter().for_each(|part| assert_eq!(stage.read(*part), part.gfid.0));
        });
    }
}
