//! Attributes, link targets and space.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::kernel::Told;
use crate::promise::wait_for;
use crate::state::Order;
use crate::tables::appends::LastByte;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, Kind, SetAttr, StatFs};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop};
use brickfs_common::ids::Gfid;
use brickfs_common::quota::report::{self as quota, Room};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// The number of no descriptor.
const NO_HANDLE: u64 = u64::MAX;

impl Fs {
    /// The attributes of an inode, with all writes of this mount.
    pub async fn get_attr(self: &Arc<Self>, caller: Caller, ino: u64) -> Result<Told, Errno> {
        let told = match self.cached_attr(caller, ino).await? {
            Some(told) => told,
            None => self.fetch_attr(caller, ino).await?,
        };
        let Attr { gfid, size, .. } = told.attr;
        let (drops, may_ignore_size) = self.with(|state| {
            // The pages of a retired inode are not dropped.
            (state.after_drops(ino), state.tables.readers.has_dropped_pages(&gfid) && state.tables.ino(&gfid) == ino)
        });
        wait_for(drops).await;
        if may_ignore_size {
            Box::pin(self.tell_end_to_readers(caller, (ino, gfid), size)).await;
        }
        Ok(told)
    }

    /// Gives the kernel a larger size that it may ignore in attributes, like `tell_end`. It gives up if a read or other
    /// attributes show another size meanwhile.
    async fn tell_end_to_readers(self: &Arc<Self>, caller: Caller, (ino, gfid): (u64, Gfid), size: u64) -> Option<()> {
        let known = self.with(|state| state.outgrown_size(gfid, size)).filter(|known| known.told == size)?;
        let offset = size - 1;
        let value = *self.read(caller, (ino, NO_HANDLE), (offset, 1)).await.ok()?.first()?;
        // The page at the old end may have come back with its zeros.
        self.with(|state| state.order(ino, Order::Drop((known.least, 0)))).await.ok()?;
        self.with(|state| state.order(ino, Order::StoreEnd(gfid, known, LastByte { offset, value }))).await.ok()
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
            let is_current = !state.changes.is_busy(ino)
                && state.tables.is_unchanged_since(ino, found.asked)
                && !found.attr().is_ok_and(|attr| state.needs_counter(&attr.gfid, found.asked));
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
            state.drop_before_attributes(&answered);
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
