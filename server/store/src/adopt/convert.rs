//! Gives each object of a tree its record and its handle. `handles` is empty at the start, and every step can be
//! repeated after a crash at any point.

use super::check::DEPTH_MAX;
use super::tree::{Object, entries, timestamp};
use super::{MARK_XATTR, Mark, Progress, glusterfs, names};
use crate::format::DOT_DIR;
use crate::fs::{self, Entry, File};
use crate::gfids::GfidSource;
use crate::posix::records::dir_handle_text;
use crate::posix::{dir_handle_path, handle_path};
use crate::xattrs::is_private;
use anyhow::{Context as _, ensure};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_records::meta::{HAS_ACCESS_ACL, HAS_CAPABILITY, HAS_DEFAULT_ACL, META_XATTR, Meta, Position};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, StatxFlags, Uid};
use rustix::io::{Errno, Result};
use std::path::Path;

/// Holds a directory's mtime while the adoption changes its entries.
const MTIME_XATTR: &str = "trusted.brickfs.mtime";
/// Below the position of every effect. Crash recovery would take 0 to mean that it cannot tell which effects an object has seen.
const ADOPTED_AT: Position = Position { epoch: 0, seq: 1 };
/// The name in `tmp` from which a special file is replaced.
pub const REPLACEMENT: &str = "special";
const FLAGS: [(&[u8], u16); 3] = [
    (b"security.capability", HAS_CAPABILITY),
    (b"system.posix_acl_access", HAS_ACCESS_ACL),
    (b"system.posix_acl_default", HAS_DEFAULT_ACL),
];

/// The state of one conversion.
pub struct Converter<'a> {
    root: File,
    handles: File,
    tmp: File,
    mark: Mark,
    gfids: GfidSource,
    names_sum: u64,
    progress: &'a Progress,
}

/// Stores the mtime of a directory before its entries change, unless an earlier run has.
pub fn save_mtime(dir: &Object<'_>) -> anyhow::Result<()> {
    if dir.xattr(MTIME_XATTR)?.is_none() {
        dir.set_xattr(MTIME_XATTR, &postcard::to_vec(&timestamp(dir.stat.stx_mtime))?)?;
    }
    Ok(())
}

/// Undoes `save_mtime` and the changes since.
pub fn restore_mtime(dir: &Object<'_>) -> anyhow::Result<()> {
    if let Some(saved) = dir.xattr(MTIME_XATTR)? {
        dir.set_times(timestamp(dir.stat.stx_atime), postcard::from_bytes(&saved)?)?;
        dir.remove_xattr(MTIME_XATTR)?;
    }
    Ok(())
}

impl<'a> Converter<'a> {
    pub fn new(brick: &Path, mark: Mark, progress: &'a Progress) -> std::io::Result<Converter<'a>> {
        let [handles, tmp] = ["handles", "tmp"].map(|name| File::open(brick.join(DOT_DIR).join(name)));
        Ok(Converter {
            root: File::open(brick)?,
            handles: handles?,
            tmp: tmp?,
            mark,
            gfids: GfidSource::default(),
            names_sum: 0,
            progress,
        })
    }

    /// Converts everything below a directory, and returns the number of its subdirectories.
    pub fn convert_entries(&mut self, object: &Object<'_>, gfid: Gfid) -> anyhow::Result<u32> {
        let failed = |name: &[u8]| format!("cannot convert {}", object.shown_with(name));
        let depth = std::iter::successors(object.parent, |parent| parent.parent).count();
        ensure!(depth < DEPTH_MAX, "{}: it has changed since the check", failed(b""));
        let dir = object.open().with_context(|| failed(b""))?;
        let mut subdirs = 0;
        for entry in entries(&dir).with_context(|| failed(b""))? {
            let Entry { name, mut inode, .. } = entry.with_context(|| failed(b""))?;
            if depth == 0 && self.mark.is_internal(&name) {
                continue;
            }
            let child = Object::at(&dir, &name, Some(object)).with_context(|| failed(&name))?;
            if child.kind() == Kind::Directory {
                let own = self.gfids.next(rand::random());
                let count = self.convert_entries(&child, own)?;
                self.convert_directory(&child, own, gfid, count).with_context(|| failed(&name))?;
                subdirs += 1;
            } else if self.convert_file(&child, object).with_context(|| failed(&name))? {
                inode = Object::at(&dir, &name, None).with_context(|| failed(&name))?.stat.stx_ino;
            }
            self.names_sum = self.names_sum.wrapping_add(names::term(object, &name, inode));
            self.progress.with(|report| report.converted_count += 1);
        }
        Ok(subdirs)
    }

    /// The sum of the names that were converted, see `names`.
    pub fn names_sum(&self) -> u64 {
        self.names_sum
    }

    /// Call it after the last change to the root's entries.
    pub fn finish_root(&mut self, root: &Object<'_>, subdirs: u32) -> anyhow::Result<()> {
        restore_mtime(root)?;
        let record = Meta { subdirs, ..self.prepare(root, Gfid::ROOT, read_record(root)?)? };
        Ok(write_record(root, &record)?)
    }

    fn convert_directory(&mut self, dir: &Object<'_>, gfid: Gfid, parent: Gfid, subdirs: u32) -> anyhow::Result<()> {
        restore_mtime(dir)?;
        write_record(dir, &Meta { subdirs, ..self.prepare(dir, gfid, read_record(dir)?)? })?;
        let text = dir_handle_text(&parent, dir.name);
        Ok(self.in_bucket(gfid, || fs::symlinkat(&self.handles, dir_handle_path(&gfid), &text))?)
    }

    /// Returns whether the name has got another inode.
    fn convert_file(&mut self, file: &Object<'_>, parent: &Object<'_>) -> anyhow::Result<bool> {
        let old = read_record(file)?;
        if old.as_ref().map_or(Ok(false), |old| file.is_at(&self.handles, &handle_path(&old.gfid)))? {
            // Another name of it has been converted.
            return Ok(false);
        }
        if self.mark.glusterfs
            && let Some(link) = glusterfs::link_of(file)?
            && file.is_at(&self.root, &link)?
        {
            fs::unlinkat(&self.root, link, AtFlags::empty())?;
        }
        // A record is not trusted for its gfid, because a copy of a file has the same one. The exception is a special file:
        // its names are replaced one by one, and only the gfid tells that they belong together.
        let is_empty = file.kind().is_record() || file.kind() == Kind::File && file.stat.stx_size == 0;
        let special = old.clone().filter(|old| is_empty && old.kind.is_record());
        let gfid = special.as_ref().map_or_else(|| self.gfids.next(rand::random()), |special| special.gfid);
        let mut record = self.prepare(file, gfid, old)?;
        if let Some(special) = special {
            (record.kind, record.rdev) = (special.kind, special.rdev);
        }
        write_record(file, &record)?;
        if !file.kind().is_record() {
            match self.in_bucket(gfid, || fs::linkat(file.dir, file.name, &self.handles, handle_path(&gfid))) {
                // An earlier run has replaced this name, and this run another name of the same special file.
                Err(Errno::EXIST) if record.kind.is_record() => {}
                linked => return Ok(linked.map(|()| false)?),
            }
        }
        save_mtime(parent)?;
        self.replace_special(file, gfid)?;
        Ok(true)
    }

    /// Removes the attributes of GlusterFS and of earlier bricks from an object, and returns its new record.
    fn prepare(&self, object: &Object<'_>, gfid: Gfid, old: Option<Meta>) -> Result<Meta> {
        let (stat, names) = (&object.stat, object.xattr_names()?);
        let mut ctime = old.as_ref().map_or(timestamp(stat.stx_ctime), |old| old.ctime);
        if self.mark.has_mdata
            && let Some(times) = glusterfs::times_of(object)?
        {
            object.set_times(times.atime, times.mtime)?;
            ctime = times.ctime;
        }
        for name in names.iter().filter(|name| ![META_XATTR, MARK_XATTR].iter().any(|it| it.as_bytes() == *name)) {
            if name.starts_with(RESERVED_XATTR_PREFIX) || self.mark.glusterfs && glusterfs::is_own_xattr(name) {
                object.remove_xattr(name)?;
            }
        }
        let born = if stat.stx_mask & StatxFlags::BTIME.bits() == 0 { stat.stx_ctime } else { stat.stx_btime };
        let has = |wanted: &[u8]| names.iter().any(|name| name == wanted);
        Ok(Meta {
            gfid,
            kind: object.kind(),
            flags: FLAGS.iter().filter(|(name, _)| has(name)).map(|(_, flag)| flag).sum(),
            project: 0,
            // A birth time of 0 would mark a directory as the placeholder of a heal.
            btime: old.map_or(timestamp(born), |old| old.btime).max(Timestamp { sec: 1, nsec: 0 }),
            ctime,
            position: ADOPTED_AT,
            home: SetId(0),
            rdev: rustix::fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor) as u32,
            subdirs: 0,
            spread: Vec::new(),
        })
    }

    /// Puts an empty file with the same attributes in the place of a FIFO, socket or device.
    fn replace_special(&self, special: &Object<'_>, gfid: Gfid) -> Result<()> {
        let handle = handle_path(&gfid);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        match self.in_bucket(gfid, || fs::openat(&self.handles, handle.as_str(), flags, Mode::empty())) {
            // It was created for another name.
            Err(Errno::EXIST) => {}
            file => copy_attributes(&Object::at(special.dir, special.name, None)?, &file?)?,
        }
        fs::linkat(&self.handles, handle.as_str(), &self.tmp, REPLACEMENT)?;
        fs::renameat(&self.tmp, REPLACEMENT, special.dir, special.name)
    }

    /// Creates a handle, and first its directory if that is missing.
    fn in_bucket<T>(&self, gfid: Gfid, create: impl Fn() -> Result<T>) -> Result<T> {
        match create() {
            Err(Errno::NOENT) => {}
            created => return created,
        }
        for path in [format!("{:02x}", gfid.0[0]), format!("{:02x}/{:02x}", gfid.0[0], gfid.0[1])] {
            match fs::mkdirat(&self.handles, path, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error),
            }
        }
        create()
    }
}

fn read_record(object: &Object<'_>) -> Result<Option<Meta>> {
    Ok(object.xattr(META_XATTR)?.and_then(|bytes| Meta::decode(&bytes).ok()))
}

fn write_record(object: &Object<'_>, record: &Meta) -> Result<()> {
    object.set_xattr(META_XATTR, &record.encode_compact())
}

fn copy_attributes(from: &Object<'_>, to: &File) -> Result<()> {
    let stat = &from.stat;
    fs::fchown(to, Some(Uid::from_raw(stat.stx_uid)), Some(Gid::from_raw(stat.stx_gid)))?;
    for name in from.xattr_names()?.iter().filter(|name| !is_private(name)) {
        fs::fsetxattr(to, &name[..], &from.xattr(name)?.unwrap_or_default())?;
    }
    fs::fchmod(to, Mode::from_raw_mode(u32::from(stat.stx_mode) & 0o7777))?;
    fs::futimens(to, &super::tree::times(timestamp(stat.stx_atime), timestamp(stat.stx_mtime)))
}
