//! Lists directories in the order of their cookies. That order depends only on the names, so two directories can be compared
//! page by page, whatever their size.

use super::files::{FileResult, Files};
use anyhow::Context as _;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::name::Name;
use brickfs_common::stripes::is_partial;
use std::cmp::Ordering;
use std::collections::VecDeque;

/// How many entries all sets together are asked for at once, and the least for one set.
const PAGE_ENTRIES: usize = 2_048;
const SET_ENTRIES_MIN: usize = 64;

/// What one set has listed and nobody has taken yet.
struct Source {
    set: SetId,
    entries: VecDeque<DirEntry>,
    /// The cookie that the next page follows; `None` at the end.
    after: Option<u64>,
}

/// One directory. While files move between sets, it can miss a name.
pub struct Listing<'a> {
    files: &'a Files,
    directory: ObjectRef,
    sources: Vec<Source>,
}

impl<'a> Listing<'a> {
    /// Starts at the first name whose cookie is at least `from`.
    pub fn new(files: &'a Files, directory: ObjectRef, from: u64) -> Listing<'a> {
        let source = |set| Source { set, entries: VecDeque::new(), after: Some(from.saturating_sub(1)) };
        Listing { files, directory, sources: files.map().sets_in_use().map(source).collect() }
    }

    /// The cookie and name of the next entry.
    fn peek(&mut self) -> FileResult<Option<(u64, Name)>> {
        let (directory, limit) =
            (self.directory, (PAGE_ENTRIES / self.sources.len().max(1)).max(SET_ENTRIES_MIN) as u32);
        loop {
            let is_dry = |source: &&mut Source| source.entries.is_empty() && source.after.is_some();
            let dry: Vec<&mut Source> = self.sources.iter_mut().filter(is_dry).collect();
            if dry.is_empty() {
                break;
            }
            let page = |after: Option<u64>| Fop::ReadDir { directory, after: after.unwrap_or(0), limit, plus: true };
            let replies = self.files.call_all(dry.iter().map(|source| (Some(source.set), page(source.after))));
            for (source, reply) in dry.into_iter().zip(replies) {
                match reply?.result {
                    Ok(Answer::Entries { entries, end }) if end || !entries.is_empty() => {
                        source.after = entries.last().map(|entry| entry.cookie).filter(|_| !end);
                        source.entries = entries.into();
                    }
                    _ => return Err(self.files.error(Errno::EPROTO)),
                }
            }
        }
        let firsts = self.sources.iter().filter_map(|source| source.entries.front());
        Ok(firsts.map(|entry| (entry.cookie, &entry.name)).min().map(|(cookie, name)| (cookie, name.clone())))
    }

    /// Takes the entry that `peek` has named.
    fn take(&mut self, name: &Name) -> FileResult<Attr> {
        let mut attr = None;
        for source in &mut self.sources {
            if source.entries.front().is_some_and(|entry| entry.name == *name) {
                attr = attr.or(source.entries.pop_front().and_then(|entry| entry.attr));
            }
        }
        match attr.filter(|attr| !is_partial(attr)) {
            Some(attr) => Ok(attr),
            None => self.files.lookup(self.directory, name)?.ok_or_else(|| self.files.error(Errno::ENOENT)),
        }
    }

    /// The next name and its attributes.
    pub fn next(&mut self) -> FileResult<Option<(Name, Attr)>> {
        self.peek()?.map(|(_, name)| self.take(&name).map(|attr| (name, attr))).transpose()
    }
}

/// A name in one or both of two directories.
pub struct Entry {
    /// Its place in the listing.
    pub cookie: u64,
    /// The name.
    pub name: Name,
    /// What it is in the earlier snapshot, or on the target.
    pub before: Option<Attr>,
    /// What it is in the new snapshot.
    pub after: Option<Attr>,
}

/// The next name of two directories. A directory that does not exist counts as empty.
pub fn next_of_both(
    before: &mut Option<Listing<'_>>,
    after: &mut Option<Listing<'_>>,
) -> anyhow::Result<Option<Entry>> {
    let peek = |listing: &mut Option<Listing<'_>>| listing.as_mut().map_or(Ok(None), Listing::peek);
    let (order, (cookie, name)) = match (peek(before)?, peek(after)?) {
        (None, None) => return Ok(None),
        (Some(left), None) => (Ordering::Less, left),
        (None, Some(right)) => (Ordering::Greater, right),
        (Some(left), Some(right)) => (left.cmp(&right), left.min(right)),
    };
    let take = |listing: &mut Option<Listing<'_>>, is_there: bool| {
        let attr = listing.as_mut().filter(|_| is_there).map(|listing| listing.take(&name)).transpose();
        attr.with_context(|| format!("entry '{name}'"))
    };
    // A listing leaves out a name whose metadata is damaged. Its lookup fails, so its good copy is not taken for deleted.
    if let Some(Listing { files, directory, .. }) = after.as_ref().filter(|_| order.is_lt()) {
        let found =
            files.lookup(*directory, &name).and_then(|found| found.map_or(Ok(()), |_| Err(files.error(Errno::EIO))));
        found.with_context(|| format!("entry '{name}'"))?;
    }
    let (before, after) = (take(before, order.is_le())?, take(after, order.is_ge())?);
    Ok(Some(Entry { cookie, name: name.unshared(), before, after }))
}

/// Whether an object is unchanged between two snapshots. Every change of data or extended attributes moves the ctime.
pub fn is_same_version(old: &Attr, new: &Attr) -> bool {
    let version = |it: &Attr| (it.gfid, it.size, it.mtime, it.ctime, it.perm, it.uid, it.gid, it.nlink);
    version(old) == version(new)
}
