//! Collects the names of hard-linked files during a walk, because a file moves with all its names. Does no I/O.
//!
//! Memory is limited by the range of gfids that one walk collects. A brick with more names is walked again for the rest.

use super::mover::Candidate;
use brickfs_common::ids::Gfid;
use brickfs_store::limit::Limit;
use std::collections::BTreeMap;

/// Most names that are kept at once.
const NAMES_MAX: Limit<usize> = Limit { real: 1 << 20, small: 4 };

/// The files of which the walk has seen some names, but not all.
#[derive(Default)]
pub struct Links {
    partial: BTreeMap<Gfid, Candidate>,
    names: usize,
    /// Files below this gfid were collected by earlier walks.
    from: Option<Gfid>,
    /// Files from this gfid on are left to the next walk.
    until: Option<Gfid>,
}

/// The gfids that a walk collects.
pub type Range = (Option<Gfid>, Option<Gfid>);

impl Links {
    /// Continues a walk whose names are lost. `end_walk` returns the files that lack some of them.
    pub fn resume((from, until): Range) -> Links {
        Links { from, until, ..Links::default() }
    }

    pub fn range(&self) -> Range {
        (self.from, self.until)
    }

    /// Whether an earlier walk has dealt with everything but hard-linked files.
    pub fn is_repeating(&self) -> bool {
        self.from.is_some()
    }

    /// Adds the name of `what`. Returns the file once it has `count` names.
    pub fn add(&mut self, mut what: Candidate, count: usize) -> Option<Candidate> {
        if Some(what.gfid) < self.from || self.until.is_some_and(|until| what.gfid >= until) {
            return None;
        }
        if let Some(mut known) = self.partial.remove(&what.gfid) {
            self.names -= known.places.len();
            known.places.append(&mut what.places);
            what = known;
        }
        if what.places.len() >= count {
            return Some(what);
        }
        self.names += what.places.len();
        self.partial.insert(what.gfid, what);
        while self.names > NAMES_MAX.get() && self.partial.len() > 1 {
            let (gfid, postponed) = self.partial.pop_last()?;
            (self.until, self.names) = (Some(gfid), self.names - postponed.places.len());
        }
        None
    }

    /// Returns the files whose names changed during the walk. Afterwards `is_repeating` says whether to walk again.
    pub fn end_walk(&mut self) -> Vec<Candidate> {
        std::mem::replace(self, Links { from: self.until, ..Links::default() }).partial.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::attr::Kind;
    use brickfs_common::ids::SetId;
    use brickfs_records::effect::Place;

    #[test]
    fn repeated_walks_collect_every_file_within_the_memory_limit() {
        let (mut links, mut complete) = (Links::default(), Vec::new());
        while complete.is_empty() || links.is_repeating() {
            for (dir, file) in (0..3).flat_map(|dir| (0..9).map(move |file| (dir, file * 4 % 9))) {
                let (gfid, places) = (Gfid([file; 16]), vec![Place { parent: [dir; 16], name: vec![file] }]);
                let what = Candidate { gfid, kind: Kind::File, places, amount: Default::default(), to: SetId(1) };
                complete.extend(links.add(what, 3).map(|what| (what.gfid.0[0], what.places.len())));
                assert!(links.names <= NAMES_MAX.get());
            }
            assert!(links.end_walk().is_empty());
        }
        complete.sort_unstable();
        assert_eq!(complete, Vec::from_iter((0..9).map(|file| (file, 3))));
    }
}
