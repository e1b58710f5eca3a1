//! The inodes and directories of the simulated disks. Each change of them goes through the journal of its device.

use super::content::{Change, Data, PAGE_BYTES};
use super::{Disks, Failure, Process};
use brickfs_common::attr::Timestamp;
use rustix::fs::{FileType, RenameFlags};
use rustix::io::{Errno, Result};
use std::collections::BTreeMap;

/// An inode number.
pub type Number = usize;
/// A directory and a name in it.
pub type Link<'a> = (Number, &'a [u8]);

/// The size of every device.
pub const DEVICE_PAGES: u64 = (1 << 40) / PAGE_BYTES;

#[derive(Clone, Copy, Default)]
pub struct Attrs {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The number of names, also for a directory.
    pub links: u64,
    /// The directory of the newest name.
    pub parent: Number,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
}

#[derive(Clone, Default)]
pub struct Inode {
    pub device: u64,
    pub born: Timestamp,
    pub attrs: Attrs,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    pub entries: BTreeMap<Vec<u8>, Number>,
    /// Of a symbolic link.
    pub target: Vec<u8>,
    pub data: Data,
    /// The oracle is told of its changes.
    pub is_watched: bool,
    /// The directory of the effect log of which this file is a segment.
    pub log: Option<Number>,
    /// The error with which every attempt to open it fails.
    pub open_error: Option<Errno>,
    /// The same for reading its extended attributes by name.
    pub lookup_error: Option<Errno>,
    /// The inode is damaged: its names are listed, but no call gets past them.
    pub is_unreadable: bool,
    /// Its extended attributes can be neither read nor listed.
    pub has_unreadable_xattrs: bool,
    /// The entries of a directory that are in a damaged block.
    pub unreadable_names: Vec<Vec<u8>>,
}

impl Inode {
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.attrs.mode)
    }
}

/// The value that something had before an uncommitted change.
#[derive(Clone)]
pub enum Undo {
    Attrs(Number, Attrs),
    Entry(Number, Vec<u8>, Option<Number>),
    Xattr(Number, Vec<u8>, Option<Vec<u8>>),
}

fn put<V>(map: &mut BTreeMap<Vec<u8>, V>, name: &[u8], value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(name.to_vec(), value),
        None => map.remove(name),
    }
}

impl Disks {
    pub(super) fn add_root(&mut self, device: u64) -> Number {
        self.devices.entry(device).or_default();
        let attrs = Attrs { mode: libc::S_IFDIR | 0o755, links: 1, parent: self.inodes.len(), ..Attrs::default() };
        self.inodes.push(Inode { device, attrs, ..Inode::default() });
        attrs.parent
    }

    /// Resolves a relative path. Symbolic links are never followed.
    pub(super) fn find(&self, dir: Number, path: &[u8]) -> Result<Number> {
        path.split(|byte| *byte == b'/').try_fold(dir, |dir, name| match name {
            _ if !self.inodes[dir].kind().is_dir() => Err(Errno::NOTDIR),
            b"." => Ok(dir),
            _ if self.is_unreadable((dir, name)) => Err(self.error_or(Errno::UCLEAN)),
            _ => self.inodes[dir].entries.get(name).copied().ok_or(Errno::NOENT),
        })
    }

    fn is_unreadable(&self, (dir, name): Link<'_>) -> bool {
        let dir = &self.inodes[dir];
        dir.unreadable_names.iter().any(|it| it == name)
            || dir.entries.get(name).is_some_and(|it| self.inodes[*it].is_unreadable)
    }

    /// The extended attributes of an inode.
    pub(super) fn xattrs(&self, inode: Number) -> Result<&BTreeMap<Vec<u8>, Vec<u8>>> {
        let inode = &self.inodes[inode];
        if inode.has_unreadable_xattrs { Err(self.error_or(Errno::UCLEAN)) } else { Ok(&inode.xattrs) }
    }

    /// Resolves all but the last name of a path.
    pub(super) fn locate<'a>(&self, dir: Number, path: &'a [u8]) -> Result<Link<'a>> {
        let (dir, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (self.find(dir, &path[..slash])?, &path[slash + 1..]),
            None => (dir, path),
        };
        self.find(dir, b".")?;
        if self.is_unreadable((dir, name)) {
            return Err(self.error_or(Errno::UCLEAN));
        }
        if self.inodes[dir].attrs.links == 0 || name.is_empty() { Err(Errno::NOENT) } else { Ok((dir, name)) }
    }

    /// The same for a name that must not exist.
    pub(super) fn vacancy<'a>(&self, dir: Number, path: &'a [u8]) -> Result<Link<'a>> {
        if self.find(dir, path).is_ok() { Err(Errno::EXIST) } else { self.locate(dir, path) }
    }

    /// Each name takes a page, so that a full disk refuses metadata too.
    pub(super) fn used_pages(&self, device: u64) -> u64 {
        let live = self.inodes.iter().filter(|inode| inode.device == device && inode.attrs.links > 0);
        live.map(|inode| inode.attrs.links + inode.data.cached.allocated()).sum()
    }

    pub(super) fn free_pages(&self, device: u64) -> u64 {
        self.devices[&device].capacity.map_or(DEVICE_PAGES, |pages| pages.saturating_sub(self.used_pages(device)))
    }

    /// Decides whether a valid call happens that changes an inode and needs so many new pages.
    fn admit(&mut self, process: &Process, inode: Number, pages: u64) -> Result<()> {
        let device = self.inodes[inode].device;
        if let Some(Failure::ChangesAfter(left)) = self.devices[&device].failure {
            self.fail(device, Some(left.checked_sub(1).map_or(Failure::Changes, Failure::ChangesAfter)));
        }
        if process.call().is_err() || self.devices[&device].failure == Some(Failure::Changes) {
            return Err(self.error_or(Errno::IO));
        }
        if pages > 0 && pages > self.free_pages(device) { Err(Errno::NOSPC) } else { Ok(()) }
    }

    /// Admits a call, and begins its entry in the journal.
    pub(super) fn begin(&mut self, process: &Process, inode: Number, pages: u64) -> Result<()> {
        self.admit(process, inode, pages)?;
        self.now = (self.clock)();
        self.device_mut(self.inodes[inode].device).entries += 1;
        Ok(())
    }

    fn record(&mut self, inode: Number, undo: Undo) {
        let device = self.device_mut(self.inodes[inode].device);
        device.journal.push((device.entries, undo));
    }

    pub(super) fn commit(&mut self, device: u64) {
        let device = self.device_mut(device);
        device.committed = device.entries;
        device.journal.clear();
        for inode in std::mem::take(&mut device.written) {
            self.inodes[inode].data.flush_device();
        }
    }

    /// sync_file_range(2). The segments of a log reach the disk together, with the next fsync of either.
    pub(super) fn write_to_device(&mut self, inode: Number) -> Result<()> {
        let device = self.inodes[inode].device;
        if self.inodes[inode].log.is_some() || !self.inodes[inode].data.is_dirty() {
            return Ok(());
        }
        if matches!(self.devices[&device].failure, Some(Failure::Syncs | Failure::Changes)) {
            return self.write_back(inode);
        }
        self.inodes[inode].data.write_to_device();
        self.device_mut(device).written.push(inode);
        Ok(())
    }

    /// Takes back the journal entries after `kept`.
    pub(super) fn roll_back(&mut self, device: u64, kept: u64) {
        while let Some((_, undo)) = self.device_mut(device).journal.pop_if(|(entry, _)| *entry > kept) {
            match undo {
                Undo::Attrs(inode, attrs) => self.inodes[inode].attrs = attrs,
                Undo::Entry(dir, name, old) => _ = put(&mut self.inodes[dir].entries, &name, old),
                Undo::Xattr(inode, name, old) => _ = put(&mut self.inodes[inode].xattrs, &name, old),
            }
        }
    }

    /// Updates an inode's ctime, and returns its attributes for further changes.
    pub(super) fn touch(&mut self, inode: Number) -> &mut Attrs {
        if self.inodes[inode].is_watched {
            super::pages::note_watched_change();
        }
        self.record(inode, Undo::Attrs(inode, self.inodes[inode].attrs));
        self.inodes[inode].attrs.ctime = self.now;
        &mut self.inodes[inode].attrs
    }

    pub(super) fn set_xattr(&mut self, inode: Number, name: &[u8], value: Option<&[u8]>) {
        let old = put(&mut self.inodes[inode].xattrs, name, value.map(Vec::from));
        self.record(inode, Undo::Xattr(inode, name.to_vec(), old));
        self.touch(inode);
    }

    /// Adds, replaces or removes a name.
    pub(super) fn set_entry(&mut self, (dir, name): Link<'_>, new: Option<Number>) {
        let entry = self.devices[&self.inodes[dir].device].entries;
        tracing::trace!(entry, "inode {dir} has {} = {new:?}", name.escape_ascii());
        let old = put(&mut self.inodes[dir].entries, name, new);
        self.record(dir, Undo::Entry(dir, name.to_vec(), old));
        self.touch(dir).mtime = self.now;
        if let Some(old) = old {
            self.touch(old).links -= 1;
        }
        if let Some(attrs) = new.map(|new| self.touch(new)) {
            (attrs.links, attrs.parent) = (attrs.links + 1, dir);
        }
    }

    /// Creates an inode. With an empty name it gets no link.
    pub(super) fn create(&mut self, process: &Process, (dir, name): Link<'_>, mode: u32) -> Result<Number> {
        self.begin(process, dir, 1)?;
        let (number, now, device) = (self.inodes.len(), self.now, self.inodes[dir].device);
        let attrs = Attrs { mode, atime: now, mtime: now, ctime: now, ..Attrs::default() };
        let is_log = matches!(name, b"0" | b"1")
            && self.bricks.values().any(|brick| self.find(brick.root, b".brickfs/log") == Ok(dir));
        self.inodes.push(Inode { device, born: now, attrs, log: is_log.then_some(dir), ..Inode::default() });
        if !name.is_empty() {
            self.set_entry((dir, name), Some(number));
        }
        Ok(number)
    }

    /// Checks that an inode may be removed as a directory, or as something else.
    pub(super) fn check_removal(&self, inode: Number, as_dir: bool) -> Result<()> {
        match (self.inodes[inode].kind().is_dir(), as_dir) {
            (true, false) => Err(Errno::ISDIR),
            (false, true) => Err(Errno::NOTDIR),
            _ if !self.inodes[inode].entries.is_empty() => Err(Errno::NOTEMPTY),
            _ => Ok(()),
        }
    }

    fn is_within(&self, dir: Number, above: Number) -> bool {
        let parent = |dir: &Number| Some(self.inodes[*dir].attrs.parent).filter(|parent| parent != dir);
        std::iter::successors(Some(dir), parent).any(|dir| dir == above)
    }

    pub(super) fn rename(&mut self, process: &Process, from: Link<'_>, to: Link<'_>, flags: RenameFlags) -> Result<()> {
        let (moved, other, swaps) =
            (self.find(from.0, from.1)?, self.find(to.0, to.1).ok(), flags == RenameFlags::EXCHANGE);
        match other {
            None if swaps => return Err(Errno::NOENT),
            Some(_) if flags == RenameFlags::NOREPLACE => return Err(Errno::EXIST),
            _ if self.is_within(to.0, moved) => return Err(Errno::INVAL),
            Some(other) if self.is_within(from.0, other) => {
                return Err(if swaps { Errno::INVAL } else { Errno::NOTEMPTY });
            }
            Some(other) if other == moved => return Ok(()),
            Some(other) if !swaps => self.check_removal(other, self.inodes[moved].kind().is_dir())?,
            _ => {}
        }
        self.begin(process, moved, 0)?;
        self.set_entry(to, Some(moved));
        self.set_entry(from, other.filter(|_| swaps));
        Ok(())
    }

    pub(super) fn change_data(&mut self, process: &Process, inode: Number, change: Change) -> Result<()> {
        if self.inodes[inode].data.needs_bad_page(&change) {
            return Err(self.error_or(Errno::IO));
        }
        if let (Some(log), Change::Write(..)) = (self.inodes[inode].log, &change) {
            // A segment is preallocated, so its writes do not depend on the journal.
            self.admit(process, inode, 0)?;
            self.log_writes.entry(log).or_default().push(inode);
        } else {
            self.begin(process, inode, self.inodes[inode].data.cached.pages_for(&change))?;
            self.touch(inode).mtime = self.now;
            if self.inodes[inode].xattrs.contains_key(&b"security.capability"[..]) {
                self.set_xattr(inode, b"security.capability", None);
            }
        }
        let inode = &mut self.inodes[inode];
        inode.data.change(self.devices[&inode.device].entries, change);
        Ok(())
    }

    /// Writes the dirty pages of a file to the disk, or those of both segments of a log.
    pub(super) fn write_back(&mut self, inode: Number) -> Result<()> {
        let fails = matches!(self.devices[&self.inodes[inode].device].failure, Some(Failure::Syncs | Failure::Changes));
        let segments = self.inodes[inode].log.and_then(|log| self.log_writes.remove(&log));
        for file in segments.into_iter().flatten().chain([inode]) {
            if fails { self.inodes[file].data.fail_sync() } else { self.inodes[file].data.sync() }
        }
        if fails { Err(self.error_or(Errno::IO)) } else { Ok(()) }
    }
}
