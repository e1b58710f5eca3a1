//! The bricks of this node: format, store, effects, the engine of a volume, sessions with clients.

pub mod access;
pub mod activity;
pub mod conversion;
pub mod effect;
pub mod findings;
pub mod format;
pub mod handover;
pub mod held;
pub mod host;
mod inquiries;
pub mod log;
pub mod memory;
pub mod meta;
pub mod notes;
pub mod open;
pub mod renew;
pub mod replica;
mod requirements;
pub mod session;
pub mod set;
#[cfg(test)]
pub mod sim;
pub mod slots;
pub mod status;
pub mod store;
pub mod stripe_record;
pub mod transit;
pub mod visitors;
pub mod volume;
pub mod world;
