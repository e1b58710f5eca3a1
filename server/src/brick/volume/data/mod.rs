//! File contents, their durability, and the space that they take.
//!
//! | module | job |
//! |---|---|
//! | `file_io` | open, read, write and release |
//! | `ranges`, `truncation` | fallocate, copy, seek, and truncation in steps |
//! | `fsync` | what fsync and syncfs flush on this node and on others |
//! | `writeback` | early writeback of long sequential writes |
//! | `gaps`, `disks` | free space: ENOSPC and statfs |

pub mod disks;
pub mod file_io;
pub mod fsync;
pub mod gaps;
pub mod ranges;
pub mod truncation;
pub mod writeback;
