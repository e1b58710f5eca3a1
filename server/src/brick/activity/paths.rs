//! Finds the paths of files for reports. Requests name a file by its gfid, and a file does not record its names.
//!
//! The name under which a mount last found a file is a hint. It is used if it still leads to the file's inode on the brick.
//! Otherwise the brick is searched for that inode, like `find -inum`, for a limited time.

use super::Activity;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs::{self, File};
use brickfs_store::posix::handle_path;
use brickfs_volume::Volume;
use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags};
use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long all bricks together may be searched for one report.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// Most directories that wait to be searched.
const QUEUE_MAX: usize = 65_536;
/// Longer paths are not reported, so that an answer fits into a message between nodes.
const PATH_MAX_BYTES: usize = 1_024;

/// Where a file was last seen.
#[derive(Clone)]
pub enum Hint {
    /// Under a name that a mount used.
    Name {
        /// The directory.
        parent: Gfid,
        /// The name in it.
        name: Box<[u8]>,
    },
    /// At a path that a search found, relative to the brick.
    Path(PathBuf),
}

/// The paths, from the volume's root, of those files that a primary on this node stores and can find.
pub fn find(volume: &Volume, activity: &Activity, files: &[Gfid]) -> Vec<(Gfid, String)> {
    let bricks: Vec<(SetId, PathBuf)> =
        volume.lock().open_sets().map(|set| (set.id(), set.disk().path().to_owned())).collect();
    let (deadline, mut found) = (Instant::now() + SEARCH_TIME, Vec::new());
    for (set, brick) in bricks {
        let mut wanted = HashMap::new();
        for gfid in files {
            let Some(inode) = inode_of(&brick.join(DOT_DIR).join("handles").join(handle_path(gfid))) else { continue };
            let hint = activity.lock().hints.get(gfid).cloned();
            match hint
                .and_then(|hint| follow(volume, set, hint))
                .filter(|path| inode_of(&brick.join(path)) == Some(inode))
            {
                Some(path) => found.push((*gfid, path)),
                None => drop(wanted.insert(inode, *gfid)),
            }
        }
        for (gfid, path) in search(&brick, wanted, deadline) {
            activity.lock().hints.put(gfid, Hint::Path(path.clone()));
            found.push((gfid, path));
        }
    }
    found.retain(|(_, path)| path.as_os_str().len() <= PATH_MAX_BYTES);
    found.into_iter().map(|(gfid, path)| (gfid, format!("/{}", path.display()))).collect()
}

fn inode_of(path: &Path) -> Option<u64> {
    fs::lstat(path).ok().map(|stat| stat.st_ino)
}

/// The path, relative to the brick, that a hint stands for now.
fn follow(volume: &Volume, set: SetId, hint: Hint) -> Option<PathBuf> {
    let (mut directory, mut path) = match hint {
        Hint::Path(path) => return Some(path),
        Hint::Name { parent, name } => (parent, PathBuf::from(OsStr::from_bytes(&name))),
    };
    while directory != Gfid::ROOT && path.as_os_str().len() <= PATH_MAX_BYTES {
        let (parent, name) = volume.lock().set(set).ok()?.disk().dir_place(&directory).ok()??;
        (directory, path) = (parent, Path::new(OsStr::from_bytes(&name)).join(path));
    }
    (directory == Gfid::ROOT).then_some(path)
}

/// Searches a brick breadth-first for inodes. Directories keep their access times.
fn search(brick: &Path, mut wanted: HashMap<u64, Gfid>, deadline: Instant) -> Vec<(Gfid, PathBuf)> {
    let (mut found, mut queue) = (Vec::new(), VecDeque::from([PathBuf::new()]));
    let Some(root) = File::open_with(brick, OFlags::PATH).ok().and_then(File::into_linux) else { return found };
    while let Some(directory) = queue.pop_front() {
        for entry in list(&root, &directory).into_iter().flatten().map_while(Result::ok) {
            if wanted.is_empty() || Instant::now() > deadline {
                return found;
            }
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." || (name == DOT_DIR && directory.as_os_str().is_empty()) {
                continue;
            }
            if let Some(gfid) = wanted.remove(&entry.ino()) {
                found.push((gfid, directory.join(name)));
            } else if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) && queue.len() < QUEUE_MAX {
                queue.push_back(directory.join(name));
            }
        }
    }
    found
}

fn list(root: &OwnedFd, directory: &Path) -> Option<Dir> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME | OFlags::CLOEXEC;
    let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Dir::new(rustix::fs::openat2(root, Path::new(".").join(directory), flags, Mode::empty(), within).ok()?).ok()
}
