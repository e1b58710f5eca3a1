//! Writing entries into a new directory. No entry can reach outside it: a [`Cursor`] resolves the paths, and files are
//! always created anew.

use super::cursor::{Cursor, names_of};
use super::syncer::Syncer;
use super::text_acl::Translator;
use super::{Content, Entry, Kind, Meta, Progress, Source, path_of};
use anyhow::{Context as _, ensure};
use brickfs_admin::notice;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

const CHUNK_BYTES: u64 = 1 << 20;
static ZEROS: [u8; CHUNK_BYTES as usize] = [0; CHUNK_BYTES as usize];
/// Overlayfs would obey these attributes if it found them in an image.
const OVERLAY_XATTRS: &str = "trusted.overlay.";
/// Other extended attributes belong to one kind of file system, or to another operating system.
const PORTABLE_XATTRS: [&str; 4] = ["user.", "trusted.", "security.", "system.posix_acl_"];

/// Builds a tree from entries.
pub struct TreeWriter {
    cursor: Cursor,
    /// Metadata that is applied last: that of directories, so that children neither inherit default ACLs nor change the
    /// times, and that with text ACLs, whose names need the tree's user database.
    deferred: BTreeMap<PathBuf, Meta>,
    /// While a layer of an OCI image is applied: the paths that it has added, and their parents.
    in_layer: Option<HashSet<PathBuf>>,
    /// Only on a volume. A tree elsewhere is temporary, or is flushed with its file system.
    syncer: Option<Syncer>,
    progress: Progress,
    dropped_xattr: Option<String>,
}

impl TreeWriter {
    /// Creates the directory `root`.
    pub fn create(root: &Path, progress: &Progress) -> anyhow::Result<TreeWriter> {
        let made = fs::DirBuilder::new().mode(0o755).create(root).and_then(|()| File::open(root));
        let root = made.with_context(|| format!("cannot create {}", root.display()))?;
        rustix::fs::fchmod(&root, Mode::from_raw_mode(0o755))?;
        Ok(TreeWriter {
            syncer: (rustix::fs::fstatfs(&root)?.f_type == nix::libc::FUSE_SUPER_MAGIC).then(Syncer::start),
            cursor: Cursor::new(root.into()),
            deferred: BTreeMap::new(),
            in_layer: None,
            progress: progress.clone(),
            dropped_xattr: None,
        })
    }

    /// Adds an entry. Like tar, it replaces an earlier entry of the same name and creates missing parents.
    pub fn add(&mut self, entry: Entry<'_>) -> anyhow::Result<()> {
        self.progress.advance(0)?;
        let path = entry.path.clone();
        self.write(entry).with_context(|| format!("cannot copy {path:?}"))
    }

    /// Adds an entry without the extended attributes that an image cannot have.
    pub fn add_to_image(&mut self, mut entry: Entry<'_>) -> anyhow::Result<()> {
        entry.meta.xattrs.retain(|(key, _)| {
            let is_portable = PORTABLE_XATTRS.iter().any(|prefix| key.starts_with(prefix))
                && (!key.starts_with("user.") || !matches!(entry.kind, Kind::Symlink(_) | Kind::Special(..)));
            if !is_portable {
                self.dropped_xattr = Some(key.clone());
            }
            is_portable && !key.starts_with(OVERLAY_XATTRS)
        });
        self.add(entry)
    }

    /// Treats the following entries as a layer of an OCI image, which can replace whole directories.
    pub fn begin_layer(&mut self) {
        self.in_layer = Some(HashSet::new());
        self.cursor.is_chroot = true;
    }

    /// Deletes what earlier layers have put at `name` in `directory`, or at all its names.
    pub fn hide_lower(&mut self, directory: &Path, name: Option<&OsStr>) -> anyhow::Result<()> {
        let open = path_of(self.cursor.enter(&names_of(directory)?)?);
        let directory = self.cursor.path();
        let Some(name) = name else {
            let entries = fs::read_dir(open)?.collect::<io::Result<Vec<_>>>()?;
            return entries.iter().try_for_each(|entry| self.hide_lower(&directory, Some(&entry.file_name())));
        };
        let is_own = self.in_layer.as_ref().is_some_and(|paths| paths.contains(&directory.join(name)));
        match open.join(name).symlink_metadata() {
            Ok(_) if !is_own => self.remove(name),
            Ok(meta) if meta.is_dir() => self.hide_lower(&directory.join(name), None),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn write(&mut self, Entry { path, meta, kind }: Entry<'_>) -> anyhow::Result<()> {
        ensure!(meta.uid != u32::MAX && meta.gid != u32::MAX, "its owner or group is not a valid ID");
        let all_names = names_of(&path)?;
        let Some((&name, names)) = all_names.split_last() else {
            ensure!(matches!(kind, Kind::Directory), "the root must be a directory");
            self.deferred.insert(PathBuf::new(), meta);
            return Ok(());
        };
        self.cursor.enter(names)?;
        let resolved = self.cursor.path().join(name);
        if let Some(paths) = &mut self.in_layer {
            paths.extend(resolved.ancestors().map(Path::to_owned));
        }
        let private = Mode::from_raw_mode(0o600);
        match kind {
            Kind::Directory => {
                let old = path_of(self.cursor.current()).join(name).symlink_metadata();
                if old.is_ok_and(|old| !old.is_dir() && (!old.is_symlink() || self.in_layer.is_some())) {
                    self.remove(name)?;
                }
                self.cursor.enter(&all_names)?;
                self.deferred.insert(self.cursor.path(), meta);
                return Ok(());
            }
            Kind::File(content) => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file = File::from(self.replacing(name, |parent| rustix::fs::openat(parent, name, flags, private))?);
                fill(&file, content, &self.progress)?;
                apply(self.cursor.current(), name, &meta, true)?;
                if let Some(syncer) = &mut self.syncer {
                    syncer.submit(file, path.clone())?;
                }
            }
            Kind::Symlink(target) => {
                self.replacing(name, |parent| rustix::fs::symlinkat(&target, parent, name))?;
                return apply(self.cursor.current(), name, &meta, false);
            }
            Kind::Special(file_type, device) => {
                self.replacing(name, |parent| rustix::fs::mknodat(parent, name, file_type, private, device))?;
                apply(self.cursor.current(), name, &meta, true)?;
            }
            Kind::HardLink(target) => {
                return self.link(&target, names, name).with_context(|| format!("hard link to {target:?}"));
            }
        }
        if !meta.text_acls.is_empty() {
            self.deferred.insert(resolved, meta);
        }
        Ok(())
    }

    fn link(&mut self, target: &Path, names: &[&OsStr], name: &OsStr) -> anyhow::Result<()> {
        let mut old_names = names_of(target)?;
        let old_name = old_names.pop().context("the target is the root")?;
        let old_parent = self.cursor.enter(&old_names)?.try_clone_to_owned()?;
        let old_path = self.cursor.path().join(old_name);
        self.cursor.enter(names)?;
        let path = self.cursor.path().join(name);
        if path == old_path {
            return Ok(()); // GNU tar writes this for a file that it is given twice
        }
        self.replacing(name, |parent| rustix::fs::linkat(&old_parent, old_name, parent, name, AtFlags::empty()))?;
        self.deferred.extend(self.deferred.get(&old_path).cloned().map(|meta| (path, meta)));
        Ok(())
    }

    /// Runs `create` in the current directory, first removing what is in its way.
    fn replacing<T>(&mut self, name: &OsStr, create: impl Fn(BorrowedFd<'_>) -> Result<T, Errno>) -> anyhow::Result<T> {
        match create(self.cursor.current()) {
            Err(Errno::EXIST) => {
                self.remove(name)?;
                Ok(create(self.cursor.current())?)
            }
            created => Ok(created?),
        }
    }

    /// Removes a name from the current directory. Its deferred metadata goes too, or it could be applied to a symbolic link.
    fn remove(&mut self, name: &OsStr) -> anyhow::Result<()> {
        let (open, path) = (path_of(self.cursor.current()).join(name), self.cursor.path().join(name));
        match (open.symlink_metadata()?.is_dir(), &self.in_layer) {
            (false, _) => fs::remove_file(open)?,
            (true, None) => fs::remove_dir(open)?,
            (true, Some(_)) => fs::remove_dir_all(open)?,
        }
        while let Some((below, _)) =
            self.deferred.range(path.clone()..).next().filter(|(next, _)| next.starts_with(&path))
        {
            self.deferred.remove(&below.clone());
        }
        Ok(())
    }

    /// Applies the remaining metadata. On a volume, it waits until the whole tree is on disk.
    pub fn finish(mut self) -> anyhow::Result<()> {
        let mut acls = Translator::new(path_of(self.cursor.enter(&[])?));
        for (path, mut meta) in self.deferred.into_iter().rev() {
            self.progress.advance(0)?;
            for (key, text) in std::mem::take(&mut meta.text_acls) {
                meta.xattrs.push((key, acls.encode(&path, &text).with_context(|| format!("the ACL of {path:?}"))?));
            }
            let mut names = names_of(&path)?;
            let name = names.pop().unwrap_or(OsStr::new("."));
            apply(self.cursor.enter(&names)?, name, &meta, true).with_context(|| format!("cannot copy {path:?}"))?;
        }
        if let Some(syncer) = &mut self.syncer {
            syncer.finish()?;
            rustix::fs::fsync(self.cursor.enter(&[])?).context("cannot flush the copy")?;
        }
        if let Some(key) = self.dropped_xattr {
            notice::report(&format!(
                "warning: extended attributes of other file systems, such as {key:?}, are left out"
            ));
        }
        Ok(())
    }
}

/// Copies one file's data to a new file, durably. Long runs of zeros become holes.
pub fn copy_sparse(from: &Path, to: &Path, label: &str) -> io::Result<()> {
    let (mut input, output) = (File::open(from)?, File::create_new(to)?);
    let size = input.metadata()?.len();
    let content = Content { size, extents: std::iter::once(0..size).collect(), source: Source::Stream(&mut input) };
    fill(&output, content, &Progress::start(label, || Some(size)))?;
    output.sync_all()
}

/// Writes a file's data.
fn fill(mut file: &File, Content { size, extents, mut source }: Content<'_>, progress: &Progress) -> io::Result<()> {
    let mut end = 0;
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
                    let is_hole = buffer == ZEROS;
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
                end = offset + length;
            }
            progress.advance(length)?;
        }
    }
    if end < size {
        file.set_len(size)?;
    }
    Ok(())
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
