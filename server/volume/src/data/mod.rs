//! File contents, their durability, and the space that they take.
//!
//! | module | job |
//! |---|---|
//! | `file_io` | open, read, write and release |
//! | `ranges`, `truncation` | fallocate, copy, seek, and truncation in steps |
//! | `fsync` | what fsync and syncfs flush on this node and on others |
//! | `throttle` | delays the replies to writes while a disk is behind |
//! | `gaps`, `disks` | free space: ENOSPC and statfs |

pub mod disks;
pub mod file_io;
pub mod fsync;
pub mod gaps;
pub mod ranges;
pub mod throttle;
pub mod truncation;
