//! Names that change without a sync when the power goes: each disk forgets its own last seconds. Every file that was
//! once synced is there afterwards under exactly one of the names it had (N1, N3), and a name that was replaced is
//! never missing (N2), whatever each disk forgot (PROTOCOL 8).

use brickfs_tests::case::case;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::machine::{Machine, all_disks, the_disk};
use brickfs_tests::movers;
use brickfs_tests::needs::{LOOP_MOUNT, is_soak};
use brickfs_tests::power::{MachineKind, lose_power_on_each};

#[test]
fn renames_that_were_not_synced() {
    let kinds: [MachineKind<Machine>; 4] = [
        ("four ext4 disks", |case| Machine::with_disks(case, Kind::Ext4), all_disks),
        ("four XFS disks", |case| Machine::with_disks(case, Kind::Xfs), all_disks),
        ("one disk", |case| Machine::with_one_disk(case, Kind::Ext4), the_disk),
        (
            "some disks keep what others forget",
            |case| Machine::with_disks(case, Kind::Ext4),
            |round| {
                if round.is_multiple_of(2) { vec![0, 1] } else { vec![2] }
            },
        ),
    ];
    let count = if is_soak() { 30 } else { 2 };
    case(LOOP_MOUNT, |case| lose_power_on_each(case, &kinds, count, movers::rounds));
}
