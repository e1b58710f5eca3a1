//! fsync and syncfs.

use crate::changes::{Operation, Reporter};
use crate::fs::Fs;
use crate::tables::ROOT_INO;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use brickfs_common::ids::SetId;
use futures::future::join_all;
use std::sync::Arc;

impl Fs {
    /// Makes a file's changes durable, and reports those that have failed or are lost.
    pub async fn fsync(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        data_only: bool,
    ) -> Result<(), Errno> {
        let (file, point) = self.with(|state| {
            let file = if state.is_broken(handle) { Err(Errno::EIO) } else { state.file(handle) };
            (file, state.changes.begin_fsync(self.backend.asked_again()))
        });
        // An earlier process's descriptor reports the loss, so that a later one need not.
        let object = file.inspect_err(|_| _ = self.with(|state| state.report_inherited_loss(ino)))?.object;
        self.barrier(caller, Operation::Fsync(ino)).await?;
        let mut answered = self.call(caller, Fop::Fsync { object, data_only }).await?;
        self.barrier(caller, Operation::EndFsync(ino)).await?;
        if point.needs_repeat(self.backend.asked_again()) {
            answered = self.call(caller, Fop::Fsync { object, data_only }).await?;
        }
        self.with(|state| {
            let (result, lost) =
                state.changes.end_fsync((object.gfid, handle), point, &answered.reply, self.backend.losses_count());
            state.forget_lost(lost);
            state.note_written(ino);
            result.and(state.report_inherited_loss(ino))
        })
    }

    /// Makes the names of a directory durable. It fails once if a power loss may have undone a change of them, or
    /// if a queued change below it has failed.
    pub async fn fsync_dir(self: &Arc<Self>, caller: Caller, ino: u64, data_only: bool) -> Result<(), Errno> {
        let (directory, backend) = (self.object(ino)?, &self.backend);
        self.barrier(caller, Operation::FsyncDir).await?;
        let synced = self.call(caller, Fop::Fsync { object: directory, data_only }).await?.done();
        self.with(|state| {
            let late =
                state.changes.take_late_failure(directory.gfid, Reporter::Fsync).and(state.report_inherited_loss(ino));
            if late.is_err() || ino == ROOT_INO { late.and(state.changes.allow_removals()) } else { late }
        })
        .and(synced)?;
        let mut losses = None;
        if self.with(|state| {
            state.changes.is_directory_in_doubt(directory.gfid, backend.session(), || backend.reaches_all_sets())
        }) {
            // Any reply of a set names its last power loss.
            for set in (0..backend.set_count() as u16).map(SetId) {
                self.call_uncached(
                    Some(set),
                    caller,
                    Fop::ReadDir { directory, after: u64::MAX, limit: 1, plus: false },
                )
                .await?;
            }
            losses = Some(backend.losses_count());
        }
        self.with(|state| state.changes.end_directory_fsync(directory.gfid, losses))
    }

    /// Makes all changes of this mount durable, and reports those that have failed or are lost.
    pub async fn sync_all(self: &Arc<Self>, caller: Caller) -> Result<(), Errno> {
        let mark = self.with(|state| state.changes.begin_syncfs());
        let covered = self.flush_volume(caller).await?;
        self.with(|state| state.changes.end_syncfs(mark, covered, self.backend.losses_count()))
    }

    /// Serves [`brickfs_client::FLUSH_IOCTL`]. It leaves errors to syncfs, so that neither hides one from the other.
    pub async fn flush_and_count_losses(self: &Arc<Self>, caller: Caller) -> Result<u64, Errno> {
        self.flush_volume(caller).await.map(|_| self.backend.losses_count())
    }

    /// Returns the number of changes that the flush covers. sync(2) visits all mounts of a host, so one without new changes
    /// answers at once, also while its servers are down.
    async fn flush_volume(self: &Arc<Self>, caller: Caller) -> Result<u64, Errno> {
        self.barrier(caller, Operation::FlushMount).await?;
        let (covered, is_needed) = self.with(|state| state.changes.unflushed());
        let sets = self.backend.sets_in_use().into_iter().filter(|_| is_needed);
        let flushes = join_all(sets.map(|set| self.call_at(Some(set), caller, Fop::SyncFs))).await;
        flushes.into_iter().try_for_each(|flush| flush?.done()).map(|()| covered)
    }
}
