//! An open file, directory or other object in one of the two volumes.
//!
//! Every name is opened relative to its parent and without following symbolic links. Calls that need a path use
//! `/proc/self/fd`, which leads to the open object itself. So no call leaves the volume, and paths have no length limit.

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RawDir, StatxFlags, StatxTimestamp};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The prefix of the directories in the root in which GlusterFS's heals park files.
const HEAL_DIRECTORY: &[u8] = b".glusterfs-anonymous-inode-";
/// The inode number of `/.shard`, whose gfid is the same in all volumes.
pub const SHARD_DIRECTORY_INODE: u64 = 0x977d_7a93_7aa8_4806;
/// A client keeps shards in the top directory of its own mount, and takes those that are elsewhere for holes.
pub const SUBDIRECTORY_ADVICE: &str = "see 'Subdirectory mounts of a sharded volume' in docs/migration.md";
/// Times this recent may be given to another change too. It covers the clock's tick, writes in flight and a small skew.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Why one name could not be handled.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error("it has vanished, shrunk or moved meanwhile")]
    Vanished,
    #[error("{0}")]
    Failed(String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Source,
    Target,
}

/// Seconds and nanoseconds since 1970.
pub type Time = (i64, u32);

#[derive(Clone, Copy)]
pub struct Stat {
    pub kind: FileType,
    pub permissions: u32,
    pub owner: (u32, u32),
    pub inode: u64,
    pub links: u32,
    pub size: u64,
    pub blocks: u64,
    pub modified: Time,
    pub changed: Time,
    pub device: fs::Dev,
    file_system: fs::Dev,
}

impl Stat {
    fn of(fd: BorrowedFd<'_>, flags: AtFlags) -> Result<Stat, Errno> {
        let stat = fs::statx(fd, "", AtFlags::EMPTY_PATH | flags, StatxFlags::BASIC_STATS)?;
        let time = |time: StatxTimestamp| (time.tv_sec, time.tv_nsec);
        Ok(Stat {
            kind: FileType::from_raw_mode(stat.stx_mode.into()),
            permissions: u32::from(stat.stx_mode) & 0o7777,
            owner: (stat.stx_uid, stat.stx_gid),
            inode: stat.stx_ino,
            links: stat.stx_nlink,
            size: stat.stx_size,
            blocks: stat.stx_blocks,
            modified: time(stat.stx_mtime),
            changed: time(stat.stx_ctime),
            device: fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
            file_system: fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
        })
    }

    pub fn is_dir(&self) -> bool {
        self.kind == FileType::Directory
    }

    /// Whether any change after `now` must result in other times.
    pub fn is_settled(&self, now: SystemTime) -> bool {
        let (seconds, nanoseconds) = self.changed.max(self.modified).max((0, 0));
        let settled = Duration::new(seconds.unsigned_abs(), nanoseconds).saturating_add(SETTLING_TIME);
        now.duration_since(SystemTime::UNIX_EPOCH).is_ok_and(|now| now > settled)
    }
}

/// A name in a listing.
pub struct Listed {
    pub name: OsString,
    pub inode: u64,
    pub is_dir: bool,
}

pub struct Node {
    fd: OwnedFd,
    side: Side,
    is_root: bool,
    stat: Stat,
}

impl Node {
    pub fn root(fd: OwnedFd, side: Side) -> io::Result<Node> {
        Ok(Node { stat: Stat::of(fd.as_fd(), AtFlags::empty())?, fd, side, is_root: true })
    }

    pub fn duplicate(&self) -> Result<Node, Fault> {
        Ok(Node { fd: self.check("open", self.fd.try_clone())?, ..*self })
    }

    /// The attributes as of the opening or the last `refresh`.
    pub fn stat(&self) -> &Stat {
        &self.stat
    }

    pub fn refresh(&mut self) -> Result<(), Fault> {
        self.stat = self.check("stat", Stat::of(self.fd.as_fd(), AtFlags::STATX_FORCE_SYNC))?;
        Ok(())
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.fd.as_raw_fd()).into()
    }

    /// Describes the failure of a call on this object.
    pub fn check<T>(&self, verb: &str, result: Result<T, impl Into<io::Error>>) -> Result<T, Fault> {
        result.map_err(|error| {
            let error = error.into();
            match (self.side, Errno::from_io_error(&error)) {
                (Side::Source, Some(Errno::NOENT | Errno::STALE)) => Fault::Vanished,
                (Side::Source, _) => Fault::Failed(format!("cannot {verb} it in the source: {error}")),
                (Side::Target, _) => Fault::Failed(format!("cannot {verb} it in the target: {error}")),
            }
        })
    }

    /// Looks a name up in this directory.
    pub fn child(&self, name: &OsStr) -> Result<Option<Node>, Fault> {
        match fs::openat(self, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT) => Ok(None),
            opened => self.adopt(self.check("find", opened)?).map(Some),
        }
    }

    pub fn existing_child(&self, name: &OsStr) -> Result<Node, Fault> {
        self.check("find", self.child(name)?.ok_or(Errno::NOENT))
    }

    /// Opens a path of names below this directory.
    pub fn descend(&self, path: &Path) -> Result<Node, Fault> {
        path.iter().filter(|name| *name != ".").try_fold(self.duplicate()?, |node, name| node.existing_child(name))
    }

    /// Creates an empty file that only root can use, and opens it for writing.
    pub fn create(&self, name: &OsStr) -> Result<(Node, File), Fault> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
        let fd = self.check("create", fs::openat(self, name, flags, Mode::RUSR | Mode::WUSR))?;
        Ok((self.adopt(self.check("open", fd.try_clone())?)?, fd.into()))
    }

    fn adopt(&self, fd: OwnedFd) -> Result<Node, Fault> {
        let stat = self.check("stat", Stat::of(fd.as_fd(), AtFlags::empty()))?;
        if stat.file_system != self.stat.file_system {
            return Err(Fault::Failed("another file system is mounted there: unmount it".to_owned()));
        }
        Ok(Node { fd, side: self.side, is_root: false, stat })
    }

    /// Opens a regular file or a directory for I/O.
    pub fn open(&self, flags: OFlags) -> Result<File, Fault> {
        Ok(self.check("open", fs::open(self.path(), flags | OFlags::CLOEXEC, Mode::empty()))?.into())
    }

    pub fn sync(&self) -> Result<(), Fault> {
        self.check("sync", self.open(OFlags::RDONLY)?.sync_all())
    }

    pub fn link_text(&self) -> Result<OsString, Fault> {
        let text = self.check("read", fs::readlinkat(self, "", Vec::new()))?;
        Ok(OsStr::from_bytes(text.as_bytes()).to_owned())
    }

    /// All names of this directory, without GlusterFS's own. It avoids readdir(3), which takes `ENOENT` for the end.
    pub fn list(&self) -> Result<Vec<Listed>, Fault> {
        let mut buffer = Vec::with_capacity(64 << 10);
        let mut entries = RawDir::new(self.open(OFlags::RDONLY | OFlags::DIRECTORY)?, buffer.spare_capacity_mut());
        let mut names = Vec::new();
        while let Some(entry) = entries.next() {
            let entry = self.check("list", entry)?;
            let (name, inode) = (entry.file_name().to_bytes(), entry.ino());
            if inode == SHARD_DIRECTORY_INODE && name == b".shard" && !self.is_root {
                return Err(Fault::Failed(format!(
                    "this mount misreads the sharded files in it: {SUBDIRECTORY_ADVICE}"
                )));
            }
            let is_internal = self.is_root && (name.starts_with(HEAL_DIRECTORY) || inode == SHARD_DIRECTORY_INODE);
            if !is_internal && name != b"." && name != b".." {
                let is_dir = entry.file_type() == FileType::Directory;
                names.push(Listed { name: OsStr::from_bytes(name).to_owned(), inode, is_dir });
            }
        }
        // GlusterFS lists a file twice while it moves between bricks.
        names.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        names.dedup_by(|a, b| a.name == b.name);
        Ok(names)
    }

    /// Removes a name of this directory with everything below it. Returns the number of names.
    pub fn remove(&self, name: &OsStr, child: Node) -> Result<u64, Fault> {
        let (mut count, mut flags) = (1, AtFlags::empty());
        if child.stat.is_dir() {
            flags = AtFlags::REMOVEDIR;
            for entry in child.list()? {
                count += child.remove(&entry.name, child.existing_child(&entry.name)?)?;
            }
        }
        drop(child);
        self.check("remove", fs::unlinkat(self, name, flags))?;
        Ok(count)
    }
}

impl AsFd for Node {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// A path on one line, with escapes for control characters and for bytes that are not UTF-8.
pub fn shown(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() || c == '\\' { text.extend(c.escape_default()) } else { text.push(c) }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}
