//! Copies an object's size, owner, mode, times and extended attributes, which include its ACLs.

use super::contents::Version;
use super::files::{FileResult, Files, object_of};
use super::place::Placed;
use super::target::RECORD_XATTR;
use anyhow::Context as _;
use brickfs_common::attr::{Kind, SetAttr, SetTime};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use bytes::Bytes;

/// How a file system refuses an extended attribute that it has no room or support for.
const REFUSALS: [Errno; 4] = [Errno::ENOSPC, Errno::E2BIG, Errno::ERANGE, Errno::EOPNOTSUPP];

/// The context of an error after which the copy lacks nothing but extended attributes.
#[derive(Debug, thiserror::Error)]
#[error("the target cannot store the extended attribute '{0}'")]
pub struct Refused(String);

/// The names of an object's extended attributes, without the mirror's own.
fn xattr_names(files: &Files, object: ObjectRef) -> FileResult<Vec<Bytes>> {
    let list = files.data(Fop::ListXattr { object })?;
    let is_copied = |name: &&[u8]| !name.is_empty() && (object.gfid != Gfid::ROOT || *name != RECORD_XATTR);
    Ok(list.split(|byte| *byte == 0).filter(is_copied).map(|name| list.slice_ref(name)).collect())
}

/// Runs after all other changes of the copy, because those would move its times.
pub fn copy((source, new): Version<'_>, target: &Files, Placed { attr: copy, is_new }: &Placed) -> anyhow::Result<()> {
    let object = object_of(copy);
    let set = SetAttr {
        size: Some(new.size).filter(|size| new.kind == Kind::File && *size != copy.size),
        perm: (new.kind != Kind::Symlink).then_some(new.perm),
        uid: Some(new.uid),
        gid: Some(new.gid),
        atime: Some(SetTime::At(new.atime)),
        mtime: Some(SetTime::At(new.mtime)),
        kill_suidgid: false,
    };
    // A change of the owner removes a file's capabilities, so the extended attributes come second.
    target.set_attr(object, set)?;
    let names = xattr_names(source, object_of(new))?;
    // A new object has none, unless it has inherited an ACL.
    let present = if *is_new && !copy.has_acl { Vec::new() } else { xattr_names(target, object)? };
    for name in present.into_iter().filter(|name| !names.contains(name)) {
        target.call(Fop::RemoveXattr { object, name })?;
    }
    let mut result = Ok(());
    for name in names {
        let value = source.data(Fop::GetXattr { object: object_of(new), name: name.clone() })?;
        match target.call(Fop::SetXattr { object, name: name.clone(), value, flags: 0 }) {
            Err(error) if REFUSALS.contains(&error.errno) => {
                result = Err(anyhow::Error::new(error).context(Refused(name.escape_ascii().to_string())));
            }
            copied => _ = copied.with_context(|| format!("extended attribute '{}'", name.escape_ascii()))?,
        }
    }
    result
}
