//! Attributes, link targets and space.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::kernel::Told;
use crate::promise::wait_for;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Kind, SetAttr, StatFs};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop};
use brickfs_common::quota::report::{self as quota, Room};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

impl Fs {
    /// The attributes of an inode, with all writes of this mount.
    pub async fn get_attr(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<Told, Errno> {
        let told = match self.cached_attr(caller, ino).await? {
            Some(told) => told,
            None => self.fetch_attr(caller, ino).await?,
        };
        wait_for(self.with(|state| state.after_drops(ino))).await;
        Ok(told)
    }

    /// For how long the kernel may cache the result of `look_up` or `get_attr`, without the name. Call it once, just before
    /// the reply.
    pub fn attribute_timeout(self: &Arc<Self>, caller: Caller, told: &Told) -> Duration {
        self.with(|state| state.attribute_timeout(caller.pid, told))
    }

    async fn cached_attr(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<Option<Told>, Errno> {
        let (nameless, object, is_busy) =
            self.with(|state| (state.tables.nameless(ino), state.object(ino), state.changes.is_busy(ino)));
        if let Some((attr, ttl)) = nameless {
            return Ok(Some(Told { ino, attr, ttl }));
        }
        if is_busy {
            // git calls fstat between the write and the close of each new file. The reply to that write has the attributes.
            if !self.with(|state| state.is_new_and_small(ino)) {
                return Ok(None);
            }
            self.barrier(caller, Operation::Lookup(ino)).await?;
        }
        let Some(found) = self.consult(None, &Fop::GetAttr { object: object? }).await else { return Ok(None) };
        self.with(|state| {
            let is_current = !state.changes.is_busy(ino) && state.tables.is_unchanged_since(ino, found.asked);
            let is_predicted_directory =
                found.asked.is_predicted && found.attr().is_ok_and(|it| it.kind == Kind::Directory);
            (is_current || is_predicted_directory).then(|| state.tell_attr(ino, found)).transpose()
        })
    }

    async fn fetch_attr(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<Told, Errno> {
        self.barrier(caller, Operation::Stat(ino)).await?;
        let object = self.object(ino)?;
        let answered = self.call(caller, Fop::GetAttr { object }).await?;
        self.with(|state| {
            match (answered.reply.result == Err(Errno::ESTALE)).then(|| state.pins.link(object)).flatten() {
                Some((attr, _)) => Ok(Told { ino, attr, ttl: Duration::ZERO }),
                None => state.tell_attr(ino, answered),
            }
        })
    }

    /// Changes attributes. `handle` is the descriptor of an ftruncate.
    pub async fn set_attr(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, Option<u64>),
        set: SetAttr,
    ) -> Result<Told, Errno> {
        if let Some(handle) = handle.filter(|_| set.size.is_some()) {
            self.with(|state| state.check_descriptor(handle))?;
        }
        if self.backend.is_read_without_lease() {
            return Err(Errno::EROFS);
        }
        if self.has_writeback()
            && let Some(told) = Box::pin(self.set_private_attr(caller, ino, set)).await?
        {
            return Ok(told);
        }
        if let Some(told) = self.with(|state| state.queue_attributes(caller, ino, set)) {
            return Ok(told);
        }
        self.barrier(caller, if set.size.is_some() { Operation::Resize(ino) } else { Operation::SetAttr(ino) }).await?;
        let object = self.object(ino)?;
        let (reply, restore) = self.with(|state| {
            state.tables.changed(ino);
            let (set, restore) = state.copy_ups.preserve(object, set);
            (state.call(caller, Fop::SetAttr { object, set }), restore)
        });
        let mut answered = reply.await?;
        if answered.reply.result.is_ok() {
            set.size.into_iter().for_each(|size| self.with(|state| state.tables.reaches(ino, size)));
            if let Some(restore) = restore {
                answered = self.call(caller, restore).await?;
            }
        }
        self.with(|state| state.tell_attr(ino, answered))
    }

    /// The target of a symbolic link.
    pub async fn read_link(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<Bytes, Errno> {
        let object = self.object(ino)?;
        match self.with(|state| state.pins.link(object)) {
            Some((_, target)) => Ok(target),
            None => self.fetch(caller, Fop::ReadLink { object }).await?.data(),
        }
    }

    /// The space of the volume, within the quotas above an inode.
    pub async fn stat_fs(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<StatFs, Errno> {
        let mut room = None;
        if let Some(object) = self.object(ino).ok().filter(|_| self.backend.has_quotas()) {
            room = self.call(caller, quota::query(object)).await?.data().ok().and_then(|data| Room::decode(&data));
        }
        match self.call(caller, Fop::StatFs).await?.reply.result? {
            Answer::Space(space) => Ok(room.map_or(space, |room| room.restrict(space))),
            _ => Err(Errno::EIO),
        }
    }
}
