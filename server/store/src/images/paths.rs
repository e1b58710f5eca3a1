//! Finds the paths of files in a sealed image by their inode numbers. It opens no store and keeps nothing between steps, so
//! another node can drive it.

use crate::checksums::objects;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::handle_path;
use crate::posix::records::read_dir_handle;
use crate::walker::{Area, Walker, find_dir};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// A step begins no further directory after this time.
const STEP_TIME: Duration = Duration::from_millis(250);
/// No program can open a longer path.
const PATH_BYTES_MAX: usize = 4_096;

/// The result of one step. It travels as postcard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Paths {
    /// Files with one path each.
    pub found: Vec<(Gfid, String)>,
    /// The directory at which to continue, unless nothing more can be found.
    pub next: Option<Gfid>,
}

/// Reads some directories from the gfid `from` on. It skips what cannot be listed.
pub fn search(image: &Path, files: &[Gfid], from: Gfid) -> Result<Paths, Errno> {
    let (dot, begun) = (File::open(image.join(DOT_DIR))?, Instant::now());
    let inode = |gfid: &Gfid| Some((objects::stat(&dot, gfid).ok()??.st_ino, *gfid));
    let mut wanted: BTreeMap<u64, Gfid> = files.iter().filter_map(inode).collect();
    let (mut walker, mut found) = (Walker::new(image, &[Area::Dirs], from), Vec::new());
    while !wanted.is_empty() && walker.position().is_some_and(|at| at == from || begun.elapsed() < STEP_TIME) {
        let Some(dir) = walker.step(1)?.pop().map(|it| it.gfid) else { continue };
        let list =
            |dir: File| fs::open_beneath(&dir, ".", OFlags::DIRECTORY | OFlags::NOATIME).and_then(fs::entries).ok();
        for entry in find_dir(image, &dot, &dir).and_then(list).into_iter().flatten().map_while(Result::ok) {
            found.extend(wanted.remove(&entry.inode).and_then(|file| Some((file, path_of(&dot, dir, &entry.name)?))));
        }
    }
    Ok(Paths { found, next: walker.position().filter(|_| !wanted.is_empty()) })
}

/// With escapes if it is not printable UTF-8.
fn path_of(dot: &File, mut dir: Gfid, name: &[u8]) -> Option<String> {
    let mut path = [b"/", name].concat();
    while dir != Gfid::ROOT {
        let handle = fs::readlinkat(dot, format!("handles/{}.d", handle_path(&dir))).ok()?;
        let (parent, name) = read_dir_handle(&handle).filter(|_| path.len() < PATH_BYTES_MAX)?;
        (dir, path) = (parent, [b"/", &name[..], &path].concat());
    }
    let plain = str::from_utf8(&path).ok().filter(|text| !text.contains(char::is_control));
    Some(plain.map_or_else(|| path.escape_ascii().to_string(), str::to_owned))
}
