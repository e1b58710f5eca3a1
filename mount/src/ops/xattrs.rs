//! Extended attributes.

use super::DRAIN_XATTR;
use crate::changes::Operation;
use crate::fs::Fs;
use crate::kernel::UNKNOWN_ID;
use crate::prefetch::Action;
use crate::tables::xattr_names::{ACCESS_ACL, CAPABILITY, DEFAULT_ACL};
use brickfs_client::volume::Caller;
use brickfs_common::acl::mode_of;
use brickfs_common::attr::{Attr, Kind, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use bytes::Bytes;
use std::sync::Arc;

impl Fs {
    /// The value of an extended attribute.
    pub async fn get_xattr(self: &Arc<Self>, caller: Caller, ino: u64, name: Bytes) -> Result<Bytes, Errno> {
        if name == DRAIN_XATTR {
            let drained =
                if self.has_writeback() { Box::pin(self.drain(caller, || ())).await } else { Err(Errno::ENODATA) };
            return drained.map(|()| Bytes::new());
        }
        let object = self.object(ino)?;
        // The kernel asks for the capability before each write and each change of the owner.
        let is_absent = name == CAPABILITY
            && self.with(|state| {
                state.copy_ups.clear(object.gfid);
                state.tables.just_made(ino, state.now()).is_some_and(|attr| !attr.has_capability)
            });
        if is_absent {
            return Err(Errno::ENODATA);
        }
        self.barrier(caller, Operation::GetXattr(ino, &name)).await?;
        self.query_xattrs(caller, object, Fop::GetXattr { object, name }).await
    }

    /// The names of all extended attributes, each followed by a NUL. As on ext4, only root sees those of `trusted`.
    pub async fn list_xattr(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<Bytes, Errno> {
        self.barrier(caller, Operation::ListXattr(ino)).await?;
        let object = self.object(ino)?;
        let names = self.query_xattrs(caller, object, Fop::ListXattr { object }).await?;
        let each = names.split_inclusive(|byte| *byte == 0);
        Ok(each.filter(|name| caller.uid == 0 || !name.starts_with(b"trusted.")).flatten().copied().collect())
    }

    /// Answers a query from the cache or sends it. A program that asks about one file usually asks about the next ones too,
    /// so later lookups and listings bring their extended attributes along.
    async fn query_xattrs(self: &Arc<Self>, caller: Caller, object: ObjectRef, fop: Fop) -> Result<Bytes, Errno> {
        let cached = self.consult(None, &fop).await;
        // The kernel asks for these by itself, and the attributes usually answer that.
        let announces_more = match &fop {
            Fop::GetXattr { name, .. } if name == CAPABILITY => false,
            Fop::GetXattr { name, .. } if name == ACCESS_ACL || name == DEFAULT_ACL => cached.is_none(),
            _ => true,
        };
        if let Some(volume) = self.backend.volume().filter(|_| announces_more) {
            volume.expect_xattr_queries();
        }
        if let Some(found) = cached {
            return found.data();
        }
        // The program's own request goes out before any prefetch.
        let answered = self.call(caller, fop);
        if announces_more {
            self.observe(caller, (Action::Xattrs, object), true);
        }
        answered.await?.data()
    }

    /// Sets an extended attribute to a value with the flags of setxattr(2), or removes it.
    pub async fn set_xattr(
        self: &Arc<Self>,
        caller: Caller,
        ino: u64,
        name: Bytes,
        value: Option<(Bytes, u32)>,
    ) -> Result<(), Errno> {
        if name == ACCESS_ACL && value.is_some() {
            self.drop_foreign_setgid(caller, ino).await?;
        }
        if self.has_writeback() && Box::pin(self.set_private_acl(caller, (ino, &name), value.as_ref())).await? {
            return Ok(());
        }
        if let (ACCESS_ACL, Some((acl, 0))) = (&name[..], &value)
            && self.defer_mode(caller, ino, acl)
        {
            return Ok(());
        }
        self.barrier(caller, Operation::SetXattr(ino, &name)).await?;
        let object = self.object(ino)?;
        let fop = match value {
            Some((value, flags)) => Fop::SetXattr { object, name, value, flags },
            None => Fop::RemoveXattr { object, name },
        };
        self.change(caller, (ino, None), fop).await?.done()
    }

    /// `cp -a` sets the mode of each new file through an ACL. If the ACL says no more than a mode and replaces none, it is a
    /// chmod, which a loose mount sends with the file's data. Returns whether it has been queued.
    fn defer_mode(self: &Arc<Self>, caller: Caller, ino: u64, acl: &[u8]) -> bool {
        let Some(perm) = mode_of(acl) else { return false };
        self.with(|state| {
            // A write may have cleared setuid or setgid, which the chmod would set again.
            let is_plain = |attr: &Attr| !attr.has_acl && attr.perm & 0o7000 == 0;
            state.tables.just_made(ino, state.now()).is_some_and(is_plain)
                && state.queue_attributes(caller, ino, SetAttr { perm: Some(perm), ..SetAttr::default() }).is_some()
        })
    }

    /// Like a chmod, setting an ACL clears setgid if the caller is not in the file's group. The kernel leaves that to FUSE.
    async fn drop_foreign_setgid(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<(), Errno> {
        let lacks_setgid = self
            .with(|state| state.tables.just_made(ino, state.now()).is_some_and(|attr| attr.perm & libc::S_ISGID == 0));
        if lacks_setgid || (caller.uid == 0 && caller.gid != UNKNOWN_ID) {
            return Ok(());
        }
        let attr = self.get_attr(caller, ino).await?.attr;
        let stays = attr.perm & libc::S_ISGID == 0
            // The caller may well be in the group, and a setgid directory grants no privilege.
            || (caller.gid == UNKNOWN_ID && attr.kind == Kind::Directory)
            || caller.gid == attr.gid
            || self.host.is_in_group(caller.pid, attr.gid);
        if !stays {
            let set = SetAttr { perm: Some(attr.perm & !libc::S_ISGID), ..SetAttr::default() };
            self.set_attr(caller, (ino, None), set).await?;
        }
        Ok(())
    }
}
