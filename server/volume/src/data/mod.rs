//! File contents, their durability, and the space that they take.
//!
//! | module | job |
//! |---|---|
//! | `file_io` | open, read, write and release |
//! | `ranges`, `truncation` | fallocate, copy, seek, and truncation in steps |
//! | `fsync` | what fsync and syncfs flush on this node and on others |
//! | `throttle` | delays the replies to writes while a disk is behind |
//! | `gaps`, `disks` | free space: ENOSPC and statfs |
//! | `mirror_queries` | tells a mirror which data is unchanged or damaged |
//! | `headroom` | tells mounts how near a file is to a full disk or quota |

pub(crate) mod disks;
pub(crate) mod file_io;
pub mod fsync;
pub(crate) mod gaps;
pub mod headroom;
pub(crate) mod mirror_queries;
pub(crate) mod ranges;
pub(crate) mod throttle;
pub(crate) mod truncation;
