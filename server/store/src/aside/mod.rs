//! Stores the files that heals have removed without proof of their deletion, in one directory for each `Doubt`.
//!
//! ```text
//!            rename                          its last name goes
//!   handle ─────────▶ aside/DOUBT/by-id/GFID ──────────────────▶ aside/DOUBT/by-path/PATH
//! ```
//!
//! Each step is one rename, so a crash never leaves a file of the volume with an additional link. The directories are the
//! only record, and an operator may delete them at any time. `sweep` counts them, and deletes what is old or in the way.
//!
//! A plain copy of an erasure-coded file would have zeros in place of its coded rows, so such files go to `coded-by-id` and
//! `coded-by-path` instead.

mod sweep;
#[cfg(test)]
mod tests;

use crate::Space;
use crate::fs::{self, File, Stat};
use crate::limit::Limit;
use crate::posix::errno;
use crate::references::map_at;
use crate::unreadable::is_damage;
use brickfs_common::ids::Gfid;
use brickfs_replication::absence::Doubt;
use brickfs_replication::space::FreeSpace;
use lru::LruCache;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, Result};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
pub use sweep::Sweep;

/// The files that are kept for each `Doubt`, and likewise the directories.
const INODES_MAX: Limit<u64> = Limit { real: 100_000, small: 32 };
/// The directories of a former path.
pub(crate) const PATH_DEPTH_MAX: usize = 64;
/// The removed names that are remembered during a heal.
const NAMES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");
/// An empty file which says that others were deleted before their time.
const LIMIT_MARKER: &str = "limit-reached";

/// How long files are kept.
pub fn days_kept(doubt: Doubt) -> i64 {
    match doubt {
        Doubt::Unconfirmed => 7,
        Doubt::Lost => 30,
    }
}

/// The space that a brick can spare.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    bytes_max: u64,
    /// What has to be freed to leave 5% of the disk above its reserve. Writers use that margin while a sweep runs.
    lacking_bytes: u64,
    lacking_inodes: u64,
}

impl Room {
    /// The room on a disk with this space and these reserves.
    pub fn of(space: &Space, free: FreeSpace) -> Room {
        Room {
            bytes_max: space.total_bytes / 4,
            lacking_bytes: (free.reserve_bytes + space.total_bytes / 20).saturating_sub(free.bytes),
            lacking_inodes: (free.reserve_inodes + space.total_inodes / 20).saturating_sub(free.inodes),
        }
    }

    fn is_short(&self) -> bool {
        self.lacking_bytes > 0 || self.lacking_inodes > 0
    }
}

/// What is kept for one `Doubt`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// Files and symbolic links.
    pub files: u64,
    /// Their space on the disk.
    pub bytes: u64,
    /// A limit has cost other files.
    pub reached_limit: bool,
    dirs: u64,
}

impl Totals {
    fn plus(self, other: Totals) -> Totals {
        Totals {
            files: self.files + other.files,
            bytes: self.bytes + other.bytes,
            reached_limit: self.reached_limit || other.reached_limit,
            dirs: self.dirs + other.dirs,
        }
    }

    fn inodes(self) -> u64 {
        self.files + self.dirs
    }
}

/// The accounts of one `Doubt`.
#[derive(Default)]
struct Account {
    /// As of the start of the last sweep.
    counted: Totals,
    added: Totals,
    /// The disk has refused `LIMIT_MARKER`, so each sweep tries again.
    owes_marker: bool,
}

impl Account {
    fn totals(&self) -> Totals {
        self.counted.plus(self.added)
    }
}

struct State {
    accounts: [Account; 2],
    files_taken: u64,
    /// The last name that a heal has removed of each object, with its directory.
    names: LruCache<Gfid, (Gfid, Vec<u8>)>,
    schedule: sweep::Schedule,
}

/// The files that one brick has set aside.
pub struct Aside {
    dot: Arc<File>,
    /// Also held while a directory is created and filled, or removed. It is taken after the shard's lock.
    state: Mutex<State>,
}

fn stat(dir: &File, path: impl rustix::path::Arg) -> Result<Stat> {
    fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW)
}

fn stat_if_present(dir: &File, path: impl rustix::path::Arg) -> Result<Option<Stat>> {
    match stat(dir, path) {
        Err(Errno::NOENT) => Ok(None),
        found => found.map(Some),
    }
}

/// Follows no symbolic link, because users have chosen the targets of those that are kept.
fn open_dir(at: &File, path: impl rustix::path::Arg) -> Result<File> {
    fs::open_beneath(at, path, OFlags::RDONLY | OFlags::DIRECTORY)
}

fn top_path(doubt: Doubt) -> String {
    format!("aside/{}", doubt.name())
}

/// A pair of the directories `by-id` and `by-path`.
#[derive(Clone, Copy)]
pub(crate) struct Shelf {
    doubt: Doubt,
    is_coded: bool,
}

impl Shelf {
    /// The names of the two directories.
    fn names(self) -> [&'static str; 2] {
        if self.is_coded { ["coded-by-id", "coded-by-path"] } else { ["by-id", "by-path"] }
    }

    fn paths(self) -> [String; 2] {
        self.names().map(|name| format!("{}/{name}", top_path(self.doubt)))
    }

    fn id_path(self, gfid: &Gfid) -> String {
        format!("{}/{}", self.paths()[0], gfid.hex())
    }
}

/// The directories with coded files, below `.brickfs`. A file moves only to a later one, so a search in this order misses none.
pub(crate) fn coded_dirs() -> impl Iterator<Item = String> {
    Doubt::ALL.into_iter().flat_map(|doubt| Shelf { doubt, is_coded: true }.paths())
}

fn with_suffix(dir: &File, name: &[u8]) -> Vec<u8> {
    [&name[..name.len().min(200)], format!("~{:016x}", fs::random(dir) as u64).as_bytes()].concat()
}

/// Renames without replacing. If an earlier heal has used the name, it gets a suffix.
fn rename_new((dir, path): (&File, &str), to: &File, name: &[u8]) -> Result<()> {
    let rename = |name: &[u8]| fs::renameat_with(dir, path, to, name, RenameFlags::NOREPLACE);
    match rename(name) {
        Err(Errno::EXIST) => rename(&with_suffix(to, name)),
        renamed => renamed,
    }
}

impl Aside {
    /// `dot` is the brick's `.brickfs`. An existing or unreadable directory counts as one file until the first sweep.
    pub(crate) fn open(dot: Arc<File>) -> Arc<Aside> {
        let accounts = Doubt::ALL.map(|doubt| {
            let is_absent = matches!(stat(&dot, top_path(doubt)), Err(Errno::NOENT));
            let counted = Totals { files: (!is_absent).into(), ..Totals::default() };
            Account { counted, ..Account::default() }
        });
        let state =
            State { accounts, files_taken: 0, names: LruCache::sparse(NAMES_MAX), schedule: Default::default() };
        Arc::new(Aside { dot, state: Mutex::new(state) })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is kept, if there is anything to report.
    pub fn totals(&self, doubt: Doubt) -> Option<Totals> {
        Some(self.lock().accounts[doubt as usize].totals()).filter(|totals| totals.files > 0 || totals.reached_limit)
    }

    /// Whether there is nothing to report or to sweep.
    pub fn is_empty(&self) -> bool {
        Doubt::ALL.into_iter().all(|doubt| self.totals(doubt).is_none())
    }

    /// Whether some of those files are erasure-coded.
    pub fn has_coded(&self, doubt: Doubt) -> bool {
        Shelf { doubt, is_coded: true }.paths().iter().any(|path| stat(&self.dot, path).is_ok())
    }

    /// How many files have been set aside since the brick was opened.
    pub fn files_taken(&self) -> u64 {
        self.lock().files_taken
    }

    pub(crate) fn note_name(&self, gfid: Gfid, parent: Gfid, name: &[u8]) {
        self.lock().names.put(gfid, (parent, name.to_vec()));
    }

    pub(crate) fn former_name(&self, gfid: &Gfid) -> Option<(Gfid, Vec<u8>)> {
        self.lock().names.get(gfid).cloned()
    }

    /// Frees the names that a finished heal has removed.
    pub fn forget_names(&self) {
        let names = &mut self.lock().names;
        if !names.is_empty() {
            *names = LruCache::sparse(NAMES_MAX);
        }
    }

    /// Opens a directory below that of a `Doubt`, and creates what is missing.
    fn make_dirs(&self, account: &mut Account, doubt: Doubt, below: &[&[u8]]) -> Result<File> {
        let top = [b"aside", doubt.name().as_bytes()];
        top.iter().chain(below).try_fold(fs::dup(&self.dot)?, |dir, name| match open_dir(&dir, *name) {
            Err(Errno::NOENT) => {
                fs::mkdirat(&dir, *name, Mode::RWXU)?;
                account.added.dirs += 1;
                open_dir(&dir, *name)
            }
            opened => opened,
        })
    }

    fn note_limit(&self, account: &mut Account, doubt: Doubt) {
        if !std::mem::replace(&mut account.added.reached_limit, true) {
            // Truncating it renews its age.
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let create = |dir| fs::openat(&dir, LIMIT_MARKER, flags, Mode::RUSR | Mode::WUSR);
            account.owes_marker = self.make_dirs(account, doubt, &[]).and_then(create).is_err();
        }
    }

    /// Moves a file's handle to `by-id`. False if there is no room for it.
    pub(crate) fn take(&self, handle: (&File, &str), gfid: &Gfid, doubt: Doubt, room: Room) -> Result<bool> {
        let file = Totals { files: 1, bytes: stat(handle.0, handle.1)?.st_blocks as u64 * 512, ..Totals::default() };
        // On a brick with fragments, a file whose attributes cannot be read may be coded.
        let map = map_at(&fs::proc_path(handle.0, handle.1.as_bytes())[..]);
        let is_coded = map.map_or_else(|_| stat(&self.dot, "fragments").is_ok(), |map| map.is_some());
        let [by_id, _] = Shelf { doubt, is_coded }.names();
        let state = &mut *self.lock();
        let account = &mut state.accounts[doubt as usize];
        let after = account.totals().plus(file);
        let moved = match !room.is_short() && after.bytes <= room.bytes_max && after.files <= INODES_MAX.get() {
            true => self.make_dirs(account, doubt, &[by_id.as_bytes()]).and_then(|dir| {
                // `release` has to find the new file, so one that an earlier heal has left makes way.
                let name = gfid.hex();
                if stat_if_present(&dir, &name)?.is_some() {
                    fs::renameat(&dir, &name, &dir, with_suffix(&dir, name.as_bytes()))?;
                }
                fs::renameat(handle.0, handle.1, &dir, name)
            }),
            false => Err(Errno::NOSPC),
        };
        match moved {
            Ok(()) => (account.added, state.files_taken) = (account.added.plus(file), state.files_taken + 1),
            Err(Errno::NOSPC | Errno::DQUOT) => self.note_limit(account, doubt),
            // An operator is deleting the directory. The handle is still there, and the heal tries again.
            Err(Errno::NOENT) => return Err(Errno::AGAIN),
            Err(error) => return Err(error),
        }
        Ok(moved.is_ok())
    }

    fn find(&self, gfid: &Gfid, is_wanted: impl Fn(Stat) -> Result<bool>) -> Result<Option<Shelf>> {
        let doubts = Doubt::ALL.into_iter().filter(|doubt| self.totals(*doubt).is_some());
        for shelf in doubts.flat_map(|doubt| [false, true].map(|is_coded| Shelf { doubt, is_coded })) {
            match stat_if_present(&self.dot, shelf.id_path(gfid)) {
                Ok(Some(kept)) if is_wanted(kept)? => return Ok(Some(shelf)),
                Ok(_) => {}
                // Damage here must not stop heals. The status counts the directory, and sweeps report it.
                Err(error) if is_damage(errno(error)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Where a file is, if `by-id` has its only link.
    pub(crate) fn find_unnamed(&self, gfid: &Gfid) -> Result<Option<Shelf>> {
        self.find(gfid, |kept| Ok(kept.st_nlink == 1))
    }

    /// Moves such a file to `by-path`.
    pub(crate) fn give_path(&self, gfid: &Gfid, shelf: Shelf, dirs: &[Vec<u8>], name: &[u8]) -> Result<()> {
        let (doubt, [_, by_path]) = (shelf.doubt, shelf.names());
        let account = &mut self.lock().accounts[doubt as usize];
        if account.totals().dirs >= INODES_MAX.get() {
            return Ok(());
        }
        let below: Vec<&[u8]> = [by_path.as_bytes()].into_iter().chain(dirs.iter().map(Vec::as_slice)).collect();
        rename_new((&self.dot, &shelf.id_path(gfid)), &self.make_dirs(account, doubt, &below)?, name)
    }

    /// Gives up the link of a file that returns to the volume through a name which it has kept.
    pub(crate) fn release(&self, gfid: &Gfid, dir: &File, name: &[u8]) -> Result<()> {
        let found =
            self.find(gfid, |kept| Ok(stat_if_present(dir, name)?.is_some_and(|named| named.st_ino == kept.st_ino)))?;
        found.map_or(Ok(()), |shelf| fs::unlinkat(&self.dot, shelf.id_path(gfid), AtFlags::empty()))
    }
}
