//! Opens, converts and closes the bricks of a volume, and runs the volume's periodic work.

pub mod checksums;
pub mod conversion;
pub mod displaced;
pub mod failed_disks;
pub mod open;
pub mod reports;
pub mod retries;
pub mod slots;
pub mod snapshots;
pub mod upkeep;
pub mod ways;
