//! What a mount promises about the changes of other mounts, and which shortcuts that leaves it.

use std::time::Duration;

/// The longest time for which a mount relies on anything but a lease.
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// Chosen by a mount option.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// `loose`: names and attributes can be `TIMEOUT` old, and the attributes of a new file are set in the background.
    Loose,
    /// The default: a call by path sees every change of a name or attribute, and every close, that has returned anywhere.
    Coherent,
    /// `strict`: coherent, and opens, closes and small writes are not merged with other requests. The kernel caches no
    /// attributes.
    Strict,
    /// `gateway`: strict, and files bypass the page cache and the write queue.
    Gateway,
}

impl Consistency {
    /// How long the kernel and the mount may use a name or attributes that no lease covers.
    pub fn timeout(self) -> Duration {
        if self == Consistency::Loose { TIMEOUT } else { Duration::ZERO }
    }

    /// How long a closed file stays open on its brick, and how long a new file's small writes may wait for its close.
    pub fn merge_window(self) -> Duration {
        if matches!(self, Consistency::Loose | Consistency::Coherent) { TIMEOUT } else { Duration::ZERO }
    }

    /// The result of one more mount option. `None` if it contradicts an earlier one.
    pub fn with(self, option: Consistency) -> Option<Consistency> {
        match (self, option) {
            (Consistency::Coherent, _) | (Consistency::Loose, Consistency::Loose) => Some(option),
            (Consistency::Loose, _) | (_, Consistency::Loose) => None,
            (Consistency::Gateway, _) => Some(self),
            (Consistency::Strict, _) => Some(option),
        }
    }
}
