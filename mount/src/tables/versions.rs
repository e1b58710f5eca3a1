//! Which version of a file the kernel's page cache holds, so that an open can keep the pages. No I/O.
//!
//! ```text
//!            an open finds another version            that descriptor reads or closes
//!  any ─────────────────────────────────▶ dropping ─────────────────────────────────▶ cached
//!  any ── this mount changes the file ──▶ unknown
//! ```
//!
//! The kernel drops the pages after the open is answered, and does not report it. Another open must not keep them before
//! a request through the first descriptor has shown that the drop is over.

use super::Asked;
use std::num::NonZeroU64;

/// Two names for a version: by the server's change counter, and by the mount's lease. Either may be unknown, and one match
/// suffices. So pages outlive a lease that ends without a change, and an open under a lease needs no counter.
pub type Hashes = [Option<NonZeroU64>; 2];

/// Whether two versions are known to be the same.
pub fn is_same_version(one: Hashes, other: Hashes) -> bool {
    one.into_iter().zip(other).any(|(one, other)| one.is_some() && one == other)
}

/// A file's version as a reply has shown it. Data that is read later is of this version or a newer one.
#[derive(Clone, Copy, Debug)]
pub struct Version {
    /// Both differ after any change by another mount.
    pub hashes: Hashes,
    /// This mount's own changes after that time are not part of it.
    pub asked: Asked,
    /// The file was last read more than a day ago.
    pub has_old_atime: bool,
}

/// The number of no descriptor.
const DROPPED: u64 = u64::MAX;

/// The state of one file; unknown by default.
#[derive(Clone, Copy, Default)]
pub struct CachedVersion {
    hashes: Hashes,
    /// The descriptor whose open drops the older pages, or `DROPPED`.
    dropper: u64,
}

impl CachedVersion {
    /// Whether an open could find the pages current.
    pub fn is_known(&self) -> bool {
        self.hashes != [None; 2]
    }

    fn is(&self, hashes: Hashes) -> bool {
        is_same_version(self.hashes, hashes)
    }

    /// A descriptor is opened on this version. Returns whether the kernel may keep its pages.
    pub fn open(&mut self, handle: u64, hashes: Hashes) -> bool {
        let is_same = self.is(hashes);
        let is_cached = is_same && self.dropper == DROPPED;
        self.hashes = [0, 1].map(|index| hashes[index].or(self.hashes[index].filter(|_| is_same)));
        if !is_cached {
            self.dropper = handle;
        }
        is_cached
    }

    /// The kernel has sent a request through a descriptor.
    pub fn used(&mut self, handle: u64) {
        if self.dropper == handle {
            self.dropper = DROPPED;
        }
    }

    /// Pages are filled with data that was fetched earlier.
    pub fn fill_from(&mut self, version: Option<Version>) {
        if !version.is_some_and(|version| self.is(version.hashes)) {
            self.hashes = [None; 2];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_kept_only_after_the_drop_of_older_ones_is_over() {
        let [old, new] = [NonZeroU64::MIN, NonZeroU64::MAX].map(|hash| [Some(hash), None]);
        let mut cached = CachedVersion::default();
        assert!(!cached.open(1, old));
        cached.used(1);
        assert!(cached.open(2, old));
        assert!(!cached.open(3, new));
        cached.used(2);
        assert!(!cached.open(4, new), "the old pages may still be there");
        cached.used(4);
        assert!(cached.open(5, new));
        cached.fill_from(None);
        assert!(!cached.open(6, new));
    }
}
