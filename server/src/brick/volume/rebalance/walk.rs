//! Walks the names that are homed on a set, directory by directory in the order of their gfids. The volume's lock is held
//! for a few names at a time. A name that exists throughout the walk is seen once.

use super::Site;
use crate::brick::records::effect::Place;
use crate::brick::set::Stop;
use crate::brick::store::BrickStore;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::elastic::{Amount, LISTED_TEXT_MAX_BYTES};
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Names that are looked at under one hold of the lock.
const NAMES_AT_ONCE: usize = 32;
/// Most directories that a path is shown with.
const SHOWN_DEPTH_MAX: usize = 64;

/// Where a walk goes on: in this directory, or the next one if it is gone, after so many names.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Cursor {
    dir: Gfid,
    passed: u64,
}

impl Cursor {
    /// The start of the brick.
    pub const START: Cursor = Cursor { dir: Gfid([0; 16]), passed: 0 };
}

/// A name, with its object's attributes or the reason why they cannot be read.
pub struct Found {
    pub place: Place,
    pub attr: Result<Attr, Stop>,
}

/// See the file's head.
pub struct Walk {
    cursor: Cursor,
    /// The first byte of the gfids that are listed next.
    bucket: Option<u8>,
    dirs: VecDeque<Gfid>,
    names: VecDeque<Vec<u8>>,
}

impl Walk {
    pub fn from(cursor: Cursor) -> Walk {
        Walk { cursor, bucket: Some(cursor.dir.0[0]), dirs: VecDeque::new(), names: VecDeque::new() }
    }

    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// The next few names, perhaps none; `None` at the end.
    pub fn next(&mut self, site: Site<'_>) -> Result<Option<Vec<Found>>, Stop> {
        if self.names.is_empty() && !self.open_next_dir(site)? {
            return Ok(None);
        }
        let (parent, count) = (self.cursor.dir, self.names.len().min(NAMES_AT_ONCE));
        let found = site.with(|engine, _| {
            let look = |name: &Vec<u8>| {
                let attr =
                    engine.native(&parent, name).transpose()?.and_then(|meta| Ok(engine.store().attr(&meta.gfid)?));
                Some(Found { place: Place { parent: parent.0, name: name.clone() }, attr })
            };
            Ok(self.names.iter().take(count).filter_map(look).collect())
        })?;
        self.names.drain(..count);
        self.cursor.passed += count as u64;
        Ok(Some(found))
    }

    fn open_next_dir(&mut self, site: Site<'_>) -> Result<bool, Stop> {
        while self.dirs.is_empty() {
            let Some(bucket) = self.bucket else { return Ok(false) };
            let mut dirs = dirs_in(site, bucket)?;
            dirs.retain(|dir| *dir >= self.cursor.dir);
            (self.dirs, self.bucket) = (dirs.into(), bucket.checked_add(1));
        }
        let dir = self.dirs[0];
        let mut names = site.with(|engine, _| Ok(engine.store().scan_names(&dir)?))?;
        self.dirs.pop_front();
        names.sort_unstable();
        let passed = if dir == self.cursor.dir { self.cursor.passed } else { 0 };
        (self.cursor, self.names) = (Cursor { dir, passed }, names.into_iter().skip(passed as usize).collect());
        Ok(true)
    }
}

/// The directories and copies of directories whose gfids start with a byte, in ascending order.
pub fn dirs_in(site: Site<'_>, bucket: u8) -> Result<Vec<Gfid>, Stop> {
    let handles = site.with(|engine, _| Ok(engine.store().handles(bucket)?))?;
    let mut dirs: Vec<Gfid> = handles.into_iter().filter_map(|(gfid, is_dir)| is_dir.then_some(gfid)).collect();
    dirs.extend((bucket == Gfid::ROOT.0[0]).then_some(Gfid::ROOT));
    dirs.sort_unstable();
    dirs.dedup();
    Ok(dirs)
}

/// One object with the bytes that it takes. Sparse files count by their data.
pub fn amount_of(attr: &Attr) -> Amount {
    Amount { files: 1, bytes: if attr.kind == Kind::File { attr.blocks.saturating_mul(512) } else { 0 } }
}

/// The path of a name in the volume, for people. A directory that this brick cannot name is shown by its gfid.
pub fn path_of(store: &dyn BrickStore, place: &Place) -> String {
    let (mut parts, mut at) = (vec![printable(&place.name)], place.parent());
    while at != Gfid::ROOT {
        let Some((parent, name)) = store.dir_place(&at).ok().flatten().filter(|_| parts.len() < SHOWN_DEPTH_MAX) else {
            parts.push(format!("<{at}>"));
            break;
        };
        parts.push(printable(&name));
        at = parent;
    }
    let path: String = parts.iter().rev().flat_map(|part| ["/", part]).collect();
    match (path.len().saturating_sub(LISTED_TEXT_MAX_BYTES)..path.len()).find(|at| path.is_char_boundary(*at)) {
        Some(start) if start > 0 => format!("...{}", &path[start..]),
        _ => path,
    }
}

/// A name with its control characters escaped, so that it cannot add a line or steer a terminal.
fn printable(name: &[u8]) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    String::from_utf8_lossy(name).chars().map(escape).collect()
}
