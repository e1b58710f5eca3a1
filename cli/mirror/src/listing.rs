//! Lists directories in the order of their cookies. That order depends only on the names, so two directories can be compared
//! page by page, whatever their size.

use super::files::{FileResult, Files, catch_damage};
use anyhow::Context as _;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::name::Name;
use brickfs_common::snapshot::queries::HAS_OMISSIONS;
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
    has_omissions: bool,
}

impl<'a> Listing<'a> {
    /// Starts at the first name whose cookie is at least `from`.
    pub fn new(files: &'a Files, directory: ObjectRef, from: u64) -> Listing<'a> {
        let source = |set| Source { set, entries: VecDeque::new(), after: Some(from.saturating_sub(1)) };
        Listing { files, directory, sources: files.map().sets_in_use().map(source).collect(), has_omissions: false }
    }

    /// Whether the pages so far have left out a name whose metadata is damaged. Only a snapshot tells.
    pub fn has_omissions(&self) -> bool {
        self.has_omissions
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
                let reply = reply?;
                self.has_omissions |= reply.others == HAS_OMISSIONS;
                match reply.result {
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
    /// Whether `before` is missing because it cannot be read.
    pub is_before_damaged: bool,
    /// The error, if `after` is missing for that reason.
    pub damage: Option<anyhow::Error>,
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
    let before = catch_damage(take(before, order.is_le()))?;
    let after = match after.as_ref().filter(|_| order.is_lt()).map(|listing| (listing.files, listing.directory)) {
        // A listing leaves out a name whose metadata is damaged. Its lookup fails, so its good copy is not taken for deleted.
        Some((files, directory)) => files
            .lookup(directory, &name)
            .and_then(|found| found.map_or(Ok(None), |_| Err(files.error(Errno::EIO))))
            .with_context(|| format!("entry '{name}'")),
        None => take(after, order.is_ge()),
    };
    let (after, damage) = catch_damage(after)?.map_or_else(|error| (None, Some(error)), |attr| (attr, None));
    let is_before_damaged = before.is_err();
    Ok(Some(Entry { cookie, name: name.unshared(), before: before.ok().flatten(), after, is_before_damaged, damage }))
}

/// Whether an object is unchanged between two snapshots. Every change of data or extended attributes moves the ctime.
pub fn is_same_version(old: &Attr, new: &Attr) -> bool {
    let version = |it: &Attr| (it.gfid, it.size, it.mtime, it.ctime, it.perm, it.uid, it.gid, it.nlink);
    version(old) == version(new)
}
