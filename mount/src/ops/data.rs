//! Reads and writes.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::kernel::{NO_PAGES, Writing};
use crate::prefetch::Action;
use crate::promise::promise;
use crate::state::Order;
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::Range;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use bytes::Bytes;
use futures::future::join;
use std::sync::Arc;

/// A read of up to this size is not worth a second request if the primary has to see it anyway.
const SMALL_READ_BYTES: u32 = 16 << 10;

impl Fs {
    /// Writes. It returns when the write is queued, or with its result if the descriptor asks for that.
    pub async fn write(self: &Arc<Self>, caller: Caller, write: Writing) -> Result<u32, Errno> {
        let descriptor = (write.ino, write.handle);
        if let Some(database) = self.with(|state| super::journals::needs_lock(state, descriptor)) {
            Box::pin(self.lock_journal(caller, descriptor, database)).await?;
        }
        if self.has_writeback()
            && let Some(written) = Box::pin(self.write_private(caller, &write)).await?
        {
            return Ok(written);
        }
        let (handle, is_mapped) = (write.handle, write.is_writeback);
        let written = self.with(|state| state.queue_write(caller, write))?.await;
        if let (Err(errno), true) = (written, is_mapped) {
            self.with(|state| state.changes.lose_write(handle, errno));
        }
        written
    }

    /// Serves a read that fills the page cache.
    pub async fn read_pages(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        at: (u64, u32),
    ) -> Result<Bytes, Errno> {
        let began = self.with(|state| state.begin_fill(ino));
        let data = self.read(caller, (ino, handle), at).await?;
        if data.len() < at.1 as usize {
            self.with(|state| state.end_fill(ino, at, data.len(), began))?;
        }
        Ok(data)
    }

    /// Serves a read that bypasses the page cache. The kernel does not limit it to the size that it knows, so a follower
    /// (`tables::appends`) could read past the size that its next fstat reports, and tail would call the file truncated. So
    /// the kernel's attributes are dropped first. A read that fills a page cannot do that: a drop may be waiting for the page.
    pub async fn read_uncached(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        at: (u64, u32),
    ) -> Result<Bytes, Errno> {
        let is_follower = self.with(|state| state.usable_file(handle)).is_ok_and(|file| file.is_cached());
        let data = self.read(caller, (ino, handle), at).await?;
        if is_follower && !data.is_empty() {
            let dropped = self.with(|state| {
                state.tables.changed(ino);
                state.order(ino, Order::Drop(NO_PAGES))
            });
            dropped.await?;
        }
        Ok(data)
    }

    /// Reads, with all writes of this mount.
    pub(super) async fn read(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        at: (u64, u32),
    ) -> Result<Bytes, Errno> {
        let (object, is_cached, is_busy, known) = self.with(|state| {
            state.note_used(ino, handle);
            state.check_descriptor(handle)?;
            let (object, is_cached) = match state.file(handle) {
                Ok(file) => (file.object, !file.direct),
                Err(_) => (state.object(ino)?, false),
            };
            let is_busy = state.changes.is_busy(ino) || state.changes.is_queued(object.gfid);
            let known = (is_cached && !is_busy).then(|| state.read_from_memory(caller, object, at)).flatten();
            Ok::<_, Errno>((object, is_cached, is_busy, known))
        })?;
        // The locks may be lost while the read waits, and another mount may have changed the data by then.
        let checked = |data| self.with(|state| state.check_descriptor(handle)).map(|()| data);
        if is_busy {
            return self.read_beside_writes(caller, (ino, object), at).await.and_then(checked);
        }
        let read = async {
            match known {
                Some(data) => Ok(data),
                None => match self.read_backup((caller, false), object, at).await {
                    Some(data) => Ok(data),
                    None => self.read_primary(caller, object, at).await,
                },
            }
        };
        // The program's own request goes out before any prefetch.
        let prefetch = async { (is_cached && at.0 == 0).then(|| self.observe(caller, (Action::Read, object), true)) };
        join(read, prefetch).await.0.and_then(checked)
    }

    /// A short read may only mean that the file has not grown yet, but the kernel would take it for the end of the file. So
    /// it is repeated after all queued writes.
    async fn read_beside_writes(
        self: &Arc<Self>,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        at: (u64, u32),
    ) -> Result<Bytes, Errno> {
        self.barrier(caller, Operation::Read(ino, Range::new(at.0, at.1.into()))).await?;
        let data = self.read_primary(caller, object, at).await?;
        if data.len() >= at.1 as usize {
            return Ok(data);
        }
        self.barrier(caller, Operation::Read(ino, Range::ALL)).await?;
        self.read_primary(caller, object, at).await
    }

    async fn read_primary(
        self: &Arc<Self>,
        caller: Caller,
        object: ObjectRef,
        (offset, size): (u64, u32),
    ) -> Result<Bytes, Errno> {
        let lacked_lease = self.backend.is_read_without_lease();
        let answered = self.call(caller, Fop::Read { object, offset, size, wants_descriptor: false }).await?;
        if lacked_lease || self.backend.is_read_without_lease() {
            self.with(|state| state.note_filled(object.gfid, None));
        }
        answered.data()
    }

    /// Reads from the backup that the cache chooses. `None` if the primary has to serve the read. A prefetch leaves the access
    /// time alone.
    pub async fn read_backup(
        self: &Arc<Self>,
        (caller, is_prefetch): (Caller, bool),
        object: ObjectRef,
        at: (u64, u32),
    ) -> Option<Bytes> {
        let volume = self.backend.volume()?;
        let (map, own) = (volume.map(), volume.own_node());
        let node = self.with(|state| state.tables.cache_view().choose_backup(&map, own, object.gfid, state.now()))?;
        // Reads bring no terms, so this keeps the term running.
        self.consult(None, &Fop::GetAttr { object }).await;
        let read = self.with(|state| state.tables.cache().begin_backup_read(node, object.gfid, at, self.host.now()))?;
        let request = read.request(volume.lease_mark(read.set())?);
        let moves_atime = !is_prefetch && self.with(|state| state.takes_access(object.gfid));
        if moves_atime && at.1 <= SMALL_READ_BYTES {
            return None;
        }
        // An empty read moves the access time on the primary, without reading its disk.
        let access =
            moves_atime.then(|| self.call(caller, Fop::Read { object, offset: 0, size: 0, wants_descriptor: false }));
        let (fs, (promise, data)) = (self.clone(), promise());
        let done = move |reply| {
            promise.fulfil(Ok(fs.with(|state| state.tables.cache().finish_backup_read(read, reply, fs.host.now()))));
        };
        self.sender().volume()?.read_backup(node, caller, is_prefetch, request, Box::new(done));
        if let Some(access) = access {
            access.await.ok();
        }
        data.await.ok()?
    }
}
