//! What a mount with queued removals needs from the cache. A directory's lease shows that no other mount changes it, so
//! the mount can predict its attributes instead of waiting for its own changes.

use super::Cache;
use brickfs_common::attr::Attr;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use std::time::Instant;

impl Cache {
    /// Answers lookups of a leased directory and requests for its attributes with these, even while it is being changed.
    pub fn predict(&mut self, attr: Attr) {
        self.objects.update(attr.gfid, |object| object.predicted = Some(Box::new(attr)));
    }

    /// Ends `predict`.
    pub fn end_prediction(&mut self, directory: Gfid) {
        self.objects.update(directory, |object| object.predicted = None);
    }

    /// Whether the current listings of all sets show that a directory has no other names than those that are `removed`.
    pub fn lists_only(&self, directory: Gfid, now: Instant, is_removed: impl Fn(&Name) -> bool) -> bool {
        let lists_only = |set| {
            self.is_running(set, now) && self.share(directory, set, now).is_some_and(|it| it.lists_only(&is_removed))
        };
        self.set_count > 0
            && (0..self.set_count as u16).map(SetId).all(|set| self.retired.contains(&set) || lists_only(set))
    }
}
