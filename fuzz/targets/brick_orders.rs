//! What the manager of a node gets from others: orders about its bricks, messages of Raft, a backup.
#![no_main]

use brickfs_fuzz::put_seeds;
use brickfs_server::fuzz::{brick_orders, brick_orders_seeds};
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: put_seeds(brick_orders_seeds()), |data: &[u8]| brick_orders(data));
