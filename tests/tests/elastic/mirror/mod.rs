//! `brickctl mirror` between two real clusters.

mod bad_files;
mod changes;
mod faults;
mod link;
mod reads;
mod roles;
mod safety;
mod sites;
mod space;
mod traffic;

use brickfs_tests::needs::{BTRFS, LOOP_MOUNT, Need};

fn needs() -> Vec<Need> {
    [LOOP_MOUNT, BTRFS, &[Need::Program("rsync"), Need::Program("setfacl"), Need::Program("setfattr")]].concat()
}
