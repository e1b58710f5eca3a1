//! Two clients make conflicting calls at almost the same time.

use super::support::*;

/// Runs the calls of two clients, of which either may start a few messages ahead.
fn race(stage: &Stage, fops: [Fop; 2]) -> [Option<Errno>; 2] {
    let first = stage.cluster.below(2);
    let early = stage.begin(first, fops[first].clone());
    stage.sleep(stage.cluster.below(10) as u64);
    let mut ops = [early, stage.begin(1 - first, fops[1 - first].clone())];
    ops.rotate_left(first);
    ops.map(|op| stage.errno(&op))
}

/// Repeats a race, and requires that it has exactly these outcomes.
fn assert_outcomes(expected: &[[Option<Errno>; 2]], round: fn(&Stage) -> [Option<Errno>; 2]) {
    let mut outcomes = Vec::new();
    for (replicas, rounds) in [(1, 60), (2, 15)] {
        play(volume(3, replicas), |stage| outcomes.extend((0..rounds).map(|_| round(stage))));
    }
    assert!(outcomes.iter().all(|it| expected.contains(it)), "{outcomes:?}");
    assert!(expected.iter().all(|it| outcomes.contains(it)), "{outcomes:?}");
}

/// Two directories on any sets.
fn two_dirs(stage: &Stage) -> [(Entry<'static>, ObjectRef); 2] {
    stage.names(ROOT, [3, 3].map(|sets| stage.cluster.below(sets) as u16)).map(|entry| (entry, stage.mkdir(entry)))
}

#[test] // PROTOCOL 7
fn renames_in_opposite_directions_both_end() {
    assert_outcomes(&[[None, None]], |stage| {
        let [a, b] = two_dirs(stage).map(|(_, dir)| (dir, "x"));
        _ = [a, b].map(|entry| stage.create(entry));
        race(stage, [rename(a, b), rename(b, a)])
    });
}

#[test] // N5; PROTOCOL 7
fn two_renames_onto_one_name_both_succeed() {
    assert_outcomes(&[[None, None]], |stage| {
        let [target, a, b] = stage.names(ROOT, [0, 1, 2]);
        _ = [a, b].map(|entry| stage.create(entry));
        race(stage, [rename(a, target), rename(b, target)])
    });
}

#[test] // N3; PROTOCOL 9
fn either_an_rmdir_or_a_create_on_another_set_wins() {
    assert_outcomes(&[[None, Some(Errno::ESTALE)], [Some(Errno::ENOTEMPTY), None]], |stage| {
        let entry = stage.name(ROOT, 1);
        race(stage, [rmdir(entry), create(stage.name(stage.mkdir(entry), 2))])
    });
}

#[test] // N4; PROTOCOL 25
fn directories_are_not_moved_into_each_other() {
    let one_fails = [[None, Some(Errno::EINVAL)], [Some(Errno::EINVAL), None]];
    assert_outcomes(&one_fails, |stage| {
        let [(a, one), (b, two)] = two_dirs(stage);
        race(stage, [rename(a, (two, "in")), rename(b, (one, "in"))])
    });
    assert_outcomes(&one_fails, |stage| {
        let [(a, one), (b, two)] = two_dirs(stage);
        _ = [one, two].map(|dir| stage.mkdir((dir, "x")));
        race(stage, [exchange(a, (two, "x")), exchange(b, (one, "x"))])
    });
}

#[test] // N1, N3
fn an_exchange_and_an_unlink_of_its_target_happen_in_some_order() {
    play_seeds(volume(2, 1), |stage| {
        for _ in 0..50 {
            let [made, a, b] = stage.names(ROOT, [0, 1, 1]);
            _ = [made, a].map(|entry| stage.create(entry));
            stage.run(rename(made, b));
            assert!(matches!(race(stage, [exchange(a, b), unlink(b)]), [None | Some(Errno::ENOENT), None]));
            assert_eq!([a, b].map(|entry| stage.find(entry).is_ok()), [true, false]);
        }
    });
}
