//! What a session knows about its calls. None of these tables does I/O or takes a lock.

pub mod locks;
pub mod numbers;
pub mod opens;
pub mod outgoing;
pub mod pending;
pub mod retry;
