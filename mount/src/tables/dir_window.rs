//! Lists a range of a directory while a rebalance moves its entries from one set to another.
//!
//! One page from each set can miss an entry: the destination answers before the move, and the source after it. So every
//! set is asked twice for the same range, the second time after all have answered once. A name moves at most once in a
//! run. If the source lacked it in the first round, the destination has it in the second.

use brickfs_common::fop::DirEntry;
use std::collections::BTreeMap;

/// The entries of a range in their order, each with its set, and the range's last cookie unless the directory ends there.
pub type Closed = (Vec<(usize, DirEntry)>, Option<u64>);

/// The pages of both rounds.
#[derive(Default)]
pub struct Window {
    pages: usize,
    /// A later page replaces what an earlier one said of a name.
    entries: BTreeMap<(u64, Vec<u8>), (usize, DirEntry)>,
    /// Every page reaches at least this far.
    last_cookie: Option<u64>,
}

impl Window {
    /// Whether some of `sets` sets have not answered once.
    pub fn is_first_round(&self, sets: usize) -> bool {
        self.pages < sets
    }

    /// Takes the page of a set. With `end`, no entry follows it.
    pub fn add(&mut self, set: usize, entries: Vec<DirEntry>, end: bool) {
        self.pages += 1;
        if let Some(last) = entries.last().filter(|_| !end) {
            self.last_cookie = Some(self.last_cookie.map_or(last.cookie, |known| known.min(last.cookie)));
        }
        self.entries.extend(entries.into_iter().map(|it| ((it.cookie, it.name.as_bytes().to_vec()), (set, it))));
    }

    /// What both rounds have shown, once they are complete.
    pub fn close(&mut self, sets: usize) -> Option<Closed> {
        if self.pages < 2 * sets {
            return None;
        }
        let Window { entries, last_cookie, .. } = std::mem::take(self);
        let is_covered = |(_, entry): &(usize, DirEntry)| last_cookie.is_none_or(|last| entry.cookie <= last);
        Some((entries.into_values().take_while(is_covered).collect(), last_cookie))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::attr::Kind;
    use brickfs_common::ids::Gfid;
    use brickfs_common::name::Name;

    fn page(cookies: &[u64]) -> Vec<DirEntry> {
        let name = |cookie: u64| Name::new(cookie.to_string().into_bytes()).unwrap();
        let entry = |&cookie| DirEntry { name: name(cookie), cookie, gfid: Gfid::ROOT, kind: Kind::File, attr: None };
        cookies.iter().map(entry).collect()
    }

    /// Sets and cookies.
    type Listed = Vec<(usize, u64)>;

    fn close(window: &mut Window) -> Option<(Listed, Option<u64>)> {
        window.close(2).map(|(entries, last)| (entries.iter().map(|(set, it)| (*set, it.cookie)).collect(), last))
    }

    #[test]
    fn an_entry_that_moves_between_two_pages_is_listed_once_with_its_new_home() {
        let mut window = Window::default();
        // 10 moves to set 1 between the pages of the first round, and 20 between the rounds.
        window.add(1, page(&[]), true);
        window.add(0, page(&[20, 30]), true);
        assert_eq!(close(&mut window), None);
        window.add(1, page(&[10, 20]), true);
        window.add(0, page(&[30]), true);
        assert_eq!(close(&mut window), Some((vec![(1, 10), (1, 20), (0, 30)], None)));
    }

    #[test]
    fn the_range_ends_with_the_shortest_page() {
        let mut window = Window::default();
        for _ in 0..2 {
            window.add(0, page(&[10, 20]), false);
            window.add(1, page(&[15, 40]), false);
        }
        assert_eq!(close(&mut window), Some((vec![(0, 10), (1, 15), (0, 20)], Some(20))));
    }
}
