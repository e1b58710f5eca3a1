//! The walk over a brick that all background jobs use. It needs no lock, each step reads a bounded number of directory
//! entries, and its memory has a limit. Steps wait for the disk, so never make one under the shard's lock.
//!
//! `Walker` lists objects in the order of their gfids, which is the same on all replicas, so a gfid is a position.
//! An object that stays in one `Area` throughout is found exactly once. One that is created or deleted meanwhile, or
//! that loses its last name, may be missed. `Names` and `SortedNames` list a directory.

mod damage;
mod names;
mod replacing;
#[cfg(test)]
mod tests;
mod window;

use super::format::DOT_DIR;
use super::fs::{self, File};
use super::posix::parts::part_path;
use super::posix::{errno, handle_path};
use crate::limit::Limit;
use crate::unreadable::{Gap, is_damage};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
pub(crate) use damage::readable_names;
pub use damage::{Detour, Detours, check_dir_handles, find_detours};
pub use names::{Names, SortedNames, find_dir};
pub use replacing::replace_handle;
use rustix::fs::{AtFlags, OFlags};
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use window::Window;

/// The handle directories that a step reads at most. Each costs a seek or two, and has 1/65,536 of a large brick.
const BUCKETS_PER_STEP: Limit<usize> = Limit { real: 16, small: 4 };

/// Where a brick keeps something under a gfid.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Area {
    /// The handles of everything but directories.
    Files,
    /// The handles of directories and their copies, and the root. A directory may have gone and left its handle.
    Dirs,
    /// Files without a name, and the parts of striped files.
    Orphans,
    /// The directories that have claims.
    Claims,
    /// The records of transactions, whose IDs count as gfids.
    Transactions,
}

impl Area {
    /// The whole brick.
    pub const ALL: &[Area] = &[Area::Files, Area::Dirs, Area::Orphans, Area::Claims, Area::Transactions];
    /// All named objects.
    pub const HANDLES: &[Area] = &[Area::Files, Area::Dirs];
}

/// The areas that are not divided into buckets, with their directories.
const FLAT: [(Area, &str, Gap); 4] = [
    (Area::Orphans, "orphans", Gap::Orphans),
    (Area::Claims, "claims", Gap::Claims),
    (Area::Transactions, "pending", Gap::Transactions),
    (Area::Transactions, "commits", Gap::Transactions),
];

/// An object, with the first of the wanted areas that has it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Found {
    /// The object.
    pub gfid: Gfid,
    /// Where it was found.
    pub area: Area,
}

/// A walk from a position to the end of a brick.
pub struct Walker {
    brick: PathBuf,
    areas: &'static [Area],
    position: Option<Gfid>,
    flat: Window<Found>,
    handles: VecDeque<Found>,
    /// The unread directories `handles/XX`, once they are listed, and the unread buckets of the current one.
    outer: Option<VecDeque<u8>>,
    buckets: VecDeque<[u8; 2]>,
    detours: Option<Arc<Detours>>,
    gaps: BTreeSet<Gap>,
}

impl Walker {
    /// The position before all objects.
    pub const START: Gfid = Gfid([0; 16]);

    /// A walk that begins at `from`. This does not use the disk. Keep the walker between steps, because a new one has to
    /// list all wanted areas other than `Area::HANDLES`.
    pub fn new(brick: &Path, areas: &'static [Area], from: Gfid) -> Walker {
        let (brick, handles, buckets) = (brick.to_owned(), VecDeque::new(), VecDeque::new());
        let (flat, gaps) = (Window::new(), BTreeSet::new());
        Walker { brick, areas, position: Some(from), flat, handles, outer: None, buckets, detours: None, gaps }
    }

    /// From now on, damaged directory blocks are skipped. Those with handles count as having these objects.
    pub fn skip_damage(&mut self, detours: Arc<Detours>) {
        self.detours = Some(detours);
    }

    /// What the damage that it has skipped since the last call may hide.
    pub fn take_gaps(&mut self) -> BTreeSet<Gap> {
        std::mem::take(&mut self.gaps)
    }

    /// Everything below this gfid has been returned. `None` at the end.
    pub fn position(&self) -> Option<Gfid> {
        self.position
    }

    /// The share of all gfids that lies behind the position, which estimates the share of the brick's objects.
    pub fn progress(&self) -> f64 {
        self.position.map_or(1.0, |gfid| u128::from_be_bytes(gfid.0) as f64 / u128::MAX as f64)
    }

    /// Up to `max` further objects. There may be none although the walk has not ended. After an error it can be repeated.
    pub fn step(&mut self, max: usize) -> Result<Vec<Found>, Errno> {
        let Some(from) = self.position else { return Ok(Vec::new()) };
        let dot = File::open(self.brick.join(DOT_DIR))?;
        if !self.flat.is_ready() {
            // A part can move from `orphans` into its bucket, so the buckets have to be read last.
            (self.handles, self.outer, self.buckets) = Default::default();
        }
        if !self.fill_flat(&dot, from)? {
            return Ok(Vec::new());
        }
        let has_all_handles = self.fill_handles(&dot, from, max)?;
        let mut found = Vec::new();
        while self.flat.is_ready() && (has_all_handles || !self.handles.is_empty()) {
            let Some(position) = self.position else { break };
            let root = Some(Found { gfid: Gfid::ROOT, area: Area::Dirs });
            let root = root.filter(|root| root.gfid >= position && self.areas.contains(&root.area));
            let next = [root, self.flat.first().copied(), self.handles.front().copied()].into_iter().flatten().min();
            let Some(next) = next else {
                self.position = None;
                break;
            };
            if found.len() >= max {
                break;
            }
            while self.handles.front().is_some_and(|it| it.gfid == next.gfid) {
                self.handles.pop_front();
            }
            while self.flat.first().is_some_and(|it| it.gfid == next.gfid) {
                self.flat.pop();
            }
            self.position = u128::from_be_bytes(next.gfid.0).checked_add(1).map(|after| Gfid(after.to_be_bytes()));
            found.push(next);
        }
        Ok(found)
    }

    /// Reads the inodes of these objects into the kernel's cache, so that the store does not wait for them under the lock.
    pub fn warm(&self, found: &[Found]) {
        let Ok(dot) = File::open(self.brick.join(DOT_DIR)) else { return };
        for Found { gfid, area } in found {
            let path = match area {
                Area::Files => format!("handles/{}", handle_path(gfid)),
                Area::Orphans => {
                    names::warm(&dot, format!("orphans/{}", gfid.hex()).as_bytes());
                    format!("handles/{}", part_path(gfid))
                }
                Area::Claims => format!("claims/{}", gfid.hex()),
                Area::Dirs => {
                    names::find_dir(&self.brick, &dot, gfid);
                    continue;
                }
                Area::Transactions => continue,
            };
            names::warm(&dot, path.as_bytes());
        }
    }

    /// Returns whether the next object of the flat areas is known.
    fn fill_flat(&mut self, dot: &File, from: Gfid) -> Result<bool, Errno> {
        let wanted = Vec::from_iter(FLAT.into_iter().filter(|(area, ..)| self.areas.contains(area)));
        let open_one = |&(_, name, gap): &(Area, &str, Gap)| {
            let read_all = || list(dot, name)?.try_for_each(|entry| entry.map(drop).map_err(errno));
            if self.detours.is_some() && read_all().is_err_and(is_damage) {
                self.gaps.insert(gap);
                return damage::list_readable(dot, name);
            }
            list(dot, name)
        };
        let open = || wanted.iter().map(open_one).collect();
        self.flat.fill(open, |index, name| {
            let gfid = gfid_in(&name).filter(|gfid| *gfid >= from)?;
            Some(Found { gfid, area: wanted[index].0 })
        })
    }

    /// Reads buckets until it has more than `max` handles. Returns whether no bucket is left.
    fn fill_handles(&mut self, dot: &File, from: Gfid, max: usize) -> Result<bool, Errno> {
        if ![Area::Files, Area::Dirs, Area::Orphans].iter().any(|area| self.areas.contains(area)) {
            return Ok(true);
        }
        let detours = self.detours.as_deref();
        let subdirs = |path: &str, prefix: &[u8], gaps: &mut BTreeSet<Gap>| -> Result<BTreeSet<u8>, Errno> {
            names_in(dot, path).map(numbered).or_else(|error| {
                let named = hidden(detours, prefix, error)?.into_iter().map(|it| it.gfid.0[prefix.len()]);
                gaps.insert(Gap::Parts);
                Ok(named.chain(numbered(readable_names(dot, path)?)).collect())
            })
        };
        let outer = match &mut self.outer {
            Some(outer) => outer,
            unlisted => {
                let all = subdirs("handles", &[], &mut self.gaps)?;
                unlisted.insert(all.into_iter().filter(|first| *first >= from.0[0]).collect())
            }
        };
        for _ in 0..BUCKETS_PER_STEP.get() {
            if self.handles.len() > max {
                break;
            } else if let Some(bucket) = self.buckets.front() {
                let all = read_bucket(dot, *bucket, names_in).or_else(|error| {
                    let mut all = hidden(detours, bucket, error)?;
                    self.gaps.insert(Gap::Parts);
                    all.extend(read_bucket(dot, *bucket, readable_names)?);
                    all.sort_unstable();
                    Ok::<_, Errno>(all)
                });
                self.handles.extend(all?.into_iter().filter(|it| it.gfid >= from && self.areas.contains(&it.area)));
                self.buckets.pop_front();
            } else if let Some(&first) = outer.front() {
                let all = subdirs(&format!("handles/{first:02x}"), &[first], &mut self.gaps)?;
                let all = all.into_iter().map(|second| [first, second]);
                self.buckets = all.filter(|bucket| bucket[..] >= from.0[..2]).collect();
                outer.pop_front();
            }
        }
        Ok(outer.is_empty() && self.buckets.is_empty())
    }
}

/// The objects below a directory of `handles` whose listing has failed. Their gfids begin with `prefix`.
fn hidden(detours: Option<&Detours>, prefix: &[u8], error: Errno) -> Result<Vec<Found>, Errno> {
    let mut first = Walker::START;
    first.0[..prefix.len()].copy_from_slice(prefix);
    let all = detours.filter(|_| is_damage(error)).ok_or(error)?.range(first..);
    let all = all.map(|(gfid, it)| Found { gfid: *gfid, area: if it.is_dir { Area::Dirs } else { Area::Files } });
    Ok(all.take_while(|it| it.gfid.0.starts_with(prefix)).collect())
}

fn list(dir: &File, path: &str) -> Result<fs::Entries, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME;
    fs::open_beneath(dir, path, flags).and_then(fs::entries).map_err(errno)
}

/// The names in a directory of `handles`. One that was deleted since it was listed is empty.
fn names_in(dot: &File, path: &str) -> Result<Vec<Vec<u8>>, Errno> {
    match list(dot, path) {
        Err(Errno::ENOENT) => fs::statat(dot, "handles", AtFlags::empty()).map(|_| Vec::new()).map_err(errno),
        entries => entries?.map(|entry| entry.map(|it| it.name).map_err(errno)).collect(),
    }
}

/// The subdirectories that are named after a byte, in ascending order.
fn numbered(names: Vec<Vec<u8>>) -> BTreeSet<u8> {
    let number = |name: &Vec<u8>| u8::from_str_radix(str::from_utf8(name).ok()?, 16).ok();
    names.iter().filter_map(number).collect()
}

fn read_bucket(
    dot: &File,
    bucket: [u8; 2],
    list: impl Fn(&File, &str) -> Result<Vec<Vec<u8>>, Errno>,
) -> Result<Vec<Found>, Errno> {
    let parse = |name: &Vec<u8>| {
        let gfid = gfid_in(name).filter(|gfid| gfid.0[..2] == bucket)?;
        match &name[32..] {
            b"" => Some(Found { gfid, area: Area::Files }),
            b".p" => Some(Found { gfid, area: Area::Orphans }),
            b".d" => Some(Found { gfid, area: Area::Dirs }),
            _ => None,
        }
    };
    let path = format!("handles/{:02x}/{:02x}", bucket[0], bucket[1]);
    let (names, replaced) = replacing::watch(bucket, || list(dot, &path));
    let mut found: Vec<Found> = names?.iter().filter_map(parse).collect();
    // A handle that cannot be read is listed like any other, so that the caller meets its error.
    let is_here = |gfid: &Gfid| {
        let found = fs::statat(dot, format!("{path}/{}.d", gfid.hex()), AtFlags::SYMLINK_NOFOLLOW);
        !matches!(found, Err(rustix::io::Errno::NOENT))
    };
    found.extend(replaced.into_iter().filter(is_here).map(|gfid| Found { gfid, area: Area::Dirs }));
    found.sort_unstable();
    Ok(found)
}

/// The gfid that a name in `.brickfs` begins with.
fn gfid_in(name: &[u8]) -> Option<Gfid> {
    str::from_utf8(name.get(..32)?).ok()?.parse().ok()
}
