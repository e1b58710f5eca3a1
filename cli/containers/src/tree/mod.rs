//! Copying file trees with all their metadata. A source (a directory or an archive) produces [`Entry`] values, parents
//! first, and a sink (a [`TreeWriter`] or an archive) consumes them.

mod cursor;
mod progress;
mod scratch;
mod syncer;
mod text_acl;
mod walk;
mod writer;

pub use progress::Progress;
pub use scratch::Scratch;
pub use walk::{Totals, count, fingerprint, flush_tree, read_meta, read_tree, total_bytes};
pub use writer::{TreeWriter, copy_sparse};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, Timespec};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::{Path, PathBuf};

/// Deepest nesting of directories. Reading and writing each hold one descriptor per level.
const DEPTH_MAX: usize = 400;

/// One name in a tree.
pub struct Entry<'a> {
    /// Relative to the tree's root; empty for the root itself.
    pub path: PathBuf,
    /// Owner, mode, time and extended attributes.
    pub meta: Meta,
    /// Type and content.
    pub kind: Kind<'a>,
}

/// The metadata that a copy keeps.
#[derive(Clone, Default)]
pub struct Meta {
    /// Permission bits, with setuid, setgid and sticky.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Modification time.
    pub mtime: Timespec,
    /// Names and values, which include ACLs and capabilities.
    pub xattrs: Vec<(String, Vec<u8>)>,
    /// ACLs that an archive holds only as text, with the names of their extended attributes.
    pub text_acls: Vec<(String, String)>,
}

/// The type of an entry.
pub enum Kind<'a> {
    /// A directory.
    Directory,
    /// A regular file.
    File(Content<'a>),
    /// A symbolic link and its target.
    Symlink(PathBuf),
    /// Another name of an earlier entry.
    HardLink(PathBuf),
    /// A device with its number, a FIFO or a socket.
    Special(FileType, u64),
}

/// The data of a regular file.
pub struct Content<'a> {
    /// Length in bytes.
    pub size: u64,
    /// The ranges that hold data, in ascending order. The rest is holes.
    pub extents: Vec<Range<u64>>,
    /// Where the data comes from.
    pub source: Source<'a>,
}

/// Where file data comes from.
pub enum Source<'a> {
    /// An open file. The kernel or the brick can copy from it directly.
    File(File),
    /// The extents, one after the other.
    Stream(&'a mut dyn Read),
}

/// Takes the entries of a tree.
pub type Sink<'a> = &'a mut dyn FnMut(Entry<'_>) -> anyhow::Result<()>;

/// A path that names an open file or directory, wherever it is moved and whatever takes its name.
pub fn path_of(fd: impl AsFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()))
}

/// Copies a tree into a new directory. On a volume, the copy is durable.
pub fn copy_tree(from: &Path, to: &Path, label: &str) -> anyhow::Result<()> {
    let progress = Progress::start(label, || total_bytes(from).ok());
    let mut writer = TreeWriter::create(to, &progress)?;
    read_tree(from, &mut |entry| writer.add(entry))?;
    writer.finish()
}

/// Opens a regular file of an untrusted tree for reading. Symbolic links are resolved as if `root` were `/`.
pub fn open_inside(root: &Path, path: &str) -> std::io::Result<File> {
    let (root, flags) = (File::open(root)?, OFlags::PATH | OFlags::CLOEXEC);
    let found = loop {
        match rustix::fs::openat2(&root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
            Err(rustix::io::Errno::AGAIN) => {} // a rename or mount anywhere on the host has raced with a '..'
            found => break File::from(found?),
        }
    };
    if !found.metadata()?.is_file() {
        return Err(std::io::Error::other("it is not a regular file"));
    }
    File::open(path_of(&found))
}
