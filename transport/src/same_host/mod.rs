//! Fast paths between `brickd` and a client on the same host. Each is optional: a session behaves the same without them.
//!
//! | Module | Saves |
//! |---|---|
//! | [`descriptors`] | the round trip of a read: the client reads the brick's file directly |
//! | [`shared_buffer`] | the copies of large reads and writes |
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
