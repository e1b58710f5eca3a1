//! What all sessions of a client know together: the volume's map, where each call goes, and the client's leases.

pub mod headroom;
pub mod leases;
pub mod lock_use;
pub mod placement;
pub mod view;
pub mod writeback;
