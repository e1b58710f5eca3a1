//! File contents, their durability, and the space that they take.
//!
//! | module | job |
//! |---|---|
//! | `file_io` | open, read, write and release |
//! | `ranges`, `truncation` | fallocate, copy, seek, and truncation in steps |
//! | `fsync`, `remote_flush` | what an fsync flushes on this node and on others |
//! | `periodic_flush`, `writeback` | flushes that no client has asked for |
//! | `full_writes`, `gaps`, `disks` | free space: ENOSPC, statfs and reports between replicas |
//! | `syncfs` | flushes a whole set for a mount |

pub mod disks;
pub mod file_io;
pub mod fsync;
pub mod full_writes;
pub mod gaps;
pub mod periodic_flush;
pub mod ranges;
pub mod remote_flush;
pub mod syncfs;
pub mod truncation;
pub mod writeback;
