//! Checks for free space, so that ENOSPC is decided before anything is applied (PROTOCOL 22, 40). The figures are cached
//! for each file system, which several bricks may share, and reduced by the bytes written since.

use crate::brick::store::Space;
use crate::brick::volume::State;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use brickfs_common::replicate::space::Growth;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Figures are at most this old, or this many written bytes.
const AGE: Duration = Duration::from_secs(1);
const WRITTEN_BYTES: u64 = 4 << 20;

/// What is known of one file system.
struct Figures {
    at: Instant,
    written: u64,
    space: Space,
}

/// Free space of the file systems of this node's bricks, by device.
#[derive(Default)]
pub struct Room(HashMap<u64, Figures>);

impl Figures {
    fn is_fresh(&self) -> bool {
        self.at.elapsed() < AGE && self.written < WRITTEN_BYTES
    }

    fn takes(&self, bytes: u64, reserve_percent: u8, is_replica: bool) -> bool {
        let free = self.space.free(reserve_percent, is_replica);
        let left = free.bytes.saturating_sub(self.written).saturating_sub(bytes);
        left >= free.reserve_bytes && free.inodes > free.reserve_inodes
    }
}

/// A file system without a size counts as empty.
pub fn percent_of(available_bytes: u64, total_bytes: u64) -> u64 {
    (u128::from(available_bytes) * 100).checked_div(u128::from(total_bytes)).map_or(100, |percent| percent as u64)
}

impl State {
    fn figures(&mut self, set: SetId) -> Result<&mut Figures, Errno> {
        let engine = self.set(set)?;
        let device = engine.store.device();
        let is_fresh = self.room.0.get(&device).is_some_and(Figures::is_fresh);
        if !is_fresh {
            let space = self.set(set)?.store.space()?;
            self.room.0.insert(device, Figures { at: Instant::now(), written: 0, space });
        }
        self.room.0.get_mut(&device).ok_or(Errno::EIO)
    }

    /// The share of free space on the fullest replica of a set, in percent of this brick's size.
    pub fn free_percent(&mut self, set: SetId) -> Result<u64, Errno> {
        let of_others = self.set(set)?.least_free_of_others();
        let Space { total_bytes, available_bytes, .. } = self.figures(set)?.space;
        Ok(percent_of(available_bytes.min(of_others), total_bytes))
    }

    /// Refuses a change that would leave less than the reserve on any replica.
    pub fn check_space(&mut self, set: SetId, bytes: u64) -> Result<(), Errno> {
        let (reserve_percent, growth) = (self.options.reserve_percent, Growth { bytes: bytes.max(1), inodes: 1 });
        let others_have_room = self.set(set)?.replica.as_ref().map(|replica| replica.member.others_have_room(growth));
        let figures = self.figures(set)?;
        if others_have_room == Some(false) || !figures.takes(bytes, reserve_percent, others_have_room.is_some()) {
            return Err(Errno::ENOSPC);
        }
        figures.written += bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test] // PROTOCOL 22
    fn the_reserve_stays_free() {
        let space = Space { total_bytes: 1000, available_bytes: 300, total_inodes: 9, free_inodes: 1, free_bytes: 300 };
        let mut figures = Figures { at: Instant::now(), written: 0, space };
        assert!(figures.takes(100, 20, false) && !figures.takes(101, 20, false));
        figures.written = 60;
        assert!(figures.takes(40, 20, false) && !figures.takes(41, 20, false));
        figures.space.free_inodes = 0;
        assert!(!figures.takes(0, 20, false));
        figures.space.total_inodes = 0;
        assert!(figures.takes(0, 20, false), "file systems without a fixed number of inodes report none");
    }
}
