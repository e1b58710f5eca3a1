//! Writing entries into a new directory. No entry can reach outside it: paths are resolved one component at a time from
//! open directories, without following symbolic links, and files are always created anew.

use super::{Content, DEPTH_MAX, Entry, Kind, Meta, Progress, Source, path_of};
use anyhow::{Context as _, anyhow, bail, ensure};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Component, Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

const CHUNK_BYTES: u64 = 1 << 20;
/// Concurrent fsync calls share the bricks' journal commits.
const SYNC_THREADS: usize = 16;

/// What a tree holds.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    /// Entries other than directories.
    pub files: u64,
    /// File data, without holes.
    pub bytes: u64,
}

/// Builds a tree from entries.
pub struct TreeWriter {
    cursor: Cursor,
    /// Applied last, so that children neither inherit default ACLs nor change the times.
    directories: BTreeMap<PathBuf, Meta>,
    syncer: Syncer,
    progress: Progress,
    totals: Totals,
}

impl TreeWriter {
    /// Creates the directory `root`.
    pub fn create(root: &Path, progress: &Progress) -> anyhow::Result<TreeWriter> {
        let made = std::fs::DirBuilder::new().mode(0o755).create(root).and_then(|()| File::open(root));
        let root = made.with_context(|| format!("cannot create {}", root.display()))?;
        rustix::fs::fchmod(&root, Mode::from_raw_mode(0o755))?;
        Ok(TreeWriter {
            cursor: Cursor { root: root.into(), open: Vec::new() },
            directories: BTreeMap::new(),
            syncer: Syncer::start(),
            progress: progress.clone(),
            totals: Totals::default(),
        })
    }

    /// Adds an entry. Like tar, it replaces an earlier entry of the same name and creates missing parents.
    pub fn add(&mut self, entry: Entry<'_>) -> anyhow::Result<()> {
        self.progress.advance(0)?;
        let path = entry.path.clone();
        self.write(entry).with_context(|| format!("cannot copy {path:?}"))
    }

    fn write(&mut self, Entry { path, meta, kind }: Entry<'_>) -> anyhow::Result<()> {
        ensure!(meta.uid != u32::MAX && meta.gid != u32::MAX, "its owner or group is not a valid ID");
        let mut names = names_of(&path)?;
        let whole: PathBuf = names.iter().collect();
        let Some(name) = names.pop() else {
            ensure!(matches!(kind, Kind::Directory), "the root must be a directory");
            self.directories.insert(whole, meta);
            return Ok(());
        };
        let private = Mode::from_raw_mode(0o600);
        match kind {
            Kind::Directory => {
                names.push(name);
                self.cursor.enter(&names)?;
                self.directories.insert(whole, meta);
                return Ok(());
            }
            Kind::File(content) => {
                let parent = self.cursor.enter(&names)?;
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = File::from(replacing(parent, name, || rustix::fs::openat(parent, name, flags, private))?);
                self.totals.bytes += fill(&file, content, &self.progress)?;
                apply(parent, name, &meta, true)?;
                self.syncer.submit(file, path.clone())?;
            }
            Kind::Symlink(target) => {
                let parent = self.cursor.enter(&names)?;
                replacing(parent, name, || rustix::fs::symlinkat(&target, parent, name))?;
                apply(parent, name, &meta, false)?;
            }
            Kind::Special(file_type, device) => {
                let parent = self.cursor.enter(&names)?;
                replacing(parent, name, || rustix::fs::mknodat(parent, name, file_type, private, device))?;
                apply(parent, name, &meta, true)?;
            }
            Kind::HardLink(target) => {
                self.link(&target, &names, name).with_context(|| format!("hard link to {target:?}"))?;
            }
        }
        self.totals.files += 1;
        Ok(())
    }

    fn link(&mut self, target: &Path, names: &[&OsStr], name: &OsStr) -> anyhow::Result<()> {
        let mut old_names = names_of(target)?;
        let old_name = old_names.pop().context("the target is the root")?;
        if (&old_names[..], old_name) == (names, name) {
            return Ok(()); // GNU tar writes this for a file that it is given twice
        }
        let old_parent = self.cursor.enter(&old_names)?.try_clone_to_owned()?;
        let parent = self.cursor.enter(names)?;
        replacing(parent, name, || rustix::fs::linkat(&old_parent, old_name, parent, name, AtFlags::empty()))
    }

    /// Applies the directories' metadata and waits until the whole tree is on disk.
    pub fn finish(mut self) -> anyhow::Result<Totals> {
        for (path, meta) in self.directories.iter().rev() {
            self.progress.advance(0)?;
            let directory = self.cursor.enter(&names_of(path)?)?;
            apply(directory, OsStr::new("."), meta, true).with_context(|| format!("cannot copy {path:?}"))?;
        }
        self.syncer.finish()?;
        rustix::fs::fsync(&self.cursor.root).context("cannot flush the copy")?;
        Ok(self.totals)
    }
}

/// The components of a path that stays inside the tree.
fn names_of(path: &Path) -> anyhow::Result<Vec<&OsStr>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(name),
            Component::CurDir => {}
            Component::ParentDir => bail!("a path with '..' could lead outside the image"),
            Component::RootDir | Component::Prefix(_) => bail!("an absolute path leads outside the image"),
        }
    }
    ensure!(names.len() <= DEPTH_MAX, "it is nested more than {DEPTH_MAX} directories deep");
    Ok(names)
}

/// The open directories from the root down to the one that was used last.
struct Cursor {
    root: OwnedFd,
    open: Vec<(OsString, OwnedFd)>,
}

impl Cursor {
    fn current(&self) -> BorrowedFd<'_> {
        self.open.last().map_or(self.root.as_fd(), |(_, directory)| directory.as_fd())
    }

    /// Opens a directory, creating it and its parents where they are missing.
    fn enter(&mut self, names: &[&OsStr]) -> anyhow::Result<BorrowedFd<'_>> {
        let shared = self.open.iter().zip(names).take_while(|((open, _), name)| open == *name).count();
        self.open.truncate(shared);
        for &name in &names[shared..] {
            let directory = open_or_create(self.current(), name)?;
            self.open.push((name.to_owned(), directory));
        }
        Ok(self.current())
    }
}

fn open_or_create(parent: BorrowedFd<'_>, name: &OsStr) -> anyhow::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = || rustix::fs::openat(parent, name, flags, Mode::empty());
    match open() {
        Err(Errno::NOENT) => {
            let mode = Mode::from_raw_mode(0o755);
            rustix::fs::mkdirat(parent, name, mode)?;
            let directory = open()?;
            rustix::fs::fchmod(&directory, mode)?; // whatever the umask is
            Ok(directory)
        }
        Err(Errno::NOTDIR | Errno::LOOP) => {
            let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::Symlink => bail!("a path through the symbolic link {name:?} could lead outside the image"),
                _ => bail!("{name:?} is not a directory"),
            }
        }
        opened => Ok(opened?),
    }
}

/// Runs `create`, first removing a non-directory that is in its way.
fn replacing<T>(parent: BorrowedFd<'_>, name: &OsStr, create: impl Fn() -> Result<T, Errno>) -> anyhow::Result<T> {
    match create() {
        Err(Errno::EXIST) => {
            rustix::fs::unlinkat(parent, name, AtFlags::empty())?;
            Ok(create()?)
        }
        created => Ok(created?),
    }
}

/// Writes a file's data and returns how many bytes that was.
fn fill(mut file: &File, Content { size, extents, mut source }: Content<'_>, progress: &Progress) -> io::Result<u64> {
    let (mut copied, mut end) = (0, 0);
    let mut buffer = Vec::new();
    for extent in extents {
        for offset in extent.clone().step_by(CHUNK_BYTES as usize) {
            let length = CHUNK_BYTES.min(extent.end - offset);
            let (read, is_hole) = match &mut source {
                Source::File(input) => {
                    input.seek(SeekFrom::Start(offset))?;
                    file.seek(SeekFrom::Start(offset))?;
                    (io::copy(&mut input.take(length), &mut file)?, false)
                }
                Source::Stream(input) => {
                    buffer.clear();
                    let read = input.take(length).read_to_end(&mut buffer)? as u64;
                    // The tar crate expands the holes of GNU sparse files to zeros.
                    let is_hole = read == CHUNK_BYTES && buffer.iter().all(|byte| *byte == 0);
                    if !is_hole {
                        file.write_all_at(&buffer, offset)?;
                    }
                    (read, is_hole)
                }
            };
            if read < length {
                return Err(io::Error::other("the source is truncated"));
            }
            if !is_hole {
                (copied, end) = (copied + length, offset + length);
            }
            progress.advance(length)?;
        }
    }
    if end < size {
        file.set_len(size)?;
    }
    Ok(copied)
}

/// The order matters: chown clears setuid bits and capabilities, and setting an ACL can clear setgid. A symbolic link
/// has no mode.
fn apply(parent: BorrowedFd<'_>, name: &OsStr, meta: &Meta, has_mode: bool) -> anyhow::Result<()> {
    let (uid, gid) = (Uid::from_raw(meta.uid), Gid::from_raw(meta.gid));
    if (uid, gid) != (rustix::process::geteuid(), rustix::process::getegid()) {
        rustix::fs::chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    for (key, value) in &meta.xattrs {
        rustix::fs::lsetxattr(path_of(parent).join(name), key, value, XattrFlags::empty())
            .with_context(|| format!("extended attribute {key:?}"))?;
    }
    if has_mode {
        rustix::fs::chmodat(parent, name, Mode::from_raw_mode(meta.mode), AtFlags::empty())?;
    }
    let times = Timestamps { last_access: meta.mtime, last_modification: meta.mtime };
    Ok(rustix::fs::utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Threads that fsync and close finished files. FUSE ignores syncfs, and fsync is also how write-behind errors show.
struct Syncer {
    queues: Vec<SyncSender<(File, PathBuf)>>,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
    next: usize,
}

impl Syncer {
    fn start() -> Syncer {
        let spawn = |_| {
            let (queue, files) = sync_channel::<(File, PathBuf)>(1);
            let sync =
                |(file, path): (File, PathBuf)| file.sync_all().with_context(|| format!("cannot write {path:?}"));
            (queue, std::thread::spawn(move || files.into_iter().try_for_each(sync)))
        };
        let (queues, threads) = (0..SYNC_THREADS).map(spawn).unzip();
        Syncer { queues, threads, next: 0 }
    }

    fn submit(&mut self, file: File, path: PathBuf) -> anyhow::Result<()> {
        self.next = (self.next + 1) % SYNC_THREADS;
        match self.queues.get(self.next).map(|queue| queue.send((file, path))) {
            Some(Ok(())) => Ok(()),
            _ => self.finish().and(Err(anyhow!("an earlier file could not be written"))),
        }
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        self.queues.clear();
        self.threads.drain(..).try_for_each(|thread| thread.join().map_err(|_| anyhow!("a sync thread panicked"))?)
    }
}
