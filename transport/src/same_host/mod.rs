//! Fast paths between `brickd` and a client on the same host. Each is optional: a session behaves the same without them.
//!
//! | Module | Saves |
//! |---|---|
//! | [`shared_buffer`], passed by [`descriptors`] | the copies of large reads and writes |
//! | [`ring`] | HTTP/2 and socket processing of small messages |
//! | [`polling`], [`unix_socket`] | thread wake-ups |
//!
//! The server's session code uses them through [`SameHost`], and reads requests from [`Calls`].

mod calls;
pub mod descriptors;
mod mapping;
pub mod polling;
pub mod ring;
mod session;
pub mod shared_buffer;
pub mod unix_socket;

pub use calls::Calls;
pub use session::SameHost;
