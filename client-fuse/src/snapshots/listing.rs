//! Lists a directory of a snapshot. The directory never changes, so nothing is kept between two requests of the kernel: each
//! asks all sets for a page after its offset. Offsets are those of the live volume: a cookie, plus an ordinal among equal ones.

use super::pool::Pool;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, ObjectRef};
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::layout::slots::COOKIE_ORDINAL_BITS;
use brickfs_common::snapshot::queries::HAS_OMISSIONS;
use futures::future::join_all;
use std::sync::Arc;

/// Entries in the pages of all sets together, which is a little more than a reply to the kernel takes.
const ENTRIES: usize = 256;
const SET_ENTRIES_MIN: usize = 32;

/// The entries of one set, and whether they are its last.
type Page = (SetId, Vec<DirEntry>, bool);
/// An entry with its offset and its home.
pub type Placed = (u64, SetId, DirEntry);

/// The next entries after an offset. Only the end of the directory has none. That is an error if damaged names were left
/// out, so that a restore does not pass for complete.
pub async fn read(
    pool: &Arc<Pool>,
    caller: Caller,
    (snapshot, directory): (VolumeId, ObjectRef),
    (offset, plus): (u64, bool),
) -> Result<Vec<Placed>, Errno> {
    let sets: Vec<SetId> = pool.volume(snapshot, caller).await?.map().sets_in_use().collect();
    let limit = (ENTRIES / sets.len().max(1)).max(SET_ENTRIES_MIN) as u32;
    let after = (offset >> COOKIE_ORDINAL_BITS << COOKIE_ORDINAL_BITS).saturating_sub(1);
    let read_page = |set: SetId| async move {
        let reply = pool.call((snapshot, Some(set)), caller, Fop::ReadDir { directory, after, limit, plus }).await?;
        match reply.result? {
            Answer::Entries { entries, end } => Ok(((set, entries, end), reply.others == HAS_OMISSIONS)),
            _ => Err(Errno::EIO),
        }
    };
    let pages = join_all(sets.into_iter().map(read_page)).await.into_iter();
    let (pages, omissions): (Vec<Page>, Vec<bool>) = pages.collect::<Result<_, _>>()?;
    let entries = merge(pages, offset)?;
    if entries.is_empty() && omissions.contains(&true) { Err(Errno::EIO) } else { Ok(entries) }
}

/// Merges pages up to the first point at which a set may have more. A page ends between two cookies.
fn merge(pages: Vec<Page>, offset: u64) -> Result<Vec<Placed>, Errno> {
    let unfinished = pages.iter().filter(|(_, _, is_last)| !is_last);
    let horizon = unfinished.map(|(_, entries, _)| entries.last().map_or(0, |entry| entry.cookie)).min();
    let all = pages.into_iter().flat_map(|(set, entries, _)| entries.into_iter().map(move |it| (it.cookie, set, it)));
    let mut placed: Vec<Placed> = all.filter(|(cookie, ..)| horizon.is_none_or(|last| *cookie <= last)).collect();
    placed.sort_unstable_by(|(_, _, a), (_, _, b)| (a.cookie, a.name.as_bytes()).cmp(&(b.cookie, b.name.as_bytes())));
    for group in placed.chunk_by_mut(|a, b| a.2.cookie == b.2.cookie) {
        group.iter_mut().zip(0..).for_each(|(entry, ordinal)| entry.0 += ordinal);
    }
    placed.retain(|entry| entry.0 > offset);
    // An empty reply would end the listing early.
    if placed.is_empty() && horizon.is_some() { Err(Errno::EIO) } else { Ok(placed) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::attr::Kind;
    use brickfs_common::ids::Gfid;
    use brickfs_common::name::Name;

    #[test]
    fn pages_are_merged_as_far_as_all_sets_have_answered() {
        let cookie = |number: u64| number << COOKIE_ORDINAL_BITS;
        let entry = |(number, name): (u64, &'static str)| {
            let name = Name::new(name).unwrap();
            DirEntry { name, cookie: cookie(number), gfid: Gfid::ROOT, kind: Kind::File, attr: None }
        };
        let listed = |offset, is_last| {
            let first = (SetId(0), [(5, "b"), (6, "c")].map(entry).into(), is_last);
            let second = (SetId(1), [(5, "a"), (7, "d")].map(entry).into(), true);
            merge(vec![first, second], offset).map(|all| all.iter().map(|it| it.2.name.to_string()).collect::<String>())
        };
        assert_eq!(listed(0, true).unwrap(), "abcd");
        assert_eq!(listed(0, false).unwrap(), "abc");
        assert_eq!(listed(cookie(5), true).unwrap(), "bcd");
        assert_eq!(listed(cookie(5) + 1, true).unwrap(), "cd");
        assert_eq!(listed(cookie(7), true).unwrap(), "");
        assert_eq!(listed(cookie(6), false), Err(Errno::EIO));
    }
}
