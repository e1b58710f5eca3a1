//! A set keeps change counters only for files that exist.

use super::support::*;
use brickfs_set::admission::rules::change_counters::own_counters;

/// Creates a file, and has its home give it a counter.
fn create_counted(stage: &Stage, entry: Entry) -> ObjectRef {
    let object = stage.create(entry);
    assert_ne!(stage.run(Fop::GetAttr { object }).others, 0);
    object
}

/// The counters of both sets.
fn counters(stage: &Stage) -> usize {
    stage.settle();
    let of_set = |set| {
        let volume = stage.process(stage.primary(set)).server().unwrap().volume;
        own_counters(volume.lock().set(SetId(set)).unwrap())
    };
    of_set(0) + of_set(1)
}

#[test]
fn a_file_loses_its_counter_when_it_is_unlinked_or_replaced_from_any_set() {
    play_both(2, |stage| {
        for (first, second) in [(0, 0), (0, 1), (1, 0)] {
            let [old, new] = stage.names(ROOT, [first, second]);
            create_counted(stage, old);
            create_counted(stage, new);
            assert_eq!(counters(stage), 2);
            stage.run(rename(old, new));
            assert_eq!(counters(stage), 1, "replaced from set {first} on set {second}");
            stage.run(unlink(new));
            assert_eq!(counters(stage), 0, "unlinked on set {second} with its home on set {first}");
        }
    });
}

#[test]
fn a_file_keeps_its_counter_while_it_has_a_name_or_is_open() {
    play_both(2, |stage| {
        let [first, second] = stage.names(ROOT, [0, 0]);
        let object = create_counted(stage, first);
        stage.run(link(object, second));
        stage.run(unlink(first));
        assert_eq!(counters(stage), 1);
        stage.run(Fop::Open { object, truncate: false, writes: true, wants_descriptor: false, wants_content: false });
        stage.run(unlink(second));
        assert_eq!(counters(stage), 1);
        stage.run(Fop::Release { object });
        assert_eq!(counters(stage), 0);
    });
}

#[test]
fn a_file_that_moves_leaves_no_counter_behind() {
    play_both(2, |stage| {
        create_counted(stage, stage.name(ROOT, 1));
        assert_eq!(counters(stage), 1);
        stage.run_flushes(true);
        stage.start_rebalance(&[1]);
        stage.until_resized();
        assert_eq!(counters(stage), 0);
    });
}
