//! Interrupts a replica at every system call of an operation, of a log rotation and of a heal.

use crate::disk::Failure;
use crate::script::*;
use brickfs_common::fop::WriteFlags;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Kill,
    PowerLoss,
    DiskError,
}

/// Prepares and syncs some objects. Returns a file, and one operation of each kind. The operations are independent.
fn prepare(stage: &Stage) -> (ObjectRef, Vec<Fop>) {
    let [file, ..] = ["file", "linked", "removed", "moved", "replaced"].map(|name| stage.create((ROOT, name)));
    let [dir, ..] = ["dir", "empty", "one", "other", "old", "target"].map(|name| stage.mkdir((ROOT, name)));
    stage.run(truncate(file, 4094));
    let linked = stage.find((ROOT, "linked")).unwrap();
    stage.rest();
    let flags = WriteFlags { append: true, ..WriteFlags::default() };
    let operations = vec![
        create((dir, "file")),
        mkdir((dir, "dir")),
        Fop::Write { object: file, offset: 0, data: b"tail"[..].into(), flags },
        link(linked, (dir, "link")),
        unlink((ROOT, "removed")),
        rmdir((ROOT, "empty")),
        rename((ROOT, "moved"), (ROOT, "replaced")),
        rename((ROOT, "old"), (ROOT, "target")),
        exchange((ROOT, "one"), (ROOT, "other")),
    ];
    (file, operations)
}

fn interrupt_operations(scenario: Scenario, node: usize, fault: Fault) {
    let calls = each_in_turn(|calls| {
        play(scenario.clone(), |stage| {
            let ((file, operations), mut has_struck) = (prepare(stage), false);
            match fault {
                Fault::DiskError => stage.fail_disk(node, 0, Some(Failure::ChangesAfter(calls))),
                _ => stage.crash_after(node, calls),
            }
            for fop in operations {
                let op = stage.begin(0, fop.clone());
                stage.until(|| !op.waits() || !stage.is_up(node));
                if !stage.is_up(node) {
                    has_struck = true;
                    if fault == Fault::PowerLoss {
                        stage.lose_power(node, Kept::Part { changes: usize::MAX, data: false });
                    }
                    stage.boot(node);
                }
                assert_eq!(stage.errno(&op), None, "{fop:?}");
            }
            if fault == Fault::DiskError {
                has_struck = !stage.in_sync(0).contains(&node);
                stage.fail_disk(node, 0, None);
                stage.restart(node);
            }
            stage.cancel_crash(node);
            assert_eq!(stage.read(file)[4094..], *b"tail");
            has_struck
        })
    });
    assert!(calls > 40);
}

#[test]
fn an_interrupted_heal_is_completed_although_its_objects_change_meanwhile() {
    let calls = each_in_turn(|calls| {
        play(volume(1, 2), |stage| {
            let operations = prepare(stage).1;
            stage.kill(1);
            operations.into_iter().for_each(|fop| _ = stage.run(fop));
            stage.boot(1);
            stage.crash_after(1, calls);
            stage.until(|| !stage.is_up(1) || stage.in_sync(0).len() == 2);
            if stage.is_up(1) {
                return false;
            }

            let dir = stage.find((ROOT, "dir")).unwrap();
            for fop in [unlink((dir, "file")), rmdir((dir, "dir")), rename((ROOT, "one"), (dir, "one"))] {
                stage.run(fop);
            }
            true
        })
    });
    assert!(calls > 40);
}

#[test] // R6
fn operations_run_once_wherever_a_brick_crashes_while_its_log_rotates() {
    for (replicas, node) in [(1, 0), (2, 0), (2, 1)] {
        interrupt_operations(Scenario { segment_records: Some(4), ..volume(1, replicas) }, node, Fault::Kill);
    }
}

#[test] // R6
fn operations_run_once_wherever_the_primary_loses_power_and_its_log() {
    interrupt_operations(volume(1, 2), 0, Fault::PowerLoss);
}

#[test] // R8
fn operations_run_once_wherever_a_disk_begins_to_fail() {
    (0..2).for_each(|node| interrupt_operations(volume(1, 2), node, Fault::DiskError));
}
