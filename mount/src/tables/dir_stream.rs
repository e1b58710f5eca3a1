//! An open directory's entries: the sorted pages of all sets, merged by (cookie, name). The offsets that the kernel gets
//! are cookies plus an ordinal among equal ones, so that a listing can continue anywhere, also after a restart.
//!
//! The stream decides which pages to request and does no I/O. Each set has at most one request in flight, because a page
//! starts where the previous one ended. Pages grow, and are requested ahead, once the program reads on.

use super::dir_window::Window;
use crate::tables::Asked;
use brickfs_common::errno::Errno;
use brickfs_common::fop::DirEntry;
use brickfs_common::ids::SetId;
use brickfs_common::layout::slots::COOKIE_ORDINAL_BITS;
use std::collections::VecDeque;

/// Offsets of the two entries that every directory has.
pub const DOT: u64 = 1;
/// See `DOT`.
pub const DOT_DOT: u64 = 2;

/// Entries in the first pages of all sets together. Each further page is twice as large.
const FIRST_PAGES_ENTRIES: usize = 1024;
/// The same after `refetch`: about one reply to the kernel, since the next reply may have to fetch them again too.
const REFETCHED_ENTRIES: usize = 256;
/// Entries in later pages of all sets together, at most. Less than twice as many are buffered.
const PAGES_ENTRIES_MAX: usize = 16384;
/// Limits of the entries that one set is asked for.
const PAGE_ENTRIES_MIN: usize = 64;
const PAGE_ENTRIES_MAX: usize = 4096;

/// The state of the listing on one set.
#[derive(Default)]
struct Source {
    /// Entries that are not merged yet, each with the time of its request.
    entries: VecDeque<(DirEntry, Asked)>,
    /// While entries move: when the first page of the window was requested.
    window_asked: Option<Asked>,
    last_cookie: u64,
    is_at_end: bool,
    is_in_flight: bool,
    /// A request has failed that nobody waited for. The next one is sent only when its page is needed.
    has_failed: bool,
    /// Entries that the next request asks for.
    limit: usize,
}

impl Source {
    fn is_dry(&self) -> bool {
        self.entries.is_empty() && !self.is_at_end
    }
}

/// A page to request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageRequest {
    /// The set to ask.
    pub set: SetId,
    /// The cookie after which the page starts.
    pub after: u64,
    /// Most entries.
    pub limit: u32,
    /// `DirStream::restarts` at the time of the request.
    restarts: u64,
}

/// A place in the stream.
#[derive(Clone, Copy, Default)]
struct Cursor {
    /// Offset of the last entry given out.
    position: u64,
    /// Cookie of the last entry, and its ordinal among equal ones.
    group: u64,
    ordinal: u64,
}

/// The sets that a listing has to ask, as one generation of the layout has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sources {
    /// How many there are.
    pub count: usize,
    /// Pages of different generations are never merged.
    pub generation: u64,
    /// Entries may be moving from one set to another, see `dir_window`.
    pub is_moving: bool,
}

impl Sources {
    /// The sets of a volume that has never been resized.
    pub fn fixed(count: usize) -> Sources {
        Sources { count, generation: 1, is_moving: false }
    }
}

/// The merged stream of one open directory.
pub struct DirStream {
    asks: Sources,
    /// The pages that are being collected while entries move.
    window: Window,
    sources: Vec<Source>,
    cursor: Cursor,
    /// The entries of the last reply, each with the place before it and its source. The kernel drops those that do not
    /// fit into the program's buffer, and asks for them again.
    given: Vec<(Cursor, usize, (DirEntry, Asked))>,
    /// Replies to requests from before the last restart are ignored.
    restarts: u64,
    error: Option<Errno>,
}

/// What to do next.
pub enum Next<'a> {
    /// Give this entry to the kernel, then `advance`.
    Entry(Listed<'a>),
    /// A page is missing: send `requests`, and wait for the replies.
    Wait,
    /// No entry follows.
    End,
    /// A set failed: what follows is unknown (PROTOCOL 34).
    Failed(Errno),
}

/// One entry of the stream.
pub struct Listed<'a> {
    /// Where the listing goes on after it.
    pub offset: u64,
    /// The entry.
    pub entry: &'a DirEntry,
    /// The set that listed it, the home of its object.
    pub home: SetId,
    /// When its page was asked for.
    pub asked: Asked,
}

impl DirStream {
    /// A stream at the start.
    pub fn new(set_count: usize) -> DirStream {
        let mut stream = DirStream {
            asks: Sources::fixed(set_count),
            window: Window::default(),
            sources: (0..set_count).map(|_| Source::default()).collect(),
            cursor: Cursor { position: DOT_DOT, ..Cursor::default() },
            given: Vec::new(),
            restarts: 0,
            error: None,
        };
        stream.restart();
        stream
    }

    /// Starts a reply that continues after `offset`. Offset 0 reads the directory again.
    pub fn seek(&mut self, offset: u64) {
        let (is_rewound, offset) = (offset == 0, offset.max(DOT_DOT));
        while self.cursor.position > offset
            && let Some((cursor, index, entry)) = self.given.pop()
        {
            self.sources[index].entries.push_front(entry);
            self.cursor = cursor;
        }
        self.given.clear();
        if offset != self.cursor.position || is_rewound {
            self.cursor.position = offset;
            self.restart();
        }
    }

    /// Drops the pages of an earlier generation, and continues from the same position.
    pub fn follow(&mut self, asks: Sources) {
        if std::mem::replace(&mut self.asks, asks) != asks {
            self.sources.resize_with(asks.count, Source::default);
            self.restart();
        }
    }

    /// Drops all pages, and continues from the same position.
    pub fn restart(&mut self) {
        self.restart_with(FIRST_PAGES_ENTRIES);
    }

    /// The same with small pages, to get fresh attributes for one reply.
    pub fn refetch(&mut self) {
        self.restart_with(REFETCHED_ENTRIES);
    }

    fn restart_with(&mut self, entries: usize) {
        // With several sets the pages have some slack, because names are not spread evenly.
        let limit = (entries + entries / 4) / self.sources.len().max(1);
        let limit = limit.min(entries).max(PAGE_ENTRIES_MIN);
        let position = self.cursor.position;
        let before = (position >> COOKIE_ORDINAL_BITS << COOKIE_ORDINAL_BITS).saturating_sub(1);
        self.sources.fill_with(|| Source { last_cookie: before, limit, ..Source::default() });
        (self.window, self.cursor, self.error) = (Window::default(), Cursor { position, ..Cursor::default() }, None);
        self.given.clear();
        self.restarts += 1;
    }

    /// The pages to request now: those that are missing, and with `reads_ahead` those that will be needed next.
    pub fn requests(&mut self, reads_ahead: bool) -> Vec<PageRequest> {
        let is_idle = |source: &Source| source.is_dry() && !source.is_in_flight;
        // While entries move, all sets are asked together, and only after all have answered.
        if self.error.is_some() || (self.asks.is_moving && !self.sources.iter().all(is_idle)) {
            return Vec::new();
        }
        let largest = (PAGES_ENTRIES_MAX / self.sources.len().max(1)).clamp(PAGE_ENTRIES_MIN, PAGE_ENTRIES_MAX);
        let mut requests = Vec::new();
        for (index, source) in self.sources.iter_mut().enumerate() {
            let limit = source.limit;
            let runs_low = reads_ahead && !source.has_failed && source.entries.len() <= limit;
            if !source.is_in_flight && !source.is_at_end && (source.is_dry() || runs_low) {
                (source.is_in_flight, source.limit) = (true, largest.min(2 * limit));
                let (set, after) = (SetId(index as u16), source.last_cookie);
                requests.push(PageRequest { set, after, limit: limit as u32, restarts: self.restarts });
            }
        }
        requests
    }

    /// Takes the reply to a request. An error ends the listing only if a program `is_waiting` and needs the page.
    pub fn page(
        &mut self,
        (request, asked): (PageRequest, Asked),
        page: Result<(Vec<DirEntry>, bool), Errno>,
        is_waiting: bool,
    ) {
        let set = usize::from(request.set.0);
        let Some(source) = self.sources.get_mut(set).filter(|_| request.restarts == self.restarts) else { return };
        (source.is_in_flight, source.has_failed) = (false, page.is_err());
        match page {
            Ok((entries, end)) if self.asks.is_moving => {
                if self.window.is_first_round(self.asks.count) {
                    source.window_asked = Some(asked);
                }
                self.window.add(set, entries, end);
            }
            Ok((entries, end)) => {
                source.last_cookie = entries.last().map_or(source.last_cookie, |entry| entry.cookie);
                source.is_at_end = end;
                source.entries.extend(entries.into_iter().map(|entry| (entry, asked)));
            }
            Err(errno) if self.asks.is_moving || (is_waiting && source.is_dry()) => self.error = Some(errno),
            Err(_) => {}
        }
    }

    /// The next entry, if all sets have one or are at their end.
    pub fn next(&mut self) -> Next<'_> {
        let index = loop {
            if let Some(errno) = self.error {
                return Next::Failed(errno);
            }
            if self.asks.is_moving && self.sources.iter().all(Source::is_dry) {
                if !self.close_window() {
                    return Next::Wait;
                }
                continue;
            }
            if !self.asks.is_moving && self.sources.iter().any(Source::is_dry) {
                return Next::Wait;
            }
            let Some(index) = self.first() else { return Next::End };
            if self.offset_of(index) > self.cursor.position {
                break index;
            }
            self.pass(index);
        };
        let offset = self.offset_of(index);
        let Some((entry, asked)) = self.sources[index].entries.front() else { return Next::End };
        Next::Entry(Listed { offset, entry, home: SetId(index as u16), asked: *asked })
    }

    /// Hands the window's entries to their sources, if both of its rounds are complete.
    fn close_window(&mut self) -> bool {
        let Some((entries, last_cookie)) = self.window.close(self.asks.count) else { return false };
        for source in &mut self.sources {
            (source.last_cookie, source.is_at_end) = (last_cookie.unwrap_or(u64::MAX), last_cookie.is_none());
        }
        for (set, entry) in entries {
            let source = &mut self.sources[set];
            source.entries.extend(source.window_asked.map(|asked| (entry, asked)));
        }
        true
    }

    /// The kernel has taken the entry that `next` gave from this set.
    pub fn advance(&mut self, home: SetId) {
        let (index, before) = (usize::from(home.0), self.cursor);
        self.cursor.position = self.offset_of(index);
        let entry = self.pass(index);
        self.given.extend(entry.map(|entry| (before, index, entry)));
    }

    /// The source whose first entry comes first.
    fn first(&self) -> Option<usize> {
        let with_entries = self.sources.iter().enumerate().filter_map(|(i, s)| Some((i, &s.entries.front()?.0)));
        with_entries.min_by(|(_, a), (_, b)| key(a).cmp(&key(b))).map(|(index, _)| index)
    }

    fn offset_of(&self, index: usize) -> u64 {
        match self.sources[index].entries.front() {
            Some((entry, _)) if entry.cookie == self.cursor.group => entry.cookie + self.cursor.ordinal + 1,
            Some((entry, _)) => entry.cookie,
            None => 0,
        }
    }

    fn pass(&mut self, index: usize) -> Option<(DirEntry, Asked)> {
        let (entry, asked) = self.sources[index].entries.pop_front()?;
        if entry.cookie == self.cursor.group {
            self.cursor.ordinal += 1;
        } else {
            (self.cursor.group, self.cursor.ordinal) = (entry.cookie, 0);
        }
        Some((entry, asked))
    }
}

fn key(entry: &DirEntry) -> (u64, &[u8]) {
    (entry.cookie, entry.name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Tables;
    use brickfs_common::attr::Kind;
    use brickfs_common::fop::ObjectRef;
    use brickfs_common::ids::Gfid;
    use brickfs_common::name::Name;
    use std::time::Instant;

    fn entry(cookie: u64, name: &str) -> DirEntry {
        let name = Name::new(name.as_bytes().to_vec()).unwrap();
        DirEntry { name, cookie: cookie << COOKIE_ORDINAL_BITS, gfid: Gfid::ROOT, kind: Kind::File, attr: None }
    }

    fn names(stream: &mut DirStream) -> Vec<(u64, String)> {
        let mut got = Vec::new();
        while let Next::Entry(listed) = stream.next() {
            got.push((listed.offset, listed.entry.name.to_string()));
            let home = listed.home;
            stream.advance(home);
        }
        got
    }

    fn now() -> Asked {
        let root = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
        Tables::new(root, crate::consistency::Consistency::Strict).asked(Instant::now())
    }

    fn fill(stream: &mut DirStream) {
        let requests = stream.requests(false);
        stream.page((requests[0], now()), Ok((vec![entry(5, "a"), entry(7, "c")], true)), true);
        stream.page((requests[1], now()), Ok((vec![entry(5, "b"), entry(6, "d")], true)), true);
    }

    #[test] // PROTOCOL 34
    fn sets_are_merged_and_equal_cookies_get_ordinals() {
        let mut stream = DirStream::new(2);
        assert!(matches!(stream.next(), Next::Wait));
        fill(&mut stream);
        let all = names(&mut stream);
        assert_eq!(all.iter().map(|e| e.1.as_str()).collect::<Vec<_>>(), ["a", "b", "d", "c"]);
        assert!(all.windows(2).all(|w| w[0].0 < w[1].0));
        for (index, (offset, _)) in all.iter().enumerate() {
            let mut again = DirStream::new(2);
            again.seek(*offset);
            fill(&mut again);
            assert_eq!(names(&mut again), all[index + 1..], "after offset {offset}");
        }
    }

    #[test]
    fn an_entry_that_was_not_taken_comes_again() {
        let mut stream = DirStream::new(2);
        fill(&mut stream);
        for _ in 0..2 {
            assert!(matches!(stream.next(), Next::Entry(listed) if listed.entry.name.as_bytes() == b"a"));
        }
        stream.advance(SetId(0));
        assert!(matches!(stream.next(), Next::Entry(listed) if listed.home == SetId(1)));
        stream.seek(0);
        assert_eq!(stream.requests(false).len(), 2);
    }

    #[test]
    fn entries_that_the_kernel_has_dropped_are_repeated_without_a_request() {
        for kept in 0..4 {
            let mut stream = DirStream::new(2);
            fill(&mut stream);
            let all = names(&mut stream);
            stream.seek(all[kept].0);
            assert_eq!(stream.requests(true), []);
            assert_eq!(names(&mut stream), all[kept + 1..]);
        }
    }

    #[test]
    fn a_page_from_before_a_restart_is_ignored() {
        let mut stream = DirStream::new(1);
        let old = stream.requests(false)[0];
        stream.seek(0);
        stream.page((old, now()), Ok((vec![entry(5, "a")], true)), true);
        assert!(matches!(stream.next(), Next::Wait));
    }

    #[test]
    fn read_ahead_is_limited_and_a_failed_page_is_requested_again_when_it_is_needed() {
        let (mut stream, mut cookies) = (DirStream::new(1), 1..);
        while let Some(request) = stream.requests(true).pop() {
            assert_eq!(stream.requests(true), [], "one request is in flight");
            let entries = cookies.by_ref().take(request.limit as usize).map(|cookie| entry(cookie, "a"));
            stream.page((request, now()), Ok((entries.collect(), false)), false);
        }
        let buffered = stream.sources[0].entries.len();
        assert!(buffered > FIRST_PAGES_ENTRIES && buffered <= 2 * PAGE_ENTRIES_MAX, "{buffered}");
        stream.sources[0].entries.truncate(1);
        let ahead = stream.requests(true)[0];
        stream.page((ahead, now()), Err(Errno::EINTR), false);
        assert_eq!((stream.requests(true), names(&mut stream).len()), (vec![], 1));
        assert_eq!(stream.requests(false), [ahead]);
    }

    #[test]
    fn a_set_that_fails_is_never_a_shorter_list() {
        let mut stream = DirStream::new(2);
        let requests = stream.requests(false);
        stream.page((requests[0], now()), Ok((vec![entry(5, "a")], true)), true);
        stream.page((requests[1], now()), Err(Errno::EIO), true);
        assert!(matches!(stream.next(), Next::Failed(Errno::EIO)));
    }
}
