//! An object without its data and its entries. What is made here has no name yet: a file has its handle, a directory lies in the limbo or at its place.

use super::{GONE_XATTR, KEPT_CAPABILITY, PosixStore, aside, place};
use crate::BrickStore as _;
use crate::WritableFile as _;
use crate::fs::{self, File, Stat};
use crate::posix::apply::unless;
use crate::posix::freeing::unlink_last;
use crate::posix::parts;
use crate::posix::tx_records::TxState;
use crate::posix::{ReadError, XATTR_VALUE_MAX, errno, handle_path, proc_path, row_maps, tracked};
use crate::xattrs;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_records::effect::Place;
use brickfs_records::meta::{META_XATTR, Meta};
use rustix::fs::{AtFlags, Mode, OFlags, Timespec, Timestamps};
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most bytes of extended attributes of one object.
const XATTRS_MAX_BYTES: usize = 16 << 20;
/// Most lists of names, and most values, are shorter.
const XATTR_FIRST: usize = 256;
/// The label is the host's affair.
const HOST_XATTR: &[u8] = b"security.selinux";

/// An object, or what is kept of the transaction of this id: never both.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ObjectContent {
    pub object: Option<ObjectState>,
    pub tx: Option<TxState>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectState {
    /// The record, as it is on the disk.
    pub record: Vec<u8>,
    pub perm: u32,
    pub uid: u32,
    pub gid: u32,
    /// Of files.
    pub size: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
    /// In the order of their names, ours left out.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// A file without a name that somebody has open.
    pub is_orphan: bool,
    /// Where a directory lies; `None` in the limbo, and for files.
    pub place: Option<Place>,
    /// Names below `parked`.
    pub parked: Vec<Vec<u8>>,
}

/// A path that reaches an object for as long as this lives.
pub struct Reached {
    pub path: Vec<u8>,
    _dir: Option<Arc<File>>,
}

fn timespec(t: Timestamp) -> Timespec {
    Timespec { tv_sec: t.sec, tv_nsec: t.nsec as _ }
}

fn lstat(path: &[u8]) -> Result<Stat, Errno> {
    fs::lstat(path).map_err(errno)
}

fn is_ours(name: &[u8]) -> bool {
    [META_XATTR, GONE_XATTR, KEPT_CAPABILITY].iter().any(|own| name == own.as_bytes()) || name == HOST_XATTR
}

/// Calls until the buffer is large enough. An empty one does not ask for the size: rustix answers 0.
fn read_sized(mut read: impl FnMut(&mut [u8]) -> Result<usize, Sys>) -> Result<Vec<u8>, Errno> {
    let mut buffer = vec![0u8; XATTR_FIRST];
    loop {
        match read(&mut buffer) {
            Ok(length) => {
                buffer.truncate(length);
                return Ok(buffer);
            }
            Err(Sys::RANGE) if buffer.len() < XATTR_VALUE_MAX => buffer.resize(XATTR_VALUE_MAX, 0),
            Err(error) => return Err(errno(error)),
        }
    }
}

pub fn read_xattrs(path: &[u8]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Errno> {
    let names = read_sized(|buffer| fs::llistxattr(path, buffer))?;
    let (mut found, mut total) = (BTreeMap::new(), 0);
    for name in names.split(|b| *b == 0).filter(|name| !name.is_empty() && !is_ours(name)) {
        let value = read_sized(|buffer| fs::lgetxattr(path, name, buffer))?;
        total += name.len() + value.len();
        if total > XATTRS_MAX_BYTES {
            return Err(Errno::EFBIG);
        }
        found.insert(name.to_vec(), value);
    }
    Ok(found)
}

/// Where a file or symbolic link is kept: true in `orphans`, or as a filed part.
pub(super) fn file_is_orphan(store: &PosixStore, gfid: &Gfid) -> Result<Option<bool>, Errno> {
    if let Some(detour) = store.unreadable.detour(gfid) {
        return Ok((!detour.is_dir).then_some(false));
    }
    for ((dir, name), is_orphan) in
        [((&store.handles, handle_path(gfid)), false), (parts::orphan_place(store, gfid), true)]
    {
        match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => return Ok(Some(is_orphan)),
            Err(Sys::NOENT) => {}
            // Damage in `orphans` must not hide directories, which are never there.
            Err(_) if is_orphan && (*gfid == Gfid::ROOT || store.dir_place(gfid)?.is_some()) => {}
            Err(error) => return Err(errno(error)),
        }
    }
    Ok(None)
}

/// A path to an object, parked ones too; `None` if it is not here.
pub(super) fn reach(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<Reached>, Errno> {
    if let Some(detour) = store.unreadable.detour(gfid).cloned() {
        let dir = store.dir(&detour.parent)?;
        return Ok(Some(Reached { path: proc_path(&dir, &detour.name), _dir: Some(dir) }));
    }
    let path = match file_is_orphan(store, gfid)? {
        Some(true) => parts::orphan_path(store, gfid),
        Some(false) => proc_path(&store.handles, handle_path(gfid).as_bytes()),
        None => {
            let Some(dir) = place::any_dir(store, gfid)? else { return Ok(None) };
            return Ok(Some(Reached { path: proc_path(&dir, b"."), _dir: Some(dir) }));
        }
    };
    Ok(Some(Reached { path, _dir: None }))
}

/// The record of what is here, read anew. What a crash has left without one is nothing.
pub(super) fn record_here(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<(Meta, Reached)>, Errno> {
    let Some(at) = reach(store, gfid)? else { return Ok(None) };
    match store.read_meta_at(&at.path) {
        Ok(Some(meta)) if meta.gfid == *gfid => Ok(Some((meta, at))),
        Ok(Some(meta)) => {
            store.report_damage(format!("the handle of object {gfid} leads to {}", meta.gfid));
            Err(Errno::EIO)
        }
        Ok(None) => Ok(None),
        Err(ReadError::Errno(error)) => Err(error),
        Err(ReadError::Damaged(_)) if store.drop_unfinished_file(gfid)? => Ok(None),
        Err(ReadError::Damaged(problem)) => {
            store.report_damage(format!("object {gfid}: {problem}"));
            Err(Errno::EIO)
        }
    }
}

pub(super) fn read_object_content(store: &mut PosixStore, gfid: &Gfid) -> Result<ObjectContent, Errno> {
    let object = read_object(store, gfid)?;
    let tx = if object.is_none() { store.tx_records.read_tx(gfid)? } else { None };
    // Claims of names in a directory need no copy of it: they stay where it goes.
    let has_claims = object.is_none() && tx.is_none() && store.has_claims(gfid)?;
    let tx = tx.or_else(|| has_claims.then(TxState::default));
    Ok(ObjectContent { object, tx })
}

pub(super) fn read_object(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<ObjectState>, Errno> {
    let Some((meta, at)) = record_here(store, gfid)? else { return Ok(None) };
    let stat = lstat(&at.path)?;
    let target = match meta.kind {
        Kind::Symlink => fs::readlink(&at.path[..]).map_err(errno)?,
        _ => Vec::new(),
    };
    let is_dir = meta.kind == Kind::Directory;
    // Release 0.2.0 removes the attributes that a heal leaves out, and on XFS that would remove the ACL.
    let sends_private = store.upgrade.is_pending();
    Ok(Some(ObjectState {
        record: meta.encode(),
        perm: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        size: if meta.kind == Kind::File { stat.st_size as u64 } else { 0 },
        atime: Timestamp { sec: stat.st_atime, nsec: stat.st_atime_nsec as u32 },
        mtime: Timestamp { sec: stat.st_mtime, nsec: stat.st_mtime_nsec as u32 },
        target,
        xattrs: read_xattrs(&at.path)?
            .into_iter()
            .filter(|(name, _)| sends_private || !xattrs::is_private(name))
            .collect(),
        is_orphan: !is_dir && file_is_orphan(store, gfid)? == Some(true),
        place: if is_dir { place::place_of_dir(store, gfid)? } else { None },
        parked: place::parked_names_of(store, gfid)?,
    }))
}

pub(super) fn take_object(store: &mut PosixStore, gfid: &Gfid, content: &ObjectContent) -> Result<(), Errno> {
    match &content.object {
        Some(state) => put_object(store, gfid, state)?,
        None => drop_object(store, gfid, content.tx.is_some())?,
    }
    store.tx_records.take_tx(gfid, content.tx.as_ref().unwrap_or(&TxState::default()))
}

fn put_object(store: &mut PosixStore, gfid: &Gfid, state: &ObjectState) -> Result<(), Errno> {
    store.removed_without_handle.pop(gfid);
    let meta = Meta::decode(&state.record).map_err(|_| Errno::EPROTO)?;
    for name in &state.parked {
        Name::new(name.clone())?;
    }
    if meta.gfid != *gfid || (meta.kind == Kind::Directory && (state.parked.len() > 1 || state.is_orphan)) {
        return Err(Errno::EPROTO);
    }
    if meta.kind != Kind::Directory {
        aside::put_damaged_aside(store, gfid)?;
    } else {
        place::replace_lost_records(store, gfid)?;
    }
    let here = record_here(store, gfid)?.map(|(meta, _)| meta.kind);
    if let Some(kind) = here.filter(|kind| *kind != meta.kind) {
        store.report_damage(format!("object {gfid} is a {kind:?} here and a {:?} on the primary", meta.kind));
        return Err(Errno::EIO);
    }
    match meta.kind {
        Kind::Directory => place::put_dir(store, &meta, state)?,
        _ => put_file(store, &meta, state, here.is_some())?,
    }
    settle_attributes(store, &meta, state)?;
    parts::file_new(store, gfid)
}

/// A file is made as its handle and gets its record, as one that a client makes.
fn put_file(store: &mut PosixStore, meta: &Meta, state: &ObjectState, is_here: bool) -> Result<(), Errno> {
    let (gfid, path) = (&meta.gfid, handle_path(&meta.gfid));
    if meta.home != store.set || !state.is_orphan {
        parts::unfile(store, gfid)?;
    }
    store.make_bucket(gfid)?;
    if !is_here {
        store.files.pop(gfid);
        if meta.kind == Kind::Symlink {
            fs::symlinkat(&store.handles, path.as_str(), &state.target[..]).map_err(errno)?;
        } else {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let create = || fs::openat(&store.handles, path.as_str(), flags, Mode::RUSR | Mode::WUSR).map_err(errno);
            store.checksums.create(gfid, create)?;
        }
        write_record(store, &proc_path(&store.handles, path.as_bytes()), meta)?;
    }
    match (file_is_orphan(store, gfid)?, state.is_orphan) {
        (Some(false), true) => {
            store.orphaned.insert(*gfid);
            fs::renameat(&store.handles, path.as_str(), &store.orphans, gfid.hex()).map_err(errno)?;
        }
        (Some(true), false) => {
            fs::renameat(&store.orphans, gfid.hex(), &store.handles, path.as_str()).map_err(errno)?;
            store.orphaned.remove(gfid);
        }
        _ => {}
    }
    settle_parked_links(store, gfid, &state.parked)
}

fn write_record(store: &mut PosixStore, path: &[u8], meta: &Meta) -> Result<(), Errno> {
    fs::lsetxattr(path, META_XATTR, &store.stored_meta(meta)).map_err(errno)
}

/// The links of a file below `parked`: exactly these.
fn settle_parked_links(store: &mut PosixStore, gfid: &Gfid, wanted: &[Vec<u8>]) -> Result<(), Errno> {
    let here = place::parked_names_of(store, gfid)?;
    for name in wanted.iter().filter(|name| !here.contains(name)) {
        let (dir, source) = match file_is_orphan(store, gfid)? {
            Some(true) => (&store.orphans, gfid.hex()),
            _ => (&store.handles, handle_path(gfid)),
        };
        fs::linkat(dir, source, &store.parked, &name[..]).map_err(errno)?;
    }
    for name in here.iter().filter(|name| !wanted.contains(name)) {
        unless(fs::unlinkat(&store.parked, &name[..], AtFlags::empty()), Sys::NOENT)?;
    }
    match wanted.len() {
        0 => store.parked_links.remove(gfid),
        count => store.parked_links.insert(*gfid, count as u32),
    };
    Ok(())
}

/// Owner and size first: a change of them drops capabilities, that of the owner setuid too. An access ACL and the permissions of the group are
/// one thing to the kernel, so the permissions come behind it. Times last.
pub(super) fn settle_attributes(store: &mut PosixStore, meta: &Meta, state: &ObjectState) -> Result<(), Errno> {
    let gfid = &meta.gfid;
    let at = reach(store, gfid)?.ok_or(Errno::EIO)?;
    let path = &at.path[..];
    let before = lstat(path)?;
    if (before.st_uid, before.st_gid) != (state.uid, state.gid) {
        let (uid, gid) = (rustix::fs::Uid::from_raw(state.uid), rustix::fs::Gid::from_raw(state.gid));
        fs::lchown(path, Some(uid), Some(gid)).map_err(errno)?;
    }
    let size = before.st_size as u64;
    if meta.kind == Kind::File && (size != state.size || store.checksums.size_of(gfid, size) != size) {
        tracked::open(store, gfid)?.truncate(state.size)?;
    }
    unless(fs::lremovexattr(path, KEPT_CAPABILITY), Sys::NODATA)?;
    let mut here = read_xattrs(path)?;
    here.retain(|name, _| !xattrs::is_private(name));
    let mut wanted: BTreeMap<&[u8], &[u8]> = state.xattrs.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    wanted.retain(|name, _| !xattrs::is_private(name));
    row_maps::expect_heal(store, gfid, here.keys().map(Vec::as_slice).chain(wanted.keys().copied()))?;
    for name in here.keys().filter(|name| !wanted.contains_key(&name[..])) {
        unless(fs::lremovexattr(path, &name[..]), Sys::NODATA)?;
    }
    for (name, value) in
        wanted.iter().filter(|(name, value)| !is_ours(name) && here.get(**name).map(Vec::as_slice) != Some(**value))
    {
        fs::lsetxattr(path, *name, value).map_err(errno)?;
    }
    if meta.kind != Kind::Symlink && lstat(path)?.st_mode & 0o7777 != state.perm {
        fs::chmod(path, Mode::from_raw_mode(state.perm)).map_err(errno)?;
    }
    if store.read_meta_at(path).ok().flatten().as_ref() != Some(meta) {
        write_record(store, path, meta)?;
    }
    let times = Timestamps { last_access: timespec(state.atime), last_modification: timespec(state.mtime) };
    fs::lutimens(path, &times).map_err(errno)?;
    if store.parked_dirs.contains(gfid) {
        store.metas.pop(gfid);
    } else {
        store.metas.put(*gfid, meta.clone());
    }
    store.changes.count(gfid);
    Ok(())
}

/// The object is gone where its state counts. Names that a file still has here are taken out next.
fn drop_object(store: &mut PosixStore, gfid: &Gfid, keeps_claims: bool) -> Result<(), Errno> {
    if *gfid == Gfid::ROOT {
        return Err(Errno::EPROTO);
    }
    let Some(is_orphan) = file_is_orphan(store, gfid)? else {
        store.checksums.forget_lost(gfid)?;
        place::replace_lost_records(store, gfid)?;
        return place::drop_dir(store, gfid, keeps_claims);
    };
    drop_file(store, gfid, is_orphan, unlink_last)
}

/// Forgets a file, whose handle `remove` takes away.
pub(super) fn drop_file(
    store: &mut PosixStore,
    gfid: &Gfid,
    is_orphan: bool,
    remove: impl Fn(&File, &str) -> Result<(), Sys>,
) -> Result<(), Errno> {
    settle_parked_links(store, gfid, &[])?;
    let path = match is_orphan {
        true => parts::orphan_path(store, gfid),
        false => proc_path(&store.handles, handle_path(gfid).as_bytes()),
    };
    if lstat(&path)?.st_nlink > 1 {
        fs::lsetxattr(&path[..], GONE_XATTR, b"1").map_err(errno)?;
    }
    store.files.pop(gfid);
    store.metas.pop(gfid);
    let (dir, name) = if is_orphan { parts::orphan_place(store, gfid) } else { (&store.handles, handle_path(gfid)) };
    store.checksums.delete(gfid, || unless(remove(dir, &name), Sys::NOENT))?;
    store.orphaned.remove(gfid);
    Ok(())
}
