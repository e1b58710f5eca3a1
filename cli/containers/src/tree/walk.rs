//! Reading a directory tree. Every step is relative to an open directory and follows no symbolic link, because a
//! container controls what its layer holds.

use super::syncer::Syncer;
use super::{Content, DEPTH_MAX, Entry, Kind, Meta, Sink, Source, path_of};
use anyhow::{Context as _, ensure};
use brickfs_admin::notice;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, SeekFrom, Statx, StatxAttributes, StatxFlags, Timespec};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

/// The kernel's limit for an extended attribute's value and for the list of names.
const XATTR_BYTES_MAX: usize = 65_536;
/// Beyond this many extents, the remaining holes of a file are copied as zeros.
const EXTENTS_MAX: usize = 65_536;

struct Node<'a> {
    parent: BorrowedFd<'a>,
    name: &'a OsStr,
    path: &'a Path,
    stat: Statx,
}

impl Node<'_> {
    fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.stx_mode.into())
    }

    /// A directory below the root on which another file system is mounted.
    fn is_mount_point(&self) -> bool {
        self.file_type() == FileType::Directory
            && !self.path.as_os_str().is_empty()
            && self.stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    }

    fn open(&self, flags: OFlags) -> std::io::Result<File> {
        let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(self.parent, self.name, flags, Mode::empty())?.into())
    }

    fn children(&self) -> std::io::Result<(File, Vec<OsString>)> {
        let directory = self.open(OFlags::DIRECTORY)?;
        let mut names = Vec::new();
        for entry in Dir::read_from(&directory)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.retain(|name| name != "." && name != ".." && !super::Scratch::is_own_name(name));
        names.sort();
        Ok((directory, names))
    }
}

type Visitor<'a> = &'a mut dyn FnMut(&Node<'_>) -> anyhow::Result<()>;

/// Visits the root and everything below it on the same mount, parents first and siblings sorted by name.
fn walk(root: &Path, visitor: Visitor<'_>) -> anyhow::Result<()> {
    let directory = File::open(root).with_context(|| format!("cannot open {}", root.display()))?;
    visit(directory.as_fd(), OsStr::new("."), Path::new(""), visitor)
}

fn visit(parent: BorrowedFd<'_>, name: &OsStr, path: &Path, visitor: Visitor<'_>) -> anyhow::Result<()> {
    let cannot_read = || format!("cannot read {path:?}");
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let stat = rustix::fs::statx(parent, name, flags, StatxFlags::BASIC_STATS).with_context(cannot_read)?;
    let node = Node { parent, name, path, stat };
    visitor(&node)?;
    if node.file_type() != FileType::Directory || node.is_mount_point() {
        return Ok(());
    }
    ensure!(path.components().count() < DEPTH_MAX, "{path:?} is nested more than {DEPTH_MAX} directories deep");
    let (directory, names) = node.children().with_context(cannot_read)?;
    names.iter().try_for_each(|name| visit(directory.as_fd(), name, &path.join(name), visitor))
}

/// Passes a tree to `sink`. A mount point below the root becomes an empty directory, with a warning.
pub fn read_tree(root: &Path, sink: Sink<'_>) -> anyhow::Result<()> {
    let mut first_names: HashMap<(u32, u32, u64), PathBuf> = HashMap::new();
    let mut buffer = vec![0; XATTR_BYTES_MAX];
    walk(root, &mut |node| {
        if node.is_mount_point() {
            notice::report(&format!("warning: {:?} is a mount point; its contents are left out", node.path));
        }
        let inode = (node.stat.stx_dev_major, node.stat.stx_dev_minor, node.stat.stx_ino);
        let mut first_name = None;
        if node.stat.stx_nlink > 1 && node.file_type() != FileType::Directory {
            first_name = first_names.get(&inode).cloned();
            first_names.entry(inode).or_insert_with(|| node.path.to_owned());
        }
        sink(entry_of(node, first_name, &mut buffer).with_context(|| format!("cannot read {:?}", node.path))?)
    })
}

fn entry_of(node: &Node<'_>, first_name: Option<PathBuf>, buffer: &mut [u8]) -> anyhow::Result<Entry<'static>> {
    let stat = &node.stat;
    let kind = match (first_name, node.file_type()) {
        (Some(first_name), _) => Kind::HardLink(first_name),
        (None, FileType::Directory) => Kind::Directory,
        (None, FileType::RegularFile) => {
            // O_NONBLOCK: the name may have become a FIFO since the stat.
            let file = node.open(OFlags::NONBLOCK)?;
            let extents = extents_of(&file, stat)?;
            Kind::File(Content { size: stat.stx_size, extents, source: Source::File(file) })
        }
        (None, FileType::Symlink) => {
            let target = rustix::fs::readlinkat(node.parent, node.name, Vec::new())?;
            Kind::Symlink(OsString::from_vec(target.into_bytes()).into())
        }
        (None, other) => Kind::Special(other, rustix::fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor)),
    };
    let meta = meta_of(&path_of(node.parent).join(node.name), stat, buffer)?;
    Ok(Entry { path: node.path.to_owned(), meta, kind })
}

/// The metadata of one file or directory.
pub fn read_meta(path: &Path) -> anyhow::Result<Meta> {
    let stat = rustix::fs::statx(rustix::fs::CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS);
    let meta = stat.map_err(anyhow::Error::from).and_then(|stat| meta_of(path, &stat, &mut vec![0; XATTR_BYTES_MAX]));
    meta.with_context(|| format!("cannot read {}", path.display()))
}

fn meta_of(path: &Path, stat: &Statx, buffer: &mut [u8]) -> anyhow::Result<Meta> {
    Ok(Meta {
        mode: u32::from(stat.stx_mode) & 0o7777,
        uid: stat.stx_uid,
        gid: stat.stx_gid,
        mtime: Timespec { tv_sec: stat.stx_mtime.tv_sec, tv_nsec: stat.stx_mtime.tv_nsec.into() },
        xattrs: xattrs_of(path, buffer)?,
        text_acls: Vec::new(),
    })
}

fn xattrs_of(path: &Path, buffer: &mut [u8]) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let length = match rustix::fs::llistxattr(path, &mut *buffer) {
        Err(Errno::OPNOTSUPP) => 0,
        listed => listed?,
    };
    let names = String::from_utf8(buffer[..length].to_vec()).context("an extended attribute's name is not UTF-8")?;
    let mut xattrs = Vec::new();
    for name in names.split_terminator('\0') {
        let length = rustix::fs::lgetxattr(path, name, &mut *buffer).with_context(|| format!("attribute {name:?}"))?;
        xattrs.push((name.to_owned(), buffer[..length].to_vec()));
    }
    Ok(xattrs)
}

fn extents_of(file: &File, stat: &Statx) -> std::io::Result<Vec<Range<u64>>> {
    let size = stat.stx_size;
    let may_have_holes = stat.stx_blocks.saturating_mul(512) < size;
    let mut extents = Vec::new();
    let mut offset = 0;
    while offset < size {
        let extent = if may_have_holes && extents.len() < EXTENTS_MAX {
            let start = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
                Ok(start) if start < size => start,
                Ok(_) | Err(Errno::NXIO) => break,
                Err(error) => return Err(error.into()),
            };
            start..rustix::fs::seek(file, SeekFrom::Hole(start))?.clamp(start + 1, size)
        } else {
            offset..size
        };
        offset = extent.end;
        extents.push(extent);
    }
    Ok(extents)
}

/// The sum of the sizes of all regular files, counting each name.
pub fn total_bytes(root: &Path) -> anyhow::Result<u64> {
    let mut total = 0u64;
    walk(root, &mut |node| {
        if node.file_type() == FileType::RegularFile {
            total = total.saturating_add(node.stat.stx_size);
        }
        Ok(())
    })?;
    Ok(total)
}

/// A hash of all names and their attributes, which changes when anything in the tree does.
pub fn fingerprint(root: &Path) -> anyhow::Result<u64> {
    let mut hasher = DefaultHasher::new();
    walk(root, &mut |Node { path, stat, .. }| {
        let ctime = (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec);
        (path, stat.stx_ino, stat.stx_mode, stat.stx_size, ctime).hash(&mut hasher);
        Ok(())
    })?;
    Ok(hasher.finish())
}

/// What a tree holds.
#[derive(Default)]
pub struct Totals {
    /// Entries other than directories.
    pub files: u64,
    /// The wrapping sum of their modification times in seconds, for comparing a copy with its original.
    pub mtime_sum: i64,
    /// File data, without holes.
    pub bytes: u64,
    /// The holes.
    pub hole_bytes: u64,
    /// A path with a name that begins with `lost+found`, other than that directory itself.
    pub lost_and_found: Option<PathBuf>,
}

/// Counts the names in a tree, and the data of each file once.
pub fn count(root: &Path) -> anyhow::Result<Totals> {
    let (mut totals, mut linked) = (Totals::default(), std::collections::HashSet::new());
    walk(root, &mut |node @ Node { stat, .. }| {
        if node.path.iter().any(|name| name.as_bytes().starts_with(b"lost+found"))
            && (node.name != "lost+found" || node.file_type() != FileType::Directory)
        {
            totals.lost_and_found = Some(node.path.to_owned());
        }
        if node.file_type() != FileType::Directory {
            totals.files += 1;
            totals.mtime_sum = totals.mtime_sum.wrapping_add(stat.stx_mtime.tv_sec);
        }
        if node.file_type() == FileType::RegularFile && (stat.stx_nlink == 1 || linked.insert(stat.stx_ino)) {
            let mut data = stat.stx_size;
            if stat.stx_blocks.saturating_mul(512) < data {
                data = extents_of(&node.open(OFlags::NONBLOCK)?, stat)?.iter().map(|run| run.end - run.start).sum();
            }
            totals.bytes += data;
            totals.hole_bytes = totals.hole_bytes.saturating_add(stat.stx_size - data);
        }
        Ok(())
    })?;
    Ok(totals)
}

/// Makes a tree on a volume durable.
pub fn flush_tree(root: &Path) -> anyhow::Result<()> {
    let mut syncer = Syncer::start();
    walk(root, &mut |node| match node.file_type() {
        FileType::RegularFile | FileType::Directory => {
            syncer.submit(node.open(OFlags::NONBLOCK)?, node.path.to_owned())
        }
        _ => Ok(()),
    })?;
    syncer.finish()
}
