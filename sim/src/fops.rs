//! Short ways to write a client's calls.

use brickfs_common::attr::SetAttr;
use brickfs_common::fop::{Fop, Making, ObjectRef, RenameFlags, WriteFlags};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;

/// The root directory of a new volume.
pub const ROOT: ObjectRef = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
pub const NEW_FILE: Making = Making::File { open: false, exclusive: true, truncate: false };

/// A name in a directory.
pub type Entry<'a> = (ObjectRef, &'a str);

pub fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

pub fn make(parent: ObjectRef, text: &str, making: Making) -> Fop {
    Fop::Make { parent, name: name(text), making, perm: 0o755, umask: 0 }
}

pub fn create((parent, text): Entry) -> Fop {
    make(parent, text, NEW_FILE)
}

pub fn mkdir((parent, text): Entry) -> Fop {
    make(parent, text, Making::Directory)
}

pub fn lookup((parent, text): Entry) -> Fop {
    Fop::Lookup { parent, name: name(text) }
}

pub fn unlink((parent, text): Entry) -> Fop {
    Fop::Unlink { parent, name: name(text) }
}

pub fn rmdir((parent, text): Entry) -> Fop {
    Fop::Rmdir { parent, name: name(text) }
}

pub fn link(object: ObjectRef, (new_parent, text): Entry) -> Fop {
    Fop::Link { object, new_parent, new_name: name(text) }
}

pub fn rename_with((parent, old): Entry, (new_parent, new): Entry, flags: RenameFlags) -> Fop {
    Fop::Rename { parent, name: name(old), new_parent, new_name: name(new), flags }
}

pub fn rename(old: Entry, new: Entry) -> Fop {
    rename_with(old, new, RenameFlags::default())
}

pub fn exchange(one: Entry, other: Entry) -> Fop {
    rename_with(one, other, RenameFlags { exchange: true, ..RenameFlags::default() })
}

pub fn read(object: ObjectRef, offset: u64, size: u32) -> Fop {
    Fop::Read { object, offset, size, wants_descriptor: false }
}

pub fn write(object: ObjectRef, offset: u64, data: &[u8]) -> Fop {
    Fop::Write { object, offset, data: data.to_vec().into(), flags: WriteFlags::default() }
}

pub fn write_sync(object: ObjectRef, offset: u64, data: &[u8]) -> Fop {
    Fop::Write { object, offset, data: data.to_vec().into(), flags: WriteFlags { sync: true, ..WriteFlags::default() } }
}

pub fn truncate(object: ObjectRef, size: u64) -> Fop {
    Fop::SetAttr { object, set: SetAttr { size: Some(size), ..SetAttr::default() } }
}

pub fn fsync(object: ObjectRef) -> Fop {
    Fop::Fsync { object, data_only: false }
}
