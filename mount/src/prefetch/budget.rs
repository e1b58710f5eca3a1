//! Limits the work that listings on a guess cause for the servers, counted in directory entries.
//!
//! A directory's size is unknown until it is listed. Random lookups in a huge tree look like a walk at first, and each
//! would fetch thousands of entries. With the budget, they cost a small multiple of the lookups themselves.

/// A request takes a server about as long as listing this many entries.
const REQUEST_ENTRIES: i64 = 16;
/// What is used earns this multiple of its cost.
const GAIN: i64 = 2;
const DEBT_MAX: i64 = 8_192;
const IN_FLIGHT_MAX: usize = 32;

#[derive(Default)]
pub struct Budget {
    debt: i64,
    in_flight: usize,
}

impl Budget {
    /// Whether another listing may start.
    pub fn allows(&self) -> bool {
        self.debt < DEBT_MAX && self.in_flight < IN_FLIGHT_MAX
    }

    pub fn start(&mut self) {
        self.in_flight += 1;
    }

    /// Charges a listing, and returns its cost.
    pub fn finish(&mut self, entries: usize, requests: u64) -> i64 {
        let cost = entries as i64 + REQUEST_ENTRIES * requests as i64;
        self.in_flight -= 1;
        self.debt += cost;
        cost
    }

    /// A program has looked up a name, or listed a directory on which so much was `spent`.
    pub fn earn(&mut self, is_miss: bool, spent: i64) {
        let earned = if is_miss { REQUEST_ENTRIES } else { GAIN * (1 + spent) };
        self.debt = (self.debt - earned).max(0);
    }
}
