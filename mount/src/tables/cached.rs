//! Whether what the kernel has cached of an open file is to be dropped at an open or a lock. No I/O.
//!
//! It is if others may have changed the file, and no more often, for a drop does harm beside other programs:
//!
//! - The kernel lets go of a page before it sends what was written to it. A read may overtake the write and bring the old page
//!   back, to be read again, and written back if it is mapped.
//! - It throws away attributes that are on their way, and who has asked for them goes on with the old size.
//!
//! So a drop beside a writer may itself leave a wrong page. So may a write behind an end that the kernel believes in and that
//! is not the file's any more: it fills the gap with zeros. From then on the file is in doubt, and is dropped after own writes, too.

use super::versions::Version;
use crate::cache::LeaseId;
use serde::{Deserialize, Serialize};

/// What the home of a file has said of it at an open or a lock.
#[derive(Clone, Copy, Default)]
pub struct Heard {
    /// `FopReply::others`; 0 if it is not known.
    pub others: u64,
    /// Its size is the one that the kernel has.
    pub is_size_told: bool,
    /// Its version, if its pages may be kept across opens.
    pub version: Option<Version>,
}

impl Heard {
    /// The lease that covered it.
    pub fn lease(&self) -> Option<LeaseId> {
        self.version?.asked.lease
    }
}

/// The size that the kernel has of a file, in bytes. It throws attributes away that are on their way beside a drop or a write, and
/// does not say so: that a file has grown it surely knows from writes and truncations alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KernelSize {
    /// What it was told last.
    pub told: u64,
    /// What it has at least.
    pub least: u64,
}

impl KernelSize {
    /// It is told attributes.
    pub fn tell(&mut self, size: u64) {
        (self.told, self.least) = (size, self.least.min(size));
    }

    /// It takes the file to reach so far at least.
    pub fn reach(&mut self, end: u64) {
        (self.told, self.least) = (self.told.max(end), self.least.max(end));
    }

    /// It has kept what it was told last.
    pub fn trust(&mut self) {
        self.least = self.told;
    }

    /// Whether it surely is this one.
    pub fn is(self, size: u64) -> bool {
        (self.told, self.least) == (size, size)
    }
}

/// What is to be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stale {
    Nothing,
    Attributes,
    All,
}

/// A file with descriptors that go through the kernel's pages.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Cached {
    /// How many.
    pub opens: u32,
    /// Through one of them, since the first was opened.
    pub is_written: bool,
    /// `FopReply::others` from before its pages were dropped last; 0 if it is not known.
    others: u64,
    /// A lease during which the pages were current. An open under a lease does not learn `others`.
    #[serde(skip)]
    lease: Option<LeaseId>,
    /// An open drops the pages alone.
    has_old_attributes: bool,
    /// See the file's head.
    pub is_in_doubt: bool,
    /// By this mount in any way, since the last drop began.
    is_changed: bool,
}

impl Cached {
    /// The first open is about to drop the pages, or has found them current.
    pub fn new(heard @ Heard { others, is_size_told, .. }: Heard) -> Cached {
        Cached {
            opens: 0,
            is_written: false,
            others,
            lease: heard.lease(),
            has_old_attributes: true,
            is_in_doubt: !is_size_told,
            is_changed: false,
        }
    }

    /// Takes the change counter from a reply, if a lease proves that nobody else has changed the file since its first open.
    /// Takes the lease if the counter proves that.
    pub fn confirm(&mut self, heard: Heard) {
        if self.others == 0 && self.is_covered_by(heard.lease()) {
            self.others = heard.others;
        } else if self.has_counter() && self.others == heard.others {
            self.lease = heard.lease().or(self.lease);
        }
    }

    /// Whether the pages are current for as long as this lease lasts.
    pub fn is_covered_by(&self, lease: Option<LeaseId>) -> bool {
        lease.is_some() && lease == self.lease
    }

    /// Whether the change counter of the pages is known.
    pub fn has_counter(&self) -> bool {
        self.others != 0
    }

    /// Whether a reply shows that another mount may have changed the file since its pages were dropped.
    pub fn is_outdated_by(&self, heard: Heard) -> bool {
        heard.others != 0 && heard.others != self.others
    }

    /// This mount changes its contents.
    pub fn change(&mut self, is_through_pages: bool) {
        (self.is_changed, self.is_written) = (true, self.is_written || is_through_pages);
    }

    /// Its pages were dropped for another reason, as after a write that has failed.
    pub fn dropped_unasked(&mut self) {
        if self.is_written {
            (self.is_in_doubt, self.is_changed) = (true, true);
        }
    }

    /// What may be wrong, by what was heard.
    pub fn stale(&self, heard: Heard) -> Stale {
        if heard.others == 0 || heard.others != self.others || self.is_in_doubt && self.is_changed {
            return Stale::All;
        }
        if self.has_old_attributes { Stale::Attributes } else { Stale::Nothing }
    }

    /// The same, and it is dropped now; one drop at a time.
    pub fn begin_drop(&mut self, heard: Heard) -> Stale {
        let stale = self.stale(heard);
        if stale == Stale::All {
            (self.others, self.lease, self.is_changed) = (0, None, false);
        }
        stale
    }

    /// That drop is done.
    pub fn end_drop(&mut self, heard: Heard, dropped: Stale) {
        self.has_old_attributes &= dropped == Stale::Nothing;
        if dropped == Stale::All {
            (self.others, self.is_in_doubt) = (heard.others, self.is_written || !heard.is_size_told);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(others: u64) -> Heard {
        Heard { others, is_size_told: true, version: None }
    }

    fn refresh(file: &mut Cached, heard: Heard) -> Stale {
        let stale = file.begin_drop(heard);
        assert_eq!(file.stale(heard), stale, "nobody goes on before it is done");
        file.end_drop(heard, stale);
        stale
    }

    #[test]
    fn own_writes_drop_nothing_until_a_drop_has_run_beside_them() {
        let mut file = Cached::new(heard(1));
        file.change(true);
        assert_eq!([1, 1].map(|others| refresh(&mut file, heard(others))), [Stale::Attributes, Stale::Nothing]);
        file.change(true);
        let stale = [1, 3, 3].map(|others| refresh(&mut file, heard(others)));
        assert_eq!(stale, [Stale::Nothing, Stale::All, Stale::Nothing]);
        file.change(true);
        assert_eq!([3, 3].map(|others| refresh(&mut file, heard(others))), [Stale::All, Stale::Nothing]);
    }

    #[test]
    fn a_change_beside_an_end_that_has_moved_is_not_kept() {
        let mut file = Cached::new(heard(1));
        let grown = Heard { others: 3, is_size_told: false, version: None };
        assert_eq!(refresh(&mut file, grown), Stale::All);
        file.change(false);
        assert_eq!(refresh(&mut file, heard(3)), Stale::All);
    }

    #[test]
    fn attributes_may_have_made_a_file_shorter_and_are_not_relied_on_to_make_it_longer() {
        let mut size = KernelSize::default();
        size.reach(100);
        size.tell(200);
        assert!(size.least == 100 && !size.is(100) && !size.is(200));
        size.tell(50);
        assert!(size.is(50));
    }

    #[test]
    fn what_nobody_has_vouched_for_is_dropped() {
        let mut file = Cached::new(Heard::default());
        assert_eq!([0, 0].map(|others| refresh(&mut file, heard(others))), [Stale::All; 2]);
    }
}
