//! How much space sets can use together when they share disks.

use std::collections::HashMap;
use std::hash::Hash;

/// Sets that fill at the same rate: one set, or the sets of a stripe group.
pub struct Group<Disk> {
    /// For each brick, its disk and the amount that this disk has.
    pub bricks: Vec<(Disk, u64)>,
    /// How many of the sets count for the sum.
    pub sets: u64,
}

/// Each group in turn takes equal shares for its bricks, until one of its disks has nothing left.
pub fn usable<Disk: Copy + Eq + Hash>(groups: impl IntoIterator<Item = Group<Disk>>) -> u64 {
    let mut left: HashMap<Disk, u64> = HashMap::new();
    let mut sum = 0_u64;
    for group in groups {
        let mut bricks = HashMap::new();
        for (disk, amount) in group.bricks {
            left.entry(disk).or_insert(amount);
            *bricks.entry(disk).or_insert(0_u64) += 1;
        }
        let share = bricks.iter().map(|(disk, count)| left[disk] / count).min().unwrap_or(0);
        for (disk, count) in bricks {
            left.entry(disk).and_modify(|left| *left -= share * count);
        }
        sum = sum.saturating_add(share.saturating_mul(group.sets));
    }
    sum
}
