//! The steps that operations take on a mount with `-o writeback`, before they fall back to waiting for the servers.

use crate::changes::{Operation, Origin};
use crate::fs::Fs;
use crate::kernel::{Told, Writing};
use crate::promise::{promise, wait_for};
use crate::state::{Answered, Route};
use crate::tables::object_of;
use crate::tables::xattr_names::{ACCESS_ACL, DEFAULT_ACL};
use brickfs_client::task::spawn;
use brickfs_client::volume::Caller;
use brickfs_common::acl::mode_of;
use brickfs_common::attr::{Attr, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making};
use brickfs_common::quota::report::{self as quota, Room};
use brickfs_common::writeback::{Failures, Offer};
use bytes::Bytes;
use std::sync::Arc;

/// Reading this extended attribute waits for all queued changes, and gives EIO if any has failed. umount(8) needs that,
/// because the kernel does not tell a FUSE mount before it ends.
pub const DRAIN_XATTR: &str = "system.brickfs.writeback";

impl Fs {
    /// Turns `-o writeback` on. To be called before the kernel's first request.
    pub fn use_writeback(self: &Arc<Self>) {
        self.with(|state| {
            state.writeback.is_on = true;
            state.set_status();
        });
    }

    pub(super) fn has_writeback(self: &Arc<Self>) -> bool {
        self.with(|state| state.writeback.is_on)
    }

    /// The queued changes that have failed.
    pub fn late_failures(self: &Arc<Self>) -> Failures {
        self.with(|state| state.changes.late_failures().summary().clone())
    }

    /// Asks for a permit if there is none. Any handshake ends a permit, so right after mounting a status without a tag waits
    /// for the first ones.
    async fn get_permit(self: &Arc<Self>) {
        if let Some(told) = self.with(|state| (!state.writeback.has_reached_nodes).then(|| state.announce(None))) {
            told.await.ok();
            self.with(|state| state.writeback.has_reached_nodes = true);
        }
        wait_for(self.with(|state| state.ask_for_permit())).await;
    }

    /// Gets what a change of this object, or in this directory, needs to be queued: a permit, a recent figure of the quotas
    /// above it, and room in the backlog. The caller checks afterwards whether it has all that.
    pub(super) async fn prepare_to_queue(self: &Arc<Self>, caller: Caller, near: &Attr) -> Result<(), Errno> {
        self.get_permit().await;
        let (project, object) = (near.project, object_of(near));
        let now = self.host.now();
        let asked = self
            .with(|state| state.may_have_quota(project).then(|| state.writeback.permit.ask_for_quota(project, now))?);
        if let Some((question, is_needed)) = asked {
            let fs = self.clone();
            let query = async move {
                let reply = fs.call(if is_needed { caller } else { caller.unattended() }, quota::query(object)).await;
                let room = match reply.and_then(Answered::data) {
                    Err(Errno::ENODATA) => Some(Room::of([])),
                    data => data.ok().and_then(|data| Room::decode(&data)),
                };
                if let Some(room) = room {
                    fs.with(|state| {
                        state.writeback.permit.quota_answered(project, question, room.for_queued_changes())
                    });
                }
            };
            if is_needed { Box::pin(query).await } else { spawn(query) }
        }
        while self
            .with(|state| state.writeback.permit.held().is_some() && state.changes.is_backlog_full(self.host.now()))
        {
            self.barrier(caller, Operation::Queue).await?;
        }
        Ok(())
    }

    /// Queues a create in a private directory. Elsewhere it waits for the servers, and a new directory is private afterwards.
    pub(super) async fn make_with_writeback(
        self: &Arc<Self>,
        caller: Caller,
        ino: u64,
        fop: Fop,
    ) -> Result<Answered, Errno> {
        if let Some(directory) = self.with(|state| state.private_attr(ino)) {
            self.prepare_to_queue(caller, &directory).await?;
            if let Some(made) = self.with(|state| state.queue_make(caller, &fop)) {
                return Ok(made);
            }
        }
        let (Fop::Make { parent, name, making: Making::Directory, .. }, true) = (&fop, self.backend.may_choose_gfids())
        else {
            return self.call(caller, fop).await;
        };
        self.get_permit().await;
        let Some(queued) = self.with(|state| state.choose_private_top(*parent, name)) else {
            return self.call(caller, fop).await;
        };
        let route = Route::Queued(self.backend.dentry_set(parent.gfid, name), queued);
        let made = self.with(|state| state.call_by(Origin::Direct(None), route, caller, fop.clone())).await?;
        let Ok(attr) = made.attr() else { return Ok(made) };
        let mut default_acl = None;
        if attr.has_acl {
            let query = Fop::GetXattr { object: object_of(attr), name: Bytes::from_static(DEFAULT_ACL) };
            let Ok(acl) = self.call(caller, query).await?.data() else { return Ok(made) };
            default_acl = Some(acl);
        }
        self.with(|state| state.add_private_top((parent.gfid, name.clone()), attr, default_acl));
        Ok(made)
    }

    /// Queues a write to a private file. Otherwise it waits until the file can take an ordinary one, and returns `None`.
    pub(super) async fn write_private(self: &Arc<Self>, caller: Caller, write: &Writing) -> Result<Option<u32>, Errno> {
        if let Some(file) = self.with(|state| state.private_attr(write.ino)) {
            self.prepare_to_queue(caller, &file).await?;
            if let Some(written) = self.with(|state| state.queue_private_write(caller, write)) {
                return Ok(Some(written));
            }
            self.with(|state| state.make_ordinary(file.gfid));
        }
        // Mapped pages must not be dropped because the process that writes them back is killed.
        let waiter = if write.is_writeback { caller.unattended() } else { caller };
        self.barrier(waiter, Operation::Write(write.ino)).await.map(|()| None)
    }

    /// Queues a change of a private object's attributes, if it can.
    pub(super) async fn set_private_attr(
        self: &Arc<Self>,
        caller: Caller,
        ino: u64,
        set: SetAttr,
    ) -> Result<Option<Told>, Errno> {
        let Some(object) = self.with(|state| state.private_attr(ino)) else { return Ok(None) };
        self.prepare_to_queue(caller, &object).await?;
        Ok(self.with(|state| state.queue_set_attr(caller, ino, set)))
    }

    /// `cp -a` sets each mode through an ACL, and removes the default ACL of each directory. Returns false if a change of an
    /// extended attribute is more than that.
    pub(super) async fn set_private_acl(
        self: &Arc<Self>,
        caller: Caller,
        (ino, name): (u64, &[u8]),
        value: Option<&(Bytes, u32)>,
    ) -> Result<bool, Errno> {
        let Some(attr) = self.with(|state| state.private_attr(ino)).filter(|attr| !attr.has_acl) else {
            return Ok(false);
        };
        let perm = match (name, value) {
            (ACCESS_ACL | DEFAULT_ACL, None) => return Err(Errno::ENODATA),
            (ACCESS_ACL, Some((acl, 0))) => mode_of(acl).map(|mode| attr.perm & 0o7000 | mode),
            _ => None,
        };
        Ok(perm.is_some()
            && self.set_private_attr(caller, ino, SetAttr { perm, ..SetAttr::default() }).await?.is_some())
    }

    /// Queues the removal of a private or leased name. Returns false if the servers have to decide.
    pub(super) async fn queue_removal(self: &Arc<Self>, caller: Caller, fop: &Fop) -> Result<bool, Errno> {
        let Some(removal) = self.with(|state| state.plan_removal(fop)) else { return Ok(false) };
        self.prepare_to_queue(caller, &removal.directory).await?;
        let directory = removal.directory.gfid;
        if let Some(tag) = self.with(|state| state.ask_for_directory(directory)) {
            let (answer, offer) = promise::<Option<Offer>>();
            self.sender().announce_status(Box::new(move |offer| answer.fulfil(Ok(offer))));
            let offer = offer.await.ok().flatten();
            self.with(|state| state.take_directory((directory, tag), offer));
        }
        Ok(self.with(|state| state.queue_removal(caller, fop)).is_some())
    }

    /// Waits for the queued copies, and fails if the file of this name may be the source of one that has failed.
    pub(super) async fn check_removal(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
    ) -> Result<(), Errno> {
        self.barrier(caller, Operation::Unlink).await?;
        self.with(|state| {
            let file = state.tables.find(state.tables.key(parent, name)).and_then(|ino| state.tables.object(ino));
            state.changes.late_failures().check_removal(file.map(|file| file.gfid))
        })
    }

    /// Delivers the queued changes and returns the permit. It calls `progress` after each part of the backlog.
    pub(super) async fn drain(self: &Arc<Self>, caller: Caller, progress: impl Fn()) -> Result<(), Errno> {
        self.with(|state| state.end_permit());
        while self.with(|state| state.writeback.permit.is_draining()) {
            self.barrier(caller, Operation::Drain).await.map_err(|_| Errno::ETIMEDOUT)?;
            progress();
        }
        wait_for(Some(self.with(|state| state.announce(None)))).await;
        self.with(|state| state.changes.late_failures().first_error()).map_or(Ok(()), |_| Err(Errno::EIO))
    }
}
