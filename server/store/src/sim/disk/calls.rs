//! The calls of `store::fs` on a simulated disk. Each is atomic, except that a write proceeds page by page.
//!
//! The file system presents itself as XFS without ioctls. It checks no permissions, and stores ACLs without applying them.

use super::content::{Change, PAGE_BYTES};
use super::tree::{Attrs, DEVICE_PAGES, Number};
use super::{Failure, NODES, PREFIX, Process, SharedDisks, TOP};
use crate::fs::{Entries, Entry, File, Stat, StatFs};
use crate::sim::switch;
use brickfs_common::attr::Timestamp;
use rustix::fs::{
    AtFlags, FallocateFlags, Gid, Mode, OFlags, RenameFlags, SeekFrom, StatVfs, StatVfsMountFlags, Timespec,
    Timestamps, UTIME_NOW, UTIME_OMIT, Uid,
};
use rustix::io::{Errno, Result};
use rustix::path::Arg;
use std::sync::Arc;

/// The longest target of a symbolic link on XFS.
const TARGET_MAX: usize = 1023;

/// An inode that a process has opened.
#[derive(Clone)]
pub struct Descriptor {
    pub(super) disks: SharedDisks,
    pub(super) process: Arc<Process>,
    inode: Number,
}

impl std::fmt::Debug for Descriptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "inode {}", self.inode)
    }
}

fn bytes(text: impl Arg) -> Result<Vec<u8>> {
    text.into_with_c_str(|text| Ok(text.to_bytes().to_vec()))
}

fn inode_of(file: &File) -> Result<Number> {
    if let File::Simulated(file) = file { Ok(file.inode) } else { Err(Errno::XDEV) }
}

/// Returns a value as getxattr(2) does.
fn copy_out(value: &[u8], buffer: &mut [u8]) -> Result<usize> {
    if !buffer.is_empty() {
        buffer.get_mut(..value.len()).ok_or(Errno::RANGE)?.copy_from_slice(value);
    }
    Ok(value.len())
}

/// Names.
impl Descriptor {
    fn at(&self, path: &[u8]) -> Result<Descriptor> {
        let mut disks = self.disks.lock();
        disks.begin_read()?;
        Ok(Descriptor { inode: disks.find(self.inode, path)?, ..self.clone() })
    }

    fn create(&self, path: &[u8], mode: u32) -> Result<Number> {
        let mut disks = self.disks.lock();
        let link = disks.vacancy(self.inode, path)?;
        disks.create(&self.process, link, mode)
    }

    pub fn openat(&self, path: impl Arg, flags: OFlags, mode: Mode) -> Result<File> {
        let (path, mode) = (bytes(path)?, libc::S_IFREG | mode.bits());
        let inode = match self.at(&path) {
            Ok(dir) if flags.contains(OFlags::TMPFILE) => {
                self.disks.lock().create(&self.process, (dir.inode, b""), mode)?
            }
            Ok(_) if flags.contains(OFlags::EXCL) => return Err(Errno::EXIST),
            Err(Errno::NOENT) if flags.contains(OFlags::CREATE) => self.create(&path, mode)?,
            found => return found?.reopen(flags),
        };
        Ok(File::Simulated(Descriptor { inode, ..self.clone() }))
    }

    fn reopen(self, flags: OFlags) -> Result<File> {
        if let Some(error) = self.disks.lock().inodes[self.inode].open_error {
            return Err(error);
        }
        let kind = self.disks.lock().inodes[self.inode].kind();
        match () {
            () if flags.contains(OFlags::DIRECTORY) && !kind.is_dir() => return Err(Errno::NOTDIR),
            () if !flags.contains(OFlags::PATH) && kind.is_symlink() => return Err(Errno::LOOP),
            () if flags.intersects(OFlags::WRONLY | OFlags::RDWR) && kind.is_dir() => return Err(Errno::ISDIR),
            () if flags.contains(OFlags::TRUNC) => self.ftruncate(0)?,
            () => {}
        }
        Ok(File::Simulated(self))
    }

    pub fn open_beneath(&self, path: impl Arg, flags: OFlags) -> Result<File> {
        self.openat(path, flags, Mode::empty())
    }

    pub fn entries(&self) -> Result<Entries> {
        let locked = self.disks.lock();
        let (inodes, error) = (&locked.inodes, locked.error_or(Errno::UCLEAN));
        let entries = inodes[self.inode].entries.iter();
        let entries =
            entries.map(|(name, it)| Entry { name: name.clone(), inode: *it as u64, kind: inodes[*it].kind() });
        let is_readable = |entry: &Entry| !inodes[self.inode].unreadable_names.contains(&entry.name);
        let entries = entries.map(|entry| Some(entry).filter(is_readable).ok_or(error));
        let disks = self.disks.clone();
        Ok(Box::new(Vec::from_iter(entries).into_iter().inspect(move |_| disks.lock().counts.entries += 1)))
    }

    pub fn readlinkat(&self, path: impl Arg) -> Result<Vec<u8>> {
        let mut disks = self.disks.lock();
        disks.begin_read()?;
        let inode = &disks.inodes[disks.find(self.inode, &bytes(path)?)?];
        if inode.kind().is_symlink() { Ok(inode.target.clone()) } else { Err(Errno::INVAL) }
    }

    pub fn mkdirat(&self, path: impl Arg, mode: Mode) -> Result<()> {
        self.create(&bytes(path)?, libc::S_IFDIR | mode.bits() & 0o1777).map(drop)
    }

    pub fn mknodat(&self, path: impl Arg, mode: Mode) -> Result<()> {
        self.create(&bytes(path)?, libc::S_IFREG | mode.bits()).map(drop)
    }

    pub fn symlinkat(&self, path: impl Arg, target: &[u8]) -> Result<()> {
        if target.len() > TARGET_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        let inode = self.create(&bytes(path)?, libc::S_IFLNK | 0o777)?;
        self.disks.lock().inodes[inode].target = target.to_vec();
        Ok(())
    }

    pub fn linkat(&self, path: impl Arg, new_dir: &File, new_path: impl Arg) -> Result<()> {
        let (mut disks, new_path) = (self.disks.lock(), bytes(new_path)?);
        let (inode, link) = (disks.find(self.inode, &bytes(path)?)?, disks.vacancy(inode_of(new_dir)?, &new_path)?);
        if disks.inodes[inode].kind().is_dir() {
            return Err(Errno::PERM);
        }
        disks.begin(&self.process, inode, 1).map(|()| disks.set_entry(link, Some(inode)))
    }

    pub fn renameat(&self, path: impl Arg, new_dir: &File, new_path: impl Arg) -> Result<()> {
        self.renameat_with(path, new_dir, new_path, RenameFlags::empty())
    }

    pub fn renameat_with(&self, path: impl Arg, new_dir: &File, new_path: impl Arg, flags: RenameFlags) -> Result<()> {
        let (mut disks, path, new_path) = (self.disks.lock(), bytes(path)?, bytes(new_path)?);
        let (from, to) = (disks.locate(self.inode, &path)?, disks.locate(inode_of(new_dir)?, &new_path)?);
        disks.rename(&self.process, from, to, flags)
    }

    pub fn unlinkat(&self, path: impl Arg, flags: AtFlags) -> Result<()> {
        let (mut disks, path) = (self.disks.lock(), bytes(path)?);
        let link = disks.locate(self.inode, &path)?;
        disks.check_removal(disks.find(link.0, link.1)?, flags.contains(AtFlags::REMOVEDIR))?;
        disks.begin(&self.process, link.0, 0).map(|()| disks.set_entry(link, None))
    }

    fn remove_tree(&self, path: &[u8]) -> Result<()> {
        let below = self.at(path)?;
        below.entries()?.try_for_each(|entry| below.remove_tree(&entry?.name))?;
        self.unlinkat(path, if below.at(b".").is_ok() { AtFlags::REMOVEDIR } else { AtFlags::empty() })
    }

    pub fn proc_path(&self, name: &[u8]) -> Vec<u8> {
        [format!("{PREFIX}{}/{}/", self.disks.lock().node, self.inode).as_bytes(), name].concat()
    }

    pub fn dup(&self) -> Result<File> {
        Ok(File::Simulated(self.clone()))
    }

    /// A task runs until it waits, and none waits while it holds a lock.
    pub fn flock(&self) -> Result<()> {
        Ok(())
    }
}

/// Attributes.
impl Descriptor {
    pub fn fstat(&self) -> Result<Stat> {
        let mut disks = self.disks.lock();
        disks.counts.stats += 1;
        let inode = &disks.inodes[self.inode];
        let Attrs { mode, uid, gid, links, atime, mtime, ctime, .. } = inode.attrs;
        Ok(Stat {
            st_dev: inode.device,
            st_ino: self.inode as u64,
            st_nlink: links,
            st_mode: mode,
            st_uid: uid,
            st_gid: gid,
            st_size: inode.data.cached.size as i64 + inode.target.len() as i64,
            st_blocks: (inode.data.cached.allocated() * PAGE_BYTES / 512) as i64,
            st_atime: atime.sec,
            st_atime_nsec: atime.nsec.into(),
            st_mtime: mtime.sec,
            st_mtime_nsec: mtime.nsec.into(),
            st_ctime: ctime.sec,
            st_ctime_nsec: ctime.nsec.into(),
        })
    }

    pub fn statat(&self, path: impl Arg, _: AtFlags) -> Result<Stat> {
        self.at(&bytes(path)?)?.fstat()
    }

    pub fn size_and_birth(&self) -> Result<(u64, Option<i64>)> {
        let inode = &self.disks.lock().inodes[self.inode];
        Ok((inode.data.cached.size, Some(inode.born.sec)))
    }

    fn set_attrs(&self, change: impl FnOnce(&mut Attrs)) -> Result<()> {
        let mut disks = self.disks.lock();
        disks.begin(&self.process, self.inode, 0).map(|()| change(disks.touch(self.inode)))
    }

    pub fn fchown(&self, uid: Option<Uid>, gid: Option<Gid>) -> Result<()> {
        self.set_attrs(|it| (it.uid, it.gid) = (uid.map_or(it.uid, Uid::as_raw), gid.map_or(it.gid, Gid::as_raw)))
    }

    pub fn fchmod(&self, mode: Mode) -> Result<()> {
        self.set_attrs(|it| it.mode = it.mode & libc::S_IFMT | mode.bits())
    }

    pub fn futimens(&self, times: &Timestamps) -> Result<()> {
        self.set_attrs(|it| {
            for (time, new) in [(&mut it.atime, times.last_access), (&mut it.mtime, times.last_modification)] {
                match new.tv_nsec {
                    UTIME_OMIT => {}
                    UTIME_NOW => *time = it.ctime,
                    nsec => *time = Timestamp { sec: new.tv_sec, nsec: nsec as u32 },
                }
            }
        })
    }

    pub fn fgetxattr(&self, name: impl Arg, value: &mut [u8]) -> Result<usize> {
        let mut disks = self.disks.lock();
        disks.begin_read()?;
        copy_out(disks.xattrs(self.inode)?.get(&bytes(name)?).ok_or(Errno::NODATA)?, value)
    }

    pub fn flistxattr(&self, names: &mut [u8]) -> Result<usize> {
        let disks = self.disks.lock();
        copy_out(&Vec::from_iter(disks.xattrs(self.inode)?.keys().flat_map(|name| [name, &b"\0"[..]].concat())), names)
    }

    pub fn getxattrat(&self, entry: &[u8], name: &str, value: &mut [u8]) -> Result<usize> {
        let found = self.at(entry)?;
        let error = self.disks.lock().inodes[found.inode].lookup_error;
        error.map_or_else(|| found.fgetxattr(name, value), Err)
    }

    pub fn fsetxattr(&self, name: impl Arg, value: &[u8]) -> Result<()> {
        let (mut disks, name) = (self.disks.lock(), bytes(name)?);
        disks.xattrs(self.inode)?;
        disks.begin(&self.process, self.inode, 0).map(|()| disks.set_xattr(self.inode, &name, Some(value)))
    }

    pub fn fremovexattr(&self, name: impl Arg) -> Result<()> {
        let (mut disks, name) = (self.disks.lock(), bytes(name)?);
        disks.xattrs(self.inode)?.get(&name).ok_or(Errno::NODATA)?;
        disks.begin(&self.process, self.inode, 0).map(|()| disks.set_xattr(self.inode, &name, None))
    }
}

/// Data and durability.
impl Descriptor {
    pub fn pread(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let mut disks = self.disks.lock();
        disks.begin_read()?;
        let inode = &disks.inodes[self.inode];
        if disks.devices[&inode.device].failure == Some(Failure::AllReads) {
            return Err(disks.error_or(Errno::IO));
        }
        if disks.devices[&inode.device].failure == Some(Failure::Reads) {
            let readable = buffer.len().min(PAGE_BYTES.saturating_sub(offset) as usize);
            return if readable == 0 {
                Err(disks.error_or(Errno::IO))
            } else {
                Ok(inode.data.cached.read_into(&mut buffer[..readable], offset))
            };
        }
        if !inode.data.is_readable(offset, buffer.len()) {
            return Err(disks.error_or(Errno::IO));
        }
        let count = inode.data.cached.read_into(buffer, offset);
        disks.counts.read_bytes += count as u64;
        Ok(count)
    }

    pub fn pread_spare(&self, data: &mut Vec<u8>, offset: u64) -> Result<usize> {
        let mut buffer = vec![0; (data.capacity() - data.len()).min(self.size_and_birth()?.0 as usize)];
        self.pread(&mut buffer, offset).inspect(|count| data.extend_from_slice(&buffer[..*count]))
    }

    pub fn pread_cached(&self, data: &mut Vec<u8>, offset: u64) -> Result<usize> {
        if self.disks.lock().has_cold_cache {
            return Err(Errno::AGAIN);
        }
        self.pread_spare(data, offset)
    }

    fn change(&self, change: Change) -> Result<()> {
        self.disks.lock().change_data(&self.process, self.inode, change)
    }

    /// Writes up to the end of a page. The caller continues, as after any short write.
    pub fn pwrite(&self, data: &[u8], offset: u64) -> Result<usize> {
        let count = data.len().min((PAGE_BYTES - offset % PAGE_BYTES) as usize);
        self.disks.lock().counts.written_bytes += count as u64;
        self.change(Change::Write(offset, data[..count].to_vec())).map(|()| count)
    }

    pub fn seek(&self, to: SeekFrom) -> Result<u64> {
        let mut disks = self.disks.lock();
        disks.begin_read()?;
        let content = &disks.inodes[self.inode].data.cached;
        match to {
            SeekFrom::Start(offset) => Ok(offset),
            SeekFrom::Data(offset) => content.next_data(offset).ok_or(Errno::NXIO),
            SeekFrom::Hole(offset) => content.next_hole(offset).ok_or(Errno::NXIO),
            _ => Err(Errno::INVAL),
        }
    }

    pub fn ftruncate(&self, size: u64) -> Result<()> {
        self.change(Change::Resize(size))
    }

    pub fn fallocate(&self, flags: FallocateFlags, offset: u64, length: u64) -> Result<()> {
        match flags {
            _ if flags.contains(FallocateFlags::PUNCH_HOLE) => self.change(Change::Punch(offset, offset + length)),
            _ if flags.is_empty() && offset == 0 => self.change(Change::Reserve(length)),
            _ => Err(Errno::OPNOTSUPP),
        }
    }

    pub fn copy_file_range(&self, _: u64, _: &File, _: u64, _: usize) -> Result<usize> {
        Err(Errno::OPNOTSUPP)
    }

    fn device(&self) -> u64 {
        self.disks.lock().inodes[self.inode].device
    }

    pub fn start_writeback(&self) {}

    pub fn finish_writeback(&self) -> Result<()> {
        self.process.call().map_err(|_| Errno::IO)?;
        self.disks.lock().write_to_device(self.inode)
    }

    fn write_back(&self) -> Result<()> {
        self.process.call().map_err(|_| Errno::IO)?;
        self.disks.lock().write_back(self.inode)
    }

    pub fn fsync(&self) -> Result<()> {
        let device = self.device();
        self.write_back().map(|()| self.disks.lock().commit(device))
    }

    pub fn fdatasync(&self) -> Result<()> {
        if self.disks.lock().inodes[self.inode].log.is_some() { self.write_back() } else { self.fsync() }
    }

    /// As on XFS after another program's fsync, the data reaches the device's cache after the last commit has flushed that.
    pub fn syncfs(&self) -> Result<()> {
        self.process.call().map_err(|_| Errno::IO)?;
        let (device, mut disks) = (self.device(), self.disks.lock());
        disks.counts.flushes += 1;
        // A failing device fails this one like all others.
        let result = disks.write_back(self.inode).map(|()| disks.commit(device));
        for inode in 0..disks.inodes.len() {
            if disks.inodes[inode].device == device && disks.inodes[inode].data.is_dirty() {
                let is_log = disks.inodes[inode].log.is_some();
                _ = if is_log { disks.write_back(inode) } else { disks.write_to_device(inode) };
            }
        }
        result
    }

    pub fn drop_cache(&self) -> Result<()> {
        self.process.call().map(|()| self.disks.lock().inodes[self.inode].data.drop_cache()).map_err(|_| Errno::IO)
    }
}

/// The file system and its host.
impl Descriptor {
    pub fn fstatfs(&self) -> Result<StatFs> {
        Ok(StatFs { f_type: libc::XFS_SUPER_MAGIC, f_bsize: PAGE_BYTES as _ })
    }

    pub fn fstatvfs(&self) -> Result<StatVfs> {
        let f_fsid = self.device();
        let free = self.disks.lock().free_pages(f_fsid);
        Ok(StatVfs {
            f_bsize: PAGE_BYTES,
            f_frsize: PAGE_BYTES,
            f_blocks: DEVICE_PAGES,
            f_bfree: free,
            f_bavail: free,
            f_files: 0,
            f_ffree: 0,
            f_favail: 0,
            f_fsid,
            f_flag: StatVfsMountFlags::NOATIME,
            f_namemax: 255,
        })
    }

    pub fn this_mount(&self) -> std::io::Result<String> {
        let device = self.device();
        Ok(self.disks.lock().this_mount(device))
    }

    pub fn kernel_release(&self) -> String {
        "6.12".to_owned()
    }

    pub fn file_clock(&self) -> Timespec {
        let now = (self.disks.lock().clock)();
        Timespec { tv_sec: now.sec, tv_nsec: now.nsec.into() }
    }

    pub fn random(&self) -> u128 {
        let rng = &mut self.disks.lock().rng;
        u128::from(rng.next()) << 64 | u128::from(rng.next())
    }
}

/// An absolute path on a simulated node, as a directory and a path below it.
pub struct SimulatedPath<'a>(Descriptor, &'a [u8]);

/// Splits `NUMBER/REST`.
fn split_number(path: &[u8]) -> Option<(usize, &[u8])> {
    let slash = path.iter().position(|byte| *byte == b'/')?;
    Some((std::str::from_utf8(&path[..slash]).ok()?.parse().ok()?, &path[slash + 1..]))
}

impl SimulatedPath<'_> {
    /// `None` for a real path. A number after the node is an open directory, see `proc_path`.
    pub fn of(path: &[u8]) -> Option<SimulatedPath<'_>> {
        let path = path.strip_prefix(PREFIX.as_bytes()).filter(|_| switch::is_on())?;
        let (node, path) = split_number(path).expect("the path leads below a node");
        let (inode, path) = split_number(path).unwrap_or((TOP, path));
        let disks = NODES.with_borrow(|nodes| nodes[&node].clone());
        let process = disks.lock().process.clone();
        Some(SimulatedPath(Descriptor { disks, process, inode }, path))
    }

    pub fn open(&self, flags: OFlags, mode: Mode) -> Result<File> {
        self.0.openat(self.1, flags, mode)
    }

    pub fn stat(&self) -> Result<Stat> {
        self.lstat()
    }

    pub fn lstat(&self) -> Result<Stat> {
        self.0.at(self.1)?.fstat()
    }

    pub fn readlink(&self) -> Result<Vec<u8>> {
        self.0.readlinkat(self.1)
    }

    pub fn mkdir(&self, mode: Mode) -> Result<()> {
        self.0.mkdirat(self.1, mode)
    }

    pub fn unlink(&self) -> Result<()> {
        self.0.unlinkat(self.1, AtFlags::empty())
    }

    pub fn remove_tree(&self) -> Result<()> {
        self.0.remove_tree(self.1)
    }

    pub fn rename_with(&self, new_path: impl Arg, flags: RenameFlags) -> Result<()> {
        let new_path = bytes(new_path)?;
        let SimulatedPath(new_dir, new_path) = SimulatedPath::of(&new_path).ok_or(Errno::XDEV)?;
        self.0.renameat_with(self.1, &File::Simulated(new_dir), new_path, flags)
    }

    pub fn lchown(&self, uid: Option<Uid>, gid: Option<Gid>) -> Result<()> {
        self.0.at(self.1)?.fchown(uid, gid)
    }

    pub fn chmod(&self, mode: Mode) -> Result<()> {
        self.0.at(self.1)?.fchmod(mode)
    }

    pub fn lutimens(&self, times: &Timestamps) -> Result<()> {
        self.0.at(self.1)?.futimens(times)
    }

    pub fn lgetxattr(&self, name: impl Arg, value: &mut [u8]) -> Result<usize> {
        self.0.at(self.1)?.fgetxattr(name, value)
    }

    pub fn llistxattr(&self, names: &mut [u8]) -> Result<usize> {
        self.0.at(self.1)?.flistxattr(names)
    }

    pub fn lsetxattr(&self, name: impl Arg, value: &[u8]) -> Result<()> {
        self.0.at(self.1)?.fsetxattr(name, value)
    }

    pub fn lremovexattr(&self, name: impl Arg) -> Result<()> {
        self.0.at(self.1)?.fremovexattr(name)
    }
}
