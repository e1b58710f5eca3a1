//! Keeps setuid, setgid and capabilities through an overlayfs copy-up. No I/O.
//!
//! overlayfs copies into a temporary file and then sets its extended attributes, size, mode and owner, in that order. It
//! does not ask for privileges to be cleared, but FUSE cannot express that, and a brick clears them on every change of
//! owner, and the capability on every truncation.
//!
//! Whenever the kernel does want to clear privileges, it first reads `security.capability`. So privileges are restored only
//! if they were set since that read and since the last write, and only on a file without a name, which no other mount can
//! change. In any doubt they are cleared.

use super::xattr_names::CAPABILITY;
use brickfs_common::attr::SetAttr;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Privileges {
    perm: Option<u32>,
    capability: Option<Bytes>,
}

/// The open files from O_TMPFILE that have no name yet.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct CopyUps(HashMap<Gfid, Privileges>);

impl CopyUps {
    /// A file was created without a name.
    pub fn begin(&mut self, gfid: Gfid) {
        self.0.insert(gfid, Privileges::default());
    }

    /// A file is linked or closed.
    pub fn end(&mut self, gfid: &Gfid) {
        self.0.remove(gfid);
    }

    /// The privileges that a file has now must not be restored.
    pub fn clear(&mut self, gfid: Gfid) {
        self.0.entry(gfid).and_modify(|file| *file = Privileges::default());
    }

    /// Follows a change that is about to be sent.
    pub fn observe(&mut self, fop: &Fop) {
        let Some(ObjectRef { gfid, .. }) = fop.objects()[0] else { return };
        let Some(file) = self.0.get_mut(&gfid) else { return };
        match fop {
            Fop::SetXattr { name, value, .. } if name == CAPABILITY => file.capability = Some(value.clone()),
            Fop::SetXattr { .. } => file.perm = None,
            Fop::SetAttr { set, .. } if !set.kill_suidgid => file.perm = set.perm,
            Fop::Link { .. } => self.end(&gfid),
            _ => self.clear(gfid),
        }
    }

    /// The change of attributes to send instead of `set`, and the operation that has to follow it.
    pub fn preserve(&self, object: ObjectRef, set: SetAttr) -> (SetAttr, Option<Fop>) {
        let Some(file) = self.0.get(&object.gfid).filter(|_| !set.kill_suidgid) else { return (set, None) };
        let sets_owner = set.uid.is_some() || set.gid.is_some();
        let capability = file.capability.clone().filter(|_| sets_owner || set.size.is_some());
        let restore = capability.map(|value| Fop::SetXattr { object, name: CAPABILITY.into(), value, flags: 0 });
        (SetAttr { perm: set.perm.or(file.perm.filter(|_| sets_owner)), ..set }, restore)
    }
}
