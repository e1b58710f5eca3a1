//! Recovery from a power loss costs what has changed, and misses nothing (PROTOCOL 19).

use super::support::*;
use crate::brick::sim::disk::Counts;
use brickfs_common::cluster::command::Command;

const BLOCK: u64 = 64 << 10;

/// Lets barriers pass until nothing is in doubt.
fn become_idle(stage: &Stage) {
    stage.run_flushes(true);
    stage.sleep(22_000);
    stage.run_flushes(false);
}

fn create_image(stage: &Stage, name: &str, blocks: u64) -> ObjectRef {
    let image = stage.create((ROOT, name));
    (0..blocks).for_each(|block| drop(stage.run(write(image, block * BLOCK, &[7; BLOCK as usize]))));
    image
}

fn keep_both_in_sync(stage: &Stage) {
    let (name, key) = (stage.map().name.clone(), "min-in-sync".to_owned());
    stage.command(Command::SetOption { name, key, value: "2".to_owned() });
}

/// Cuts a node's power, and counts the work of both nodes until it is healed.
fn cost_of_reset(stage: &Stage, node: usize, kept: Kept) -> [Counts; 2] {
    stage.lose_power(node, kept);
    stage.until(|| stage.in_sync(0).len() == 1);
    _ = [0, 1].map(|node| stage.take_counts(node));
    stage.boot(node);
    stage.until(|| stage.in_sync(0).len() == 2);
    [0, 1].map(|node| stage.take_counts(node))
}

#[test]
fn an_overwrite_that_only_a_dead_primary_has_costs_its_region() {
    let [small, large] = [8, 80].map(|blocks| {
        play(volume(1, 2), |stage| {
            let image = create_image(stage, "image", blocks);
            become_idle(stage);
            let sends = stage.lose(body!(Replica(..)));
            stage.start(write(image, BLOCK, b"new")).abandon();
            stage.kill(0);
            stage.discard(sends);
            // The disk keeps the pages, but neither the journal nor the log.
            let (mut disks, mut choices) = (stage.cluster.nodes[0].disks.lock(), 0..);
            let device = disks.device(SetId(0));
            disks.lose_power(device, |_| usize::from(choices.next() > Some(1)));
            drop(disks);
            assert_eq!(stage.stored_data(0, 0, image)[BLOCK as usize], b'n');
            cost_of_reset(stage, 0, Kept::Nothing)[1].read_bytes
        })
    });
    assert!(large <= small + small / 2 && large <= 2 * BLOCK, "{small} and {large} bytes");
}

#[test]
fn changes_in_a_large_directory_cost_neither_its_names_nor_the_bricks_inodes() {
    let [small, large] = [30, 300].map(|files| {
        play(volume(1, 2), |stage| {
            let files = Vec::from_iter((0..files).map(|nth| stage.create((ROOT, &format!("f{nth}")))));
            // More than the log names one by one.
            let overwrite = || files[..12].iter().for_each(|file| drop(stage.run(write(*file, 0, b"data"))));
            overwrite();
            become_idle(stage);
            overwrite();
            stage.create((ROOT, "new"));
            stage.run(unlink((ROOT, "f20")));
            let counts = cost_of_reset(stage, 1, Kept::Part { changes: usize::MAX, data: false });
            counts.iter().map(|it| it.entries + it.stats).sum::<u64>()
        })
    });
    assert!(large <= small + small / 4, "{small} and {large} entries and inodes");
}

#[test]
fn replicas_end_equal_whatever_one_keeps_without_its_log() {
    for (node, has_trail) in [(0, true), (1, true), (0, false), (1, false)] {
        let states = sample_calls(if has_trail { 3 } else { 9 }, |changes| {
            play(volume(1, 2), |stage| {
                keep_both_in_sync(stage);
                let [from, to, _] = ["from", "to", "empty"].map(|name| stage.mkdir((ROOT, name)));
                let [file, _] = ["file", "gone"].map(|name| stage.create((from, name)));
                become_idle(stage);
                stage.run(write(file, 0, b"appended"));
                stage.run(unlink((from, "gone")));
                stage.run(rename((from, "file"), (to, "file")));
                stage.run(rmdir((ROOT, "empty")));
                stage.run(rename((ROOT, "from"), (to, "below")));
                stage.create((from, "new"));
                stage.lose_power(1 - node, Kept::Nothing);
                let has_lost = stage.lose_power(node, Kept::Part { changes, data: false });
                stage.cluster.nodes.iter().filter(|_| !has_trail).for_each(|node| node.remove_trails());
                has_lost
            })
        });
        assert!(states > 15);
    }
}
