//! Checks, opens, converts and replaces the bricks of this node.

pub mod conversion;
pub mod notes;
pub mod open;
pub mod renew;
pub mod requirements;
pub mod slots;
