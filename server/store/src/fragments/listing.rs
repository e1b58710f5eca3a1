//! Lists the fragments on a brick, sealed or not. A listing can miss a fragment that is being sealed at the same time.

use super::{names, open_dir, open_dot};
use crate::fs::{self, File};
use crate::limit::Limit;
use crate::posix::errno;
use brickfs_coding::FragmentKey;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;

/// A page ends with the file that brings it to so many keys.
const PAGE_KEYS: Limit<usize> = Limit { real: 4096, small: 4 };
/// It also ends after so many buckets, because those of deleted fragments stay behind empty.
const PAGE_BUCKETS: Limit<usize> = Limit { real: 256, small: 3 };

/// One page of the fragments of a set's files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// All fragments of the files before `next`, sorted and without duplicates. There may be none although more pages follow.
    pub keys: Vec<FragmentKey>,
    /// Where the next page begins, unless this is the last one.
    pub next: Option<Gfid>,
}

/// Lists the fragments of a set's files whose gfids are `from` or higher.
pub fn list(brick: &Path, set: SetId, from: Gfid) -> Result<Listing, Errno> {
    let (dot, top) = (open_dot(brick)?, names::top(set));
    let (mut keys, mut buckets) = (Vec::<FragmentKey>::new(), 0);
    for first in entries(&dot, &top, names::parse_level)?.split_off(&from.0[0]) {
        for second in entries(&dot, &format!("{top}/{}", names::level(first)), names::parse_level)? {
            if [first, second] < [from.0[0], from.0[1]] {
                continue;
            }
            let start = Gfid((u128::from(u16::from_be_bytes([first, second])) << 112).to_be_bytes());
            if buckets == PAGE_BUCKETS.get() {
                return Ok(Listing { keys, next: Some(start) });
            }
            buckets += 1;
            for key in keys_in_bucket(&dot, set, &start, |gfid| gfid >= from)? {
                if keys.len() >= PAGE_KEYS.get() && keys.last().is_some_and(|last| last.gfid != key.gfid) {
                    return Ok(Listing { keys, next: Some(key.gfid) });
                }
                keys.push(key);
            }
        }
    }
    Ok(Listing { keys, next: None })
}

/// The fragments of one file, sorted and without duplicates.
pub fn list_file(brick: &Path, set: SetId, gfid: Gfid) -> Result<Vec<FragmentKey>, Errno> {
    Ok(keys_in_bucket(&open_dot(brick)?, set, &gfid, |other| other == gfid)?.into_iter().collect())
}

/// The fragments of the wanted files in the bucket of a gfid.
fn keys_in_bucket(
    dot: &File,
    set: SetId,
    gfid: &Gfid,
    is_wanted: impl Fn(Gfid) -> bool,
) -> Result<BTreeSet<FragmentKey>, Errno> {
    let belongs = |key: &FragmentKey| key.gfid.0[..2] == gfid.0[..2] && is_wanted(key.gfid);
    entries(dot, &names::bucket(set, gfid), |name| names::parse(set, name).filter(belongs))
}

/// The parsed names in a directory, which may be absent. BrickFS has not created the names that do not parse, and ignores them.
fn entries<T: Ord>(dot: &File, path: &str, parse: impl Fn(&str) -> Option<T>) -> Result<BTreeSet<T>, Errno> {
    let mut parsed = BTreeSet::new();
    if let Some(dir) = open_dir(dot, path)? {
        for entry in fs::entries(dir).map_err(errno)? {
            parsed.extend(str::from_utf8(&entry.map_err(errno)?.name).ok().and_then(&parse));
        }
    }
    Ok(parsed)
}
