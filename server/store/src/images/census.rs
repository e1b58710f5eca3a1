//! Lists what programs can reach in a sealed image, so that two images of a snapshot can be compared. It opens no store and
//! keeps nothing between steps, so another node can drive it.

use crate::DEPTH_MAX;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::parts::part_path;
use crate::posix::records::read_dir_handle;
use crate::posix::{errno, handle_path, limbo_gfid};
use crate::unreadable::is_damage;
use crate::walker::{Area, Found, Walker};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::META_XATTR;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// A page ends after this time or this many objects.
const STEP_TIME: Duration = Duration::from_millis(250);
const OBJECTS_MAX: usize = 2_048;
const LISTED_AT_ONCE: usize = 16;

/// The objects in a range of gfids. It travels as postcard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// Each reachable object. A directory comes with the number of its names that are not subdirectories.
    objects: BTreeMap<Gfid, u64>,
    /// Where the next page begins.
    pub next: Option<Gfid>,
}

impl Page {
    /// Whether `other`, which begins at the same gfid, has an object or a name more in the range that both cover.
    pub fn lacks_some_of(&self, other: &Page) -> bool {
        let mut shared = other.objects.iter().filter(|(gfid, _)| self.next.is_none_or(|next| **gfid < next));
        shared.any(|(gfid, names)| self.objects.get(gfid) < Some(names))
    }
}

/// Reads the page that begins at `from`.
pub fn page(image: &Path, from: Gfid) -> Result<Page, Errno> {
    let (dot, begun, mut objects) = (File::open(image.join(DOT_DIR))?, Instant::now(), BTreeMap::new());
    let mut walker = Walker::new(image, &[Area::Files, Area::Dirs, Area::Orphans], from);
    while objects.len() < OBJECTS_MAX && walker.position().is_some_and(|at| at == from || begun.elapsed() < STEP_TIME) {
        for Found { gfid, area } in walker.step(LISTED_AT_ONCE)? {
            let probe =
                |path| fs::getxattrat(&dot, format!("handles/{path}").as_bytes(), META_XATTR, &mut []).map(|_| 0);
            let names = match area {
                Area::Dirs => count_names(&dot, gfid),
                Area::Files => probe(handle_path(&gfid)),
                _ => probe(part_path(&gfid)),
            };
            match names {
                Ok(names) => drop(objects.insert(gfid, names)),
                // No program can reach the object, which is what the comparison looks for.
                Err(Sys::NOENT | Sys::LOOP | Sys::INVAL) => {}
                Err(error) if is_damage(errno(error)) => {}
                Err(error) => return Err(errno(error)),
            }
        }
    }
    Ok(Page { objects, next: walker.position() })
}

/// Subdirectories are left out, because equal replicas may keep the copy of a directory in different places.
fn count_names(dot: &File, mut gfid: Gfid) -> Result<u64, Sys> {
    let mut path = Vec::new();
    while gfid != Gfid::ROOT && gfid != limbo_gfid() {
        let handle = fs::readlinkat(dot, format!("handles/{}.d", handle_path(&gfid)))?;
        let (parent, name) = read_dir_handle(&handle).filter(|_| path.len() < DEPTH_MAX).ok_or(Sys::LOOP)?;
        path.push(name);
        gfid = parent;
    }
    let flags = OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
    let top = fs::openat(dot, if gfid == Gfid::ROOT { ".." } else { "limbo" }, flags, Mode::empty())?;
    let dir = path.iter().rev().try_fold(top, |dir, name| fs::open_beneath(&dir, &name[..], flags))?;
    fs::fgetxattr(&dir, META_XATTR, &mut [])?;
    fs::entries(dir)?.try_fold(0, |count, entry| Ok(count + u64::from(!entry?.kind.is_dir())))
}
