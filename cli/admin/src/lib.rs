//! What `brickctl` and its libraries share: calls to the Admin service of `brickd`, interrupts, notices and times.

mod calls;
pub mod clock;
mod door;
pub mod interrupts;
pub mod notice;

pub use calls::{TOO_NEW, ask_once, call, unexpected};
pub use door::Door;

/// A wrong use of the command that only shows while it runs: exit code 2.
#[derive(Debug)]
pub struct UsageError(pub String);

impl std::fmt::Display for UsageError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}
