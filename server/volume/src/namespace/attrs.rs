//! Attributes and extended attributes. A change that a directory's children inherit reaches all copies of the directory
//! before it is acknowledged, see `inheritance`.

use super::inheritance;
use crate::sessions::writeback;
use crate::{Ask, Ran, State, Volume, done, known};
use brickfs_common::attr::{Attr, Kind, SetAttr, SetTime, Timestamp, without_suidgid};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply, ObjectRef};
use brickfs_common::name::RESERVED_XATTR_PREFIX;
use brickfs_common::stripes::FILE_BYTES_MAX;
use brickfs_records::effect::{Outcome, Step};
use brickfs_set::directories::inherited;
use brickfs_set::directories::inherited::DEFAULT_ACL;
use brickfs_set::replication::capacity::check_xattr_total;
use brickfs_set::{Asker, Stop};
use brickfs_store::{BrickStore, xattrs};
use bytes::Bytes;

const XATTR_CREATE: u32 = 1;
const XATTR_REPLACE: u32 = 2;
/// XATTR_SIZE_MAX; the local file system may take less and says so.
const XATTR_VALUE_MAX: usize = 65536;
const SETGID: u32 = 0o2000;

pub async fn set_attr(volume: &Volume, ask: Ask, object: ObjectRef, set: SetAttr) -> Ran {
    let (reply, inherits) = {
        let mut state = volume.lock();
        let before = state.attr_at_home(object)?;
        if set.perm.is_some() || set.uid.is_some() || set.gid.is_some() {
            check_owner(&ask, &before)?;
        }
        if before.kind == Kind::Directory && (set.perm.is_some() || set.gid.is_some()) {
            inherited::check_room(state.set(object.home)?, &object.gfid)?;
        }
        writeback::check_unchanged(&mut state, &ask, object)?;
        // A directory's ctime keeps a late touch from overriding its times.
        let time = if before.kind == Kind::Directory { state.now() } else { writeback::ctime_for(&ask, state.now()) };
        let reply = commit_attrs(&mut state, (ask.asker, time), &before, set)?;
        let inherits = before.kind == Kind::Directory
            && reply.attr.as_ref().is_some_and(|after| inherited_part(&before) != inherited_part(after));
        if inherits {
            inherited::note_change(state.set(object.home)?, object.gfid);
        }
        (reply, inherits)
    };
    if inherits {
        inheritance::pass_on(volume, object).await?;
    }
    Ok(reply)
}

pub async fn change_xattr(
    volume: &Volume,
    ask: Ask,
    object: ObjectRef,
    name: &Bytes,
    value: Option<&Bytes>,
    flags: u32,
) -> Ran {
    let inherits = &name[..] == DEFAULT_ACL;
    let reply = {
        let mut state = volume.lock();
        if name.starts_with(b"system.posix_acl_") {
            check_owner(&ask, &state.attr_at_home(object)?)?;
        }
        if inherits {
            inherited::check_room(state.set(object.home)?, &object.gfid)?;
        }
        let reply = set_xattr(&mut state, ask.asker, object, name, value, flags)?;
        if inherits {
            inherited::note_change(state.set(object.home)?, object.gfid);
        }
        reply
    };
    if inherits {
        inheritance::pass_on(volume, object).await?;
    }
    Ok(reply)
}

/// The rights to what root owns are changed by root alone, as on NFS. A client's kernel judges by the owner that it has heard of
/// last, however long ago: a former owner could make a program of root's. Of other owners nothing can be said here, for the root of a
/// container has any number.
pub fn check_owner(ask: &Ask, attr: &Attr) -> Result<(), Stop> {
    if attr.uid == 0 && ask.uid != 0 { Err(Errno::EPERM.into()) } else { Ok(()) }
}

/// What of a directory's attributes its children get.
fn inherited_part(attr: &Attr) -> (u32, u32, u32) {
    (attr.gid, attr.perm & SETGID, attr.project)
}

/// Changes attributes of an object that is `before` now.
fn commit_attrs(state: &mut State, (asker, time): (Asker, Timestamp), before: &Attr, set: SetAttr) -> Ran {
    let object = ObjectRef { gfid: before.gfid, home: before.home };
    let mut perm = set.perm.map(|perm| perm & 0o7777);
    if let Some(size) = set.size {
        match before.kind {
            Kind::File => {}
            Kind::Directory => return Err(Errno::EISDIR.into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        if size > FILE_BYTES_MAX {
            return Err(Errno::EFBIG.into());
        }
        if set.kill_suidgid && perm.is_none() {
            perm = without_suidgid(before.perm);
        }
    }
    let at = |time_to_set: Option<SetTime>| -> Option<Timestamp> {
        time_to_set.map(|t| match t {
            SetTime::Now => time,
            SetTime::At(at) => at,
        })
    };
    let step = Step::SetAttr {
        gfid: object.gfid.0,
        perm,
        uid: set.uid,
        gid: set.gid,
        size: set.size,
        atime: at(set.atime),
        mtime: at(set.mtime).or(set.size.map(|_| time)),
    };
    state.commit(object.home, Some(asker), time, vec![step], of(object))?;
    Ok(FopReply { attr: Some(state.attr_at_home(object)?), ..done(asker.request) })
}

pub fn get_attr(state: &mut State, request: u64, object: ObjectRef) -> Result<FopReply, Stop> {
    Ok(FopReply { attr: Some(state.attr_at_home(object)?), ..done(request) })
}

pub fn read_link(store: &mut dyn BrickStore, request: u64, object: ObjectRef) -> Result<FopReply, Stop> {
    let target = store.read_link(&object.gfid)?;
    Ok(FopReply { result: Ok(Answer::Data(Bytes::from(target))), ..done(request) })
}

pub fn set_xattr(
    state: &mut State,
    asker: Asker,
    object: ObjectRef,
    name: &Bytes,
    value: Option<&Bytes>,
    flags: u32,
) -> Result<FopReply, Stop> {
    if name.starts_with(RESERVED_XATTR_PREFIX) {
        return Err(Errno::EPERM.into());
    }
    let attr = state.attr_at_home(object)?;
    if xattrs::is_private(name) {
        return match value {
            // `rsync -X` and `tar --xattrs` copy it from XFS beside the ACL itself, and fail if it is refused.
            Some(_) if xattrs::is_xfs_acl(name) => Ok(FopReply { attr: Some(attr), ..done(asker.request) }),
            Some(_) => Err(Errno::EOPNOTSUPP.into()),
            None => Err(Errno::ENODATA.into()),
        };
    }
    let exists = match state.set(object.home)?.store().xattr(&object.gfid, name) {
        Ok(_) => true,
        Err(Errno::ENODATA) => false,
        Err(error) => return Err(error.into()),
    };
    match value {
        None if !exists => return Err(Errno::ENODATA.into()),
        Some(_) if exists && flags & XATTR_CREATE != 0 => return Err(Errno::EEXIST.into()),
        Some(_) if !exists && flags & XATTR_REPLACE != 0 => return Err(Errno::ENODATA.into()),
        Some(value) if value.len() > XATTR_VALUE_MAX => return Err(Errno::E2BIG.into()),
        _ => {}
    }
    if let Some(value) = value {
        let engine = state.set(object.home)?;
        check_xattr_total(engine.store(), &object.gfid, (name, value))?;
        engine.check_xattr_fits(&object.gfid, (name, value))?;
    }
    let time = state.now();
    let step = Step::Xattr { gfid: object.gfid.0, name: name.to_vec(), value: value.map(|v| v.to_vec()) };
    state.commit(object.home, Some(asker), time, vec![step], of(object))?;
    Ok(FopReply { attr: Some(state.attr_at_home(object)?), ..done(asker.request) })
}

pub fn get_xattr(store: &mut dyn BrickStore, request: u64, object: ObjectRef, name: &Bytes) -> Result<FopReply, Stop> {
    if name.starts_with(RESERVED_XATTR_PREFIX) || xattrs::is_xfs_acl(name) {
        return Err(Errno::ENODATA.into());
    }
    if xattrs::is_private(name) {
        return Err(Errno::EOPNOTSUPP.into());
    }
    let value = store.xattr(&object.gfid, name)?;
    Ok(FopReply { result: Ok(Answer::Data(Bytes::from(value))), ..done(request) })
}

pub fn list_xattr(store: &mut dyn BrickStore, request: u64, object: ObjectRef) -> Result<FopReply, Stop> {
    let names = store.xattr_names(&object.gfid)?;
    Ok(FopReply { result: Ok(Answer::Data(Bytes::from(names))), ..done(request) })
}

/// The outcome of an operation on one object.
pub fn of(object: ObjectRef) -> Outcome {
    Outcome { object: known(object), ..Outcome::default() }
}
