//! One replica's copy of a file or directory: reads its records, and recreates it without them.

use crate::bricks::Brick;
use anyhow::{Context as _, ensure};
use brickfs_coding::map::{self, RowMap};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_common::{attr::Kind, xattrs};
use brickfs_records::meta::{META_XATTR, Meta};
use brickfs_store::fs::{lgetxattr, llistxattr, read_growing};
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

#[derive(Clone)]
pub struct Object<'a> {
    pub brick: &'a Brick,
    pub path: PathBuf,
    pub stat: Metadata,
    pub meta: Meta,
}

/// The names in a directory of a brick. The directory keeps its access time.
pub fn list(dir: &Path) -> anyhow::Result<Vec<OsString>> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::CLOEXEC;
    let entries = rustix::fs::open(dir, flags, Mode::empty()).and_then(Dir::new);
    let names =
        entries.and_then(|all| all.map(|it| Ok(OsStr::from_bytes(it?.file_name().to_bytes()).into())).collect());
    let mut names: Vec<OsString> = names.with_context(|| format!("cannot list {}", dir.display()))?;
    names.retain(|name| name != "." && name != "..");
    Ok(names)
}

impl<'a> Object<'a> {
    pub fn read(brick: &'a Brick, path: PathBuf) -> anyhow::Result<Object<'a>> {
        let read = || {
            let stat = path.symlink_metadata()?;
            let meta = Meta::decode(&read_growing(|value| lgetxattr(&path, META_XATTR, value))?)?;
            ensure!(!meta.is_stand_in(), "it only stands in for an object that a heal could not read");
            ensure!((meta.kind == Kind::Directory) == stat.is_dir(), "it has another type than its record");
            Ok((stat, meta))
        };
        let (stat, meta) = read().with_context(|| format!("cannot read the metadata of {}", path.display()))?;
        Ok(Object { brick, path, stat, meta })
    }

    /// Whether it has the name and the attributes of a directory. The copies on other sets only hold children.
    pub fn is_home(&self) -> bool {
        self.meta.home == self.brick.set && !self.meta.is_placeholder()
    }

    fn xattrs(&self, is_wanted: impl Fn(&[u8]) -> bool) -> anyhow::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let names = read_growing(|names| llistxattr(&self.path, names))?;
        let wanted = names.split(|byte| *byte == 0).filter(|name| is_wanted(name));
        wanted.map(|name| Ok((name.to_vec(), read_growing(|value| lgetxattr(&self.path, name, value))?))).collect()
    }

    pub fn row_map(&self) -> anyhow::Result<Option<RowMap>> {
        let mut loaded: Option<RowMap> = None;
        for (name, value) in self.xattrs(|name| map::page_in(name).is_some())? {
            let page = map::page_in(&name).expect("the name was chosen for it");
            match &mut loaded {
                Some(map) => map.set_page(page, Some(&value))?,
                None => loaded = Some(RowMap::of_page(page, &value)?),
            }
        }
        Ok(loaded)
    }

    /// Creates a symbolic link, a FIFO, a socket or a device.
    pub fn create_special(&self, to: &Path) -> anyhow::Result<()> {
        if self.meta.kind == Kind::Symlink {
            return Ok(symlink(fs::read_link(&self.path)?, to)?);
        }
        let kind = FileType::from_raw_mode(self.meta.kind.mode_bits());
        Ok(rustix::fs::mknodat(CWD, to, kind, Mode::empty(), self.meta.rdev.into())?)
    }

    /// Copies as many attributes as it can. The owner comes first, because changing it clears capabilities and the setuid bit.
    pub fn copy_attributes(&self, to: &Path) -> anyhow::Result<()> {
        let stat = &self.stat;
        // With another owner, a setuid bit would grant the wrong rights.
        lchown(to, Some(stat.uid()), Some(stat.gid())).context("cannot set its owner")?;
        let copied = self.xattrs(|name| !xattrs::is_private(name) && !name.starts_with(RESERVED_XATTR_PREFIX));
        let copied = copied.context("cannot read its extended attributes").and_then(|all| {
            let results = Vec::from_iter(all.iter().map(|(name, value)| {
                let set = rustix::fs::lsetxattr(to, &name[..], value, XattrFlags::empty());
                set.with_context(|| format!("cannot set its attribute {}", name.escape_ascii()))
            }));
            results.into_iter().collect()
        });
        if self.meta.kind != Kind::Symlink {
            fs::set_permissions(to, stat.permissions()).context("cannot set its mode")?;
        }
        let times = Timestamps {
            last_access: Timespec { tv_sec: stat.atime(), tv_nsec: stat.atime_nsec() },
            last_modification: Timespec { tv_sec: stat.mtime(), tv_nsec: stat.mtime_nsec() },
        };
        rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW).context("cannot set its times")?;
        copied
    }
}
