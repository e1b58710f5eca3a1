//! One node of three loses its power, or all of them do, under programs that work on a volume over them (one copy of
//! each file): what was synced is there, with its name and its directories, and a file that was renamed between nodes has
//! exactly one of its names, whatever each node forgot (N1-N3; PROTOCOL 8, 35). A program whose own machine goes on is told
//! what it has lost.

use brickfs_tests::case::case;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::{LOOP_MOUNT, is_soak};
use brickfs_tests::polling;
use brickfs_tests::power::{MachineKind, lose_power_on_each};
use brickfs_tests::powered_nodes::PoweredNodes;
use brickfs_tests::{movers, survivor, tellers};

/// Another one each time.
fn one(round: u64) -> Vec<usize> {
    vec![(round as usize + 1) % 3]
}

fn all(_: u64) -> Vec<usize> {
    vec![0, 1, 2]
}

#[test]
fn what_was_synced_is_there_after_nodes_lost_power() {
    let kinds: [MachineKind<PoweredNodes>; 3] = [
        ("all of three nodes", |case| PoweredNodes::with_volume(case, Kind::Xfs), all),
        ("all of three nodes, with copies", |case| PoweredNodes::with_copies(case, Kind::Ext4), all),
        ("one of three nodes", |case| PoweredNodes::with_volume(case, Kind::Ext4), one),
    ];
    let (kinds, count) = if is_soak() { (&kinds[..], 30) } else { (&kinds[..2], 1) };
    case(LOOP_MOUNT, |case| lose_power_on_each(case, kinds, count, tellers::rounds));
}

#[test]
fn a_program_that_outlives_all_copies_is_told_of_its_loss() {
    case(LOOP_MOUNT, |case| survivor::outlive(case, PoweredNodes::with_copies(case, Kind::Ext4)?));
}

#[test]
fn a_program_that_outlives_the_only_copies_is_told_of_its_loss() {
    polling::keep_default();
    case(LOOP_MOUNT, |case| survivor::outlive(case, PoweredNodes::with_volume(case, Kind::Xfs)?));
}

/// The program of both, in a process of its own.
#[test]
#[ignore = "not a test: the child process of another test"]
fn survivor_program() {
    if let Err(error) = survivor::run() {
        panic!("{error:#}");
    }
}

#[test]
fn renames_between_nodes_that_lose_power() {
    let kinds: [MachineKind<PoweredNodes>; 3] = [
        ("one forgets what others keep", |case| PoweredNodes::with_volume(case, Kind::Xfs), one),
        ("all of three nodes", |case| PoweredNodes::with_volume(case, Kind::Ext4), all),
        ("all of three nodes, with copies", |case| PoweredNodes::with_copies(case, Kind::Xfs), all),
    ];
    let (kinds, count) = if is_soak() { (&kinds[..], 30) } else { (&kinds[..1], 1) };
    case(LOOP_MOUNT, |case| lose_power_on_each(case, kinds, count, movers::rounds));
}
