//! Decides when a directory is listed once more, for the attributes that its first listing did not bring.
//!
//! The kernel asks for attributes only at the start of a directory, and extended attributes come only once a program has asked
//! for some. So `rsync` in a large directory, or `ls -l` after `ls`, would otherwise pay a round trip for each name.

/// A rename looks up two names.
const FIRST_MISSES: u32 = 3;
/// Another attempt needs twice as many misses as the last one, and these.
const FURTHER_MISSES: u32 = 256;
/// Each miss lets the listing go on for so many entries.
const ENTRIES_PER_MISS: usize = 64;

/// The requests about one directory's entries that the cache could not answer.
#[derive(Default)]
pub struct Details {
    misses: u32,
    /// The misses at the start of the last listing.
    listed_at: Option<u32>,
    is_listing: bool,
}

impl Details {
    /// Counts a miss. Returns whether a listing starts.
    pub fn miss(&mut self, may_list: bool) -> bool {
        self.misses = self.misses.saturating_add(1);
        let needed =
            self.listed_at.map_or(FIRST_MISSES, |misses| misses.saturating_mul(2).saturating_add(FURTHER_MISSES));
        let starts = may_list && !self.is_listing && self.misses >= needed;
        if starts {
            (self.listed_at, self.is_listing) = (Some(self.misses), true);
        }
        starts
    }

    pub fn finish(&mut self) {
        self.is_listing = false;
    }

    /// The entries that the misses have earned beyond those of any listing.
    pub fn extra_entries(&self) -> usize {
        ENTRIES_PER_MISS * self.misses as usize
    }
}
