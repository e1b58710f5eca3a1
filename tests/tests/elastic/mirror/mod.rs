//! `brickctl mirror` between two real clusters.

mod changes;
mod faults;
mod link;
mod safety;
mod sites;
mod traffic;

use brickfs_tests::needs::{BTRFS, LOOP_MOUNT, Need};

fn needs() -> Vec<Need> {
    [LOOP_MOUNT, BTRFS, &[Need::Program("rsync"), Need::Program("setfacl"), Need::Program("setfattr")]].concat()
}
